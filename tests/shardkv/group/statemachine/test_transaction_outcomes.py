"""Tests for how a home shard (coordinator) stores and removes outcomes."""

from shardctrler.types import ShardId
from shardkv.common.types import DONE, Code
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Finish,
    ForgetOutcomes,
    Op,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    ResolveOutcome,
    TransactionId,
)
from tests.support.stores import S0, S1, S2, A, B, Group, History, configure, ok, put

PARTICIPANTS = (S0, S1)


class Home:
    """Group B, which serves the home shard S2."""

    def __init__(self) -> None:
        self.history = History()
        self.group = Group(B)
        self.group.apply(configure(self.history.then(A, A, B, B)))
        self.group.apply(RaiseFeatureLevel(3))
        self.session = self.group.open(S2)

    def id(self, seq: int) -> TransactionId:
        return TransactionId(S2, self.session, seq)

    def commit(self, *seqs: int) -> None:
        part = Participant(S2, (), (BatchWrite(Op.PUT, b"key", b"value"),))
        for seq in seqs:
            answer = self.group.apply(Commit(S2, self.session, seq, 1, (part,), PARTICIPANTS))
            assert answer.code is Code.OK

    def forget(self, *seqs: int) -> None:
        assert self.group.apply(ForgetOutcomes(S2, tuple(map(self.id, seqs)))) == DONE

    def outcomes(self) -> dict[int, tuple[ShardId, ...]]:
        return {id_.seq: others for id_, others in self.group.machine.commit_records()}

    def slots(self, kind: bytes = b"o") -> list[int]:
        """Return the slots that have a row: `o` for outcomes, `p` for prepared participants."""
        return [int.from_bytes(key[1:]) for key in self.group.copy(S2) if key.startswith(kind)]


def test_forget_removes_exactly_the_named_outcomes_from_memory_and_disk() -> None:
    home = Home()
    home.commit(1, 2, 3)

    home.forget(1, 3)

    assert home.outcomes() == {2: PARTICIPANTS}
    home.group.restart()
    assert home.outcomes() == {2: PARTICIPANTS}


def test_a_retried_forget_leaves_the_next_outcome_in_the_slot_alone() -> None:
    home = Home()
    home.commit(1)
    home.forget(1)
    home.commit(2)

    home.forget(1)

    home.group.restart()
    assert home.outcomes() == {2: PARTICIPANTS}


def test_a_new_outcome_takes_the_lowest_free_slot() -> None:
    home = Home()
    home.commit(1, 2, 3, 4)
    home.forget(1, 3)

    home.commit(5)
    assert home.slots() == [0, 1, 3]
    home.commit(6, 7)
    assert home.slots() == [0, 1, 2, 3, 4]


def test_outcomes_keep_their_slots_across_a_restart() -> None:
    home = Home()
    home.commit(1, 2, 3)
    home.forget(1)
    home.group.restart()

    home.forget(2)

    assert home.slots() == [2]
    home.group.restart()
    assert home.outcomes() == {3: PARTICIPANTS}


def test_prepared_participants_keep_their_slots_across_a_restart() -> None:
    home = Home()
    ids = [TransactionId(S0, home.session, seq) for seq in (1, 2)]
    for id_ in ids:
        write = BatchWrite(Op.PUT, b"key %d" % id_.seq, b"value")
        assert home.group.apply(Prepare(S2, home.session, id_.seq, 1, id_, 1, (), (write,))) == ok(
            id_.seq
        )
    home.group.apply(Finish(S2, ids[0], True))
    home.group.restart()
    assert home.slots(b"p") == [1]

    home.group.apply(Finish(S2, ids[1], True))

    assert home.slots(b"p") == []


def test_an_outcome_answers_settle_after_the_session_has_dropped_its_reply() -> None:
    home = Home()
    home.commit(1)
    home.group.apply(put(home.session, 2, b"other", b"", shard=S2, floor=2))

    assert home.group.apply(ResolveOutcome(S2, home.session, 1, 1)) == ok(1)


def test_a_refused_commit_leaves_no_outcome() -> None:
    home = Home()
    part = Participant(S2, (Check(CheckKind.VERSION, b"absent", 7),), ())

    refused = home.group.apply(Commit(S2, home.session, 1, 1, (part,), PARTICIPANTS))

    assert refused.code is Code.CHECK_FAILED
    assert home.group.apply(ResolveOutcome(S2, home.session, 1, 1)) == ok(0)


def test_a_migrating_shard_logs_new_and_forgotten_outcomes_for_its_next_owner() -> None:
    home = Home()
    home.commit(1)
    home.group.apply(configure(home.history.then(A, A, A, B)))

    def logged_slots() -> list[int]:
        changes = [key + row for key, row in home.group.rows.range(b"m", b"n")]
        return [slot for slot in (0, 1) if any(b"o\x00%c" % slot in each for each in changes)]

    home.commit(2)
    assert logged_slots() == [1]
    home.forget(1)
    assert logged_slots() == [0, 1]


def test_a_frozen_shard_neither_offers_nor_forgets_its_outcomes() -> None:
    home = Home()
    home.commit(1)
    home.group.apply(configure(home.history.then(0, 0, 0, 0)))

    assert home.outcomes() == {}
    assert home.group.apply(ForgetOutcomes(S2, (home.id(1),))) != DONE
    assert home.slots() == [0]
