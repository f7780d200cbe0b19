"""Provides a group's state machine with its rows, and shorthand for sending it commands."""

from collections.abc import Sequence

from raft.disk.overlay import Overlay
from raft.types import GroupId, GroupUuid, Index
from shardctrler.codec import encode_config
from shardctrler.types import (
    ConfigNumber,
    GroupInfo,
    ShardConfig,
    ShardId,
    first_config,
    next_config,
)
from shardkv.common.types import DONE, Answer, Code, Generation, KeyVersion, Row, SessionId
from shardkv.group.statemachine.chunks import PullResult
from shardkv.group.statemachine.ownership import OwnershipStatus
from shardkv.group.statemachine.phases import SERVING_PHASES
from shardkv.group.statemachine.rows import CHANGES, GENERATIONS, generation_prefix
from shardkv.group.statemachine.shard import live_prefixes
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Chunk, Command, Configure, Mutation, Op, OpenSession
from shardkv.protocol.migration import PullRequest
from tests.support.memory_rows import MemoryRows

A, B, C = GroupId(1), GroupId(2), GroupId(3)
S0, S1, S2, S3 = (ShardId(s) for s in range(4))


class History:
    """A sequence of configurations as the controller creates them, starting with number 0."""

    def __init__(self, nshards: int = 4) -> None:
        self.configs = [first_config(nshards)]

    def then(self, *owners: int, groups: Sequence[int] = ()) -> ShardConfig:
        """Add a configuration with one owner per shard, which lists the owners and `groups`."""
        gids = sorted({GroupId(gid) for gid in (*owners, *groups) if gid})
        listed = {gid: group_info(gid) for gid in gids}
        known = {gid: group_info(gid) for gid in (A, B, C)}
        shards = [GroupId(gid) for gid in owners]
        self.configs.append(next_config(self.configs[-1], shards, listed, known))
        return self.configs[-1]


def group_info(gid: GroupId) -> GroupInfo:
    return GroupInfo(GroupUuid(bytes([gid]) * 16), ())


def configure(config: ShardConfig) -> Configure:
    return Configure(encode_config(config))


def configures(*rows: Sequence[int]) -> list[Configure]:
    """Build a history from rows of owners, as commands for the groups' logs."""
    history = History(len(rows[0]))
    return [configure(history.then(*owners)) for owners in rows]


Mirrors = tuple[
    OwnershipStatus,
    tuple[tuple[ShardId, object], ...],
    tuple[tuple[int, int, int, int], ...],
    tuple[tuple[bytes, bool, int], ...],
    tuple[tuple[object, ...], ...],
]


def in_memory_state(machine: StoreMachine) -> Mirrors:
    """Return all of a state machine's in-memory state, except its garbage list."""
    shards = machine.shards
    return (
        machine.status,
        machine.migrating,
        tuple((s.highest, s.highest_deleted, s.epoch_start, int(s.epoch_number)) for s in shards),
        tuple((shard.prefix, shard.serves, machine.change_count(shard.id)) for shard in shards),
        tuple(
            (
                shard.can_fast_write,
                left.parts,
                left.commit_records,
                left.write_locks,
                left._read_locks,
                sorted(left.range_locks),
            )
            for shard in shards
            if shard.record.phase in SERVING_PHASES
            for left in (shard.txns,)
        ),
    )


class Group:
    """One replica of a group that applies commands and returns results, one log entry per call."""

    def __init__(self, gid: int, nshards: int = 4, **limits: int) -> None:
        self.gid = GroupId(gid)
        self._limits = limits
        self.rows = MemoryRows()
        self.machine = StoreMachine(self.gid, nshards, **limits)
        self.index = 0

    def entry(self, *commands: Command | bytes) -> list[Answer]:
        """Apply all commands as one entry, in one batch."""
        self.index += 1
        overlay = Overlay(self.rows)
        answers = [
            self.machine.apply(
                Index(self.index),
                command if isinstance(command, bytes) else encode(command),
                overlay,
            )
            for command in commands
        ]
        self.rows.write(overlay.writes())
        return answers

    def apply(self, command: Command | bytes) -> Answer:
        return self.entry(command)[0]

    def open(self, shard: ShardId = S0) -> SessionId:
        answer = self.apply(OpenSession(shard))
        assert answer.code is Code.OK, answer
        return SessionId(answer.details[0])

    def get(self, key: bytes, shard: ShardId = S0) -> Row | Answer:
        return self.machine.get(self.rows, shard, key)

    def pull(self, shard: ShardId, number: int, cursor: bytes = b"", **limits: int) -> Chunk:
        """Pull the data after a cursor. There must be some."""
        chunk = self.pulled(shard, number, cursor, **limits).chunk
        assert chunk is not None, (shard, number, cursor)
        return chunk

    def pulled(self, shard: ShardId, number: int, cursor: bytes = b"", **limits: int) -> PullResult:
        pulled = self.pull_result(shard, number, cursor, **limits)
        assert isinstance(pulled, PullResult), pulled
        return pulled

    def pull_result(
        self, shard: ShardId, number: int, cursor: bytes = b"", **more: int
    ) -> PullResult | Answer:
        """Return the response that another group gets when it pulls the shard."""
        request = PullRequest(self.machine.gid, shard, ConfigNumber(number), cursor=cursor)
        return self.machine.pull(self.rows, request._replace(**more))

    def copy(self, shard: ShardId) -> dict[bytes, bytes]:
        """Return the shard's staged or live rows in this group, keyed without their prefix."""
        prefix = generation_prefix(shard, self.machine.record(shard).generation)
        return {key[len(prefix) :]: row for key, row in self.rows.range(prefix, prefix + b"\xff")}

    def generations(self) -> list[tuple[ShardId, Generation]]:
        """Return the shard generations that have rows, including dropped ones."""
        found = dict.fromkeys((key[1:3], key[3:11]) for key, _ in self.rows.range(b"s", b"t"))
        return [
            (ShardId(int.from_bytes(s, "big")), Generation(int.from_bytes(g, "big")))
            for s, g in found
        ]

    def restart(self) -> None:
        """Simulate a crash and a reload, which must restore the same in-memory state."""
        before = self.machine
        self.machine = StoreMachine(self.gid, before.nshards, **self._limits)
        self.machine.reload(self.rows)
        assert in_memory_state(self.machine) == in_memory_state(before)
        named = [
            prefix
            for shard, record in enumerate(before.status.records)
            for prefix in live_prefixes(ShardId(shard), record)
        ]
        there = dict.fromkeys(key[:11] for key, _ in self.rows.range(CHANGES[0], GENERATIONS[1]))
        dead = [prefix for prefix in there if prefix[:1] in b"ms" and prefix not in named]
        assert list(self.machine._garbage_cursors) == dead
        assert [prefix for prefix in sorted(before._garbage_cursors) if prefix in dead] == dead


def put(
    session: int,
    seq: int,
    key: bytes,
    value: bytes,
    *,
    shard: ShardId = S0,
    floor: int = 1,
    if_version: int | None = None,
) -> Mutation:
    version = None if if_version is None else KeyVersion(if_version)
    return Mutation(Op.PUT, shard, SessionId(session), seq, floor, key, value, version)


def append(
    session: int, seq: int, key: bytes, value: bytes, *, shard: ShardId = S0, floor: int = 1
) -> Mutation:
    return Mutation(Op.APPEND, shard, SessionId(session), seq, floor, key, value)


def delete(session: int, seq: int, key: bytes, *, shard: ShardId = S0, floor: int = 1) -> Mutation:
    return Mutation(Op.DELETE, shard, SessionId(session), seq, floor, key)


def ok(*details: int) -> Answer:
    return Answer(Code.OK, details)


def row(value: bytes, version: int) -> Row:
    return Row(value, KeyVersion(version))


def served() -> Group:
    """Group A serves shards 0, 1 and 2; session 1 of shard 0 is open. Shard 3 is B's."""
    group = Group(A)
    assert group.apply(configures([A, A, A, B])[0]) == DONE
    assert group.open(S0) == 1
    return group
