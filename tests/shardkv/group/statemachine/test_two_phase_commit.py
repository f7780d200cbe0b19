"""Tests for two-phase commit in the state machine: lost state, limits and late requests.

`test_two_phase_commit_model.py` covers the remaining cases.
"""

import sys
from collections.abc import Callable
from types import FrameType

import pytest

from raft.disk.overlay import Overlay
from raft.types import Index
from shardctrler.types import ShardId
from shardkv.common.types import ABSENT, DONE, LOCKED, Answer, Code, KeyVersion, SessionId
from shardkv.group.statemachine import transaction_table
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Addition,
    Batch,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    ExpireKeys,
    ExpireSessions,
    Finish,
    ForgetOutcomes,
    IdempotencyKey,
    Op,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    RenewTtls,
    ResolveOutcome,
    TransactionId,
    WithShardTimes,
)
from tests.support.recovered_machines import NEW, OLD, config_with_new_uuid, config_without_group
from tests.support.stores import (
    S0,
    S1,
    S2,
    A,
    B,
    C,
    Group,
    History,
    append,
    configure,
    ok,
    put,
    row,
)
from tests.support.two_phase_commit import Bank

GONE, LOCK_CONFLICT = Answer(Code.TRANSACTION_NOT_FOUND), Answer(Code.LOCK_CONFLICT)


def test_transaction_runs_from_prepare_to_forget() -> None:
    bank = Bank()
    a, b = bank.a, bank.b
    assert a.apply(put(bank.in_a, 9, b"a", b"before")) == ok(1)

    assert a.apply(bank.prepare(1)) == ok(2, 1, 5, 0)
    assert a.get(b"a") == LOCKED == a.apply(append(bank.in_a, 10, b"a", b"!"))
    assert a.get(b"other") == ABSENT
    assert b.apply(bank.commit(1)) == ok(1)
    assert b.apply(ResolveOutcome(S2, bank.in_b, 1, 1)) == ok(1)
    a.restart()
    a.machine.set_uuid(OLD)
    assert a.apply(Finish(S0, bank.id(1), True)) == DONE == a.apply(Finish(S0, bank.id(1), False))

    assert (a.get(b"a"), a.get(b"na")) == (row(b"beforex", 2), row(b"5", 1))
    assert a.apply(append(bank.in_a, 10, b"a", b"!")) == ok(3), (
        "the blocked write must not have been recorded"
    )
    assert b.apply(ForgetOutcomes(S2, (bank.id(1),))) == DONE
    assert list(b.machine.commit_records()) == list(a.machine.prepared_parts()) == []
    assert b.apply(ResolveOutcome(S2, bank.in_b, 1, 1)) == ok(1), "the session still has the result"
    assert b.apply(put(bank.in_b, 3, b"d", b"", shard=S2, floor=3)) == ok(2)
    assert b.apply(ResolveOutcome(S2, bank.in_b, 1, 1)) == GONE


def test_commit_with_an_unknown_participant_shard_is_rejected() -> None:
    """The leader would otherwise ask that shard forever whether it has finished."""
    bank = Bank()

    refused = bank.b.apply(bank.commit(1)._replace(participants=(S0, ShardId(4))))

    assert refused == Answer(Code.BAD_COMMAND)
    assert list(bank.b.machine.commit_records()) == []


@pytest.mark.parametrize("has_number", [False, True])
def test_renewing_a_key_with_a_prepared_write_returns_locked(
    has_number: bool,
) -> None:
    """The home shard has reported the commit, but the other shard has yet to apply the write."""
    bank = Bank()
    assert bank.a.apply(put(bank.in_a, 9, b"k", b"before")) == ok(1)
    write = BatchWrite(Op.PUT, b"k", b"v", None, 5000)
    prepare = Prepare(S0, bank.in_a, 1, 1, bank.id(1), 1, (), (write,))
    assert bank.a.apply(WithShardTimes(((S0, 10),), 0, encode(prepare))) == ok(2)
    assert bank.b.apply(bank.commit(1)) == ok(1)
    renewal = RenewTtls(S0, ((b"k", KeyVersion(2)),))
    if has_number:
        renewal = renewal._replace(ttls=(9000,), session=bank.in_a, seq=10, floor=1)
    timed_renewal = WithShardTimes(((S0, 20),), 0, encode(renewal))

    assert bank.a.apply(timed_renewal) == LOCKED

    assert bank.a.apply(Finish(S0, bank.id(1), True)) == DONE
    assert bank.a.apply(timed_renewal) == ok()


def test_locked_key_does_not_block_renewal_of_other_keys() -> None:
    bank = Bank()
    lasting = BatchWrite(Op.PUT, b"o", b"v", None, 5000)
    alone = Commit(S0, bank.in_a, 2, 1, (Participant(S0, (), (lasting,)),))
    assert bank.a.apply(WithShardTimes(((S0, 10),), 0, encode(alone))) == ok(1)
    assert bank.a.apply(bank.prepare(1)).code is Code.OK
    renewal = RenewTtls(S0, ((b"a", KeyVersion(7)), (b"o", KeyVersion(1))))

    assert bank.a.apply(WithShardTimes(((S0, 4000),), 0, encode(renewal))) == LOCKED

    assert bank.a.apply(ExpireKeys(S0, 8999, 0, 10)) == ok(0)
    assert bank.a.apply(ExpireKeys(S0, 9000, 0, 10)) == ok(1)


def test_recovered_home_rejects_a_late_commit_from_an_old_session() -> None:
    """The home is recovered from a survivor that lacks the `ResolveOutcome`, and then the `Commit`
    arrives."""
    history = History()
    survivor = Group(A)
    survivor.machine.set_uuid(OLD)
    survivor.apply(configure(history.then(A, A, B, B)))
    survivor.apply(RaiseFeatureLevel(3))
    session = survivor.open(S0)
    assert survivor.apply(put(session, 1, b"k", b"v")) == ok(1)
    survivor.machine.set_uuid(NEW)
    survivor.apply(configure(config_with_new_uuid(history.configs[-1])))

    part = Participant(S0, (), (BatchWrite(Op.PUT, b"k", b"late"),))
    late = Commit(S0, session, 2, 1, (part,), (S2,))
    assert survivor.apply(late) == Answer(Code.SESSION_EXPIRED)
    assert survivor.apply(ResolveOutcome(S0, session, 2, 1)) == GONE
    prepare = Prepare(S0, session, 3, 1, TransactionId(S2, session, 1), 1, (), part.writes)
    assert survivor.apply(prepare) == Answer(Code.SESSION_EXPIRED)

    assert survivor.apply(put(session, 1, b"k", b"v")) == ok(1), "recorded results must be kept"
    assert survivor.apply(late._replace(participants=())).code is Code.OK, (
        "a commit without participants is allowed"
    )
    newer = survivor.open(S0)
    assert survivor.apply(late._replace(session=newer)).code is Code.OK


def test_reset_home_shard_reports_its_transactions_as_gone() -> None:
    """The home's group was abandoned, and its decisions are lost. The participants must abort."""
    bank = Bank()
    assert bank.a.apply(bank.prepare(1)).code is Code.OK
    assert bank.b.apply(bank.commit(1)).code is Code.OK
    heir = Group(C)
    heir.apply(configure(bank.history.configs[1]))

    heir.apply(configure(config_without_group(bank.history.configs[-1], B)))
    heir.apply(RaiseFeatureLevel(3))

    assert heir.apply(ResolveOutcome(*bank.id(1), 1)) == GONE
    assert heir.apply(bank.commit(1)) == Answer(Code.SESSION_EXPIRED)
    assert heir.apply(ForgetOutcomes(S2, (bank.id(1),))) == DONE
    assert bank.a.apply(Finish(S0, bank.id(1), False)) == DONE
    assert bank.a.get(b"a") == ABSENT


def test_expired_session_cannot_commit_but_keeps_its_outcomes() -> None:
    bank = Bank()
    for seq in (1, 2):
        assert bank.a.apply(bank.prepare(seq, b"%d" % seq)).code is Code.OK
    assert bank.b.apply(bank.commit(1)).code is Code.OK

    assert bank.b.apply(ExpireSessions(S2, ((bank.in_b, 1),))) == ok(1)
    assert bank.a.apply(ExpireSessions(S0, ((bank.in_a, 2),))) == ok(1)

    assert bank.b.apply(ResolveOutcome(*bank.id(1), 1)) == ok(1), (
        "the outcome must outlive the session"
    )
    assert bank.b.apply(ResolveOutcome(*bank.id(2), 1)) == GONE
    assert bank.b.apply(bank.commit(2)) == Answer(Code.SESSION_EXPIRED)
    assert [id_ for _, id_, _ in bank.a.machine.prepared_parts()] == [bank.id(1), bank.id(2)]


def test_prepared_parts_and_outcomes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_table, "PARTS_MAX", 2)
    monkeypatch.setattr(transaction_table, "OUTCOMES_MAX", 1)
    bank = Bank()
    for seq in (1, 2):
        assert bank.a.apply(bank.prepare(seq, b"%d" % seq)).code is Code.OK
    assert bank.a.apply(bank.prepare(3, b"3")) == LOCK_CONFLICT
    assert bank.b.apply(bank.commit(1)).code is Code.OK
    assert bank.b.apply(bank.commit(2)) == LOCK_CONFLICT == bank.b.apply(bank.commit(2))

    bank.a.apply(Finish(S0, bank.id(1), True))
    assert bank.a.apply(bank.prepare(3, b"3")) == LOCK_CONFLICT, (
        "a retry must get the recorded rejection"
    )
    assert bank.a.apply(bank.prepare(4, b"4")).code is Code.OK
    prefix = bank.a.machine.shards[S0].prefix
    slots = [key[len(prefix) :] for key, _ in bank.a.rows.range(prefix + b"p", prefix + b"q")]
    assert slots == [b"p\0\0", b"p\0\1"], "the lowest free slot must be reused"


def test_prepare_with_an_unresolvable_transaction_id_is_rejected() -> None:
    bank = Bank()
    fields = bank.prepare(1)

    for id_, floor in (
        (TransactionId(ShardId(4), SessionId(1), 1), 1),
        (bank.id(65), 1),
    ):
        asked = fields._replace(id=id_, home_floor=floor)
        assert bank.a.apply(asked) == Answer(Code.BAD_COMMAND)


def test_idempotent_commit_is_deduplicated_across_sessions() -> None:
    """A retry with the same idempotency key has another session, and so another transaction ID."""
    bank = Bank()
    name = IdempotencyKey.named(b"order 4711")
    part = Participant(S2, (), (Addition(b"n", 1),))
    first = Commit(S2, bank.in_b, 1, 1, (part,), idempotency_key=name)
    assert bank.b.apply(first) == ok(1, 1, 0)
    again = first._replace(session=bank.b.open(S2))

    assert bank.b.apply(again) == ok(1, 1, 0)
    assert bank.b.get(b"n", S2) == row(b"1", 1)
    other = Participant(S2, (), (Addition(b"n", 2),))
    assert bank.b.apply(again._replace(seq=2, parts=(other,))) == Answer(
        Code.IDEMPOTENCY_KEY_REUSED
    )


def test_prepared_transaction_adds_no_calls_for_other_shards() -> None:
    """The test counts function calls, so it detects any extra call on the hot path."""
    bank = Bank()
    beside = bank.a.open(S1)
    rows = Overlay(bank.a.rows)
    write = put(beside, 1, b"k", b"v", shard=S1)

    def called(work: Callable[[], object]) -> list[str]:
        names: list[str] = []

        def note(frame: FrameType, event: str, _: object) -> None:
            module = frame.f_globals["__name__"]
            if event == "call" and module.startswith("shardkv.group.statemachine."):
                names.append(frame.f_code.co_qualname)

        sys.setprofile(note)
        try:
            work()
        finally:
            sys.setprofile(None)
        return names

    def cost(seq: int) -> tuple[list[str], list[str]]:
        machine = bank.a.machine
        return (
            called(lambda: machine.apply(Index(90 + seq), write._replace(seq=seq), rows)),
            called(lambda: machine.get(rows, S1, b"k")),
        )

    cost(1)
    before = cost(2)
    assert bank.a.apply(bank.prepare(1)).code is Code.OK

    assert cost(3) == before


def test_two_phase_commit_is_rejected_below_its_feature_level() -> None:
    """Older replicas could not decode the log entries that it would write."""
    group = Group(A)
    group.apply(configure(History().then(A, A, B, B)))
    session, id_ = group.open(), TransactionId(S2, SessionId(5), 1)
    write = BatchWrite(Op.PUT, b"a", b"x")
    for command in (
        Commit(S0, session, 1, 1, (Participant(S0, (), (write,)),), (S2,)),
        Prepare(S0, session, 1, 1, id_, 1, (), (write,)),
        ResolveOutcome(S0, session, 1, 1),
        Finish(S0, id_, True),
        ForgetOutcomes(S2, (id_,)),
    ):
        assert group.apply(command) == Answer(Code.FEATURE_LEVEL_TOO_LOW, (group.machine.level,)), (
            command
        )


def test_locks_can_be_queried_before_proposing() -> None:
    """The proposal filter holds back writes to locked keys, and listings report the key that blocks
    them. A retry of an answered command gets its original result through the log."""
    bank = Bank()
    machine, rows = bank.a.machine, bank.a.rows
    done = put(bank.in_a, 9, b"other", b"")
    assert machine.is_fresh(rows, done)
    bank.a.apply(done)
    bank.a.apply(bank.prepare(1))

    assert not machine.is_fresh(rows, done)
    assert machine.is_fresh(rows, put(bank.in_a, 10, b"other", b""))
    for key, is_free in ((b"a", False), (b"na", False), (b"b", True)):
        write = BatchWrite(Op.PUT, key, b"")
        part = Participant(S0, (), (write,))
        checked = Participant(S0, (Check(CheckKind.VERSION, key, 0),), ())
        assert machine.passes_lock_check(put(bank.in_a, 10, key, b"")) == is_free
        assert machine.passes_lock_check(Batch(S0, bank.in_a, 10, 1, (write,))) == is_free
        for one in (part, checked):
            assert machine.passes_lock_check(Commit(S0, bank.in_a, 10, 1, (one,))) == is_free
            assert machine.passes_lock_check(Commit(S0, bank.in_a, 10, 1, (one,), (S2,)))
    for after, prefix, found in (
        (None, b"", (b"a", 1)),
        (b"a", b"", (b"na", 1)),
        (None, b"n", (b"na", 1)),
        (b"na", b"", None),
        (None, b"b", None),
    ):
        spans = machine.spans([S1, S0], [after, after], prefix)
        assert machine.first_locked([S1, S0], spans) == found  # type: ignore[arg-type]
