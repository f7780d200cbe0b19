"""Tests for the queries that a leader sends before it deletes an outgoing shard.

The leader must keep querying until a replica confirms the takeover, regardless of what happens to
the replicas that it queried first.
"""

import asyncio
from random import Random

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId, NodeId
from shardctrler.types import (
    ConfigNumber,
    Directory,
    GroupMember,
    GroupRecord,
    ShardConfig,
    View,
)
from shardkv.group.migration.driver import MigrationDriver
from shardkv.group.server.config_feed import CONFIGS_MAX, ConfigFeed
from shardkv.group.server.incoming_shards import IncomingShardWaiters
from shardkv.group.server.transfer_throttle import TransferThrottle
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.commands import Freeze
from shardkv.protocol.kv import encode_message
from shardkv.protocol.migration import TAKEOVER, TakeoverReply, decode_takeover
from tests.support.stores import S0, A, B, C, Group, History, configure, group_info

N2 = ConfigNumber(2)
DEAD = None


class CopySource:
    """The leader of group A, which has frozen shard 0. The shard goes to B, and then to `later`.

    Args:
        answers: The reply of each member of the other groups, or `DEAD` for no reply.
    """

    def __init__(self, answers: dict[str, TakeoverReply | None], *later: GroupId) -> None:
        self.group = Group(A)
        history = History()
        for owner in (A, B, *later):
            history.then(owner, A, A, A)
        self.configs = history.configs
        for config in self.configs[1:3]:
            self.group.apply(configure(config))
        transfer_id = self.group.machine.record(S0).transfer_id
        self.group.apply(Freeze(S0, N2, transfer_id))
        assert self.group.machine.record(S0).phase is Phase.LEAVING
        self.answers = answers
        self.asked: list[str] = []
        self.looked_up: list[ConfigNumber] = []
        self.machine, self.gid = self.group.machine, A
        self.incoming = IncomingShardWaiters()
        self.rsm = self
        self.is_leader = True

    @property
    def is_dropped(self) -> bool:
        return self.machine.record(S0).phase is Phase.ABSENT

    async def submit(self, command: bytes) -> object:
        return self.group.apply(command)

    def listen(self, listener: object) -> None:
        """Ignore the listener, because no step becomes due by itself here."""

    # The controller

    async def newest(self) -> View:
        records = {
            GroupId(gid): GroupRecord(group_info(gid).uuid, 1, members)
            for gid in (A, B, C)
            if (members := self._members(gid))
        }
        return View(self.configs[-1], Directory(1, records))

    def _members(self, gid: int) -> tuple[GroupMember, ...]:
        """Return the members whose names start with the group's number."""
        names = [name for name in self.answers if name.startswith(str(gid))]
        return tuple(GroupMember(NodeId(f"n-{name}"), name) for name in names)

    async def config(self, number: ConfigNumber) -> ShardConfig:
        self.looked_up.append(number)
        return self.configs[number]

    async def watch(self, seen: View, *, seconds: float) -> View:
        await asyncio.sleep(seconds)
        return seen

    # The transport

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        assert method == TAKEOVER and decode_takeover(body)[1] == S0
        self.asked.append(to)
        await asyncio.sleep(0.001)
        answer = self.answers[to]
        if answer is None:
            raise Unreachable("no connection")
        return encode_message(answer)

    async def stands_of(self, gid: GroupId, times: int) -> list[int]:
        """Query a group's applied configuration `times` times, and return the replies."""
        feed = ConfigFeed(self, Random(1))
        feed.start()
        await asyncio.sleep(0.01)
        migration = MigrationDriver(self, feed, self, Random(2), TransferThrottle(int, float))  # type: ignore[arg-type]
        found = [await migration._applied_config_of(gid) for _ in range(times)]
        await migration.close()
        await feed.close()
        return found

    async def live(self) -> None:
        """Lead until the shard is dropped, or for 10 s."""
        feed = ConfigFeed(self, Random(1))
        feed.start()
        migration = MigrationDriver(self, feed, self, Random(2), TransferThrottle(int, float))  # type: ignore[arg-type]
        for _ in range(1000):
            await asyncio.sleep(0.01)
            if self.is_dropped:
                break
        await migration.close()
        await feed.close()


IN, NOT_IN = TakeoverReply(True, 3), TakeoverReply(False, 1)


@pytest.mark.parametrize(
    "first",
    [
        pytest.param({"2a": NOT_IN, "2b": NOT_IN}, id="members that are behind and know no leader"),
        pytest.param({"2a": DEAD, "2b": DEAD}, id="members that are gone"),
        pytest.param(
            {"2a": NOT_IN._replace(leader="2b"), "2b": DEAD}, id="one that names a dead leader"
        ),
    ],
)
def test_members_of_the_next_owner_are_queried_in_turn(
    first: dict[str, TakeoverReply | None],
) -> None:
    giver = CopySource({**first, "2c": IN})

    run(giver.live())

    assert giver.is_dropped, giver.asked
    assert giver.asked[:2] == ["2a", "2b"], "members are queried in turn or by leader hint"


def test_each_group_has_its_own_member_rotation() -> None:
    """Both groups are queried in every round. With two members each, a shared rotation would always
    pick the same member of a group."""
    giver = CopySource({"2a": NOT_IN, "2b": IN, "3a": NOT_IN, "3b": NOT_IN}, C)

    run(giver.live())

    assert giver.is_dropped, giver.asked[:10]


def test_leader_hint_is_queried_next() -> None:
    giver = CopySource({"2a": NOT_IN._replace(leader="2c"), "2b": NOT_IN, "2c": IN})

    run(giver.live())

    assert giver.is_dropped and giver.asked == ["2a", "2c"]


def test_later_owner_confirms_takeover_if_the_next_one_is_gone() -> None:
    """B received the shard, passed it to C, and is gone. C confirms that it has installed it."""
    giver = CopySource({"3a": IN}, C)

    run(giver.live())

    assert giver.is_dropped and giver.asked == ["3a"]


def test_history_is_not_scanned_while_the_next_owner_is_behind() -> None:
    """No later owner can have the shard yet. The controller may be hundreds of configurations
    ahead, for example after a script has moved shards, and each query would fetch them all
    again."""
    giver = CopySource({"2a": NOT_IN._replace(leader="2a"), "3a": NOT_IN}, *[C, B] * 20, C)

    run(giver.live())

    assert "2a" in giver.asked and not giver.is_dropped
    assert giver.looked_up == []


def test_history_is_scanned_once_while_the_next_owner_is_down() -> None:
    """A node caches a limited number of configurations. It must not fetch a longer history from the
    controller several times a second, for each shard, for as long as that group is down."""
    giver = CopySource({"2a": DEAD, "3a": NOT_IN}, *[C, B] * CONFIGS_MAX)

    run(giver.live())

    assert len(giver.asked) > 20
    assert len(giver.looked_up) == len(set(giver.looked_up)) > CONFIGS_MAX


def test_next_owner_without_replicas_falls_back_to_the_history() -> None:
    """B received the shard and passed it to C, from which it returns to B. B's nodes no longer have
    a replica."""
    giver = CopySource({"2a": TakeoverReply(False, 0), "3a": IN}, C, B)

    run(giver.live())

    assert giver.is_dropped and giver.asked == ["2a", "3a"]


def test_shard_is_not_dropped_until_a_takeover_is_confirmed() -> None:
    giver = CopySource({"2a": NOT_IN, "3a": NOT_IN}, C)

    run(giver.live())

    assert not giver.is_dropped
    assert {"2a", "3a"} == set(giver.asked)


def test_query_moves_on_from_a_stopped_member() -> None:
    """A group that waits for an abandoned group queries the progress of the previous owner. One
    replica of that owner stopped while it led and still names itself, so the query must move on."""
    stopped, running = TakeoverReply(False, 1), TakeoverReply(False, 7, leader="3b")
    giver = CopySource({"2a": IN, "3a": stopped, "3b": running})

    assert run(giver.stands_of(C, 4)) == [1, 7, 7, 7]
