"""Tests that every kind of client write survives a move by the real driver and transfer source.

Random runs seldom write during a move, because a simulated shard is copied within milliseconds.
Here the source delays each of its replies until a client has made every kind of write.
`tests/shardkv/group/migration/test_commands_during_move.py` covers the variants of each command.
"""

import asyncio
from contextvars import copy_context
from typing import get_args

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.common.limits import CHUNK_BYTES_MAX, FREEZE_BYTES
from shardkv.common.routing import SlotRouting
from shardkv.common.transactions import Add
from shardkv.common.types import Append, Delete, Put
from shardkv.group.server.key_expiry import GRACE_SECONDS
from shardkv.group.server.transfer_source import TransferSource
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol import commands
from shardkv.protocol.command_codec import decode
from shardkv.protocol.hinted_handoff import original_of
from simulator.cluster import SimCluster

SHARDS = 4
shard_of = SlotRouting(SHARDS)
MOVED, LOCAL, PARTICIPANT, HOME = (
    next(tag for at in range(99) if shard_of(tag := b"{%d}" % at) == shard)
    for shard in range(SHARDS)
)
"""The hash tag of each shard. A transaction's home shard is the one in the highest group."""
SOURCE, DESTINATION = 2, 3
OWNERS = (SOURCE, SOURCE, 1, 4)
ROUNDS = 6
RECORDS = MOVED + b"~records/"
DELETED = (b"delete", b"one delete", b"batch delete", b"range/1", b"range/2", b"expires")
NOT_SENT = {commands.OpenSessionFor, commands.ResolveOutcome, commands.ForgetOutcomes}
"""These need a restricted user or a crashed client, or are sent some time later."""
CHANGE_NO_ROW = {commands.Reserve}
"""Only the leader acts on these, so a move has nothing to carry over."""


class Writer:
    """Writes a new set of keys in each round, so that no round can hide a loss in another."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.expected, self.with_ttl, self.retries = {}, set(), []

    async def prepare(self, clerk):
        keys = [self.key(number, name) for number in range(ROUNDS) for name in (*DELETED, b"ttl")]
        await clerk.batch([Put(key, b"old") for key in keys])
        self.expected |= dict.fromkeys(keys, b"old")
        for name in (b" first", b"~last", b"~very last"):  # so that the rows need three chunks
            await clerk.put(MOVED + name, bytes(CHUNK_BYTES_MAX * 2 // 3))
        await clerk.put_many({RECORDS + b"%d/a" % n: '{"x": 1}' for n in range(ROUNDS)})
        await clerk.delete_prefix("none")  # raises the feature level

    def key(self, number, name):
        return b"%b%d/%b" % (MOVED, number, name)

    async def write(self, number):
        def key(name):
            return self.key(number, name.encode())

        clerk, controller = self.cluster.client()
        large = bytes(2 * FREEZE_BYTES * (number < ROUNDS - 2))  # postpones the freeze
        idempotency_key = f"round {number}"
        written = ["put", "one", "all", "if", "append", "once", "batch", "local", "remote"]
        await asyncio.gather(
            records_of(clerk, number).create_index("x", unique=True),
            clerk.put(key("put"), b"1"),
            clerk.put(key("large"), large),
            clerk.put(key("one"), b"1", consistency="one"),
            clerk.put(key("all"), b"1", consistency="all"),
            clerk.put(key("if"), b"1", if_version=0),
            clerk.put(key("with ttl"), b"1", ttl=900),
            clerk.append(key("append"), b"1"),
            clerk.append(key("once"), b"1", idempotency_key=idempotency_key),
            clerk.delete(key("delete")),
            clerk.delete(key("one delete"), consistency="one"),
            clerk.delete_prefix(key("range/")),
            clerk.expire(key("ttl"), 900),
            clerk.expire(key("expires"), 0.001),
            clerk.batch([Append(key("batch"), b"1"), Delete(key("batch delete"))]),
            clerk.txn([], [Put(LOCAL + b"%d" % number, b"1"), Add(key("local"), 1)]),
            clerk.txn([], [Put(HOME + b"%d" % number, b"1"), Add(key("remote"), 1)]),
            clerk.txn([], [Put(PARTICIPANT + b"%d" % number, b"1"), Add(key("home"), 1)]),
        )
        self.expected |= dict.fromkeys(map(key, (*written, "home", "with ttl")), b"1")
        self.expected[key("large")] = large
        for name in DELETED:
            del self.expected[self.key(number, name)]
        self.with_ttl |= {key("ttl"), key("with ttl")}
        self.retries.append((key("once"), idempotency_key))
        await clerk.close()
        await controller.close()


def records_of(clerk, number):
    return clerk.view(f"{RECORDS.decode()}{number}/")


async def move(cluster, admin, shard, gid):
    number = await admin.move(shard, gid)
    while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
        await asyncio.sleep(0.05)


async def restart_leader(cluster, gid):
    node = cluster.leader(gid)
    node.crash()
    await asyncio.sleep(1)
    await node.start()


async def move_while_writing(monkeypatch, crash=None):
    """Move shard 0, and return the types of the commands that changed it during the transfer.

    Args:
        crash: The group whose leader restarts, and the round after which it does.
    """
    rounds, tasks, tracked = iter(range(ROUNDS)), [], set()
    pull, apply = TransferSource.pull, StoreMachine.apply

    async def write_round(number):
        await writer.write(number)
        if crash is not None and number == crash[1]:
            await restart_leader(cluster, crash[0])

    async def delayed_pull(source, request):
        reply = await pull(source, request)
        if is_moving and reply.chunk is not None and (number := next(rounds, None)) is not None:
            tasks.append(test_context.run(asyncio.ensure_future, write_round(number)))
            await asyncio.wait(tasks[-1:], timeout=0.4)  # a frozen shard makes the round wait
        return reply

    def observed_apply(machine, index, command, rows):
        before = machine.change_count(0)
        answer = apply(machine, index, command, rows)
        if is_moving and machine.change_count(0) > before:
            decoded = decode(command) if isinstance(command, bytes) else command
            tracked.add(type(decoded))
            tracked.update(
                [type(decode(decoded.command))] if type(decoded) is commands.WithShardTimes else []
            )
        return answer

    is_moving, test_context = False, copy_context()
    monkeypatch.setattr(TransferSource, "pull", delayed_pull)
    monkeypatch.setattr(StoreMachine, "apply", observed_apply)
    cluster = SimCluster(RngStreams("writes"), nodes=3, groups=4, nshards=SHARDS, keeps=("{",))
    clerk, admin = await cluster.bootstrap()
    for shard, gid in enumerate(OWNERS):
        await move(cluster, admin, shard, gid)
    writer = Writer(cluster)
    await writer.prepare(clerk)

    is_moving = True
    await move(cluster, admin, 0, DESTINATION)
    await asyncio.gather(*tasks)
    await asyncio.sleep(2 * GRACE_SECONDS)  # no key expires right after a move or a failover

    assert len(tasks) >= ROUNDS - 1
    for key, idempotency_key in writer.retries:
        await clerk.append(key, b"1", idempotency_key=idempotency_key)
    rows = clerk.list(MOVED, start=MOVED + b"0", end=MOVED + b"~", values=True)
    found = {row.key: row.value async for row in rows}
    # After a failover, a node may not know the key's version, and its hinted delete then conflicts.
    for sibling in list(filter(original_of, found)) if crash else ():
        assert original_of(sibling).endswith(b"one delete")
        del found[sibling], found[original_of(sibling)]
    assert found == writer.expected
    for number in range(len(tasks)):
        assert await records_of(clerk, number).where(x=1).first() == ("a", {"x": 1})
    assert {key for key in writer.expected if await clerk.remaining(key)} == writer.with_ttl
    await clerk.close()
    await admin.close()
    return tracked


def test_every_kind_of_write_survives_a_move(monkeypatch):
    tracked = run(move_while_writing(monkeypatch))

    kinds = {*get_args(commands.ClientRequest), *get_args(commands.TtlCommand)}
    assert tracked >= kinds - NOT_SENT - CHANGE_NO_ROW


@pytest.mark.long
@pytest.mark.parametrize("number", range(ROUNDS - 1))
@pytest.mark.parametrize("gid", [SOURCE, DESTINATION], ids=["source", "destination"])
def test_every_kind_of_write_survives_a_move_with_a_failover(gid, number, monkeypatch):
    run(move_while_writing(monkeypatch, (gid, number)))
