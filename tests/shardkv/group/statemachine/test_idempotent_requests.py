"""A request with an idempotency key is applied at most once, whichever forms its retries take."""

from itertools import product

import pytest

from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.types import ABSENT, DONE, LOCKED, Answer, Code
from shardkv.protocol import commands as c
from shardkv.protocol import indexes
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op, Participant
from shardkv.protocol.indexes import (
    CATALOG,
    Index,
    IndexState,
    encode_catalog,
    row_head,
    shard_tags,
    with_kind,
)
from tests.support.stores import S0, S1, S3, A, Group, configures

TAG = shard_tags(4)[S0]
NAME, OTHER_NAME = c.IdempotencyKey(b"n" * 16), c.IdempotencyKey(b"o" * 16)
UNIQUE = Index(b"r/", b"0" * 16, ("x",), True, IndexState.READY)
GUARD = BatchWrite(Op.PUT, with_kind(indexes.GUARD, UNIQUE.head) + b"0000", b"mark")
RECORD = BatchWrite(Op.PUT, b"r/1", b'{"x": 1}')
APPEND = BatchWrite(Op.APPEND, b"log", b"x", None, c.KEEP_TTL_MS)
REUSED = Answer(Code.IDEMPOTENCY_KEY_REUSED)
SHAPES = ["write", "batch", "write with a TTL", "batch with a TTL"]


class Store:
    """A group with a unique index in shard 0. It restarts before every command."""

    def __init__(self, level=9, **limits):
        self.group, self._seq = Group(A, **limits), 0
        self.group.entry(*configures([A] * 4), c.RaiseFeatureLevel(level))
        self.group.open()
        self.set_state(IndexState.BUILDING)
        self.apply(c.IndexStep(S0, UNIQUE.prefix, UNIQUE.id, 1))
        self.set_state(IndexState.ENFORCED)

    def set_state(self, state):
        catalog = encode_catalog([Index(UNIQUE.prefix, UNIQUE.id, UNIQUE.fields, True, state)])
        write = BatchWrite(Op.PUT, row_head(CATALOG, UNIQUE.prefix) + TAG, catalog)
        command = c.Commit(*self.numbers(), (Participant(S0, (), (write,)),), ticket=1)
        assert self.apply(command).code is Code.OK

    def numbers(self):
        self._seq += 1
        return S0, 1, self._seq, self._seq

    def apply(self, command):
        self.group.restart()
        if isinstance(command, c.Commit):
            command = c.WithShardTimes(((S0, 1),), 0, encode(command))
        return self.group.apply(command)

    def plain(self, write, shape="write", name=NAME):
        writes = writes_of(write, shape)
        if "TTL" in shape:
            command = c.Commit(*self.numbers(), (Participant(S0, (), writes),), (), name)
        elif shape == "batch":
            command = c.Batch(*self.numbers(), writes, name)
        else:
            command = c.Mutation(write.op, *self.numbers(), *write[1:4], name)
        return self.apply(command)

    def command(self, write, shape="write", *, checks=(), guard=GUARD, **fields):
        parts = (Participant(S0, checks, (*writes_of(write, shape), guard)),)
        command = c.Commit(*self.numbers(), parts, (), NAME, 1, (UNIQUE.head,), "batch" in shape)
        return command._replace(**fields)

    def guarded(self, write, shape="write", **options):
        return self.apply(self.command(write, shape, **options))

    def value(self, key):
        return self.group.get(key).value


def writes_of(write, shape):
    write = write._replace(ttl_ms=5000) if "TTL" in shape else write
    return (BatchWrite(Op.PUT, b"first", b"1"), write) if "batch" in shape else (write,)


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("forms", [*product(["plain", "guarded"], repeat=2)], ids=" then ".join)
def test_a_retry_in_either_form_gets_the_first_result_and_changes_nothing(shape, forms):
    store = Store()
    count = len(writes_of(APPEND, shape))
    first = getattr(store, forms[0])(APPEND, shape)
    rows = [store.group.get(key) for key in (b"first", b"log", GUARD.key)]
    assert first.details[count - 1] == rows[1].version
    padding = (0,) if forms[1] == "guarded" else ()
    again = getattr(store, forms[1])(APPEND, shape)
    assert again == Answer(Code.OK, first.details[:count] + padding)
    assert [store.group.get(key) for key in (b"first", b"log", GUARD.key)] == rows
    assert getattr(store, forms[1])(APPEND._replace(value=b"y"), shape) == REUSED
    assert store.value(b"log") == b"x"


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("forms", [("plain", "guarded"), ("guarded", "plain")], ids=" then ".join)
@pytest.mark.parametrize(
    ("write", "rejection"),
    [
        (APPEND._replace(if_version=0), (Code.VERSION_MISMATCH, None)),
        (APPEND, (Code.VALUE_TOO_LONG, VALUE_BYTES_MAX + 1)),
    ],
)
def test_the_rejection_of_a_write_is_final_in_both_forms(shape, forms, write, rejection):
    store = Store()
    (version,) = store.plain(APPEND._replace(value=bytes(VALUE_BYTES_MAX)), name=None).details
    code, detail = rejection
    for form in forms:
        is_mutation = (form, shape) == ("plain", "write")
        position = () if is_mutation else (len(writes_of(write, shape)) - 1,)
        assert getattr(store, form)(write, shape) == Answer(code, (detail or version, *position))
        store.plain(BatchWrite(Op.DELETE, b"log"), name=None)  # Now the write could succeed.
    assert store.group.get(GUARD.key) == ABSENT


@pytest.mark.parametrize("shape", SHAPES)
def test_a_verified_retry_replaces_the_demand_to_verify_even_in_a_full_table(shape):
    store = Store(idempotency_keys_max=1)
    assert store.plain(RECORD, shape).needs_unique_check
    assert store.guarded(RECORD._replace(value=b'{"x": 2}'), shape) == REUSED
    done = store.guarded(RECORD, shape)
    assert done.code is Code.OK
    assert (store.value(RECORD.key), store.value(GUARD.key)) == (RECORD.value, GUARD.value)
    assert store.plain(RECORD, shape) == Answer(Code.OK, done.details[:-1])
    assert store.group.machine.idempotency_stats(store.group.rows, S0).records == 1


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"checks": (Check(CheckKind.VERSION, b"claim", 7),)}, Code.CHECK_FAILED),
        ({"verified": ()}, Code.UNIQUE_CHECK_NEEDED),
        ({"guard": GUARD._replace(if_version=7)}, Code.VERSION_MISMATCH),
        ({"guard": GUARD._replace(key=GUARD.key.replace(UNIQUE.id, b"1" * 16))}, Code.NO_INDEX),
    ],
)
def test_a_rejection_that_is_not_about_the_request_leaves_the_key_unused(options, code):
    store = Store()
    assert store.guarded(RECORD, **options).code is code
    assert store.group.machine.idempotency_stats(store.group.rows, S0).records == 0
    assert store.guarded(RECORD).code is Code.OK
    assert store.value(RECORD.key) == RECORD.value


def test_a_replay_ignores_checks_and_other_parts_and_commits_the_participants():
    store = Store()
    version, _ = store.guarded(APPEND).details
    retry = store.command(APPEND, participants=(S3,))
    failing = Participant(S1, (Check(CheckKind.VERSION, b"claim", 7),), (GUARD,))
    retry = retry._replace(parts=(*retry.parts, failing))
    assert store.apply(retry) == store.apply(retry) == Answer(Code.OK, (version, 0, 0))
    assert store.apply(c.ResolveOutcome(*retry[:4])) == Answer(Code.OK, (1,))
    assert [*store.group.machine.commit_records()] == [(retry.id, (S3,))]
    assert store.group.get(GUARD.key, S1) == ABSENT


@pytest.mark.parametrize(
    ("name", "rejection"),
    [(NAME, REUSED), (OTHER_NAME, Answer(Code.TOO_MANY_IDEMPOTENCY_KEYS, (1,)))],
)
def test_a_reused_key_or_a_full_table_aborts_the_transaction_for_good(name, rejection):
    store = Store(idempotency_keys_max=1)
    store.plain(APPEND)
    command = store.command(RECORD, participants=(S3,), idempotency_key=name)
    assert store.apply(command) == rejection
    for _ in range(100):  # The first record expires.
        assert store.group.apply(c.AdvanceShardAge(S0, c.AGE_STEP_MS_MAX)) == DONE
    assert store.apply(command) == rejection
    assert store.apply(c.ResolveOutcome(*command[:4])) == Answer(Code.OK, (0,))
    assert store.guarded(RECORD, idempotency_key=name).code is Code.OK


def test_a_lock_conflict_leaves_the_key_unused():
    store = Store()
    holder = c.TransactionId(S3, 1, 1)
    store.apply(c.Prepare(*store.numbers(), holder, 1, (), (APPEND,)))
    assert store.guarded(APPEND) == LOCKED
    assert store.guarded(APPEND, participants=(S3,)).code is Code.LOCK_CONFLICT
    assert store.apply(c.Finish(S0, holder, False)) == DONE
    assert store.guarded(APPEND).code is Code.OK
    assert store.value(b"log") == b"x"


def test_the_largest_value_can_have_a_ttl():
    store = Store()
    write = BatchWrite(Op.PUT, b"large", bytes(VALUE_BYTES_MAX))
    assert store.guarded(write, "write with a TTL").code is Code.OK
    row, ttl = store.group.machine.row_with_ttl(store.group.rows, S0, write.key)
    assert row.value == write.value
    assert ttl is not None


def test_a_group_below_level_9_rejects_the_command():
    assert Store(level=8).guarded(RECORD) == Answer(Code.FEATURE_LEVEL_TOO_LOW, (8,))


@pytest.mark.parametrize(("level", "is_kept"), [(8, False), (9, True)])
@pytest.mark.parametrize("shape", ["write", "batch"])
def test_a_plain_append_keeps_the_ttl_only_in_logs_of_level_9(level, is_kept, shape):
    store = Store(level)
    store.plain(BatchWrite(Op.PUT, APPEND.key, b"old", None, 5000), "write with a TTL", None)
    assert store.plain(APPEND, shape, None).code is Code.OK
    row, entry = store.group.machine.row_with_ttl(store.group.rows, S0, APPEND.key)
    assert row.value == b"oldx"
    assert (entry is not None) == is_kept
