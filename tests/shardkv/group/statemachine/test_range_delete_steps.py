"""Tests of single `DeleteRange` commands: bounds, retries, locks and the rows that they leave."""

from itertools import count
from random import Random

import pytest

from shardctrler.types import ShardId
from shardkv.common.types import ABSENT, LOCKED, Code, SessionId
from shardkv.group.statemachine import range_delete
from shardkv.group.statemachine.old_rules import USER_KEYS_LEVEL
from shardkv.protocol.command_codec import (
    StepResult,
    decode_step,
    is_deferred_step,
)
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    CheckKind,
    Command,
    DeleteRange,
    Finish,
    Op,
    Prepare,
    RaiseFeatureLevel,
    TrackKeys,
    TransactionId,
)
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.redis_segments import NODE, TREE_HEAD
from tests.support.stores import S0, Group, delete, put, served

KEYS = (b"a", b"k1", b"k3", b"k5", b"z")
TRANSACTION = TransactionId(ShardId(1), SessionId(1), 1)

FIRST_LEVEL = 6
"""The feature level that introduced range deletes."""


def filled(level: int = FIRST_LEVEL, value: bytes = b"v") -> tuple[Group, SessionId]:
    """Return a group that stores `KEYS`, and an unused session."""
    group = served()
    group.apply(RaiseFeatureLevel(level))
    group.apply(TrackKeys(S0, (b"k",)))
    writer = group.open()
    group.entry(*[put(writer, seq, key, value) for seq, key in enumerate(KEYS, 1)])
    return group, group.open()


def step(session: SessionId, seq: int, start: bytes = b"", keys_max: int = 9) -> DeleteRange:
    return DeleteRange(S0, session, seq, 1, b"k", start, b"zz", keys_max)


def result(group: Group, command: DeleteRange) -> StepResult:
    answer = group.apply(command)
    assert answer.code is Code.OK, answer
    return decode_step(answer.details)


def left(group: Group) -> list[bytes]:
    return [key for key in KEYS if group.get(key) != ABSENT]


def test_a_retry_after_a_restart_gets_the_same_result_and_deletes_nothing() -> None:
    group, session = filled()
    assert result(group, step(session, 1, keys_max=2)) == (2, b"k5")
    group.restart()

    assert result(group, step(session, 1, keys_max=2)) == (2, b"k5")
    assert left(group) == [b"a", b"k5", b"z"]
    assert group.apply(step(session, 1, b"k5", 2)).code is Code.SEQUENCE_REUSED


def test_bounds_beyond_the_authorized_prefix_have_no_effect() -> None:
    group, session = filled()

    assert result(group, step(session, 1, start=b"a")) == (3, None)
    assert left(group) == [b"a", b"z"]


def test_large_values_end_a_step_early() -> None:
    group, session = filled(value=bytes(100_000))

    assert result(group, step(session, 1)) == (1, b"k3")


def test_a_step_leaves_the_same_versions_and_tombstones_as_single_deletes() -> None:
    (ranged, session), (single, _) = filled(), filled()
    ranged.apply(step(session, 1))
    single.entry(*[delete(session, seq, key) for seq, key in enumerate(KEYS[1:4], 1)])

    def without_sessions(group: Group) -> dict[bytes, bytes]:
        return {key: row for key, row in group.copy(S0).items() if key[:1] not in b"bt"}

    assert any(key.startswith(b"h") for key in without_sessions(single)), "tombstones exist"
    assert without_sessions(ranged) == without_sessions(single)


@pytest.mark.parametrize(
    ("checks", "writes", "locked", "rest"),
    [
        ((), (BatchWrite(Op.PUT, b"k3", b"new"),), b"k3", 2),
        ((), (BatchWrite(Op.PUT, b"k2", b"created"),), b"k2", 3),
        ((Check(CheckKind.VERSION, b"k3", None),), (), b"k3", 2),
    ],
)
def test_a_step_waits_for_a_prepared_transaction(
    checks: tuple[Check, ...], writes: tuple[BatchWrite, ...], locked: bytes, rest: int
) -> None:
    group, session = filled()
    prepared = group.apply(Prepare(S0, group.open(), 1, 1, TRANSACTION, 1, checks, writes))
    assert prepared.code is Code.OK

    assert result(group, step(session, 1)) == (1, locked)
    assert group.apply(step(session, 2, locked)) == LOCKED
    group.apply(Finish(S0, TRANSACTION, True))
    assert result(group, step(session, 2, locked)) == (rest, None)


def test_a_group_below_level_6_rejects_a_step() -> None:
    group, session = filled(FIRST_LEVEL - 1)

    assert group.apply(step(session, 1)).code is Code.FEATURE_LEVEL_TOO_LOW
    assert left(group) == [*KEYS]


def test_a_logged_step_replays_by_the_rules_of_its_level() -> None:
    segment, value = b"{k}/list/0123456789abcdef/1", NODE + b"\x90"
    for level, deleted in ((FIRST_LEVEL, 1), (USER_KEYS_LEVEL, 0)):
        group, session = filled(level)
        group.entry(put(group.open(), 1, segment, value))

        assert result(group, DeleteRange(S0, session, 1, 1, b"{", b"", None, 9)) == (deleted, None)
        assert (group.get(segment) == ABSENT) is bool(deleted)


def test_a_step_of_format_7_needs_the_level_and_defers_a_head_on_every_retry() -> None:
    group, session = filled()
    group.entry(put(group.open(), 1, b"k4", TREE_HEAD))
    command = step(session, 1)._replace(defers=True)
    assert group.apply(command).code is Code.FEATURE_LEVEL_TOO_LOW
    group.apply(RaiseFeatureLevel(USER_KEYS_LEVEL))

    for _ in range(2):
        details = group.apply(command).details
        assert (decode_step(details), is_deferred_step(details)) == ((2, b"k4"), True)
        group.restart()
    assert group.get(b"k4") != ABSENT


def random_entries(seed: int) -> tuple[list[object], list[tuple[bytes, bytes]]]:
    """Apply steps and other writes in shared entries. Return the answers and the stored rows."""
    rng, group = Random(seed), served()
    level = rng.choice([FIRST_LEVEL, USER_KEYS_LEVEL])
    group.apply(RaiseFeatureLevel(level))
    group.apply(TrackKeys(S0, (b"k1",)))
    session, numbers = group.open(), count(1)
    special = [b"k3{x}/lock/" + b"0" * 32, HIDDEN + b"chunk", b"\xff\xffz", b"k5{tag}"]
    names = [b"k%02d" % n for n in range(60)] + special
    values = [b"v"] * 20 + [bytes(9000)] * 3 + [TREE_HEAD + b"x"]
    answers: list[object] = []
    for turn in range(12):
        commands: list[Command] = [
            put(session, next(numbers), rng.choice(names), rng.choice(values))
            for _ in range(rng.choice([1, 25]))
        ]
        if turn == 6:
            locked = rng.choice(names[:60])
            commands.append(put(session, next(numbers), locked, b"v"))
            read = (Check(CheckKind.VERSION, locked, None),)
            written = (BatchWrite(Op.PUT, rng.choice(names[:60]), b"new"),)
            commands.append(Prepare(S0, group.open(), 1, 1, TRANSACTION, 1, read, written))
        if rng.random() < 0.7:  # Otherwise the step has to see the writes of its own entry.
            answers += group.entry(*commands)
            commands = []
        bounds = rng.choice([b"", b"k"]), rng.choice([b"", *names]), rng.choice([None, b"k4"])
        defers = level == USER_KEYS_LEVEL and rng.random() < 0.7
        keys_max = rng.choice([1, 2, 5, 100])
        commands.append(DeleteRange(S0, session, next(numbers), 1, *bounds, keys_max, defers))
        answers += group.entry(*commands)
    return answers, list(group.rows.range(b"", b"\xff"))


@pytest.mark.parametrize("seed", range(40))
def test_the_bulk_path_has_the_same_effect_as_examining_each_row(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Replicas of earlier versions have only the loop, and must not diverge."""
    in_bulk = random_entries(seed)
    monkeypatch.setattr(range_delete, "are_ordinary", lambda keys: False)

    assert random_entries(seed) == in_bulk
