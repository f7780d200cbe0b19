"""Tests for the key that `shardkv lease` keeps alive."""

import asyncio
from pathlib import Path

import pytest

from shardkv import OutcomeUnknown, aio
from shardkv.cli import locks
from shardkv.common.types import KeyVersion
from tests.support.one_node import in_virtual_time, one_node


def test_lease_keeps_its_key_after_a_lost_reply_but_not_after_a_takeover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """After an outage, the key is rewritten and the reply is lost, which must not end the lease. A
    key that another client wrote belongs to that client, even if its value is the same."""
    monkeypatch.setattr(locks, "RETRY_SECONDS", 0.0)

    async def main() -> None:
        async with aio.open(tmp_path / "store", shards=2) as kv, kv.lease() as lease:
            put, tried = lease.put, []

            async def put_unheard(key: bytes, value: bytes) -> KeyVersion:
                version = await put(key, value)
                tried.append(version)
                if len(tried) == 1:
                    lease._held.remove(key, version)
                    raise OutcomeUnknown("no answer")
                return version

            monkeypatch.setattr(lease, "put", put_unheard)
            keeping = asyncio.ensure_future(locks._restore_on_expiry(kv, lease, b"here", b"me"))
            lease.lost.set()  # the key has expired
            async with asyncio.timeout(5):
                while lease.lost.is_set():  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert len(tried) == 2
            assert lease._held.versions == {b"here": (await kv.get_row("here")).version}

            await kv.put("here", "me")
            lease.lost.set()
            async with asyncio.timeout(5):
                await keeping

    asyncio.run(main())
    assert "taken over by another client" in capsys.readouterr().err


@in_virtual_time
async def test_a_key_that_survived_an_outage_is_not_mistaken_for_a_takeover():
    async with one_node(1) as node, node.kv.lease(ttl=5) as lease:
        await lease.put(b"here", b"me")
        keeping = asyncio.ensure_future(locks._restore_on_expiry(node.kv, lease, b"here", b"me"))
        lease.lost.set()  # As after 90% of the TTL without a response.
        await asyncio.sleep(1)
        await node.kv.delete("here")
        await asyncio.sleep(5)
        assert await node.kv.get("here") == b"me"
        keeping.cancel()
