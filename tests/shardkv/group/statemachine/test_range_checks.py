"""Tests for range checks and range locks in the state machine, labeled with its rules."""

import pytest

from shardkv.common.types import ABSENT, DONE, LOCKED, Answer, Code
from shardkv.group.statemachine import range_checks
from shardkv.protocol import commands as c
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op, Participant
from shardkv.protocol.files import chunk_key
from shardkv.protocol.internal_keys import CLAIM
from tests.support.live_move import LiveMove
from tests.support.range_checks import range_check
from tests.support.stores import S0, S1, S3, delete, ok, put, row, served

CONFLICT, TOO_LARGE = Answer(Code.LOCK_CONFLICT), Answer(Code.RANGE_TOO_LARGE)
FAILED = Answer(Code.CHECK_FAILED, (0, 0))
SEEN = {b"r/1": 2, b"r/3": 3}
WHOLE = range_check(b"r/", SEEN)
LOCK_CLAIM = b"r/{jobs}" + CLAIM + b"0" * 32


def write(key, ttl=None):
    return BatchWrite(Op.PUT, key, b"v", None, ttl)


def txn(number):
    return c.TransactionId(S3, 1, number)


class Shard:
    """Shard 0, with the keys of `SEEN` and one key on either side of them."""

    def __init__(self, level=8):
        self.group, self._seq = served(), 0
        assert self.group.apply(c.RaiseFeatureLevel(level)) == DONE
        for key in (b"r", *SEEN, b"r0"):
            assert self.put(key).code is Code.OK

    def _numbers(self):
        self._seq += 1
        return S0, 1, self._seq, self._seq

    def put(self, key, value=b"v"):
        _, session, seq, floor = self._numbers()
        return self.group.apply(put(session, seq, key, value, floor=floor))

    def delete(self, key):
        _, session, seq, floor = self._numbers()
        return self.group.apply(delete(session, seq, key, floor=floor))

    def put_with_ttl(self, key):
        commit = c.Commit(*self._numbers(), (Participant(S0, (), (write(key, 1000),)),))
        return self.group.apply(c.WithShardTimes(((S0, 10),), 0, encode(commit)))

    def batch(self, *writes):
        return self.group.apply(c.Batch(*self._numbers(), writes))

    def delete_range(self, prefix):
        return self.group.apply(c.DeleteRange(*self._numbers(), prefix, b"", None, 100))

    def commit(self, *checks, writes=(), participants=()):
        parts = (Participant(S0, checks, writes),)
        return self.group.apply(c.Commit(*self._numbers(), parts, participants, None, 1))

    def prepare(self, number, *checks, writes=(), is_piece=False):
        details = txn(number), 1, checks, writes, is_piece, 1
        return self.group.apply(c.Prepare(*self._numbers(), *details))

    def finish(self, number, committed=True):
        return self.group.apply(c.Finish(S0, txn(number), committed))


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda s: s.put(b"r/"), id="insert at the lower bound"),
        pytest.param(lambda s: s.put(b"r/2"), id="insert"),
        pytest.param(lambda s: s.put(b"r/\xff\xff"), id="insert at the end"),
        pytest.param(lambda s: s.put(b"r/1"), id="overwrite"),
        pytest.param(lambda s: s.delete(b"r/1"), id="delete below the highest version"),
        pytest.param(lambda s: (s.delete(b"r/1"), s.put(b"r/1")), id="delete and insert again"),
        pytest.param(lambda s: (s.delete(b"r/1"), s.put(b"r/2")), id="rename"),
    ],
)
def test_any_change_in_a_range_fails_its_check(change):  # R2
    shard = Shard()
    assert shard.commit(WHOLE) == ok()

    change(shard)

    assert shard.commit(WHOLE, writes=(write(b"x"),)) == FAILED
    assert shard.prepare(1, WHOLE, writes=(write(b"x"),)) == FAILED
    assert shard.group.get(b"x") == ABSENT
    assert shard.put(b"r/5").code is Code.OK, "a failed check locks nothing"


@pytest.mark.parametrize(
    ("check", "inside", "outside"),
    [
        (WHOLE, [b"r/", b"r/1", b"r/2", b"r/\xff"], [b"r", b"r.", b"r0"]),
        (range_check(b"r/", {b"r/1": 2}, b"r/1", b"r/3"), [b"r/1", b"r/2\xff"], [b"r/0", b"r/3"]),
        (range_check(b"r/", SEEN, b"a", b"z"), [b"r/2"], [b"a", b"r", b"s"]),
        (range_check(b"", {}, b"s"), [b"s", b"\xff" * 100], [b"r1"]),
        (range_check(b"r/", {}, b"r/3", b"r/1"), [], [b"r/1", b"r/2", b"r/3"]),
    ],
)
@pytest.mark.parametrize("restarts", [False, True])
def test_a_range_lock_blocks_exactly_the_writes_in_it(check, inside, outside, restarts):  # R4, R6
    shard = Shard()
    assert shard.prepare(1, check) == ok()
    if restarts:
        shard.group.restart()

    for key in inside:
        assert shard.put(key) == shard.delete(key) == shard.batch(write(key)) == LOCKED
        assert shard.commit(writes=(write(key),)) == LOCKED
        assert shard.commit(writes=(write(key),), participants=(S3,)) == CONFLICT
        assert shard.prepare(2, writes=(write(key),)) == CONFLICT
    assert shard.group.get(b"r/1") == row(b"v", 2)
    assert {shard.put(key).code for key in outside} == {Code.OK}
    assert shard.finish(1, committed=False) == DONE
    assert all(shard.put(key).code is Code.OK for key in inside)


def test_a_check_conflicts_with_a_prepared_write_of_an_absent_key():  # R3
    shard = Shard()
    assert shard.prepare(1, writes=(write(b"r/2"),)).code is Code.OK

    assert shard.commit(WHOLE) == LOCKED
    assert shard.commit(WHOLE, participants=(S3,)) == shard.prepare(2, WHOLE) == CONFLICT
    assert shard.commit(range_check(b"r/", {b"r/1": 2}, end=b"r/2")) == ok()
    assert shard.finish(1, committed=False) == DONE
    assert shard.commit(WHOLE) == ok()


def test_range_locks_are_shared_and_released_one_by_one():  # R4
    shard = Shard()
    assert shard.prepare(1, WHOLE) == shard.prepare(2, WHOLE, WHOLE) == shard.commit(WHOLE) == ok()

    assert shard.finish(2) == DONE
    assert shard.put(b"r/2") == LOCKED
    assert shard.finish(1) == DONE
    assert shard.put(b"r/2").code is Code.OK


@pytest.mark.parametrize("order", [1, -1])
def test_pieces_of_one_transaction_do_not_conflict(order):  # R4
    shard = Shard()
    for checks, writes in [((WHOLE,), ()), ((), (write(b"r/"),))][::order]:
        assert shard.prepare(1, *checks, writes=writes, is_piece=True).code is Code.OK
    shard.group.restart()

    assert shard.prepare(2, WHOLE, is_piece=True) == CONFLICT
    assert shard.prepare(2, writes=(write(b"r/2"),), is_piece=True) == CONFLICT
    assert shard.finish(1) == LOCKED
    assert shard.group.get(b"r/") == LOCKED, "a piece without keys is finished first"
    assert shard.finish(1) == DONE
    assert shard.group.get(b"r/") == row(b"v", 5)
    assert shard.put(b"r/2").code is Code.OK


@pytest.mark.parametrize("named", [(), (b"t/1",)])
def test_a_range_lock_postpones_expiry(named):  # R5
    shard = Shard()
    assert shard.put_with_ttl(b"t/1") == ok(5)
    assert shard.prepare(1, range_check(b"t/", {b"t/1": 5})) == ok()

    assert shard.group.apply(c.ExpireKeys(S0, 5000, 0, 10, named)) == ok(0)
    assert shard.finish(1) == DONE
    assert shard.group.apply(c.ExpireKeys(S0, 9000, 0, 10)) == ok(1)


def test_a_range_delete_stops_at_a_range_lock():  # R5
    shard = Shard()
    assert shard.prepare(1, WHOLE) == ok()

    assert shard.delete_range(b"r/") == LOCKED
    assert shard.delete_range(b"r").details[0] == 1
    assert shard.commit(WHOLE) == ok()
    assert shard.finish(1) == DONE
    assert shard.delete_range(b"r/").details[0] == 2


def test_a_range_lock_moves_with_its_shard():  # R6
    move = LiveMove((S0,), 8)
    prepare = c.Prepare(S0, 1, 1, 1, c.TransactionId(S1, 1, 1), 1, (range_check(b"r/"),), ())
    move.send(c.OpenSession(S0), prepare._replace(ticket=1))

    assert [*move.steps()][-1] == "installed"

    owner = move.destination.leader
    assert owner.machine.level == 8
    assert owner.apply(put(1, 2, b"r/1", b"")) == LOCKED
    assert owner.apply(c.Finish(S0, prepare.id, True)) == DONE
    assert owner.apply(put(1, 2, b"r/1", b"")) == ok(1)


@pytest.mark.parametrize("key", [LOCK_CLAIM, chunk_key("0" * 32, 0), b"\0\xffsweeper"])
def test_internal_rows_are_neither_checked_nor_locked(key):
    shard = Shard()
    everything = range_check(b"", {b"r": 1, **SEEN, b"r0": 4})
    assert shard.put(key).code is Code.OK
    assert shard.prepare(1, writes=(write(key),)).code is Code.OK

    assert shard.prepare(2, everything) == ok()
    assert shard.finish(1) == DONE
    assert shard.put(key).code is Code.OK


def test_a_failed_range_reports_its_position_among_the_checks():
    checks = Check(CheckKind.VERSION, b"r", 1), WHOLE, range_check(b"r/")

    assert Shard().commit(*checks) == Answer(Code.CHECK_FAILED, (2, 0))


def test_the_ranges_of_a_command_share_one_limit_on_rows(monkeypatch):
    monkeypatch.setattr(range_checks, "ROWS_MAX", 4)
    shard = Shard()
    assert shard.commit(WHOLE, WHOLE) == ok()
    assert shard.put(LOCK_CLAIM).code is Code.OK, "a skipped row counts too"

    assert shard.commit(WHOLE, WHOLE, writes=(write(b"x"),)) == TOO_LARGE
    assert shard.prepare(1, WHOLE, WHOLE) == TOO_LARGE
    assert shard.group.get(b"x") == ABSENT
    assert shard.put(b"r/2").code is Code.OK


def test_a_range_above_the_limit_on_bytes_is_rejected(monkeypatch):
    monkeypatch.setattr(range_checks, "BYTES_MAX", 1000)
    shard = Shard()
    assert shard.put(b"t/1", b"v" * 900) == ok(5)
    assert shard.commit(range_check(b"t/", {b"t/1": 5})) == ok()
    assert shard.put(b"t/2", b"v" * 100) == ok(6)

    assert shard.commit(range_check(b"t/", {b"t/1": 5, b"t/2": 6})) == TOO_LARGE
    assert shard.commit(range_check(b"t/", {b"t/1": 5})) == FAILED, "it stops at the extra key"


def test_range_checks_need_feature_level_8():
    shard = Shard(level=7)
    before, too_low = shard.group.copy(S0), Answer(Code.FEATURE_LEVEL_TOO_LOW, (7,))

    assert shard.commit(WHOLE, writes=(write(b"x"),)) == too_low
    assert shard.prepare(1, WHOLE) == shard.prepare(1, WHOLE, is_piece=True) == too_low
    assert shard.group.copy(S0) == before


@pytest.mark.parametrize("head_rows", [1, 2, 3, 16])
@pytest.mark.parametrize("head_bytes", [1, 30, 1000])
@pytest.mark.parametrize("deleted", range(4))
def test_rows_that_are_read_in_advance_never_change_a_result(
    head_rows, head_bytes, deleted, monkeypatch
):
    monkeypatch.setattr(range_checks, "HEAD_ROWS", head_rows)
    monkeypatch.setattr(range_checks, "HEAD_BYTES", head_bytes)
    shard = Shard()
    keys = [b"r", *SEEN, b"r0", chunk_key("0" * 32, 0), b"\xff\xff\xff"]
    assert [shard.put(key) for key in keys[4:]] == [ok(5), ok(6)]
    left = {key: at + 1 for at, key in enumerate(keys) if at >= deleted and at != 4}
    claims = [left, *[{key: left[key] for key in left if key != missed} for missed in left]]

    def check(seq, versions):
        checks = range_check(b"a"), range_check(b"", left), range_check(b"", versions)
        return c.Commit(S0, 1, seq, 7, (Participant(S0, checks, ()),), (), None, 1)

    answers = shard.group.entry(  # The deletes are still in the entry's overlay.
        *[delete(1, 7 + at, key, floor=7) for at, key in enumerate(keys[:deleted])],
        *[check(20 + at, versions) for at, versions in enumerate(claims)],
    )

    assert answers[deleted:] == [ok(), *[Answer(Code.CHECK_FAILED, (2, 0))] * len(left)]
