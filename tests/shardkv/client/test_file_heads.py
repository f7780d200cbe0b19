"""Tests that no write accepts a file's internal header as a plain value."""

from collections.abc import Callable
from typing import Any

import pytest

import shardkv
from shardkv import Append, Put
from shardkv.protocol.files import HEAD

WRITES: dict[str, Callable[[shardkv.Store, bytes], Any]] = {
    "put": lambda kv, value: kv.put("k", value),
    "put with a TTL": lambda kv, value: kv.put("k", value, ttl=60),
    "append": lambda kv, value: kv.append("k", value),
    "put_many": lambda kv, value: kv.put_many({"k": value}),
    "batch put": lambda kv, value: kv.batch([Put("k", value)]),
    "batch append": lambda kv, value: kv.batch([Append("k", value)]),
    "txn put": lambda kv, value: kv.txn([], [Put("k", value)]),
    "txn append": lambda kv, value: kv.txn([], [Append("k", value)]),
    "transact": lambda kv, value: kv.transact(lambda txn: txn.put("k", value)),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_value_that_starts_like_a_file_head_is_rejected(write: str) -> None:
    with shardkv.open(":memory:") as kv:
        with pytest.raises(shardkv.InvalidArgument, match="internal form of a file"):
            WRITES[write](kv, HEAD + b"rest")

        assert kv.get("k") is None
