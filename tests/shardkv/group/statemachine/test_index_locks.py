"""Tests for the locks, builds and cleanups of indexes in one shard, labeled with their rules."""

import json
from random import Random

import pytest

from shardkv.common.limits import INDEX_LIST_ITEMS_MAX
from shardkv.common.types import DONE, LOCKED, Answer, Code
from shardkv.group.server.admission.index_costs import WRITTEN_ENTRY_WEIGHT, index_weight
from shardkv.group.statemachine.indexes import ENTRIES_PER_STEP
from shardkv.protocol import commands as c
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Op, Participant
from shardkv.protocol.index_fields import Field, Kind, Step
from shardkv.protocol.index_terms import term_of
from shardkv.protocol.indexes import (
    CATALOG,
    ENTRY,
    GUARD,
    INDEX_ROWS,
    Index,
    IndexState,
    encode_catalog,
    row_head,
    shard_tags,
    with_kind,
)
from tests.support.range_checks import range_check
from tests.support.stores import S0, S1, S3, in_memory_state, ok, served

PREFIX = b"r/"
CATALOG_KEY = row_head(CATALOG, PREFIX) + shard_tags(4)[S0]
BUILDING, ENFORCED, READY, *_ = IndexState
CONFLICT, NO_INDEX = Answer(Code.LOCK_CONFLICT), Answer(Code.NO_INDEX)
LARGE = 3000


def index_of(number, state=BUILDING, *, is_unique=False):
    return Index(PREFIX, b"%016x" % number, ("x",), is_unique, state)


PLAIN, UNIQUE = index_of(1), index_of(2, is_unique=True)
LIST = Index(
    PREFIX, b"3" * 16, ("x[]",), False, BUILDING, (Field(Kind.ANY, (Step("x"),), is_list=True),)
)
LONGEST = [*range(INDEX_LIST_ITEMS_MAX)]


def record(name, x, padding=0, ttl=None):
    value = json.dumps({"x": x, "padding": "." * padding}).encode()
    return BatchWrite(Op.PUT, PREFIX + name, value, None, ttl)


def catalog(*indexes):
    if not indexes:
        return BatchWrite(Op.DELETE, CATALOG_KEY)
    return BatchWrite(Op.PUT, CATALOG_KEY, encode_catalog(indexes))


def guard(index):
    return BatchWrite(Op.PUT, with_kind(GUARD, index.head) + b"0000", b"fp")


def no_entry_with(x, index=PLAIN):
    return range_check(index.head + term_of(x))


class Shard:
    """Shard 0, on one replica that never restarts and on one that restarts after each command."""

    def __init__(self):
        self.group, self._restarted, self._seq = served(), served(), 0
        assert self.apply(c.RaiseFeatureLevel(8)) == DONE

    def apply(self, command):
        answer = self.group.apply(command)
        assert self._restarted.apply(command) == answer, command
        self._restarted.restart()
        assert in_memory_state(self._restarted.machine) == in_memory_state(self.group.machine)
        assert self._restarted.copy(S0) == self.group.copy(S0), command
        return answer

    def numbers(self):
        self._seq += 1
        return S0, 1, self._seq, self._seq

    def mutation(self, write):
        return c.Mutation(write.op, *self.numbers(), write.key, write.value)

    def hinted(self, write):
        return c.HintedWrite(*self.numbers(), write.key, write.value, None, c.NO_STAMP)

    def commit(self, *writes, checks=(), verified=()):
        parts = (Participant(S0, checks, writes),)
        command = c.Commit(*self.numbers(), parts, (), None, 1, verified)
        if any(write.ttl_ms for write in writes):
            return self.apply(c.WithShardTimes(((S0, 10),), 0, encode(command)))
        return self.apply(command)

    def prepare(self, number, *writes, checks=(), is_piece=False, verified=()):
        details = c.TransactionId(S3, 1, number), 1, checks, writes, is_piece, 1, verified
        return self.apply(c.Prepare(*self.numbers(), *details))

    def finish(self, number, committed=True):
        return self.apply(c.Finish(S0, c.TransactionId(S3, 1, number), committed))

    def step(self, index, keys_max=100):
        return self.apply(c.IndexStep(S0, PREFIX, index.id, keys_max))

    def build(self, *indexes):
        assert self.commit(catalog(*indexes)).code is Code.OK
        for index in indexes:
            assert self.step(index).details[1] == 1
        ready = [index.in_state(READY) for index in indexes]
        assert self.commit(catalog(*ready)).code is Code.OK

    def keys(self, prefix):
        return [key[1:] for key in self.group.copy(S0) if key.startswith(b"d" + prefix)]

    def locked_entries(self):
        return {key for key in self.group.machine.shards[S0].txns.write_locks if ENTRY in key}


def send_random_command(shard, rng, indexes):
    """Apply one command. `indexes` has the definition and latest proposed state of each index."""

    def write():
        name = rng.choice((b"a", b"b", b"c", b"d", b"e"))
        put = record(name, rng.randrange(3), rng.choice((0, LARGE)))
        return rng.choice((
            put, put, put._replace(value=put.value[:-1]), BatchWrite(Op.DELETE, put.key),
            BatchWrite(Op.APPEND, put.key, rng.choice((b"}", b" " * LARGE))),
        ))  # fmt: skip

    def new_catalog():
        at = rng.randrange(len(indexes))
        old = indexes[at]
        replacement = index_of(rng.getrandbits(32), is_unique=old.is_unique)
        stored = shard.group.machine.shards[S0].indexes.by_head
        indexes[at] = rng.choice((old.in_state(READY), replacement))
        kept = [each if each.head in stored else each.in_state(BUILDING) for each in indexes]
        return catalog(*rng.sample(kept, rng.choice((0, 1, 2, 2, 2))))

    number, index = rng.randrange(1, 4), rng.choice(indexes)
    verified = rng.choice(((), tuple(each.head for each in indexes)))
    query = no_entry_with(rng.randrange(3), index)
    rng.choice((
        lambda: shard.apply(shard.mutation(write())),
        lambda: shard.commit(write(), write(), verified=verified),
        lambda: shard.commit(record(b"a", 1, ttl=1), verified=verified),
        lambda: shard.commit(checks=(query,)),
        lambda: shard.commit(new_catalog()),
        lambda: shard.prepare(number, new_catalog()),
        lambda: shard.prepare(number, write(), write(), verified=verified),
        lambda: shard.prepare(number, write(), is_piece=True, verified=verified),
        lambda: shard.prepare(number, checks=(query,)),
        lambda: shard.finish(number, rng.random() < 0.7),
        lambda: shard.finish(number),
        lambda: shard.step(index, rng.choice((1, 2, 100))),
        lambda: shard.step(index),
        lambda: shard.apply(c.ExpireKeys(S0, 99, 0, 10)),
        lambda: shard.apply(c.DeleteRange(*shard.numbers(), PREFIX, b"", None, 2)),
    ))()  # fmt: skip


@pytest.mark.parametrize(
    "seed", [0, 1, *[pytest.param(n, marks=pytest.mark.long) for n in range(2, 100)]]
)
@pytest.mark.long_except("0")
def test_a_restart_after_any_command_changes_no_lock_and_no_result(seed):
    shard, rng, indexes = Shard(), Random(seed), [PLAIN, UNIQUE]
    held, changes_under_locks = shard.group.machine.shards[S0], 0

    for _ in range(600):
        heads, locks = set(held.indexes.by_head), shard.locked_entries()
        send_random_command(shard, rng, indexes)
        changes_under_locks += heads != set(held.indexes.by_head) and (
            locks != shard.locked_entries()
        )

    assert changes_under_locks


def test_i2_the_locks_of_a_prepared_write_follow_the_catalog():
    shard = Shard()
    assert shard.commit(record(b"a", 1)).code is Code.OK
    assert shard.prepare(1, record(b"a", 2)).code is Code.OK

    assert shard.commit(catalog(PLAIN)).code is Code.OK
    assert {PLAIN.terms_in(entry) for entry in shard.locked_entries()} == {term_of(1), term_of(2)}
    assert shard.prepare(2, checks=(no_entry_with(2),)) == CONFLICT
    assert shard.commit(catalog()).code is Code.OK
    assert shard.locked_entries() == set()


def test_i3_a_locked_query_blocks_only_the_writes_that_change_its_result():
    shard = Shard()
    shard.build(PLAIN)
    assert shard.prepare(1, checks=(no_entry_with(1),)) == DONE

    assert shard.apply(shard.mutation(record(b"a", 1))) == LOCKED
    assert shard.apply(shard.hinted(record(b"a", 1))) == LOCKED
    assert shard.apply(shard.mutation(record(b"a", 2))).code is Code.OK


@pytest.mark.parametrize("padding", [0, LARGE])
def test_i2_and_i3_cover_every_item_of_a_list(padding):
    shard = Shard()
    shard.build(LIST)
    assert shard.commit(record(b"a", [1, 2, 3], padding)).code is Code.OK
    assert shard.prepare(1, checks=(no_entry_with(9, LIST),)) == DONE

    assert shard.apply(shard.mutation(record(b"a", [1, 9]))) == LOCKED
    assert shard.prepare(2, record(b"a", [3, 4, 4])).code is Code.OK
    assert {*map(LIST.terms_in, shard.locked_entries())} == {*map(term_of, [1, 2, 3, 4])}
    assert shard.finish(2) == DONE
    assert [*map(LIST.terms_in, shard.keys(ENTRY))] == [term_of(3), term_of(4)]


def test_steps_of_builds_and_range_deletes_end_early_for_long_lists():
    shard, count = Shard(), ENTRIES_PER_STEP // len(LONGEST)
    assert shard.commit(*[record(b"%02d" % n, LONGEST) for n in range(count + 1)]).code is Code.OK
    assert shard.commit(catalog(LIST)).code is Code.OK

    assert [shard.step(LIST), shard.step(LIST)] == [ok(count, 0), ok(1, 1)]
    assert len(shard.keys(ENTRY)) == ENTRIES_PER_STEP + len(LONGEST)
    assert shard.apply(c.DeleteRange(*shard.numbers(), PREFIX, b"", None, 100)).details[0] == count
    assert len(shard.keys(ENTRY)) == len(LONGEST)


def test_the_weight_of_a_write_covers_the_old_and_the_new_list():
    shard = Shard()
    shard.build(LIST)
    assert shard.commit(record(b"long", LONGEST)).code is Code.OK

    def entries_counted(write):
        weight = index_weight(shard.group.machine, shard.mutation(write), shard.group.rows)
        return weight // WRITTEN_ENTRY_WEIGHT

    assert entries_counted(record(b"new", [1, 2, 3])) == 0
    assert entries_counted(record(b"new", LONGEST)) > 250
    assert entries_counted(BatchWrite(Op.DELETE, PREFIX + b"long")) > 250


def test_i5_a_build_waits_for_a_locked_record():
    """Its reverse row would otherwise give a restarted replica one more lock."""
    shard = Shard()
    assert shard.commit(record(b"a", 0), record(b"b", 1, LARGE)).code is Code.OK
    assert shard.prepare(1, record(b"b", 2)).code is Code.OK
    assert shard.commit(catalog(PLAIN)).code is Code.OK

    assert [shard.step(PLAIN), shard.step(PLAIN)] == [ok(1, 0), LOCKED]
    assert shard.finish(1, committed=False) == DONE
    assert shard.step(PLAIN) == ok(1, 1)
    assert [PLAIN.terms_in(entry) for entry in shard.keys(ENTRY)] == [term_of(0), term_of(1)]


def test_a_step_waits_for_a_prepared_catalog():
    shard = Shard()
    assert shard.commit(record(b"a", 1)).code is Code.OK
    assert shard.prepare(1, catalog(PLAIN)).code is Code.OK

    assert shard.step(PLAIN) == LOCKED
    assert shard.finish(1) == DONE
    assert shard.step(PLAIN) == ok(1, 1)


def test_u4_a_shard_answers_lookups_only_once_it_rejects_unverified_values():
    shard = Shard()
    machine = shard.group.machine
    assert shard.commit(catalog(UNIQUE)).code is Code.OK
    assert shard.step(UNIQUE) == ok(0, 1)
    assert machine.check_listable(S0, UNIQUE.head) == NO_INDEX
    assert shard.prepare(1, catalog(UNIQUE.in_state(ENFORCED))).code is Code.OK

    assert machine.check_listable(S0, UNIQUE.head) == LOCKED
    assert shard.commit(record(b"a", 1)).code is Code.OK
    assert shard.finish(1) == DONE
    assert machine.check_listable(S0, UNIQUE.head) is None
    assert shard.commit(record(b"b", 1)).needs_unique_check


@pytest.mark.parametrize("kind", ["Mutation", "Batch", "Commit", "Prepare"])
def test_u7_a_duplicate_of_a_rejected_write_is_never_applied(kind):
    shard, write = Shard(), record(b"a", 1)
    shard.build(UNIQUE)
    numbers = S0, shard.apply(c.OpenSession(S0)).details[0], 1, 1
    command = {
        "Mutation": c.Mutation(write.op, *numbers, write.key, write.value),
        "Batch": c.Batch(*numbers, (write,)),
        "Commit": c.Commit(*numbers, (Participant(S0, (), (write,)),)),
        "Prepare": c.Prepare(*numbers, c.TransactionId(S3, 1, 1), 1, (), (write,)),
    }[kind]
    rejection = shard.apply(command)
    assert rejection.needs_unique_check
    assert shard.commit(catalog()).code is Code.OK

    assert shard.apply(command) == rejection
    assert shard.keys(PREFIX) == []


def test_a_rejected_write_with_an_idempotency_key_stays_rejected():
    shard, write = Shard(), record(b"a", 1)
    shard.build(UNIQUE)
    key = c.IdempotencyKey.named(b"once")
    assert shard.apply(shard.mutation(write)._replace(idempotency_key=key)).needs_unique_check
    assert shard.commit(catalog()).code is Code.OK

    assert shard.apply(shard.mutation(write)._replace(idempotency_key=key)).needs_unique_check


@pytest.mark.parametrize("if_version", [None, 0])
def test_a_unique_value_is_written_only_if_its_own_index_was_verified(if_version):
    shard, write = Shard(), record(b"a", 1)._replace(if_version=if_version)
    shard.build(UNIQUE)

    assert shard.commit(write).needs_unique_check
    assert shard.commit(write, verified=(PLAIN.head,)).needs_unique_check
    assert shard.commit(write, verified=(UNIQUE.head,)).code is Code.OK


def test_a_conditional_write_of_an_unverified_unique_value_is_rejected():
    shard = Shard()
    shard.build(UNIQUE)

    assert shard.apply(shard.mutation(record(b"a", 1))._replace(if_version=0)).needs_unique_check


def test_a_hinted_write_of_an_unverified_unique_value_is_a_conflict():
    shard, write = Shard(), record(b"a", 1)
    shard.build(UNIQUE)

    assert shard.apply(shard.hinted(write)).code is Code.VERSION_MISMATCH
    assert shard.keys(PREFIX) == []


def test_the_guard_of_a_dropped_index_is_rejected():
    shard = Shard()
    shard.build(UNIQUE)
    assert shard.commit(catalog()).code is Code.OK

    assert shard.commit(guard(UNIQUE)) == NO_INDEX
    assert shard.prepare(1, guard(UNIQUE)) == NO_INDEX


def test_a_commit_checks_the_guards_of_each_of_its_shards():
    shard = Shard()
    parts = Participant(S0, (), (record(b"a", 1),)), Participant(S1, (), (guard(UNIQUE),))

    assert shard.apply(c.Commit(*shard.numbers(), parts, ticket=1)) == NO_INDEX


def test_a_commit_of_an_older_format_writes_the_key_of_a_guard_like_any_other():
    shard = Shard()

    answer = shard.apply(c.Commit(*shard.numbers(), (Participant(S0, (), (guard(UNIQUE),)),)))

    assert answer == ok(1)


def test_u9_an_abort_that_keeps_guards_writes_all_of_them_and_no_record():
    shard, indexes = Shard(), (UNIQUE, index_of(3, is_unique=True))
    assert shard.apply(c.RaiseFeatureLevel(9)) == DONE
    shard.build(*indexes)
    guards, heads = [*map(guard, indexes)], tuple(each.head for each in indexes)
    assert shard.prepare(1, record(b"a", 1), *guards, verified=heads).code is Code.OK

    assert shard.apply(c.Finish(S0, c.TransactionId(S3, 1, 1), False, True)) == DONE

    assert shard.keys(GUARD) == [each.key for each in guards]
    assert shard.keys(PREFIX) == []


def test_a_cleanup_waits_for_a_prepared_guard():
    shard = Shard()
    shard.build(UNIQUE)
    assert shard.prepare(1, guard(UNIQUE)).code is Code.OK
    assert shard.commit(catalog()).code is Code.OK

    assert shard.step(UNIQUE) == LOCKED
    assert shard.finish(1) == DONE
    assert shard.step(UNIQUE) == ok(1, 1)
    assert shard.keys(INDEX_ROWS) == []


def test_a_cleanup_deletes_only_the_rows_of_its_dropped_index():
    shard, others = Shard(), (PLAIN, index_of(3, is_unique=True))
    assert shard.commit(record(b"a", 1), record(b"b", 2, LARGE)).code is Code.OK
    shard.build(UNIQUE, *others)
    assert shard.commit(guard(UNIQUE), guard(others[1])).code is Code.OK
    before = shard.keys(b"")
    assert shard.step(UNIQUE) == ok(0, 1)
    assert shard.keys(b"") == before

    assert shard.commit(catalog(*[each.in_state(READY) for each in others])).code is Code.OK
    assert shard.step(UNIQUE) == ok(4, 1)
    assert shard.keys(b"") == [key for key in before if UNIQUE.id not in key]
