"""Tests for `expire` and `persist`, which change the TTL of an existing key."""

from pathlib import Path

import pytest

import shardkv

pytestmark = pytest.mark.long


def test_expire_and_persist_change_ttl_but_not_version(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        version = kv.put("k", "v")

        assert kv.expire("k", 100)
        left = kv.remaining("k")
        assert left is not None and 90 < left <= 100
        assert kv.expire("k", 5)
        left = kv.remaining("k")
        assert left is not None and left <= 5
        assert kv.persist("k")
        assert kv.remaining("k") is None
        assert kv.get_row("k") == (b"v", version)

        assert kv.expire("k", 1)
        changes = kv.watch(key="k", existing=True)
        assert [next(changes).value for _ in range(2)] == [b"v", None], "the key expired"
        assert (kv.expire("k", 100), kv.persist("k")) == (False, False)
        with pytest.raises(shardkv.InvalidArgument):
            kv.expire("k", 0)
