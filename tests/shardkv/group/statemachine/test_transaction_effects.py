"""Tests for what a transaction's checks and writes do, in a `Commit` and in a prepared part."""

from itertools import product

import msgpack
import pytest

from shardkv.common.limits import INTEGER_MAX
from shardkv.common.types import ABSENT, DONE, Answer, Code
from shardkv.group.statemachine.transactions import parse_integer, transact
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    ExpireKeys,
    Finish,
    Op,
    Participant,
    Prepare,
    RaiseFeatureLevel,
    Removal,
    TrackKeys,
    TransactionId,
    WithShardTimes,
)
from tests.support.memory_rows import MemoryRows
from tests.support.shard_states import sole_owner
from tests.support.stores import S0, S1, S2, S3, A, B, Group, configures, ok, row

NOW = 100
ID = TransactionId(S3, 1, 1)
SERVED, OUTGOING = configures([A, A, A, B], [B, A, A, B])
INITIAL_WRITES = (BatchWrite(Op.PUT, b"n", b"5", None, 9000), BatchWrite(Op.PUT, b"t", b"text"))
WRITES = (
    BatchWrite(Op.PUT, b"n", b"1"),
    BatchWrite(Op.PUT, b"n", b"2", 1),
    BatchWrite(Op.PUT, b"n", b"3", None, 2000),
    BatchWrite(Op.PUT, b"n", b"4", None, KEEP_TTL_MS),
    BatchWrite(Op.PUT, b"t", b"6", 0),
    BatchWrite(Op.APPEND, b"n", b"7", None, KEEP_TTL_MS),
    BatchWrite(Op.DELETE, b"n"),
    Addition(b"n", -5, 1),
    Addition(b"n", -9, None, 3000),
    Addition(b"n", INTEGER_MAX - 5, None, KEEP_TTL_MS),
    Addition(b"n", -INTEGER_MAX, 0),
    Addition(b"t", 1),
)


class Model:
    """A shard as a map from each key to its value, version and deadline."""

    def __init__(self):
        self.keys = {b"n": (b"5", 1, NOW + 9000), b"t": (b"text", 2, None)}
        self.highest, self.highest_deleted = 2, 0

    def state(self):
        return self.keys, self.highest, self.highest_deleted

    def write(self, write):
        value, version, due = self.keys.get(write.key, (b"", 0, None))
        if write.if_version not in (None, version):
            return Answer(Code.VERSION_MISMATCH, (version,))
        new_version, number = (version or self.highest_deleted) + 1, ()
        if isinstance(write, Addition):
            if value == b"text":
                return Answer(Code.NOT_A_NUMBER)
            total = int(value or 0) + write.number
            if abs(total) > INTEGER_MAX:
                return Answer(Code.NOT_A_NUMBER)
            value, number = b"%d" % total, (abs(total), int(total < 0))
        elif write.op is Op.DELETE:
            self.keys.pop(write.key, None)
            self.highest_deleted = max(self.highest_deleted, version)
            return ok(0)
        elif write.op is Op.APPEND:
            value += write.value
        else:
            value = write.value
            if write.if_version is None:
                new_version = self.highest + 1
        if write.ttl_ms != KEEP_TTL_MS:
            due = None if write.ttl_ms is None else NOW + write.ttl_ms
        self.keys[write.key] = value, new_version, due
        self.highest = max(self.highest, new_version)
        return ok(new_version, *number)


def expected(parts):
    """Return the result of a transaction's writes, and the state of each of its shards."""
    models, details = {part.shard: Model() for part in parts}, []
    writes = [(part.shard, write) for part in parts for write in part.writes]
    for at, (shard, write) in enumerate(writes):
        code, new = models[shard].write(write)
        if code is not Code.OK:
            return Answer(code, (*new, at)), [Model().state()] * len(parts)
        details += new
    return ok(*details), [model.state() for model in models.values()]


class Shards:
    """Shards 0 to 2 of one group, each with the initial keys of `Model`."""

    def __init__(self, level=4):
        self.group, self.seq = Group(A), 0
        self.group.entry(SERVED, RaiseFeatureLevel(level))
        self.session = self.group.open(S0)
        self.commit(*[Participant(shard, (), INITIAL_WRITES) for shard in (S0, S2, S1)])

    def apply(self, command):
        times = ((S0, NOW), (S1, NOW), (S2, NOW))
        return self.group.apply(WithShardTimes(times, 0, encode(command)))

    def commit(self, *parts):
        self.seq += 1
        return self.apply(Commit(S0, self.session, self.seq, self.seq, parts))

    def prepare(self, checks, writes):
        self.seq += 1
        return self.apply(Prepare(S0, self.session, self.seq, self.seq, ID, 1, checks, writes))

    def finish(self, committed=True):
        assert self.group.apply(Finish(S0, ID, committed)) == DONE

    def state(self, shard=S0):
        held, keys = self.group.machine.shards[shard], {}
        for key in (b"n", b"t"):
            value, version = self.group.get(key, shard)
            if value is not None:
                ttl = held.ttls.lookup(self.group.rows, key, version)
                keys[key] = value, version, ttl and ttl.due
        return keys, held.highest, held.highest_deleted


@pytest.mark.parametrize("shard_count", [1, 2])
def test_a_commit_applies_any_two_writes_or_neither(shard_count):
    for writes in product(WRITES, repeat=2):
        shards, parts = Shards(), [Participant(S0, (), writes)]
        if shard_count == 2:
            parts = [Participant(S0, (), writes[:1]), Participant(S1, (), writes)]

        answer = shards.commit(*parts)

        assert (answer, [shards.state(part.shard) for part in parts]) == expected(parts), writes
        shards.group.restart()


def test_a_commit_applies_any_single_write_or_changes_nothing():
    for write in WRITES:
        shards, part = Shards(), Participant(S0, (), (write,))

        answer = shards.commit(part)

        assert (answer, [shards.state()]) == expected([part]), write
        shards.group.restart()


def test_a_prepared_part_applies_any_two_writes_or_neither():
    for writes in product(WRITES, repeat=2):
        shards = Shards()

        answer = shards.prepare((), writes)
        shards.group.restart()
        shards.finish()

        assert (answer, [shards.state()]) == expected([Participant(S0, (), writes)]), writes


def test_an_aborted_part_changes_no_key_and_keeps_its_versions_reserved():
    for write in WRITES:
        shards, model = Shards(), Model()
        assert shards.prepare((), (write,)).code is model.write(write).code

        shards.finish(committed=False)
        shards.finish(committed=True)

        assert shards.state() == (Model().keys, model.highest, model.highest_deleted), write


def test_a_check_holds_only_for_the_operands_that_describe_its_key():
    shards, versions = Shards(), {b"absent": 0, b"n": 1, b"t": 2}
    holds = Check(CheckKind.VERSION, b"n", 1)
    for kind, operand, matching in (
        (CheckKind.VERSION, None, [b"n", b"t"]),
        (CheckKind.VERSION, 0, [b"absent"]),
        (CheckKind.VERSION, 1, [b"n"]),
        (CheckKind.VALUE, b"5", [b"n"]),
        (CheckKind.VALUE, b"", []),
        (CheckKind.AT_LEAST, -1, [b"absent", b"n"]),
        (CheckKind.AT_LEAST, 0, [b"absent", b"n"]),
        (CheckKind.AT_LEAST, 5, [b"n"]),
        (CheckKind.AT_LEAST, 6, []),
    ):
        for key, version in versions.items():
            checks = (holds, Check(CheckKind.VALUE, b"t", b"text"), Check(kind, key, operand))
            earlier = [Participant(shard, (holds, holds), ()) for shard in (S0, S2)]

            committed = shards.commit(*earlier, Participant(S1, checks, ()))
            prepared = shards.prepare(checks, ())
            shards.finish()

            for answer, position in ((committed, 6), (prepared, 2)):
                failed = Answer(Code.CHECK_FAILED, (position, version))
                assert answer == (DONE if key in matching else failed), checks[-1]


def test_each_check_reads_its_own_shard_before_any_write():
    shards = Shards()
    shards.commit(Participant(S0, (), (BatchWrite(Op.DELETE, b"n"),)))
    put, is_absent = BatchWrite(Op.PUT, b"n", b"new"), Check(CheckKind.VERSION, b"n", 0)

    answer = shards.commit(*[Participant(shard, (is_absent,), (put,)) for shard in (S0, S1)])

    assert answer == Answer(Code.CHECK_FAILED, (1, 1))
    assert shards.group.get(b"n") == ABSENT


def test_a_number_is_a_decimal_integer_of_at_most_63_bits():
    for number in (0, 7, -7, INTEGER_MAX, -INTEGER_MAX):
        assert parse_integer(b"%d" % number) == number
    for value in (b"", b"-", b"+1", b" 1", b"1\n", b"1_0", b"1.0", b"%d" % 2**63, b"-%d" % 2**63):
        assert parse_integer(value) is None, value


def test_a_sum_below_the_smallest_number_is_rejected():
    writes = (Addition(b"new", -INTEGER_MAX), Addition(b"new", -1))

    assert Shards().commit(Participant(S0, (), writes)) == Answer(Code.NOT_A_NUMBER, (1,))


@pytest.mark.parametrize(("level", "start"), [(3, NOW), (4, NOW + 500)])
def test_the_feature_level_decides_whether_a_ttl_starts_at_prepare_or_finish(level, start):
    shards = Shards(level)
    shards.prepare((), (BatchWrite(Op.PUT, b"t", b"v", None, 2000), Addition(b"n", 1, None, 3000)))
    assert shards.group.apply(ExpireKeys(S0, NOW + 500, 0, 0)) == ok(0)

    shards.finish()

    assert shards.state()[0] == {b"t": (b"v", 3, start + 2000), b"n": (b"6", 2, start + 3000)}


def test_a_prepared_write_stores_a_deadline_only_for_a_new_ttl():
    """Replicas of different releases must store identical rows."""
    shards = Shards()
    shards.prepare((), tuple(Addition(b"n", 1, None, ttl) for ttl in (None, KEEP_TTL_MS, 1)))

    writes = [
        (Op.PUT, b"n", b"6", 2, 0, 0),
        (Op.PUT, b"n", b"7", 3, -1, 0),
        (Op.PUT, b"n", b"8", 4, 1, NOW + 1),
    ]
    assert shards.group.copy(S0)[b"p\0\0"] == msgpack.packb((1, ID, 1, (), writes))


def test_an_unconditional_put_does_not_read_the_old_value():
    shards, read = Shards(), set()

    class RecordingRows(MemoryRows):
        def get(self, key):
            read.add(key)
            return super().get(key)

    shards.group.rows = RecordingRows(shards.group.rows.map)
    writes = (BatchWrite(Op.PUT, b"n", b"v", None, 2000), BatchWrite(Op.APPEND, b"t", b"v"))

    shards.commit(Participant(S0, (), writes))
    shards.prepare((), writes)
    shards.finish()

    prefix = shards.group.machine.shards[S0].data_prefix
    assert read & {prefix + b"n", prefix + b"t"} == {prefix + b"t"}


@pytest.mark.parametrize("key", [b"n", b"never written"])
def test_a_prepared_delete_of_a_tracked_key_leaves_a_tombstone(key):
    shards = Shards(level=7)
    assert shards.group.apply(TrackKeys(S0, (b"n",))) == DONE
    shards.prepare((), (BatchWrite(Op.DELETE, key),))

    shards.finish()

    held = shards.group.machine.shards[S0]
    assert held.last_delete(shards.group.rows, key) == held.highest


def test_an_outgoing_shard_logs_each_row_of_a_transaction_once():
    def changes(*keys):
        shards = Shards()
        shards.group.apply(OUTGOING)
        shards.commit(Participant(S0, (), tuple(BatchWrite(Op.PUT, key, b"v") for key in keys)))
        assert shards.group.get(keys[-1]) == row(b"v", 2 + len(keys))
        return shards.group.machine.change_count(S0)

    assert changes(b"a") == changes(b"a", b"a") == changes(b"a", b"b") - 1


def test_a_transaction_that_deletes_only_absent_keys_writes_no_row():
    group, _ = sole_owner()
    before = group.copy(S0)

    answer = transact(
        group.machine, (Participant(S0, (), (BatchWrite(Op.DELETE, b"k"),)),), group.rows
    )

    assert (answer, group.copy(S0)) == (ok(0), before)


def test_a_prepared_removal_stores_no_version_even_if_it_leaves_a_tombstone():
    group, _ = sole_owner()
    assert group.apply(TrackKeys(S0, (b"k",))).code is Code.OK

    assert group.apply(Prepare(S0, 1, 1, 1, ID, 1, (), (Removal(Op.DELETE, b"k"),))) == ok(1, 0)

    (part,) = group.machine.shards[S0].txns.stored_parts(group.rows)
    assert [write.version for write in part.writes] == [0]
