"""Tests that batches are applied atomically and exactly once, including across shard migration."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from labrpc.sim.loop import run
from raft.ports import Rows
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import BATCH_OPERATIONS_MAX, SESSION_WINDOW, VALUE_BYTES_MAX
from shardkv.common.types import ABSENT, DONE, Answer, Code, Generation, KeyVersion, SessionId
from shardkv.group.server.admission.proposal_filter import ProposalFilter
from shardkv.group.statemachine import batches, execution
from shardkv.group.statemachine.rows import RowDamaged, generation_prefix
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import (
    TOKEN_BYTES,
    Batch,
    BatchWrite,
    ExpireSessions,
    Freeze,
    IdempotencyKey,
    Install,
    Mutation,
    Op,
    OpenSession,
)
from tests.support.memory_rows import MemoryRows
from tests.support.stores import S0, S3, A, B, Group, configures, delete, ok, put, row, served

PUT, APPEND, DELETE = Op.PUT, Op.APPEND, Op.DELETE


@pytest.fixture
def group() -> Group:
    return served()


def write(op: Op, key: bytes, value: bytes = b"", if_version: int | None = None) -> BatchWrite:
    return BatchWrite(op, key, value, None if if_version is None else KeyVersion(if_version))


def batch(
    session: int, seq: int, *writes: BatchWrite, shard: ShardId = S0, floor: int = 1
) -> Batch:
    return Batch(shard, SessionId(session), seq, floor, writes)


def data(group: Group) -> dict[bytes, bytes]:
    """Return all rows except session rows. A rejected batch must leave them unchanged."""
    return {key: value for key, value in group.copy(S0).items() if key[:1] not in b"tb"}


# Ordering


def test_batch_write_sees_earlier_writes_of_the_batch(group: Group) -> None:
    group.apply(put(1, 1, b"a", b"old"))

    answer = group.apply(
        batch(
            1, 2,
            write(PUT, b"a", b"x", 1),
            write(APPEND, b"a", b"y", 2),
            write(PUT, b"b", b"new", 0),
            write(DELETE, b"b", if_version=1),
            write(PUT, b"b", b"newer", 0),
            write(DELETE, b"c"),
        )
    )  # fmt: skip

    assert answer == ok(2, 3, 1, 0, 2, 0)
    assert group.get(b"a") == row(b"xy", 3)
    assert group.get(b"b") == row(b"newer", 2)
    assert group.get(b"c") == ABSENT


def test_batches_and_writes_of_one_entry_see_each_other(group: Group) -> None:
    answers = group.entry(
        put(1, 1, b"k", b"1"),
        batch(1, 2, write(APPEND, b"k", b"2"), write(APPEND, b"l", b"2")),
        delete(1, 3, b"l"),
        batch(1, 4, write(APPEND, b"l", b"4", 0), write(APPEND, b"k", b"4", 2)),
    )

    assert answers == [ok(1), ok(2, 1), ok(0), ok(2, 3)]
    assert group.get(b"k") == row(b"124", 3)


def test_batch_of_maximum_size_is_applied_and_deduplicated(group: Group) -> None:
    writes = [write(PUT, b"%d" % at, b"v") for at in range(BATCH_OPERATIONS_MAX)]

    versions = range(1, BATCH_OPERATIONS_MAX + 1)
    assert group.apply(batch(1, 1, *writes)) == ok(*versions)
    assert group.apply(batch(1, 1, *writes)) == ok(*versions)


# Atomicity

REFUSED = [
    pytest.param(
        [write(PUT, b"a", b"x"), write(PUT, b"b", b"x", 7), write(PUT, b"c", b"x")],
        Answer(Code.VERSION_MISMATCH, (2, 1)),
        id="a version in the middle",
    ),
    pytest.param(
        [write(PUT, b"a", b"x"), write(PUT, b"a", b"y", 1)],
        Answer(Code.VERSION_MISMATCH, (4, 1)),
        id="a version that the batch itself has changed",
    ),
    pytest.param(
        [write(DELETE, b"b"), write(PUT, b"b", b"y"), write(DELETE, b"c", if_version=1)],
        Answer(Code.VERSION_MISMATCH, (0, 2)),
        id="a version after deletes",
    ),
    pytest.param(
        [write(PUT, b"c", b"x"), write(APPEND, b"full", b"x"), write(PUT, b"a", b"x")],
        Answer(Code.VALUE_TOO_LONG, (VALUE_BYTES_MAX + 1, 1)),
        id="an append past the limit",
    ),
    pytest.param(
        [write(PUT, b"x%d" % at, b"x") for at in range(127)] + [write(DELETE, b"a", b"", 9)],
        Answer(Code.VERSION_MISMATCH, (1, 127)),
        id="the last of 128",
    ),
]


@pytest.mark.parametrize("moving", [False, True], ids=["at home", "while it moves"])
@pytest.mark.parametrize(("writes", "refusal"), REFUSED)
def test_rejected_batch_has_no_effect(
    group: Group, writes: list[BatchWrite], refusal: Answer, moving: bool
) -> None:
    group.apply(put(1, 1, b"a", b"a"))
    group.apply(put(1, 2, b"b", b"b"))
    group.apply(put(1, 3, b"full", b"v" * VALUE_BYTES_MAX))
    if moving:
        group.apply(configures([A, A, A, B], [B, A, A, B])[1])
    before = data(group)

    assert group.apply(batch(1, 4, *writes)) == refusal

    assert data(group) == before
    assert group.machine.change_count(S0) == (1 if moving else 0), (
        "only the session row, which records the rejection, may change"
    )
    group.restart()  # checks that cached state, especially the highest versions, matches the rows
    assert group.apply(put(1, 5, b"new", b"", if_version=0)) == ok(1)
    assert group.apply(put(1, 6, b"new", b"")) == ok(4)
    assert group.apply(batch(1, 4, *writes)) == refusal, "a retry must get the recorded rejection"
    assert data(group)[b"da"] == before[b"da"]


def test_rejected_batch_keeps_earlier_writes_of_the_same_entry(group: Group) -> None:
    answers = group.entry(
        batch(1, 1, write(PUT, b"a", b"1"), write(PUT, b"b", b"1")),
        batch(1, 2, write(DELETE, b"a"), write(PUT, b"b", b"2", 9)),
        batch(1, 3, write(APPEND, b"a", b"3"), write(APPEND, b"b", b"3")),
    )

    assert answers == [ok(1, 2), Answer(Code.VERSION_MISMATCH, (2, 1)), ok(2, 3)]
    assert (group.get(b"a"), group.get(b"b")) == (row(b"13", 2), row(b"13", 3))


# Deduplication


@pytest.mark.parametrize("restart", [False, True], ids=["in one life", "over a restart"])
def test_retried_batch_returns_its_original_versions(group: Group, restart: bool) -> None:
    asked = batch(1, 1, write(APPEND, b"a", b"x"), write(APPEND, b"b", b"x"), write(DELETE, b"c"))
    assert group.apply(asked) == ok(1, 1, 0)
    group.apply(put(1, 2, b"a", b"later"))
    if restart:
        group.restart()

    assert group.apply(asked) == ok(1, 1, 0)
    assert group.apply(asked._replace(floor=0)) == ok(1, 1, 0)
    assert group.get(b"a") == row(b"later", 2)
    assert group.get(b"b") == row(b"x", 1)


@pytest.mark.parametrize(
    "other",
    [
        batch(1, 1, write(PUT, b"a", b"x")),
        batch(1, 1, write(PUT, b"b", b"x"), write(PUT, b"a", b"x")),
        batch(1, 1, write(PUT, b"a", b"x"), write(PUT, b"b", b"x", 0)),
        batch(1, 1, write(PUT, b"ax", b""), write(PUT, b"b", b"x")),
        batch(1, 1, write(APPEND, b"a", b"x"), write(PUT, b"b", b"x")),
        put(1, 1, b"a", b"x"),
    ],
)
def test_reusing_a_batch_sequence_number_is_rejected(group: Group, other: Any) -> None:
    group.apply(batch(1, 1, write(PUT, b"a", b"x"), write(PUT, b"b", b"x")))

    assert group.apply(other) == Answer(Code.SEQUENCE_REUSED)
    assert group.get(b"a") == row(b"x", 1)


def test_acknowledged_batch_results_are_discarded(group: Group) -> None:
    """A session's row of batch results never holds more than the session window."""
    sizes = []
    for seq in range(1, 3 * SESSION_WINDOW):
        floor = max(1, seq - SESSION_WINDOW + 1)
        assert group.apply(batch(1, seq, write(PUT, b"k", b"v"), floor=floor)) == ok(seq)
        sizes.append(len(group.copy(S0)[b"b" + (1).to_bytes(8, "big")]))

    assert max(sizes) == sizes[-1] == 1 + SESSION_WINDOW * 18
    assert group.apply(batch(1, 1, write(PUT, b"k", b"v"))) == Answer(Code.SEQUENCE_STALE)


def test_batch_results_are_deleted_when_the_session_expires(group: Group) -> None:
    group.apply(OpenSession(S0))
    group.apply(batch(1, 1, write(PUT, b"k", b"v")))
    group.apply(batch(2, 1, write(PUT, b"k", b"v")))

    assert group.apply(ExpireSessions(S0, ((SessionId(1), 1), (SessionId(2), 0)))) == ok(1)

    assert [key for key in group.copy(S0) if key[:1] == b"b"] == [b"b" + (2).to_bytes(8, "big")]
    again = batch(1, 1, write(PUT, b"k", b"v"))
    assert group.apply(again) == Answer(Code.SESSION_EXPIRED)


def test_idempotent_batch_is_applied_once_across_sessions(group: Group) -> None:
    """A retry from any session gets the original versions. Another request cannot reuse the key."""
    name = IdempotencyKey(b"\xff" * TOKEN_BYTES)
    asked = batch(1, 1, write(APPEND, b"a", b"x"), write(APPEND, b"b", b"x"))._replace(
        idempotency_key=name
    )
    second = group.open()
    assert group.apply(asked) == ok(1, 1)
    group.apply(put(1, 2, b"a", b"later"))

    assert group.apply(asked._replace(session=second)) == ok(1, 1)
    assert group.apply(asked._replace(session=second)) == ok(1, 1), (
        "the session now deduplicates the retry"
    )
    other = batch(second, 2, write(APPEND, b"a", b"x"))._replace(idempotency_key=name)
    assert group.apply(other) == Answer(Code.IDEMPOTENCY_KEY_REUSED)
    assert group.get(b"a") == row(b"later", 2)


def test_a_damaged_row_stops_the_replica(group: Group) -> None:
    asked = batch(1, 1, write(PUT, b"k", b"v"))
    group.apply(asked)
    key = generation_prefix(S0, group.machine.record(S0).generation) + b"b" + (1).to_bytes(8, "big")
    whole = group.rows.map[key]

    for broken in (b"", b"\x02" + whole[1:], whole[:-1], whole + b"\x00"):
        group.rows.map[key] = broken
        with pytest.raises(RowDamaged):
            group.apply(asked)


# Shard ownership and migration


def test_batch_for_an_unowned_shard_changes_nothing(group: Group) -> None:
    before = dict(group.rows.map)

    assert group.apply(batch(1, 1, write(PUT, b"k", b"v"), shard=S3)) == Answer(
        Code.WRONG_GROUP, (1,)
    )
    assert group.apply(batch(1, 1, write(PUT, b"k", b"v"), shard=ShardId(4))) == Answer(
        Code.BAD_COMMAND
    )
    assert group.rows.map == before


def test_batches_stay_atomic_and_deduplicated_across_migration() -> None:
    """One batch precedes the migration, one is carried by change records, and one is proposed
    before the freeze but applied after it."""
    here, there = Group(A), Group(B)
    first, second = configures([A, A, A, A], [B, A, A, A])
    for group in (here, there):
        group.apply(first)
    session = here.open()
    early = batch(session, 1, write(PUT, b"a", b"1"), write(PUT, b"b", b"1"))
    amid = batch(session, 2, write(APPEND, b"a", b"2"), write(DELETE, b"b"))
    late = batch(session, 3, write(APPEND, b"a", b"3"), write(APPEND, b"b", b"3"))
    assert here.apply(early) == ok(1, 2)
    for group in (here, there):
        group.apply(second)
    transfer_id = here.machine.record(S0).transfer_id

    there.apply(here.pull(S0, 2))
    assert here.apply(amid) == ok(2, 0)
    here.apply(Freeze(S0, ConfigNumber(2), transfer_id))
    assert here.apply(late) == Answer(Code.WRONG_GROUP, (2,))
    while (pulled := here.pulled(S0, 2, there.machine.record(S0).cursor)).chunk is not None:
        there.apply(pulled.chunk)
    assert pulled.end is not None
    assert there.apply(Install(S0, ConfigNumber(2), transfer_id, pulled.end)) == DONE

    assert there.copy(S0) == here.copy(S0)
    assert there.apply(amid) == ok(2, 0)
    assert there.apply(early) == ok(1, 2)
    assert there.apply(late) == ok(3, 3)
    assert there.get(b"a") == row(b"123", 3)
    assert here.apply(late) == Answer(Code.WRONG_GROUP, (2,))


def test_batch_logs_one_change_record_per_key(group: Group) -> None:
    group.apply(configures([A, A, A, B], [B, A, A, B])[1])

    group.apply(batch(1, 1, *[write(APPEND, b"k", b"x")] * 5, write(PUT, b"l", b"x")))

    assert group.machine.change_count(S0) == 5, (
        "expected k, l, the versions, the session and its batches"
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_batch_result_cache_matches_stored_rows(seed: int) -> None:
    """One replica restarts repeatedly. Both must write the same rows and return the same
    results."""
    rng = Random(seed)
    ours, theirs = MemoryRows(), MemoryRows()
    lasting, forgetful = batches.BatchResults(b"x"), batches.BatchResults(b"x")
    given: dict[tuple[int, int], tuple[int, ...]] = {}
    floors = dict.fromkeys(range(1, 4), 1)
    for number in range(300):
        session = rng.randint(1, 3)
        if rng.random() < 0.1:
            forgetful.clear_cache()
        if rng.random() < 0.02:
            for answers, rows in ((lasting, ours), (forgetful, theirs)):
                answers.drop_session(rows, session)
            given = {key: versions for key, versions in given.items() if key[0] != session}
        seq = rng.randint(floors[session], floors[session] + 8)
        if (session, seq) not in given:
            floor = rng.randint(floors[session], seq) if rng.random() < 0.5 else floors[session]
            floors[session] = floor
            versions = tuple(range(number, number + rng.choice([0, 1, 2, 3, 70])))
            lasting.record(ours, session, seq, floor, versions)
            forgetful.record(theirs, session, seq, floor, versions)
            given[session, seq] = versions
        for (whose, at), versions in given.items():
            if at >= floors[whose]:
                assert lasting.lookup(ours, whose, at) == versions
                assert forgetful.lookup(theirs, whose, at) == versions
        assert ours.map == theirs.map


# Mutation tests


def _partial(self: StoreMachine, held: HeldShard, writes: Any, rows: Rows) -> Answer:
    """A naive implementation that applies each write immediately."""
    versions: list[int] = []
    for at, each in enumerate(writes):
        code, facts = execution.write(self, held, *each[:4], rows)
        if code is not Code.OK:
            return Answer(code, (*facts, at))
        versions += facts
    return Answer(Code.OK, tuple(versions))


def _highest_deleted_stays(self: StoreMachine, held: HeldShard, writes: Any, rows: Rows) -> Answer:
    before = held.highest_deleted
    answer = _WRITE_ALL(self, held, writes, rows)
    if answer.code is not Code.OK and any(each.op is DELETE for each in writes):
        held.highest_deleted = max(before, 1)
    return answer


_WRITE_ALL = StoreMachine._write_all


@pytest.mark.parametrize("broken", [_partial, _highest_deleted_stays])
def test_non_atomic_batch_mutant_is_detected(
    group: Group, monkeypatch: pytest.MonkeyPatch, broken: Callable[..., Answer]
) -> None:
    monkeypatch.setattr(StoreMachine, "_write_all", broken)

    with pytest.raises(AssertionError):
        test_rejected_batch_has_no_effect(group, REFUSED[2].values[0], REFUSED[2].values[1], False)


def test_recalling_an_unrecorded_batch_fails_an_assertion() -> None:
    group = Group(A)

    with pytest.raises(AssertionError, match="session 7 applied batch 3"):
        batches.BatchResults(generation_prefix(S0, Generation(1))).lookup(group.rows, 7, 3)


def test_proposal_filter_rejects_a_key_sent_to_the_wrong_shard() -> None:
    """The state machine does not know the routing, so it would store the key where no read finds
    it."""
    group = Group(A)
    group.apply(configures([A, A, A, A])[0])

    async def new_filter() -> ProposalFilter:
        return ProposalFilter(
            group.machine, lambda key: S3 if key == b"3" else S0, lambda: group.rows
        )

    door = run(new_filter())

    def answered(command: Mutation | Batch) -> object:
        return door.check(command)

    def batch(*keys: bytes) -> Batch:
        return Batch(S0, SessionId(1), 1, 1, tuple([BatchWrite(Op.PUT, key) for key in keys]))

    assert answered(put(1, 1, b"0", b"v")) is answered(batch(b"0", b"00")) is None
    for stray in (put(1, 1, b"3", b"v"), batch(b"3"), batch(b"0", b"3"), batch(b"3", b"0")):
        assert answered(stray) == Answer(Code.BAD_COMMAND)
