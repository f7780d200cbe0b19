"""Tests for assembling snapshot reads from replies, and for concurrent reads in a transaction."""

import asyncio
from itertools import product
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.types import ConfigNumber, Directory, GroupInfo, ShardConfig, View
from shardkv.client.engine.group_calls import Network
from shardkv.client.engine.leaders import Leaders
from shardkv.client.txn.optimistic import Transaction
from shardkv.client.txn.read_write_set import Attempt, ReadWriteSet
from shardkv.client.txn.snapshots import IncompleteReason, read_in_one_frame
from shardkv.common.types import LOCKED, Answer, Code, KeyVersion, Row
from shardkv.protocol.kv import FailureReason, Leader, Reply, Status, decode_frame, encode_reply

G = GroupId(1)
KEYS = (b"0", b"1")
MEMBERS = [Address("n1"), Address("n2")]


def row(version: int) -> Row:
    return Row(b"%d" % version, KeyVersion(version))


class Group:
    """A group whose nodes return scripted replies. The last reply repeats."""

    def __init__(self, *replies: Reply | None) -> None:
        self.left = list(replies)
        self.asked: list[Address] = []

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        assert decode_frame(body).gid == G
        self.asked.append(to)
        reply = self.left.pop(0) if len(self.left) > 1 else self.left[0]
        if reply is None:
            raise Unreachable("no answer")
        return encode_reply(reply)


def read(group: Group, *owners: GroupId, seconds: float = 1.0) -> list[Row] | IncompleteReason:
    groups = {gid: GroupInfo(GroupUuid(bytes(16)), ()) for gid in owners}
    view = View(ShardConfig(ConfigNumber(3), owners, groups), Directory())

    async def main() -> list[Row] | IncompleteReason:
        async def known(*_: bool) -> View:
            return view

        network = Network(
            group,
            Random(1),
            known,
            lambda *_: MEMBERS,
            Leaders(lambda _: MEMBERS, lambda: None),
        )
        until = asyncio.get_running_loop().time() + seconds
        return await read_in_one_frame(network, set(owners), KEYS, until)

    return run(main(), seed=1)


def answered(*results: Any) -> Reply:
    return Reply(Status.ANSWERED, 3, None, results)


def test_snapshot_rows_come_from_a_single_reply() -> None:
    """All rows of an incomplete reply are discarded."""
    for first in product((row(1), LOCKED), repeat=2):
        whole = LOCKED not in first

        rows = read(Group(answered(*first), answered(row(5), row(6))), G, G)

        assert rows == ([row(1), row(1)] if whole else [row(5), row(6)])


@pytest.mark.parametrize(
    ("replies", "why"),
    [
        ([answered(row(1), FailureReason.REPLY_FULL)], IncompleteReason.NEEDS_SPLIT),
        ([answered(LOCKED, FailureReason.REPLY_FULL)], IncompleteReason.NEEDS_SPLIT),
        ([answered(row(1), FailureReason.BUSY)], IncompleteReason.TRANSIENT),
        ([answered(row(1), Answer(Code.WRONG_GROUP, (4, 2)))], IncompleteReason.TRANSIENT),
        ([answered(row(1), LOCKED)], IncompleteReason.TRANSIENT),
        ([Reply(Status.NOT_LEADER)], IncompleteReason.TRANSIENT),
        ([Reply(Status.NOT_LEADER, 0, Leader(NodeId("n1"), "n1"))], IncompleteReason.TRANSIENT),
        ([None], IncompleteReason.TRANSIENT),
    ],
)
def test_incomplete_snapshot_reports_its_reason(
    replies: list[Reply | None], why: IncompleteReason
) -> None:
    assert read(Group(*replies), G, G) is why


def test_snapshot_read_follows_leader_and_needs_a_single_group() -> None:
    group = Group(Reply(Status.NOT_LEADER, 0, Leader(NodeId("n2"), "n2")), answered(row(1), row(2)))

    assert read(group, G, G) == [row(1), row(2)]
    assert group.asked == MEMBERS
    assert read(group, G, GroupId(2)) is IncompleteReason.NEEDS_SPLIT
    assert group.asked == MEMBERS


def test_a_key_that_is_read_twice_at_once_has_one_value() -> None:
    """Both reads return the version that the commit checks, whichever reply arrives first."""
    for pauses in ((1, 2), (2, 1)):

        async def main(pauses: tuple[int, int] = pauses) -> None:
            left = [*zip(pauses, (4, 5), strict=True)]

            async def slowly(key: bytes, timeout: float) -> Row:
                pause, version = left.pop(0)
                await asyncio.sleep(pause)
                return row(version)

            store, attempt = SimpleNamespace(get_row=slowly, _internals=None), Attempt(iter(()))
            transaction = Transaction(store, SimpleNamespace(remaining=9), ReadWriteSet(attempt))
            both = await asyncio.gather(transaction["a"], transaction["a"])

            ((key, (_, version)),) = attempt.rows.items()
            assert both == [b"%d" % version] * 2 and key == b"a"  # type: ignore[str-bytes-safe]

        run(main(), seed=1)
