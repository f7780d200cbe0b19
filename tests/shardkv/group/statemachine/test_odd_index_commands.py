"""No catalog, guard or step that a client sends may make a replica raise or differ."""

from random import Random

import msgpack
import pytest

from labrpc.sim.loop import run
from shardkv.common.limits import INDEXES_MAX
from shardkv.common.types import DONE, Answer, Code
from shardkv.errors import InvalidArgument
from shardkv.group.server.admission.proposal_filter import ProposalFilter
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, ROW_OVERHEAD_BYTES, after_prefix
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol import commands as c
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op, Participant
from shardkv.protocol.index_terms import parse
from shardkv.protocol.indexes import (
    CATALOG,
    ENTRY,
    GUARD,
    INDEX_ROWS,
    PROGRESS,
    REVERSE,
    Index,
    IndexState,
    decode_catalog,
    encode_catalog,
    row_head,
    shard_tags,
)
from tests.support.memory_rows import MemoryRows
from tests.support.stores import S0, S3, A, B, Group, configures, served

TAG = shard_tags(4)[S0]
IDS = [b"0" * 16, b"1" * 16]
PREFIXES = [b"r/", b"r/1"]
BAD = Answer(Code.BAD_COMMAND)
ROW = [IDS[0], ["x"], False, "building"]
MALFORMED = [
    *[b"", b"\xc1", b"\x92\x01\xdd\xff\xff\xff\xff", msgpack.packb([1, [ROW]]) + b"\0"],
    *map(msgpack.packb, (None, [1], [2, []], [True, []], [1.0, []], [1, {}], [1, ""], [1, 7])),
    *[msgpack.packb([1, rows]) for rows in ([ROW, ROW], [ROW[:3]], [[*ROW, 0]], [None], ["abcd"])],
    *[
        msgpack.packb([1, [[*ROW[:at], value, *ROW[at + 1 :]]]])
        for at, values in enumerate((
            [IDS[0].decode(), IDS[0][1:], b"G" * 16, None],
            ["x", {"x": 1}, [b"x"], [["x"]], None],
            [0, None],
            ["done", b"ready", [], None],
        ))
        for value in values
    ],
    msgpack.packb([1, [ROW]]).removesuffix(b"\xa8building") + b"\x91" * 1010 + b"\0",
]  # fmt: skip


def index(state="building", fields=("x",), id_=IDS[0], prefix=b"r/", is_unique=False):
    return Index(prefix, id_, fields, is_unique, IndexState(state))


def catalog(*indexes, prefix=b"r/"):
    return BatchWrite(Op.PUT, row_head(CATALOG, prefix) + TAG, encode_catalog(indexes))


class Shard:
    """Shard 0 on two replicas, of which one restarts before every command."""

    def __init__(self):
        self.steady, self.restarting, self._seq = served(), served(), 0
        assert self.apply(c.RaiseFeatureLevel(8)) == DONE
        self.held = self.steady.machine.shards[S0]

    def apply(self, command):
        self.restarting.restart()
        answer = self.steady.apply(command)
        assert self.restarting.apply(command) == answer
        return answer

    def numbers(self):
        self._seq += 1
        return S0, 1, self._seq, self._seq

    def commit(self, *writes, checks=()):
        parts = (Participant(S0, checks, writes),)
        return self.apply(c.Commit(*self.numbers(), parts, ticket=1))

    def prepare(self, number, *writes, checks=(), is_piece=False):
        details = c.TransactionId(S3, 1, number), 1, checks, writes, is_piece, 1
        return self.apply(c.Prepare(*self.numbers(), *details))

    def finish(self, number, committed=True):
        return self.apply(c.Finish(S0, c.TransactionId(S3, 1, number), committed))

    def rows(self, prefix):
        lo = self.held.data_prefix + prefix
        found = self.steady.rows.range(lo, after_prefix(lo))
        return {key[DATA_KEY_BYTES:]: row[ROW_OVERHEAD_BYTES:] for key, row in found}

    def check_entries(self):
        """Every entry is that of a record, and a finished index has them all."""
        assert self.steady.copy(S0) == self.restarting.copy(S0)
        for each in self.held.indexes.by_head.values():
            expected = {
                entry: key
                for key, value in self.rows(each.prefix).items()
                if (document := parse(value)) is not None
                for entry in each.entries(key, document, TAG)
            }
            assert self.rows(each.head).items() <= expected.items()
            assert not each.state.has_all_entries or self.rows(each.head) == expected


def random_write(rng, shard):
    prefix, choice = rng.choice(PREFIXES), rng.random()
    if choice < 0.4:
        value = b'{"x":%d,"y":%d}' % (rng.randrange(3), rng.randrange(3))
        op = rng.choice([Op.PUT, Op.PUT, Op.PUT, Op.APPEND, Op.DELETE])
        padded = b"" if op is Op.DELETE else value.ljust(rng.choice([0, 3000]))
        return BatchWrite(op, b"r/%d" % rng.randrange(8, 13), padded)
    if choice < 0.5:
        return BatchWrite(Op.PUT, row_head(GUARD, prefix) + rng.choice(IDS) + b"00ff", b"odd")
    if choice < 0.55:
        return catalog(prefix=prefix)._replace(value=rng.choice(MALFORMED))
    if choice < 0.6:
        return catalog(prefix=prefix)._replace(op=Op.DELETE, value=b"")
    indexes = []
    for id_ in rng.sample(IDS, rng.choice([0, 1, 2, 2])):
        new = index("building", rng.choice([("x",), ("y", "x")]), id_, prefix, rng.random() < 0.3)
        old = shard.held.indexes.by_head.get(new.head, new) if rng.random() < 0.8 else new
        indexes.append(old.in_state(rng.choice([old.state, old.state, *IndexState])))
    return catalog(*indexes, prefix=prefix)


@pytest.mark.parametrize(
    "seed", [*range(3), *[pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 200)]]
)
def test_entries_match_their_records_whatever_clients_send(seed):
    rng, shard, has_had_entries = Random(seed), Shard(), False
    for _ in range(250):
        writes = [random_write(rng, shard) for _ in range(rng.choice([1, 1, 2]))]
        match rng.randrange(8):
            case 0 | 1 | 2:
                shard.commit(*writes)
            case 3:
                shard.prepare(rng.randint(1, 2), *writes, is_piece=rng.random() < 0.7)
            case 4 | 5:
                shard.finish(rng.randint(1, 2), rng.random() < 0.8)
            case _:
                prefix, id_ = rng.choice([*PREFIXES * 4, b"", b"{"]), rng.choice([*IDS * 4, b""])
                shard.apply(c.IndexStep(S0, prefix, id_, rng.choice([1, 256])))
        shard.check_entries()
        has_had_entries = has_had_entries or bool(shard.rows(ENTRY))

    while shard.held.txns.parts:
        shard.finish(next(iter(shard.held.txns.parts)).seq)
    for prefix in PREFIXES:
        assert (
            shard.commit(catalog(prefix=prefix)._replace(op=Op.DELETE, value=b"")).code is Code.OK
        )
        for id_ in IDS:
            assert shard.apply(c.IndexStep(S0, prefix, id_, 256)).details[1]
    assert has_had_entries and not shard.rows(INDEX_ROWS)


def is_refused(command):
    """Return whether a leader refuses a command as invalid, although its keys are in its shard."""

    async def check():
        return ProposalFilter(StoreMachine(1, 4), lambda key: S0, MemoryRows).check(command)

    return run(check()) == BAD


def test_the_leader_admits_a_valid_catalog():
    assert not is_refused(c.Commit(S0, 1, 1, 1, (Participant(S0, (), (catalog(),)),), ticket=1))


@pytest.mark.parametrize("value", MALFORMED, ids=lambda value: value[-12:].hex())
def test_a_malformed_catalog_is_rejected_by_the_leader_and_by_the_shard(value):
    shard, write = Shard(), catalog()._replace(value=value)

    with pytest.raises(InvalidArgument):
        decode_catalog(b"r/", value)
    assert is_refused(c.Commit(S0, 1, 1, 1, (Participant(S0, (), (write,)),), ticket=1))
    assert shard.commit(write) == shard.prepare(1, write) == BAD


def test_an_index_is_never_redefined_and_never_skips_its_build_or_cleanup():
    shard, step = Shard(), c.IndexStep(S0, b"r/", IDS[0], 256)
    assert shard.commit(catalog(index("ready"))) == BAD
    assert shard.commit(catalog(index())).code is Code.OK
    assert shard.commit(catalog(index("ready"))) == BAD
    shard.apply(step)
    assert shard.commit(catalog(index(fields=("y",)))) == BAD
    assert shard.commit(catalog(index(is_unique=True))) == BAD
    assert shard.commit(catalog(index("ready"))).code is Code.OK
    assert shard.commit(catalog()).code is Code.OK
    assert shard.commit(catalog(index())) == BAD
    shard.apply(step)
    assert shard.commit(catalog(index())).code is Code.OK


def test_a_client_with_an_outdated_catalog_learns_that_its_check_failed():
    shard, write = Shard(), catalog(index("ready"))
    checks = (Check(CheckKind.VERSION, write.key, 7),)

    assert shard.commit(write, checks=checks).code is Code.CHECK_FAILED
    assert shard.prepare(1, write, checks=checks).code is Code.CHECK_FAILED


def test_prepared_catalogs_count_toward_the_limit():
    shard = Shard()
    many = [index(id_=b"%016x" % number) for number in range(INDEXES_MAX)]
    other = catalog(index(prefix=b"s/"), prefix=b"s/")
    assert shard.prepare(1, catalog(*many)).code is Code.OK

    assert shard.commit(other) == shard.prepare(2, other) == Answer(Code.TOO_MANY_INDEXES)
    shard.finish(1, committed=False)
    assert shard.commit(other).code is Code.OK


@pytest.mark.parametrize("kind", [ENTRY, REVERSE, PROGRESS, INDEX_ROWS + b"z"])
@pytest.mark.parametrize("op", Op)
def test_no_command_may_write_the_rows_that_a_shard_maintains(kind, op):
    write = BatchWrite(op, row_head(kind, b"r/") + IDS[0] + TAG)
    numbers = S0, 1, 1, 1

    for command in (
        c.Batch(*numbers, (write,)),
        c.Commit(*numbers, (Participant(S0, (), (write,)),), ticket=1),
        c.Prepare(*numbers, c.TransactionId(S3, 1, 1), 1, (), (write,), ticket=1),
        c.HintedWrite(*numbers, write.key, None, None, c.NO_STAMP),
        c.RenewTtls(S0, ((write.key, 1),), (1,), 1, 1, 1),
    ):
        assert is_refused(command)


@pytest.mark.parametrize(("prefix", "deleted"), [(b"r", 64), (b"r/0", 64), (b"s/", 70)])
def test_a_step_of_a_range_delete_takes_fewer_keys_if_they_have_many_entries(prefix, deleted):
    shard = Shard()
    shard.commit(*[BatchWrite(Op.PUT, prefix + b"/%d" % number, b"") for number in range(70)])
    shard.commit(catalog(*[index(id_=b"%016x" % number) for number in range(INDEXES_MAX)]))

    assert (
        shard.apply(c.DeleteRange(*shard.numbers(), prefix, b"", None, 1024)).details[0] == deleted
    )


def test_a_shard_with_an_index_moves_only_to_a_group_at_level_8():
    shard, destination = Shard(), Group(B)
    shard.commit(catalog(index()))
    first, moved = configures([A, A, A, B], [B, A, A, B])
    assert destination.entry(first, c.RaiseFeatureLevel(7), moved) == [DONE] * 3
    assert shard.apply(moved) == DONE
    chunk = shard.steady.pull(S0, 2)

    assert destination.apply(chunk) == Answer(Code.FEATURE_LEVEL_TOO_LOW, (7,))
    assert destination.entry(c.RaiseFeatureLevel(8), chunk) == [DONE] * 2
