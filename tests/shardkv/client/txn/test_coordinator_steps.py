"""Tests for the exact steps that a coordinator takes after each possible reply."""

from itertools import product
from random import Random

import pytest

from shardkv.client.engine.attempt_timeout import SLOW_LINK_BYTES
from shardkv.client.txn.coordinator import (
    LINGER_SECONDS,
    PAUSE_SECONDS_MAX,
    PAUSE_SECONDS_MIN,
    PREPARE_SECONDS,
    SMALL_BYTES,
    AllocatedId,
    Coordinator,
)
from shardkv.client.txn.large import WAVE_BYTES, LargeCoordinator, LockedRead
from shardkv.client.txn.ranges import RangeRead
from shardkv.client.txn.transaction import Replan, Rerun, split_by_shard
from shardkv.common.transactions import TxnResult
from shardkv.common.types import DEFERRED, Answer, Code
from shardkv.errors import (
    CheckFailed,
    IncompatibleCluster,
    NotANumber,
    OutcomeUnknown,
    PermissionDenied,
    RequestShed,
    Unavailable,
    ValueTooLong,
    VersionMismatch,
    not_applied,
    possibly_applied,
    unavailable,
)
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op, TransactionId
from tests.support.coordinator_steps import (
    AllocateId,
    Decide,
    FinishAll,
    KeepAlive,
    Pause,
    PrepareAll,
    QueryOutcome,
    Release,
    ReportResult,
    RunInBackground,
    ScheduleForget,
    request_of,
    steps_of,
)
from tests.support.stores import ok

HOME, START, TIMEOUT = 3, 100.0, 10.0
FIRST, SECOND = (AllocatedId(TransactionId(HOME, 1, seq), 1) for seq in (1, 2))
KEYS = (b"1a", b"3a", b"0a", b"2a")
"""The first character of a key is its shard."""
WRITES = tuple(BatchWrite(Op.PUT, key) for key in KEYS)
CHECKS = tuple(Check(CheckKind.AT_LEAST, key, 0) for key in KEYS)
RESULT = TxnResult((11, 13, 10, 12), (None,) * 4)
DENIED, SILENCE = PermissionDenied("denied"), not_applied("no leader")
CONFLICT, NOT_FOUND = Answer(Code.LOCK_CONFLICT), Answer(Code.TRANSACTION_NOT_FOUND)
MOVED, SHED = Answer(Code.SHARD_NOT_LOCAL, (2,)), RequestShed("group 1 is overloaded")
STEPS_MAX = 1000


def shards(step):
    return [part.shard for part in step.parts]


def applied(*parts):
    """Return a successful reply, in which every write of shard `n` has version `10 + n`."""
    return ok(*[10 + part.shard for part in parts for _ in part.writes])


class Transaction:
    """Runs a coordinator. By default, shards 2 and 3 share a group, and every step succeeds."""

    def __init__(
        self,
        checks=CHECKS,
        writes=WRITES,
        groups=(1, 2, 3, 3),
        kind=Coordinator,
        options=None,
        **more,
    ):
        self.now, self.steps, self.groups = START, [], groups
        shares = split_by_shard(checks, writes, lambda key: int(key[:1]))
        timing = {"clock": lambda: self.now, "deadline": START + TIMEOUT, "rng": Random(1)}
        request = request_of(checks, writes)
        for name, value in (options or {}).items():
            setattr(request, name, value)
        self.coordinator = kind(shares, request, **timing, **more)

    def run(self, replies=None, durations=None):
        """Run to the end, with the first replies to each type of step, and the time it takes."""
        self._replies = {kind: iter(each) for kind, each in (replies or {}).items()}
        self._durations = durations or {}
        self._drive(steps_of(self.coordinator, self.groups.__getitem__))
        return self

    def _drive(self, generator):
        reply = None
        while True:
            try:
                step = generator.send(reply)
            except StopIteration:
                return
            if isinstance(step, RunInBackground):
                self._drive(step.steps)
                reply = None
                continue
            self.steps.append(step)
            assert len(self.steps) < STEPS_MAX, "the coordinator does not stop"
            self.now += self._durations.get(type(step), step.seconds if type(step) is Pause else 0)
            reply = next(self._replies.get(type(step), iter(())), self._success(step))

    def _success(self, step):
        match step:
            case AllocateId(home):
                return AllocatedId(TransactionId(home, 1, len(self.all(AllocateId))), 1)
            case PrepareAll():
                return [applied(part) for part in step.parts]
            case Decide():
                return applied(*step.parts)
            case FinishAll():
                return True
        return None

    def all(self, kind):
        return [step for step in self.steps if isinstance(step, kind)]

    def kinds_after(self, kind):
        kinds = [type(step) for step in self.steps]
        return kinds[kinds.index(kind) + 1 :]

    @property
    def outcome(self):
        return self.all(ReportResult)[0].outcome

    @property
    def notified(self):
        """The number of each attempt whose participants were notified, and whether it committed."""
        return [(step.id.seq, step.committed) for step in self.all(FinishAll)]


def test_a_transaction_prepares_other_groups_commits_finishes_and_forgets():
    txn = Transaction().run(durations={PrepareAll: 0.5})

    assert txn.steps[0] == AllocateId(HOME)
    prepare, decide = txn.steps[1:3]
    assert (prepare.allocated, shards(prepare), prepare.seconds) == (FIRST, [1, 0], PREPARE_SECONDS)
    assert (decide.allocated, shards(decide), decide.others) == (FIRST, [3, 2], (0, 1))
    assert decide.seconds == TIMEOUT - 0.5
    assert txn.steps[3:] == [
        FinishAll(FIRST.id, (1, 0), True),
        ScheduleForget(FIRST.id),
        Release(FIRST),
        ReportResult(RESULT),
    ]


def test_a_transaction_within_one_group_only_commits():
    txn = Transaction(groups=(1, 1, 1, 1), size=SLOW_LINK_BYTES).run()

    assert txn.kinds_after(AllocateId) == [Decide, Release, ReportResult]
    assert txn.outcome == RESULT


def test_shards_without_a_group_are_not_assumed_to_be_together():
    (decide,) = Transaction(groups=(0, 0, 0, 0)).run().all(Decide)

    assert (shards(decide), decide.others) == ([HOME], (0, 1, 2))


def test_the_outcome_is_kept_unless_every_participant_acknowledges_it():
    txn = Transaction().run({FinishAll: [False]})

    assert (txn.outcome, txn.all(ScheduleForget)) == (RESULT, [])


def test_nothing_is_locked_until_the_home_shard_has_responded():
    denied = Transaction().run({AllocateId: [DENIED]})
    retried = Transaction().run({AllocateId: [SILENCE]})

    assert (denied.kinds_after(AllocateId), denied.outcome) == ([ReportResult], DENIED)
    assert (retried.kinds_after(AllocateId)[:2], retried.outcome) == ([Pause, AllocateId], RESULT)


def test_any_failed_prepare_aborts_every_participant_without_a_commit():
    prepared, failed_check = ok(77), Answer(Code.CHECK_FAILED, (0, 5))
    retryable = (SILENCE, OutcomeUnknown("lost"), CONFLICT, Answer(Code.SESSION_EXPIRED))
    for replies in product((prepared, failed_check, DENIED, *retryable), repeat=2):
        if replies == (prepared, prepared):
            continue

        txn = Transaction().run({PrepareAll: [list(replies)]})

        abort = FinishAll(FIRST.id, (1, 0), False)
        assert txn.steps[2:4] == [Release(FIRST), abort], replies
        final = next((reply for reply in replies if reply in (failed_check, DENIED)), None)
        if final is None:
            assert [step.allocated for step in txn.all(Decide)] == [SECOND], replies
            assert txn.outcome == RESULT, replies
            continue
        assert txn.kinds_after(FinishAll) == [ReportResult], replies
        if final is DENIED:
            assert txn.outcome is DENIED, replies
        else:
            assert KEYS[txn.outcome.check] == (b"1a", b"0a")[replies.index(final)], replies


def test_w11_a_participant_that_was_never_prepared_is_not_told_the_outcome():
    for reply in (SHED, DEFERRED):
        txn = Transaction().run({PrepareAll: [[reply, ok(10)], [CONFLICT, ok(10)]]})

        assert [step.shards for step in txn.all(FinishAll)] == [(0,), (1, 0), (1, 0)], reply


def test_a_shed_prepare_is_retried_only_if_a_whole_step_fits_before_the_deadline():
    for left, outcome in ((PREPARE_SECONDS, TxnResult), (PREPARE_SECONDS / 2, RequestShed)):
        txn = Transaction()
        txn.now += TIMEOUT - left

        assert type(txn.run({PrepareAll: [[SHED, ok(10)]]}).outcome) is outcome, left


def test_a_deferred_transaction_takes_one_ticket_for_all_of_its_attempts():
    tickets = [8, 7]

    txn = Transaction(new_ticket=tickets.pop).run({PrepareAll: [[DEFERRED, ok(10)]] * 2})

    assert (txn.outcome, tickets) == (RESULT, [8])


def test_a_participant_that_cannot_read_the_command_ends_the_transaction():
    error = IncompatibleCluster("group 1 runs an older release")

    txn = Transaction().run({PrepareAll: [[error, ok(10)]]})

    assert (txn.notified, txn.outcome) == ([(1, False)], error)


def test_a_plan_with_wide_checks_gets_only_one_attempt():
    txn = Transaction(options={"is_wide": True}).run({Decide: [CONFLICT]})

    assert (txn.notified, type(txn.outcome)) == ([(1, False)], Replan)


def test_a_function_that_listed_a_range_runs_again_instead_of_waiting_for_keys():
    listed = {"ranges": [RangeRead(b"1", b"1", b"2", ticket=7)]}
    for reply, outcome in ((CONFLICT, Rerun), (DEFERRED, Rerun), (MOVED, TxnResult)):
        txn = Transaction(options=listed).run({PrepareAll: [[reply, ok(10)]]})

        assert type(txn.outcome) is outcome, reply


def test_a_final_rejection_of_the_commit_aborts_without_an_outcome_query():
    for reply, outcome in (
        (Answer(Code.CHECK_FAILED, (1, 5)), CheckFailed),
        (Answer(Code.VERSION_MISMATCH, (5, 1)), VersionMismatch),
        (Answer(Code.VALUE_TOO_LONG, (5, 1)), ValueTooLong),
        (Answer(Code.NOT_A_NUMBER, (1,)), NotANumber),
        (CONFLICT, TxnResult),
        (Answer(Code.ABORTED), TxnResult),
        (Answer(Code.SESSION_EXPIRED), TxnResult),
    ):
        txn = Transaction().run({Decide: [reply]})

        assert txn.kinds_after(Decide)[:2] == [FinishAll, Release], reply
        assert (txn.notified[0], type(txn.outcome)) == ((1, False), outcome), reply
        if outcome is not TxnResult:
            position = txn.outcome.check if outcome is CheckFailed else txn.outcome.operation
            assert KEYS[position] == b"2a", reply


INCONCLUSIVE = (MOVED, Answer(Code.SEQUENCE_STALE), SILENCE, OutcomeUnknown("lost"), DENIED)


def test_an_inconclusive_commit_that_was_aborted_is_replanned_under_a_new_id():
    for reply in INCONCLUSIVE:
        txn = Transaction().run({Decide: [reply], QueryOutcome: [ok(0)]})

        assert txn.all(QueryOutcome) == [QueryOutcome(FIRST, TIMEOUT, LINGER_SECONDS)], reply
        if reply is DENIED:
            assert (txn.notified, txn.outcome) == ([(1, False)], DENIED)
            continue
        assert (txn.notified, txn.outcome) == ([(1, False), (2, True)], RESULT), reply
        retry = txn.all(Decide)[1]
        assert (retry.allocated, shards(retry), retry.others) == (SECOND, [HOME], (0, 1, 2))


def test_a_deferred_commit_keeps_its_plan():
    txn = Transaction().run({Decide: [DEFERRED, MOVED, DEFERRED], QueryOutcome: [ok(0)] * 3})

    assert [*map(shards, txn.all(Decide))] == [[HOME, 2], [HOME, 2], [HOME], [HOME]]


def test_an_inconclusive_commit_that_was_applied_is_only_resent_for_its_result():
    for reply, again in product(INCONCLUSIVE, (ok(13, 12), *INCONCLUSIVE)):
        txn = Transaction().run({Decide: [reply, again], QueryOutcome: [ok(1)]}, {QueryOutcome: 1})

        first, resent = txn.all(Decide)
        assert resent == first._replace(seconds=TIMEOUT - 1, linger=0), (reply, again)
        assert txn.notified == [(1, True)], (reply, again)
        assert txn.kinds_after(ScheduleForget) == [Decide, Release, ReportResult], (reply, again)
        if again == ok(13, 12):
            assert txn.outcome == RESULT, reply
        else:
            assert type(txn.outcome) is OutcomeUnknown, (reply, again)


def test_a_transaction_with_an_unknown_outcome_is_never_retried():
    for reply, outcome in product(INCONCLUSIVE, (NOT_FOUND, SILENCE, Answer(Code.BAD_COMMAND))):
        txn, case = Transaction().run({Decide: [reply], QueryOutcome: [outcome]}), (reply, outcome)

        assert txn.notified == ([(1, False)] if outcome is NOT_FOUND else []), case
        assert txn.all(Release) == [Release(FIRST)], case
        assert type(txn.outcome) is (PermissionDenied if reply is DENIED else OutcomeUnknown), case


def test_a_lost_outcome_is_left_to_the_leaders_if_the_transaction_has_guards():
    txn = Transaction(options={"verified": (b"index",)})

    txn.run({Decide: [SILENCE], QueryOutcome: [NOT_FOUND]})

    assert (txn.notified, type(txn.outcome)) == ([], OutcomeUnknown)


def test_an_unknown_outcome_names_why_the_query_failed():
    for error, cause in ((SILENCE, "no leader"), (Unavailable("closed"), "closed")):
        txn = Transaction().run({Decide: [SILENCE], QueryOutcome: [error]})

        assert str(txn.outcome) == f"shard {HOME} may still commit the transaction: {cause}"


def test_the_protocol_continues_after_the_caller_has_timed_out():
    unknown = possibly_applied("request timed out")
    for commit, queries, notified in (
        (ok(13, 12), [], [(1, True)]),
        (CONFLICT, [], [(1, False)]),
        (unknown, [ok(1)], [(1, True)]),
        (unknown, [ok(0)], [(1, False)]),
        (unknown, [unknown], []),
    ):
        txn = Transaction().run({Decide: [commit], QueryOutcome: queries}, {Decide: TIMEOUT + 1})

        assert txn.all(Decide)[0][-2:] == (TIMEOUT, LINGER_SECONDS)
        waits = [step[-2:] for step in txn.all(QueryOutcome)]
        assert waits == ([(0, LINGER_SECONDS)] if queries else [])
        assert (txn.notified, txn.all(Release)) == (notified, [Release(FIRST)]), (commit, queries)


def test_no_commit_is_sent_at_the_deadline():
    txn = Transaction().run(durations={AllocateId: TIMEOUT - 0.25, PrepareAll: 0.25})

    assert txn.all(PrepareAll)[0].seconds == 0.25
    assert txn.kinds_after(PrepareAll) == [Release, FinishAll, ReportResult]
    assert (txn.notified, type(txn.outcome)) == ([(1, False)], Unavailable)


def test_the_backoff_grows_to_its_limit_and_ends_at_the_deadline():
    txn = Transaction().run({AllocateId: [SILENCE] * STEPS_MAX})

    pauses = [step.seconds for step in txn.all(Pause)]
    assert all(pause <= PAUSE_SECONDS_MIN * 2**at for at, pause in enumerate(pauses))
    assert PAUSE_SECONDS_MAX / 2 < max(pauses) <= PAUSE_SECONDS_MAX
    assert txn.now == START + TIMEOUT
    assert isinstance(txn.steps[-2], Pause), "no attempt starts at the deadline"


def test_a_timeout_names_the_last_obstacle():
    for reply, cause in (
        (SILENCE, "no leader"),
        (possibly_applied("lost"), "lost"),
        (unavailable("n2 is down"), "n2 is down"),
        (Unavailable("closed"), "closed"),
        (MOVED, "the transaction's shards moved during the attempt"),
        (CONFLICT, "another transaction held '3a', '2a'"),
        (DEFERRED, "older transactions had reserved a range with its keys"),
    ):
        txn = Transaction().run({Decide: [reply], QueryOutcome: [ok(0)]}, {Decide: TIMEOUT})

        assert (type(txn.outcome), str(txn.outcome)) == (Unavailable, f"{cause}: nothing was done")


def test_an_unexpected_rejection_names_the_shard_that_sent_it():
    rejection = Answer(Code.WRONG_GROUP, (7,))

    small = Transaction().run({PrepareAll: [[rejection, ok(10)]]})
    large = Transaction(kind=LargeCoordinator).run({Decide: [rejection], QueryOutcome: [ok(0)]})

    assert "shard 1" in str(small.outcome)
    assert f"shard {HOME}" in str(large.outcome)


def test_only_a_transaction_with_much_data_gets_extra_time_and_keepalives():
    assert Transaction(size=SMALL_BYTES).run().steps == Transaction().run().steps
    seconds = PREPARE_SECONDS + 2
    for prepare_takes, commit_gets in ((0, seconds), (TIMEOUT - 1, 1)):
        txn = Transaction(size=SLOW_LINK_BYTES).run(durations={PrepareAll: prepare_takes})

        before, prepare, after = txn.steps[1:4]
        assert txn.kinds_after(AllocateId)[:4] == [KeepAlive, PrepareAll, KeepAlive, Decide]
        assert before == KeepAlive(FIRST, prepare.parts, seconds)
        assert (prepare.seconds, after) == (seconds, before._replace(seconds=commit_gets))


def test_only_a_shed_prepare_lengthens_the_next_attempt():
    shed = [SHED, ok(10)]

    overloaded = Transaction().run({PrepareAll: [shed] * 4})
    silent = Transaction().run({PrepareAll: [[SILENCE, ok(10)]] * 4})

    assert [step.seconds for step in overloaded.all(PrepareAll)] == [1, 2, 4, 8, 8]
    assert [step.seconds for step in overloaded.all(KeepAlive)] == [2, 4, 8, 8, 8]
    assert [step.seconds for step in silent.all(PrepareAll)] == [1] * 5
    assert not silent.all(KeepAlive)
    assert overloaded.outcome == silent.outcome == RESULT


def test_a_shed_piece_lengthens_the_next_attempt_of_a_large_transaction():
    shed = [SHED] * len(KEYS)

    txn = Transaction(kind=LargeCoordinator).run({PrepareAll: [shed] * 2})

    assert [step.seconds for step in txn.all(PrepareAll)] == [3, 4, 6]
    assert txn.outcome == RESULT


def test_the_commit_of_a_large_transaction_has_no_parts():
    txn = Transaction((), kind=LargeCoordinator).run({Decide: [CONFLICT]}, {Decide: TIMEOUT})

    assert txn.all(Decide) == [Decide(FIRST, (), (0, 1, 2, 3), TIMEOUT, LINGER_SECONDS)]
    assert "held '3a', '2a', '1a' and 1 other key:" in str(txn.outcome)


def test_the_outcome_is_kept_unless_every_wave_of_participants_acknowledges_it():
    writes = [write._replace(value=bytes(WAVE_BYTES // 3)) for write in WRITES]
    for acks in product((False, True), repeat=2):
        txn = Transaction((), writes, kind=LargeCoordinator).run({FinishAll: acks})

        assert [step.shards for step in txn.all(FinishAll)] == [(3, 2), (1, 0)], acks
        assert bool(txn.all(ScheduleForget)) == all(acks), acks


def test_a_failed_read_under_locks_aborts_without_a_commit():
    async def read():
        raise DENIED

    txn = Transaction(writes=(), kind=lambda *what, **more: LockedRead(*what, read, **more))
    txn.run()

    assert txn.kinds_after(PrepareAll) == [KeepAlive, Release, FinishAll, ReportResult]
    assert (txn.notified, txn.outcome) == ([(1, False)], DENIED)


def test_a_transaction_queues_for_its_keys_unless_a_write_would_outdate_its_checks():
    for kind, operand, queues in (
        (CheckKind.AT_LEAST, 5, True),
        (CheckKind.VERSION, None, True),
        (CheckKind.VERSION, 0, True),
        (CheckKind.VERSION, 5, False),
        (CheckKind.VALUE, b"", False),
    ):
        keys = Transaction((*CHECKS[:2], Check(kind, b"0b", operand))).coordinator.queue_keys

        assert set(keys) == ({*KEYS, b"0b"} if queues else set()), (kind, operand)


def test_a_participant_without_a_reply_never_counts_as_prepared():
    transaction = Transaction()

    with pytest.raises(ValueError, match="shorter"):
        transaction.run({PrepareAll: [[ok(10)]]})

    assert transaction.all(Decide) == []
