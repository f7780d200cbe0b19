"""Tests for which two-phase commit commands a shard accepts, and which results are final."""

from itertools import product

import pytest

from shardctrler.machine import SESSIONS_SKIPPED
from shardkv.common.limits import OUTCOMES_MAX, SESSION_WINDOW, TRANSACTION_BYTES_MAX
from shardkv.common.types import ABSENT, DONE, LOCKED, Answer, Code
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Finish,
    ForgetOutcomes,
    IdempotencyKey,
    Op,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    ResolveOutcome,
    TransactionId,
)
from tests.support.stores import S0, S1, S2, S3, A, B, Group, configures, ok, put, row

SESSION = 1
SERVED, PARKED = configures([A, A, A, B], [0, 0, 0, 0])
APPEND = BatchWrite(Op.APPEND, b"k", b"x")
IS_ABSENT = Check(CheckKind.VERSION, b"k", 0)
LOCK_CONFLICT, NOT_FOUND = Answer(Code.LOCK_CONFLICT), Answer(Code.TRANSACTION_NOT_FOUND)


def serving(level=6, **limits):
    """Return a group that serves shards 0 to 2, with a session in shards 0 and 1."""
    group = Group(A, **limits)
    group.apply(SERVED)
    if level > 1:
        group.apply(RaiseFeatureLevel(level))
    assert group.open(S0) == group.open(S1) == SESSION
    return group


def remote_id(seq=1):
    return TransactionId(S3, 9, seq)


def prepare(seq=1, **fields):
    return Prepare(S0, SESSION, seq, 1, remote_id(seq), 1, (), (APPEND,))._replace(**fields)


def commit(seq=1, **fields):
    return Commit(S0, SESSION, seq, 1, (Participant(S0, (), (APPEND,)),), (S3,))._replace(**fields)


def resolve(seq=1):
    return ResolveOutcome(S0, SESSION, seq, 1)


def assert_has_no_effect(group, command, answer):
    before = dict(group.rows.map)
    assert group.apply(command) == answer, command
    assert group.rows.map == before, command


def test_the_first_commit_or_outcome_query_decides_for_good():
    forget = ForgetOutcomes(S0, (commit().id,))
    for commands in product((commit(), resolve(), forget), repeat=3):
        group, committed = serving(), None
        for command in commands:
            answer = group.apply(command)
            group.restart()
            if command is forget:
                assert (answer, list(group.machine.commit_records())) == (DONE, []), commands
                continue
            if committed is None:
                committed = isinstance(command, Commit)
            aborted = Answer(Code.ABORTED) if isinstance(command, Commit) else ok(0)
            assert answer == (ok(1) if committed else aborted), commands
        assert group.get(b"k") == (row(b"x", 1) if committed else ABSENT), commands


def test_an_outcome_query_does_not_disturb_the_earlier_transactions_of_its_session():
    group = serving()

    assert group.apply(resolve(2)) == ok(0)

    assert group.apply(commit(1)) == ok(1)


@pytest.mark.parametrize("committed", [False, True])
def test_a_prepare_that_is_retried_after_its_finish_locks_nothing(committed):
    group = serving()
    assert group.apply(prepare()) == group.apply(prepare()) == ok(1)
    group.apply(Finish(S0, remote_id(), committed))

    assert_has_no_effect(group, prepare(), ok(1))

    assert group.get(b"k") == (row(b"x", 1) if committed else ABSENT)
    assert group.machine.parts_prepared == 1
    group.restart()


def test_each_command_is_accepted_from_its_feature_level_on():
    value = bytes(TRANSACTION_BYTES_MAX // 4)
    for level, command in (
        (2, commit(participants=())),
        (3, commit()),
        (3, prepare()),
        (3, resolve()),
        (3, Finish(S0, remote_id(), True)),
        (3, ForgetOutcomes(S0)),
        (6, commit(parts=(), participants=(S0, S3))),
        (6, prepare(is_piece=True)),
        (7, prepare(is_piece=True, writes=(BatchWrite(Op.PUT, b"k", value),) * 4)),
    ):
        too_low = Answer(Code.FEATURE_LEVEL_TOO_LOW, (level - 1,))
        assert_has_no_effect(serving(level - 1), command, too_low)
        assert serving(level).apply(command).code is Code.OK, (level, type(command))


def test_a_frozen_shard_takes_no_part_in_transactions():
    group = serving()
    assert group.entry(commit(1), prepare(2), PARKED) == [ok(1), ok(2), DONE]

    for command in (
        *[make(seq) for make in (commit, prepare, resolve) for seq in (1, 2, 3)],
        Finish(S0, remote_id(2), True),
        ForgetOutcomes(S0, (commit(1).id,)),
    ):
        assert_has_no_effect(group, command, Answer(Code.WRONG_GROUP, (2,)))


@pytest.mark.parametrize("shard", [S3, 4])
def test_a_commit_with_a_part_of_another_group_stays_undecided(shard):
    parts = tuple(Participant(each, (), (APPEND,)) for each in (S0, shard))
    not_local = Answer(Code.SHARD_NOT_LOCAL, (shard,))

    assert_has_no_effect(serving(), commit(parts=parts, participants=(S2,)), not_local)


def test_a_command_that_its_session_rejects_has_no_effect():
    group = serving()
    group.apply(put(SESSION, 2, b"other", b"", floor=2))
    over_window = Answer(Code.SEQUENCE_OVER_WINDOW, (SESSION_WINDOW,))

    for fields, rejection, outcome in (
        ({"seq": 1}, Answer(Code.SEQUENCE_STALE), NOT_FOUND),
        ({"seq": 2}, Answer(Code.SEQUENCE_REUSED), NOT_FOUND),
        ({"seq": 2 + SESSION_WINDOW}, over_window, over_window),
        ({"session": 2}, Answer(Code.SESSION_EXPIRED), NOT_FOUND),
    ):
        assert_has_no_effect(group, commit()._replace(**fields), rejection)
        assert_has_no_effect(group, prepare()._replace(**fields), rejection)
        assert_has_no_effect(group, resolve()._replace(**fields), outcome)


def test_a_part_is_bounded_by_the_floor_of_its_home_session_and_stores_it():
    group, last = serving(), remote_id(99 + SESSION_WINDOW)

    assert_has_no_effect(group, prepare(id=last, home_floor=99), Answer(Code.BAD_COMMAND))
    assert group.apply(prepare(id=last, home_floor=100)) == ok(1)

    assert list(group.machine.prepared_parts()) == [(S0, last, 100)]


def test_a_session_from_before_a_recovery_only_repeats_its_results():
    group = serving()
    recorded = (commit(1), prepare(2), resolve(3))
    results = group.entry(*recorded)

    group.machine.shards[S0].sessions.skip(group.rows, SESSIONS_SKIPPED)

    assert group.entry(*recorded) == results == [ok(1), ok(2), ok(0)]
    assert_has_no_effect(group, commit(4), Answer(Code.SESSION_EXPIRED))
    assert_has_no_effect(group, prepare(4), Answer(Code.SESSION_EXPIRED))
    assert_has_no_effect(group, resolve(4), NOT_FOUND)


def test_a_lock_conflict_is_final_only_if_the_client_may_hold_locks():
    accesses = {"check": ((IS_ABSENT._replace(key=b"j"), IS_ABSENT), ()), "write": ((), (APPEND,))}
    for held, wanted in product(accesses, repeat=2):
        checks, writes = accesses[wanted]
        parts = (Participant(S0, (), (APPEND,)), Participant(S1, checks, writes))
        for command, conflict in (
            (commit(parts=parts, participants=()), LOCKED),
            (commit(parts=parts), LOCK_CONFLICT),
            (prepare(2, shard=S1, checks=checks, writes=writes), LOCK_CONFLICT),
        ):
            group, case = serving(), (held, command)
            group.apply(prepare(shard=S1, checks=accesses[held][0], writes=accesses[held][1]))
            if held == wanted == "check":
                assert group.apply(command).code is Code.OK, case
                continue

            assert group.apply(command) == conflict, case
            assert (group.get(b"k"), list(group.machine.commit_records())) == (ABSENT, []), case
            group.apply(Finish(S1, remote_id(), False))
            assert group.apply(command).code is (Code.OK if conflict is LOCKED else conflict.code)


def test_a_checked_key_can_be_read_but_not_written_until_every_reader_has_finished():
    group, write = serving(), put(SESSION, 3, b"k", b"v")
    for seq in (1, 2):
        assert group.apply(prepare(seq, checks=(IS_ABSENT, IS_ABSENT), writes=())) == DONE

    for seq in (1, 1, 2):
        assert group.get(b"k") == ABSENT
        assert_has_no_effect(group, write, LOCKED)
        assert group.apply(Finish(S0, remote_id(seq), True)) == DONE

    assert group.apply(write) == ok(1)


def test_a_commit_without_participants_needs_no_commit_record():
    group = serving()
    table = group.machine.shards[S0].txns
    for seq in range(1, OUTCOMES_MAX + 1):
        table.record_commit(group.rows, TransactionId(S0, 9, seq), (S3,))

    assert group.apply(commit(1)) == LOCK_CONFLICT
    assert group.apply(commit(2, participants=())) == ok(1)
    assert len(table.commit_records) == OUTCOMES_MAX


def test_a_full_idempotency_table_leaves_a_commit_undecided():
    group = serving(idempotency_keys_max=1)
    first, second = (
        commit(seq, participants=(), idempotency_key=IdempotencyKey.named(b"%d" % seq))
        for seq in (1, 2)
    )
    assert group.apply(first) == ok(1)

    assert_has_no_effect(group, second, Answer(Code.TOO_MANY_IDEMPOTENCY_KEYS, (1,)))


@pytest.mark.parametrize("committed", [False, True])
def test_a_finish_releases_one_piece_and_succeeds_only_for_the_last(committed):
    group, finish = serving(), Finish(S0, remote_id(), committed)
    for seq, key in enumerate((b"b", b"c", b"a"), 1):
        piece = prepare(seq, id=finish.id, writes=(APPEND._replace(key=key),), is_piece=True)
        assert group.apply(piece) == ok(1)
    assert group.apply(prepare(4, id=finish.id)) == LOCK_CONFLICT, "only pieces share an ID"
    assert group.apply(prepare(5, is_piece=True)) == ok(1)
    finished = row(b"x", 1) if committed else ABSENT

    for done, answer in ((1, LOCKED), (2, LOCKED), (3, DONE), (3, DONE)):
        assert group.apply(finish) == answer

        found = [group.get(key) for key in (b"a", b"b", b"c")]
        assert found == [finished] * done + [LOCKED] * (3 - done)
        group.restart()
