"""Tests the RPC method with which a transaction engine sends the steps of two-phase commit."""

import asyncio
from random import Random

import pytest

from labrpc.sim.loop import run
from shardctrler.types import View
from shardkv.client.txn.transaction_link import ControlLink, TransactionLink
from shardkv.client.txn.transactions import Transactions
from shardkv.protocol.kv import KV_2, KV_3, KV_4, KV_6, LEVELS
from tests.support.fake_store import FakeStore


class SilentController:
    async def newest(self) -> View:
        never: asyncio.Future[View] = asyncio.get_running_loop().create_future()
        return await never


@pytest.mark.parametrize(
    ("method", "expected"),
    [(KV_2, KV_3), (KV_3, KV_3), (KV_4, KV_4), (KV_6, KV_6), ("kv.10", "kv.10")],
)
def test_commit_steps_use_the_engines_feature_level_but_at_least_level_3(
    method: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(LEVELS, "kv.10", 10)  # As a string, it sorts before "kv.3".

    async def main() -> None:
        engine = Transactions(
            FakeStore(), SilentController(), rng=Random(1), method=method, link=TransactionLink
        )
        for control in (engine._get_runner().engine, engine._keepalive_engine()):
            assert (control.method, control._link_class) == (expected, ControlLink)
        await engine.close()

    run(main())
