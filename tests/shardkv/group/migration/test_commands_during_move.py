"""Applies every log command, in each of its variants, at every position of a shard move.

Invariant (S3, S4, C5): a move cannot be observed. The destination ends with the rows and derived
state of a shard that never moved, and every command and retry has the same result in both.

A lost change is hidden if any later command changes the same row, which is why random workloads
miss it. Each case therefore applies a single command, and the background writes have their own
session and keys.
"""

import re
from dataclasses import replace
from itertools import count, product
from typing import NamedTuple, get_args

import pytest

from shardctrler.types import ShardId
from shardkv.common import limits
from shardkv.common.types import LOCKED, Code
from shardkv.group.statemachine import chunks, ownership
from shardkv.group.statemachine import rows as row_layout
from shardkv.group.statemachine.idempotency import RETENTION_MS
from shardkv.protocol import commands as c
from shardkv.protocol.command_codec import NEWEST_FORMAT, decode, encode
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Op,
    Participant,
)
from shardkv.protocol.files import chunk_key
from shardkv.protocol.indexes import (
    CATALOG,
    GUARD,
    Index,
    IndexState,
    encode_catalog,
    row_head,
    shard_tags,
    with_kind,
)
from shardkv.protocol.internal_keys import CLAIM
from shardkv.protocol.redis_segments import TREE_HEAD
from tests.support.live_move import NUMBER, SHARDS, LiveMove
from tests.support.range_checks import range_check
from tests.support.stores import S0, S1, S2, C, History, configure

# Shard 0 always moves and shard 1 never does. Shard 2 moves in the cases that say so.
TESTED, SETUP, BACKGROUND, OWNED = 1, 2, 3, 4  # sessions
REQUEST, OTHER_REQUEST = c.IdempotencyKey.named(b"once"), c.IdempotencyKey.named(b"other")
TXN = c.TransactionId(S1, TESTED, 1)
"""A transaction that shard 1 coordinates."""
LOCK = b"{jobs}" + CLAIM + b"0" * 32
LARGE = b"v" * (limits.CHUNK_BYTES_MAX + 1)
MANY = [b"many/%03d" % number for number in range(limits.BATCH_OPERATIONS_MAX)]


def put(key, value=b"new", if_version=None, ttl=None):
    return BatchWrite(Op.PUT, key, value, if_version, ttl)


def append(key, value=b"+", if_version=None, ttl=None):
    return BatchWrite(Op.APPEND, key, value, if_version, ttl)


def delete(key, if_version=None):
    return BatchWrite(Op.DELETE, key, b"", if_version)


def single(write, idempotency_key=None, seq=1, floor=1, session=TESTED):
    return c.Mutation(write.op, S0, session, seq, floor, *write[1:4], idempotency_key)


def batch(*writes, idempotency_key=None, seq=1, floor=1, session=TESTED):
    return c.Batch(S0, session, seq, floor, writes, idempotency_key)


def commit(
    *writes, checks=(), participants=(), idempotency_key=None, seq=1, floor=1, session=TESTED
):
    return c.Commit(
        S0, session, seq, floor, (Participant(S0, checks, writes),), participants, idempotency_key
    )


def across(*shards, write=put(b"a")):  # noqa: B008 - immutable
    """Return a transaction that writes to several shards. The first is the home shard."""
    return c.Commit(
        shards[0], TESTED, 1, 1, tuple(Participant(each, (), (write,)) for each in shards)
    )


def prepare(*writes, checks=(), seq=1, floor=1, is_piece=False, session=TESTED):
    return c.Prepare(S0, session, seq, floor, TXN, 1, checks, writes, is_piece)


def ticketed(command):
    return command._replace(ticket=77)


def hinted(key, value, base=None, stamp=(7, 2), seq=1, floor=1):
    return c.HintedWrite(S0, TESTED, seq, floor, key, value, base, c.WriteStamp(*stamp))


def delete_range(prefix=b"", start=b"", end=None, keys_max=1000, seq=1, floor=1):
    return c.DeleteRange(S0, TESTED, seq, floor, prefix, start, end, keys_max)


def set_ttl(key, ttl, version=0, floor=1):
    return c.RenewTtls(S0, ((key, version),), (ttl,), TESTED, floor, floor)


def at(time, command, shards=(S0,), wall=0):
    return c.WithShardTimes(tuple((shard, time) for shard in shards), wall, encode(command))


def expiring(*keys, ttl=5000):
    return at(1000, commit(*[put(key, ttl=ttl) for key in keys], session=SETUP, seq=2))


SESSIONS = (*[c.OpenSession(S0)] * 3, c.OpenSession(S1), c.OpenSession(S2))
BASE = (
    batch(*[put(key, b"1") for key in (b"a", b"h/a", b"n", b"r/1", b"r/2", b"z")], session=SETUP),
    single(append(b"b"), session=BACKGROUND),
)
"""The state before every case. The batch's keys have versions 1 to 6."""
IDLE_NOTE = c.NoteIdleSessions(S0, ((TESTED, 0, -5),))
TRACK = c.TrackKeys(S0, (b"h/",))
FINISH, ABORT = c.Finish(S0, TXN, True), c.Finish(S0, TXN, False)
LOCKED_Z = prepare(put(b"z"), session=SETUP, seq=3)
PIECES = (prepare(put(b"a"), is_piece=True), prepare(delete(b"z"), seq=2, is_piece=True))
OLD_RECORD = (
    single(put(b"a"), REQUEST, session=SETUP, seq=2),
    *[c.AdvanceShardAge(S0, c.AGE_STEP_MS_MAX)] * (RETENTION_MS // c.AGE_STEP_MS_MAX - 1),
)
"""An idempotency record that the next `AdvanceShardAge` expires."""


class Case(NamedTuple):
    """A command that has the result `code` after the commands in `given`."""

    command: c.Command
    given: tuple = ()
    code: Code = Code.OK
    level: int = NEWEST_FORMAT
    moving: tuple = (S0,)
    is_large: bool = False


def retried(first, given=()):
    """Return a retry that raises the session's floor, which is its only effect."""
    return Case(first._replace(seq=2, floor=2), (*given, first._replace(seq=2)))


WRITES = {
    "put": put(b"a"),
    "put of a new key": put(b"m"),
    "put of an empty value": put(b"z", b""),
    "put of the first possible key": put(b"\0"),
    "put of the last possible key": put(b"\xff" * limits.KEY_BYTES_MAX),
    "put of a file chunk": put(chunk_key("0" * 32, 0)),
    "put if unchanged": put(b"a", if_version=1),
    "put if absent": put(b"m", if_version=0),
    "append": append(b"a"),
    "append that raises the highest version": append(b"z"),
    "append to a new key": append(b"m"),
    "delete": delete(b"a"),
    "delete if unchanged": delete(b"z", if_version=6),
    "delete of an absent key": delete(b"m"),
    "delete of a tracked key": delete(b"h/a"),
    "delete of an absent tracked key": delete(b"h/m"),
}
TRANSACTION_WRITES = {
    "add": Addition(b"n", 5),
    "add if absent": Addition(b"m", -5, 0),
    "add with a TTL": Addition(b"n", 5, None, 3000),
    "put with a TTL": put(b"a", ttl=3000),
    "put with a shorter TTL": put(b"t", ttl=1000),
    "put with a longer TTL": put(b"t", ttl=9000),
    "put that keeps the TTL": put(b"t", ttl=KEEP_TTL_MS),
    "append that keeps the TTL": append(b"t", ttl=KEEP_TTL_MS),
    "put that drops the TTL": put(b"t"),
    "delete of a key with a TTL": delete(b"t"),
    "lock claim": put(LOCK, if_version=0, ttl=3000),
}
CARRIERS = {
    "Mutation": lambda write: Case(single(write)),
    "idempotent Mutation": lambda write: Case(single(write, REQUEST)),
    "Batch": lambda write: Case(batch(write)),
    "idempotent Batch": lambda write: Case(batch(write, idempotency_key=REQUEST)),
    "Commit": lambda write: Case(commit(write)),
    "idempotent Commit": lambda write: Case(commit(write, idempotency_key=REQUEST)),
    "Commit with participants": lambda write: Case(commit(write, participants=(S1,))),
    "Prepare": lambda write: Case(prepare(write)),
    "Finish": lambda write: Case(FINISH, (prepare(write),)),
}
"""The commands that can carry a write."""


def carried_writes():
    """Yield a case for each kind of write in each command that can carry it."""
    for (carrier, build), (name, write) in product(CARRIERS.items(), WRITES.items()):
        case = build(write)
        given = (TRACK,) if "tracked" in name else ()
        yield f"{carrier}: {name}", case._replace(given=(*given, *case.given))
    for (carrier, build), (name, write) in product(CARRIERS.items(), TRANSACTION_WRITES.items()):
        if "Mutation" not in carrier and "Batch" not in carrier:
            case = build(write)
            given = (expiring(b"t"), *[at(1500, each) for each in case.given])
            yield f"{carrier}: {name}", Case(at(2000, case.command), given)
    for carrier, build in CARRIERS.items():
        yield f"{carrier}: large value", build(put(b"m", LARGE))._replace(is_large=True)
        if carrier != "Finish":
            failed = build(put(b"a", if_version=9))._replace(code=Code.VERSION_MISMATCH)
            yield f"{carrier}: failed condition", failed
            yield f"{carrier}: retry", retried(build(append(b"a")).command)


CHECKS = (
    Check(CheckKind.VERSION, b"a", 1),
    Check(CheckKind.VALUE, b"r/1", b"1"),
    Check(CheckKind.AT_LEAST, b"n", 1),
)
FALSE = (Check(CheckKind.VALUE, b"a", b"other"),)
SEVERAL = (put(b"a"), append(b"a"), put(b"m"), delete(b"m"), delete(b"r/1"), put(b"z"))
PUT_MANY = batch(*map(put, MANY), session=SETUP, seq=3)
RANGES = (range_check(b"r/", {b"r/1": 4, b"r/2": 5}), range_check(b"", start=b"zz"))
STALE_RANGE = (range_check(b"r/", {b"r/1": 4}),)
LOCKED_RANGES = ticketed(prepare(checks=RANGES, session=SETUP, seq=3))
RANGE_PIECES = (
    ticketed(prepare(checks=RANGES, is_piece=True)),
    ticketed(prepare(put(b"r/3"), seq=2, is_piece=True)),
)
INDEX = Index(b"i/", b"0" * 16, ("x",), True, IndexState.BUILDING)
CATALOG_KEY = row_head(CATALOG, INDEX.prefix) + shard_tags(SHARDS)[S0]
NEW_CATALOG = put(CATALOG_KEY, encode_catalog([INDEX]))
READY_CATALOG = put(CATALOG_KEY, encode_catalog([INDEX.in_state(IndexState.READY)]))
RECORD = put(b"i/1", b'{"x": 3}')
GUARDED = (RECORD, put(with_kind(GUARD, INDEX.head) + b"0000"))
REQUEST_KEY = c.IdempotencyKey(b"r" * 16)
STEP = c.IndexStep(S0, INDEX.prefix, INDEX.id, 100)
RECORDS = batch(
    put(b"i/1", b'{"x": 1}'), put(b"i/large", b'{"x": 2}'.ljust(3000)), session=SETUP, seq=4
)
BUILDING = (RECORDS, ticketed(commit(NEW_CATALOG, session=SETUP, seq=5)))
BUILT = (*BUILDING, STEP)
READY = (*BUILT, ticketed(commit(READY_CATALOG, session=SETUP, seq=6)))
DROP = ticketed(commit(delete(CATALOG_KEY), session=SETUP, seq=8))


def verified(command):
    return ticketed(command)._replace(verified=(INDEX.head,))


CASES = {
    **dict(carried_writes()),
    "Mutation: at feature level 1": Case(single(put(b"a")), level=1),
    "Mutation: while another key is locked": Case(single(put(b"a")), (LOCKED_Z,)),
    "Mutation: of a locked key": Case(single(put(b"z")), (LOCKED_Z,), LOCKED.code),
    "Mutation: largest value": Case(
        single(put(b"m", b"v" * limits.VALUE_BYTES_MAX)), is_large=True
    ),
    "Mutation: beyond the lazy digest": Case(single(put(b"a", b"v" * 600))),
    "Mutation: idempotent retry by another client": Case(
        single(append(b"a"), REQUEST), (single(append(b"a"), REQUEST, session=SETUP, seq=2),)
    ),
    "Mutation: reused idempotency key": Case(
        single(append(b"z"), REQUEST), OLD_RECORD[:1], Code.IDEMPOTENCY_KEY_REUSED
    ),
    "Batch: several writes": Case(batch(*SEVERAL)),
    "Batch: at feature level 1": Case(batch(*SEVERAL), level=1),
    "Batch: many keys": Case(batch(*map(put, MANY)), is_large=True),
    "Batch: discards earlier results": Case(batch(put(b"z"), seq=2, floor=2), (batch(put(b"a")),)),
    "Commit: several writes": Case(commit(*SEVERAL, checks=CHECKS)),
    "Commit: at feature level 2": Case(commit(put(b"a"), put(b"z")), level=2),
    "Commit: many keys": Case(commit(*map(put, MANY)), is_large=True),
    "Commit: only checks": Case(commit(checks=CHECKS)),
    "Commit: failed check": Case(commit(put(b"z"), checks=FALSE), code=Code.CHECK_FAILED),
    "Commit: lock conflict": Case(
        commit(put(b"z"), participants=(S1,)), (LOCKED_Z,), Code.LOCK_CONFLICT
    ),
    "Commit: of a large transaction": Case(c.Commit(S0, TESTED, 1, 1, (), (S0, S1))),
    **{
        f"Commit: {name} in shards {shards}": Case(
            at(1000, across(*shards, write=write), sorted(shards))
            if write.ttl_ms
            else across(*shards, write=write),
            moving=tuple(sorted({*shards} - {S1})),
        )
        for shards in ((S0, S1), (S1, S0), (S0, S2), (S1, S2, S0))
        for name, write in (
            ("put", put(b"a")),
            ("append", append(b"a")),
            ("TTL", put(b"a", ttl=3000)),
        )
        if not (write.ttl_ms and S1 in shards)
    },
    "Prepare: several writes": Case(prepare(*SEVERAL, checks=CHECKS)),
    "Prepare: only checks": Case(prepare(checks=CHECKS)),
    "Prepare: failed check": Case(prepare(put(b"z"), checks=FALSE), code=Code.CHECK_FAILED),
    "Prepare: lock conflict": Case(prepare(put(b"z")), (LOCKED_Z,), Code.LOCK_CONFLICT),
    "Prepare: first piece": Case(PIECES[0]),
    "Prepare: second piece": Case(PIECES[1], PIECES[:1]),
    "Finish: several writes": Case(FINISH, (prepare(*SEVERAL, checks=CHECKS),)),
    "Finish: only checks": Case(FINISH, (prepare(checks=CHECKS),)),
    "Finish: abort": Case(ABORT, (prepare(put(b"a")),)),
    "Finish: many keys": Case(FINISH, (prepare(*map(put, MANY)),), is_large=True),
    "Finish: first piece": Case(FINISH, PIECES, LOCKED.code),
    "Finish: last piece": Case(FINISH, (*PIECES, FINISH)),
    "Finish: abort of a piece": Case(ABORT, PIECES, LOCKED.code),
    "Finish: TTL at feature level 3": Case(
        FINISH, (at(1000, prepare(put(b"a", ttl=3000))),), level=3
    ),
    "Commit: ranges": Case(ticketed(commit(put(b"r/3"), checks=RANGES))),
    "Commit: only ranges": Case(ticketed(commit(checks=RANGES, participants=(S1,)))),
    "Commit: changed range": Case(ticketed(commit(checks=STALE_RANGE)), code=Code.CHECK_FAILED),
    "Commit: range with a prepared write": Case(
        ticketed(commit(checks=(range_check(b"z", {b"z": 6}),), participants=(S1,))),
        (LOCKED_Z,),
        Code.LOCK_CONFLICT,
    ),
    "Prepare: ranges": Case(ticketed(prepare(put(b"r/3"), checks=RANGES))),
    "Prepare: only ranges": Case(ticketed(prepare(checks=RANGES))),
    "Prepare: changed range": Case(ticketed(prepare(checks=STALE_RANGE)), code=Code.CHECK_FAILED),
    "Prepare: in a locked range": Case(
        prepare(put(b"r/3"))._replace(id=TXN._replace(seq=2)), (LOCKED_RANGES,), Code.LOCK_CONFLICT
    ),
    "Prepare: piece with ranges": Case(RANGE_PIECES[0]),
    "Prepare: piece in its own range": Case(RANGE_PIECES[1], RANGE_PIECES[:1]),
    "Finish: ranges": Case(FINISH, (LOCKED_RANGES,)),
    "Finish: piece with ranges": Case(FINISH, RANGE_PIECES, LOCKED.code),
    "Mutation: in a locked range": Case(single(put(b"r/3")), (LOCKED_RANGES,), LOCKED.code),
    "DeleteRange: up to a locked range": Case(delete_range(start=b"n"), (LOCKED_RANGES,)),
    "ExpireKeys: key in a locked range": Case(
        c.ExpireKeys(S0, 7000, 0, 10),
        (
            expiring(b"t"),
            LOCKED_RANGES._replace(checks=(range_check(b"t", {b"t": 7}),)),
        ),
    ),
    "IndexStep: whole build": Case(STEP, BUILDING),
    "IndexStep: part of a build": Case(STEP._replace(keys_max=1), BUILDING),
    "IndexStep: cleanup": Case(
        STEP, (*READY, verified(commit(*GUARDED, session=SETUP, seq=7)), DROP)
    ),
    "IndexStep: part of a cleanup": Case(STEP._replace(keys_max=1), (*READY, DROP)),
    "Commit: new index": Case(ticketed(commit(NEW_CATALOG)), (RECORDS,)),
    "Commit: new index of a locked record": Case(
        ticketed(commit(NEW_CATALOG)), (RECORDS, prepare(RECORD, session=SETUP, seq=5))
    ),
    "Commit: dropped index": Case(ticketed(commit(delete(CATALOG_KEY))), READY),
    "Commit: verified record": Case(verified(commit(*GUARDED)), READY),
    "Commit: idempotent request": Case(
        verified(commit(*GUARDED, idempotency_key=REQUEST_KEY, participants=(S1,))), READY
    ),
    "Commit: idempotent batch": Case(
        verified(commit(put(b"a"), *GUARDED, idempotency_key=REQUEST_KEY))._replace(is_batch=True),
        READY,
    ),
    "Commit: replayed idempotent request": Case(
        verified(commit(*GUARDED, idempotency_key=REQUEST_KEY, participants=(S1,))),
        (*READY, verified(commit(*GUARDED, idempotency_key=REQUEST_KEY, session=SETUP, seq=7))),
    ),
    "Prepare: verified record": Case(verified(prepare(*GUARDED)), READY),
    "Finish: verified record": Case(FINISH, (*READY, verified(prepare(*GUARDED)))),
    "Finish: abort that keeps guards": Case(
        ABORT._replace(keeps_guards=True), (*READY, verified(prepare(*GUARDED)))
    ),
    "Finish: new index": Case(FINISH, (RECORDS, ticketed(prepare(NEW_CATALOG)))),
    "Mutation: indexed record": Case(single(RECORD), BUILT),
    "Batch: indexed records": Case(batch(RECORD, delete(b"i/large")), BUILT),
    "HintedWrite: indexed record": Case(hinted(RECORD.key, RECORD.value), BUILT),
    "DeleteRange: indexed records": Case(delete_range(INDEX.prefix), READY),
    "ExpireKeys: indexed record": Case(
        c.ExpireKeys(S0, 7000, 0, 10),
        (*BUILT, at(1000, commit(RECORD._replace(ttl_ms=5000), session=SETUP, seq=6))),
    ),
    "Reserve": Case(c.Reserve(S0, 77, 500, True, (c.ReservedRange(b"r/", b"", None),))),
    "ResolveOutcome: undecided": Case(c.ResolveOutcome(S0, TESTED, 1, 1)),
    "ResolveOutcome: committed": Case(
        c.ResolveOutcome(S0, TESTED, 1, 1), (commit(put(b"a"), participants=(S1,)),)
    ),
    "ForgetOutcomes": Case(
        c.ForgetOutcomes(S0, (c.TransactionId(S0, TESTED, 1),)),
        (commit(put(b"a"), participants=(S1,)),),
    ),
    "HintedWrite: put": Case(hinted(b"h/a", b"new", c.BaseVersion(2)), (TRACK,)),
    "HintedWrite: put of a new key": Case(hinted(b"h/m", b"new", c.NO_BASE), (TRACK,)),
    "HintedWrite: put of an untracked key": Case(hinted(b"a", b"new")),
    "HintedWrite: put without a stamp": Case(hinted(b"h/a", b"new", stamp=(0, 0)), (TRACK,)),
    "HintedWrite: large value": Case(hinted(b"h/a", LARGE), (TRACK,), is_large=True),
    "HintedWrite: delete": Case(hinted(b"h/a", None, c.BaseVersion(2)), (TRACK,)),
    "HintedWrite: delete after the writer's own put": Case(
        hinted(b"h/a", None, c.BaseVersion(2), seq=2), (TRACK, hinted(b"h/a", b"own", stamp=(7, 1)))
    ),
    "HintedWrite: conflict": Case(
        hinted(b"h/a", b"new", c.BaseVersion(1)), (TRACK,), Code.VERSION_MISMATCH
    ),
    "HintedWrite: superseded": Case(
        hinted(b"h/a", b"old", seq=2),
        (TRACK, hinted(b"h/a", b"new", stamp=(7, 3))),
        Code.SUPERSEDED,
    ),
    "HintedWrite: retry": retried(hinted(b"h/a", b"new"), (TRACK,)),
    "TrackKeys": Case(TRACK),
    "TrackKeys: another prefix": Case(c.TrackKeys(S0, (b"r/",)), (TRACK,)),
    "DeleteRange: at feature level 6": Case(delete_range(b"r/"), level=6),
    "DeleteRange: in format 7": Case(delete_range(b"r/")._replace(defers=True)),
    "DeleteRange: up to a deferred row": Case(
        delete_range(b"r/")._replace(defers=True),
        (single(put(b"r/2", TREE_HEAD), session=SETUP, seq=2),),
    ),
    "DeleteRange: past a lock claim": Case(delete_range(start=b"z"), (expiring(LOCK),)),
    "DeleteRange: prefix": Case(delete_range(b"r/")),
    "DeleteRange: closed range": Case(delete_range(start=b"a", end=b"b")),
    "DeleteRange: open range": Case(delete_range(start=b"r/2")),
    "DeleteRange: all keys": Case(delete_range(), (expiring(b"t"),)),
    "DeleteRange: one step of several": Case(delete_range(b"r/", keys_max=1)),
    "DeleteRange: no keys": Case(delete_range(b"none/")),
    "DeleteRange: tracked keys": Case(delete_range(b"h/"), (TRACK, hinted(b"h/a", b"own", seq=2))),
    "DeleteRange: up to a locked key": Case(delete_range(start=b"r/"), (LOCKED_Z,)),
    "DeleteRange: many keys": Case(delete_range(b"many/"), (PUT_MANY,), is_large=True),
    "DeleteRange: retry": retried(delete_range(b"r/")),
    "ExpireKeys: due key": Case(c.ExpireKeys(S0, 7000, 0, 10), (expiring(b"t"),)),
    "ExpireKeys: named key": Case(c.ExpireKeys(S0, 7000, 0, 0, (b"t",)), (expiring(b"t"),)),
    "ExpireKeys: without advancing the clock": Case(
        c.ExpireKeys(S0, 7000, 0, 10), (expiring(b"t"), c.ExpireKeys(S0, 7000, 0, 0))
    ),
    "ExpireKeys: tracked key": Case(c.ExpireKeys(S0, 7000, 0, 10), (TRACK, expiring(b"h/a"))),
    "ExpireKeys: lock claim": Case(c.ExpireKeys(S0, 7000, 0, 10), (expiring(LOCK),)),
    "ExpireKeys: locked key": Case(c.ExpireKeys(S0, 7000, 0, 10), (expiring(b"z"), LOCKED_Z)),
    "ExpireKeys: overwritten key": Case(
        c.ExpireKeys(S0, 7000, 0, 10), (expiring(b"t"), single(put(b"t")))
    ),
    "ExpireKeys: renewed key": Case(
        c.ExpireKeys(S0, 7000, 0, 10), (expiring(b"t"), at(4000, c.RenewTtls(S0, ((b"t", 7),))))
    ),
    "ExpireKeys: many keys": Case(
        c.ExpireKeys(S0, 7000, 0, len(MANY)), (expiring(*MANY),), is_large=True
    ),
    "ExpireKeys: only the clock": Case(c.ExpireKeys(S0, 2000, 99, 0), (expiring(b"t"),)),
    "ExpireKeys: after downtime": Case(
        c.ExpireKeys(S0, 7000, 99, 9, (), 4000, True), (expiring(b"t", LOCK),)
    ),
    "RaiseVersions": Case(c.RaiseVersions(S0, 10**15)),
    "ExpireKeys: first time on the clock": Case(c.ExpireKeys(S0, 2000, 0, 0)),
    **{
        f"RenewTtls: {name}": Case(at(2000, command, wall=99), (expiring(b"t", LOCK),))
        for name, command in {
            "renewal": c.RenewTtls(S0, ((b"t", 7),)),
            "renewal of a lock": c.RenewTtls(S0, ((LOCK, 8),)),
            "first TTL": set_ttl(b"a", 3000, version=1),
            "shorter TTL": set_ttl(b"t", 1000),
            "longer TTL": set_ttl(b"t", 9000),
            "no TTL": set_ttl(b"t", 0),
            "same TTL": c.RenewTtls(S0, ((b"t", 7), (b"a", 1)), (None, 3000), TESTED, 1, 1),
            "absent key": set_ttl(b"m", 3000),
        }.items()
    },
    "RenewTtls: retry": Case(
        at(1000, set_ttl(b"a", 3000, floor=2)),
        (at(1000, set_ttl(b"a", 3000, floor=2)._replace(floor=1)),),
    ),
    "OpenSession": Case(c.OpenSession(S0)),
    "OpenSessionFor": Case(c.OpenSessionFor(S0, "web")),
    "ExpireSessions": Case(c.ExpireSessions(S0, ((TESTED, 0),))),
    "ExpireSessions: with an owner and batch results": Case(
        c.ExpireSessions(S0, ((OWNED, 1),)),
        (c.OpenSessionFor(S0, "web"), batch(put(b"a"), session=OWNED)),
    ),
    "ExpireSessions: with an idle note": Case(c.ExpireSessions(S0, ((TESTED, 0),)), (IDLE_NOTE,)),
    "NoteIdleSessions": Case(IDLE_NOTE),
    "AdvanceShardAge": Case(c.AdvanceShardAge(S0, 5000)),
    "AdvanceShardAge: expires a record": Case(
        c.AdvanceShardAge(S0, c.AGE_STEP_MS_MAX), OLD_RECORD, is_large=True
    ),
}


def abandoning_another_group():
    history = History(SHARDS)
    for _ in range(3):
        config = history.then(1, 1, 1)
    return c.AbandonTransfer(configure(replace(config, abandoned=(C,))).config, arriving=False)


MIGRATION_COMMANDS = {
    c.Configure: lambda move: move.configure,
    c.AbandonTransfer: lambda move: abandoning_another_group(),
    c.RaiseFeatureLevel: lambda move: c.RaiseFeatureLevel(NEWEST_FORMAT),
    c.Chunk: lambda move: c.Chunk(S0, NUMBER, 1, b"da", b"db", ((b"da", b"late"),)),
    c.Install: lambda move: c.Install(S0, NUMBER, move.transfer_id(S0) or 1, 999),
    c.Freeze: lambda move: c.Freeze(S0, NUMBER, move.transfer_id(S0) or 1),
    c.RestartTransfer: lambda move: c.RestartTransfer(S0, NUMBER, move.transfer_id(S0) or 1),
    c.RecoverMigration: lambda move: c.RecoverMigration(S0, NUMBER - 1, NUMBER, arriving=False),
    c.Drop: lambda move: c.Drop(S0, NUMBER - 1),
}
"""A late, duplicate or early instance of each command that does not act on a shard's own rows."""


def apply_to_both(move, command):
    move.source.entry(command)
    move.destination.entry(command)
    if isinstance(command, c.RaiseFeatureLevel):
        move.reference.entry(command)


def stage_again(move):
    """Commit the chunks again, as a deposed leader of the destination might."""
    move.destination.change_leader()
    move.destination.entry(*move.staged)


def pull_from_follower(move):
    move.source.replicate()
    move.pulls_from_follower = True


class Scenario(NamedTuple):
    """What else happens in a move. `before` and `after` run next to the tested command."""

    before: object = None
    after: object = None
    has_background_writes: bool = True
    is_set_up_late: bool = False
    """Whether the state is built during the move, one step before the tested command."""
    shares_entry: str = ""
    chunk_bytes: int = 120


SCENARIOS = {
    "plain": Scenario(),
    "no other writes": Scenario(has_background_writes=False),
    "rows changed one step earlier": Scenario(has_background_writes=False, is_set_up_late=True),
    "one row per chunk": Scenario(chunk_bytes=1),
    "one chunk": Scenario(chunk_bytes=limits.CHUNK_BYTES_MAX),
    "lagging source replica": Scenario(before=pull_from_follower),
    "same entry as the configuration": Scenario(shares_entry="configuration"),
    "same entry as the freeze, before it": Scenario(shares_entry="before the freeze"),
    "same entry as the freeze, after it": Scenario(shares_entry="after the freeze"),
    "chunks committed twice": Scenario(after=stage_again),
    **{
        f"{side} {event} {when}": Scenario(
            **{when: lambda move, side=side, event=event: getattr(getattr(move, side), event)()}
        )
        for side, when in (("source", "before"), ("source", "after"), ("destination", "after"))
        for event in ("restart", "change_leader", "install_snapshot")
    },
    **{
        f"{kind.__name__} {when}": Scenario(
            **{when: lambda move, build=build: apply_to_both(move, build(move))}
        )
        for kind, build in MIGRATION_COMMANDS.items()
        for when in ("before", "after")
    },
}

AFTERWARD = (
    c.OpenSession(S0),
    c.ExpireKeys(S0, 6500, 0, len(MANY)),
    *[FINISH] * 2,
    batch(
        put(b"probe"),
        delete(b"h/a"),
        append(b"m"),
        idempotency_key=OTHER_REQUEST,
        session=SETUP,
        seq=9,
    ),
    c.ExpireKeys(S0, 99_000, 0, len(MANY)),
)
"""Commands whose effects depend on the new owner's TTL index, locks, versions and counters."""


def send_tested(move, command, scenario):
    freeze = (c.Freeze(S0, NUMBER, move.transfer_id(S0) or 1),)
    if scenario.before:
        scenario.before(move)
    match scenario.shares_entry:
        case "configuration":
            move.send(command, before=(move.configure,))
        case "before the freeze":
            move.send(command, after=freeze)
        case "after the freeze":
            move.send(command, before=freeze)
        case _:
            move.send(command)
    if scenario.after:
        scenario.after(move)


def run(case, scenario, position):
    """Apply the case's command at a position, given by its number or name, and check the move.

    Returns:
        The name of the position, or None if the move does not have it.
    """
    chunk_bytes = max(scenario.chunk_bytes, 4000 * case.is_large)
    move = LiveMove(case.moving, case.level, chunk_bytes)
    setup = [*BASE, *case.given]
    move.send(*SESSIONS)
    late = position - 1 if scenario.is_set_up_late and isinstance(position, int) else None
    reached, seqs = None, count(2)
    for number, name in enumerate(move.steps()):
        if setup and (not scenario.is_set_up_late or late is None or number >= late):
            for command in setup:
                move.send(command)
            setup = []
        if number == 1:
            move.source.replicate()  # so that a snapshot later replaces an outgoing shard
            move.destination.replicate()
        if reached is None and position in (number, name):
            reached = name
            send_tested(move, case.command, scenario)
        if scenario.has_background_writes and name in ("catching up", "before the freeze"):
            # This key's version stays low, so the write leaves the shard's highest versions alone.
            move.send(single(append(b"b"), session=BACKGROUND, seq=next(seqs)))
    move.check()
    for command in (case.command, *AFTERWARD):
        move.send(command)
    move.check()
    return reached


def run_at_every_position(case, scenario):
    names = []
    while name := explained(case, scenario, len(names)):
        names.append(name)
    return names


def explained(case, scenario, position):
    try:
        return run(CASES[case], SCENARIOS[scenario], position)
    except Exception as error:
        error.add_note(f"case {case!r}, scenario {scenario!r}, position {position!r}")
        raise


def carrier(name):
    return name.partition(":")[0]


def cases_of(group):
    return [name for name in CASES if carrier(name) == group]


GROUPS = list(dict.fromkeys(map(carrier, CASES)))


@pytest.mark.parametrize("group", GROUPS)
def test_command_survives_a_move(group):
    """Run each case where only change tracking can save it, where it must be rejected, and at one
    further position and scenario, which differ from case to case."""
    scenarios = list(SCENARIOS)
    for name in cases_of(group):
        number = list(CASES).index(name)
        assert explained(name, "plain", "before the freeze")
        assert explained(name, "no other writes", "frozen")
        explained(name, scenarios[number % len(scenarios)], number % 11)


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_writes_survive_a_disturbed_move_at_every_position(scenario):
    names = run_at_every_position("Commit: several writes", scenario)

    assert {"copying rows", "catching up", "before the freeze", "frozen", "installed"} <= {*names}


@pytest.mark.long
@pytest.mark.parametrize("group", GROUPS)
def test_command_survives_a_move_at_every_position(group):
    for name in cases_of(group):
        run_at_every_position(name, "plain")


@pytest.mark.long
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_every_command_survives_a_disturbed_move(scenario):
    """Run each case at every fourth position. All positions would take a quarter of an hour."""
    for number, name in enumerate(CASES):
        position = number % 4
        while explained(name, scenario, position):
            position += 4


@pytest.mark.parametrize("changes_max", [1, 2, 3])
@pytest.mark.parametrize("index_bytes", [0, 250, 10_000])
def test_no_change_is_skipped_at_the_limits_of_a_chunk_or_of_the_change_index(
    changes_max, index_bytes, monkeypatch
):
    monkeypatch.setattr(chunks, "CHUNK_CHANGES_MAX", changes_max)
    monkeypatch.setattr(ownership, "LATEST_BYTES_MAX", index_bytes)
    for scenario in ("one chunk", "rows changed one step earlier"):
        run_at_every_position("Batch: several writes", scenario)


# The table is complete


def nested(value):
    """Yield a command and every value in it, including a wrapped command."""
    yield value
    if isinstance(value, c.WithShardTimes):
        yield from nested(decode(value.command))
    elif isinstance(value, tuple):
        for each in value:
            yield from nested(each)


def test_every_command_type_and_optional_field_has_a_case():
    values = [value for case in CASES.values() for value in nested(case.command)]
    kinds = {type(value) for value in values}

    assert {*get_args(c.Command)} - kinds == {*MIGRATION_COMMANDS}
    for kind in (Op, CheckKind):
        assert {value for value in values if type(value) is kind} == {*kind}
    for kind in kinds & {*get_args(c.Command), BatchWrite, Addition}:
        for field, default in kind._field_defaults.items():
            used = {getattr(value, field) == default for value in values if type(value) is kind}
            assert False in used, f"no case sets {kind.__name__}.{field}"


def test_cases_have_their_stated_results_and_change_every_kind_of_row():
    written, deleted = set(), set()
    for name, case in CASES.items():
        group = LiveMove(case.moving, case.level).reference
        for command in (*SESSIONS, *BASE, *case.given):
            assert group.apply(command).code in (Code.OK, LOCKED.code), (name, command)
        before = group.copy(ShardId(0))
        assert group.apply(case.command).code is case.code, name
        after = group.copy(ShardId(0))
        assert before != after or name in (
            "Mutation: of a locked key",
            "Mutation: in a locked range",
            "ResolveOutcome: committed",
            "Reserve",
        ), name
        written |= {key[:1] for key in after if before.get(key) != after[key]}
        deleted |= {key[:1] for key in before if key not in after}

    layout = row_layout.__doc__.partition("`s` u16 shard")[2].partition("`m` u16 shard")[0]
    kinds = {kind.encode() for kind in re.findall(r"`([a-rt-z])`", layout)}
    assert written == kinds, "the table in rows.py lists the kinds"
    assert kinds - deleted == {b"e", b"f", b"g", b"h", b"k", b"v"}, (
        "only these rows are never deleted"
    )
