"""Tests for migration queries to groups that respond late or not at all."""

import asyncio
from collections.abc import Sequence
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import TRANSFERS_MAX
from shardkv.common.types import NO_TRANSFER, Generation, TransferId
from shardkv.group.migration.driver import MigrationDriver, _UnresponsiveGroup
from shardkv.group.migration.plan import Pull
from shardkv.group.server.transfer_throttle import TransferThrottle
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol import migration
from shardkv.protocol.commands import Freeze, RestartTransfer
from shardkv.protocol.kv import encode_message

DEAD, ALIVE, LEADS = (Address(name) for name in ("dead", "alive", "leads"))
NUMBER = ConfigNumber(5)


class Members:
    """The members of any other group. One is dead, and the others know the leader."""

    def __init__(self) -> None:
        self.asked: list[Address] = []
        self.all_dead = False
        self.staged = TransferId(7)

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        self.asked.append(to)
        await asyncio.sleep(0.001)
        if self.all_dead or to == DEAD:
            raise Unreachable("down")
        return encode_message(migration.TakeoverReply(False, NUMBER, self.staged, LEADS))


def driver(members: Members, records: Sequence[ShardRecord], *, leads: bool) -> MigrationDriver:
    """Return the migration driver of a group that is migrating these shards."""
    unsettled = tuple((ShardId(number), record) for number, record in enumerate(records))
    machine = SimpleNamespace(
        gid=1,
        config_number=NUMBER,
        nshards=len(records),
        migrating=unsettled,
        is_named=True,
        change_count=lambda shard: 0,
        record=records.__getitem__,
    )
    server = SimpleNamespace(
        gid=1,
        machine=machine,
        rsm=SimpleNamespace(is_leader=leads, listen=id),
        should_pull_shards=True,
        incoming=SimpleNamespace(hold=id, release=id, release_all=lambda: None),
    )
    feed = SimpleNamespace(
        view=None,
        number=NUMBER,
        listen=id,
        unlisten=id,
        refresh=lambda: None,
        members=lambda gid: (DEAD, ALIVE, LEADS),
    )
    return MigrationDriver(
        cast(Any, server),
        cast(Any, feed),
        cast(Any, members),
        Random(1),
        TransferThrottle(int, float),
    )


@pytest.mark.parametrize(
    ("started", "probed"), [(TRANSFERS_MAX - 1, 8), (TRANSFERS_MAX, TRANSFERS_MAX)]
)
def test_probes_start_no_transfers_beyond_the_limit(started: int, probed: int) -> None:
    pulls = [
        Pull(ShardId(at), NUMBER, GroupId(2), TransferId(7) if at < started else NO_TRANSFER, b"")
        for at in range(8)
    ]
    source, shards = _UnresponsiveGroup(Random(1)), []
    for _ in range(2 * probed):
        source.last_shard = source.choose_probe(pulls).shard
        shards.append(source.last_shard)
    assert shards == [*range(probed)] * 2


def test_queries_to_a_down_group_do_not_scale_with_shard_count() -> None:
    async def main(shards: int) -> int:
        members = Members()
        members.all_dead = True
        arriving = ShardRecord(
            Phase.ARRIVING, NUMBER, ConfigNumber(0), Generation(9), peer=GroupId(2)
        )
        asks = driver(members, [arriving] * shards, leads=True)
        await asyncio.sleep(1.0)
        before = len(members.asked)
        await asyncio.sleep(10.0)
        await asks.close()
        return len(members.asked) - before

    assert 40 < run(main(1)) < 150
    assert 40 < run(main(500)) < 150


def test_one_dead_destination_member_does_not_restart_a_transfer() -> None:
    """A restart would discard everything that was staged. If no member is receiving the transfer,
    it must restart, because no group would serve the frozen shard."""

    async def main() -> None:
        moving = ShardRecord(
            Phase.MOVING, NUMBER, ConfigNumber(1), Generation(9), GroupId(2), TransferId(7)
        )
        members = Members()
        asks = driver(members, [moving], leads=False)
        freeze = Freeze(ShardId(0), NUMBER, TransferId(7))

        assert isinstance(await asks._freeze_or_restart(freeze), Freeze)
        asks._peers._leaders[GroupId(2)] = DEAD
        assert isinstance(await asks._freeze_or_restart(freeze), Freeze)
        members.staged = TransferId(0)  # the destination transfers other shards first
        assert isinstance(await asks._freeze_or_restart(freeze), RestartTransfer)
        members.staged, members.all_dead = TransferId(7), True
        assert isinstance(await asks._freeze_or_restart(freeze), RestartTransfer)

    run(main())
