"""Sends every kind of request, as every kind of user, for every kind of key selection.

Each request must be denied exactly if the model in `tests/support/permission_matrix.py` denies it.
Whatever the response, no row outside the user's write prefixes may change, and the response must
not contain a key or value from outside the read prefixes. The Redis commands are in
`tests/shardkv/redis/test_redis_permission_matrix.py`.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count, product
from random import Random
from types import SimpleNamespace
from typing import NamedTuple, get_args
from urllib.parse import quote, urlencode

import msgpack
import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as pb
from shardkv.access.rpc_table import METHODS as RPCS
from shardkv.access.rules import AccessRule
from shardkv.common.transactions import Range
from shardkv.common.types import Answer, Code, Put
from shardkv.errors import CheckFailed, IsAFile, PermissionDenied
from shardkv.grpc_api import service as grpc_kv
from shardkv.http.routes import ROUTES
from shardkv.protocol import (
    admin,
    change_feed,
    hinted_handoff,
    kv,
    list_pages,
    locks,
    ranges,
    reads,
    usage,
)
from shardkv.protocol import commands as c
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.command_codec import encode
from shardkv.protocol.indexes import ENTRY, row_head
from shardkv.protocol.kv import encode_message
from shardkv.protocol.redis_segments import MARK, NODE, new_home, segment_key
from tests.support.http import JSON
from tests.support.internal_rows import raw_rows
from tests.support.limited_users import SHARDS, shard_of
from tests.support.listing_replies import list_request
from tests.support.permission_matrix import (
    BOUNDED_PREFIXES,
    FILE,
    KEYS,
    OWN,
    PREFIXES,
    RANGES,
    READ,
    UNNAMED,
    USERS,
    WRITE,
    Keys,
    may,
    secret,
    settle,
    with_matrix,
)
from tests.support.users import bearer

STORED = [OWN, *UNNAMED, *[each.key + suffix for each in KEYS for suffix in ("", FILE)]]
SPANS = PREFIXES + RANGES
LISTINGS = SPANS + BOUNDED_PREFIXES
RAW_SPANS = [
    *PREFIXES,
    *BOUNDED_PREFIXES,
    Keys(prefix="c/", start="b/1"),
    Keys(prefix="", start="b/1"),
]
"""The last two start in a writable prefix, which must not authorize them."""
NUMBERS = count(1)
UNLEVELED = (kv.Get, c.Mutation, c.Batch, c.HintedWrite, c.DeleteRange, c.OpenSession)
"""The operations that are sent with `kv.KV`. All others are sent with `kv.KV_TXN`."""


class Request(NamedTuple):
    """One form of a request, which needs permission `need` for any one of `selections`.

    `send(caller, keys)` returns whether the request was denied, and the response's bytes.
    """

    name: str
    need: str
    selections: list
    send: Callable
    own: str | None = None
    """The permission that it also needs for the key `OWN`."""

    def is_allowed(self, one, keys):
        return may(one, self.need, keys) and (not self.own or may(one, self.own, Keys(OWN)))


class Caller:
    """A user's connections to all endpoints."""

    def __init__(self, matrix, one):
        self.matrix, self.user = matrix, one
        self.connection = matrix.native.connections(one)
        front = matrix.front
        self.typed = grpc_kv.TypedAuthenticator(lambda: front.clerk, front.details, front.logins)
        self._sessions = {}

    async def call(self, method, body):
        return await self.connection.call(self.matrix.node.address, method, body, timeout=5)

    def gid(self, shard):
        return self.matrix.native.leader_of(shard)[0]

    async def frame(self, shard, operations, method=None):
        """Send operations in one frame, and return whether any was denied, and the reply."""
        method = method or (kv.KV if type(operations[0]) in UNLEVELED else kv.KV_TXN)
        operations = [
            encode(each) if type(each) in get_args(c.Command) else each for each in operations
        ]
        body = kv.encode_frame(self.gid(shard), 0, operations)
        reply = await self.call(method, body)
        results = kv.decode_reply(reply).results
        assert len(results) == len(operations)
        assert Answer(Code.BAD_COMMAND) not in results
        return any(isinstance(each, kv.Denied) for each in results), reply

    async def numbered(self, shard):
        """Return the shard, session, sequence number and floor for the user's next command."""
        if shard not in self._sessions:
            is_denied, reply = await self.frame(shard, [c.OpenSession(shard)])
            session = 1 if is_denied else kv.decode_reply(reply).results[0].details[0]
            self._sessions[shard] = session, count(1)
        session, seqs = self._sessions[shard]
        return shard, session, (seq := next(seqs)), seq


def filled(template, caller, keys):
    """Replace the placeholders in a request's fields."""
    if isinstance(template, dict):
        return {name: filled(value, caller, keys) for name, value in template.items()}
    if isinstance(template, list):
        return [filled(each, caller, keys) for each in template]
    if template == "KEY":
        return keys.key
    if template == "FILE":
        return keys.key + FILE
    if template == "VERSION":
        return caller.matrix.version(keys.key)
    if template == "RANGE":
        return keys.fields
    if template == "UNIQUE":
        return str(next(NUMBERS))
    return template


def unless_in_body(template, keys):
    """Return the fields of a span, unless the request has a placeholder for them."""
    return {} if keys.key or "'RANGE'" in repr(template) else keys.fields


def next_to_own(selected, own):
    """Return the lists in which the selected key is alone, first and last, with what they need."""
    return (([selected], None), ([selected, own], WRITE), ([own, selected], WRITE))


# HTTP


def http(route, need, selections=KEYS, body=None, headers=None, own=None, **query):
    method, path = route.split()

    async def send(caller, keys):
        fields = filled(query, caller, keys) | unless_in_body(body, keys)
        name = (keys.key or "") + FILE * path.startswith("/files")
        target = path.replace("{key}", quote(name)) + "?" + urlencode(fields)
        data = body or b""
        lines = filled(headers or {}, caller, keys) | bearer(caller.user)
        if isinstance(body, dict):
            data, lines = json.dumps(filled(body, caller, keys)).encode(), lines | JSON
        seconds = 0.05 if path == "/watch" else None
        answer = await caller.matrix.front.http.ask(
            method, target, data, lines, read_seconds=seconds
        )
        assert answer.status < 500, answer
        return answer.status in (401, 403), answer.body

    return Request(route, need, selections, send, own)


VALUE = {"value": "new"}
IDEMPOTENT, EXISTS = {"idempotency-key": "UNIQUE"}, {"if-match": "*"}
STREAMED = {"accept": "application/x-ndjson"}
OWN_PUT = {"op": "put", "key": OWN, **VALUE}
HTTP_WRITES = [
    {"op": "put", "key": "KEY", **VALUE},
    {"op": "append", "key": "KEY", **VALUE},
    {"op": "delete", "key": "KEY"},
    {"op": "delete", "key": "KEY", "if_version": "VERSION"},
]
HTTP = [
    *[
        http("GET /kv/{key}", READ, consistency=level)
        for level in ("all", "spread", "stale", "one")
    ],
    http("GET /kv/{key}", READ, ttl="true"),
    http("GET /kv/{key}", READ, headers={"if-none-match": '"999999"'}, wait=1),
    http("GET /get", READ, key="KEY"),
    http("GET /ttl/{key}", READ),
    http("GET /files/{key}", READ),
    http("GET /copies/{key}", READ),
    http("GET /watch", READ, key="KEY", existing="true"),
    http("GET /watch", READ, PREFIXES, existing="true"),
    http("GET /kv", READ, LISTINGS, values="true"),
    http("GET /kv", READ, LISTINGS, headers=STREAMED, values="true", reverse="true"),
    http("GET /count", READ, LISTINGS),
    *[
        http(route, READ, PREFIXES, **where)
        for route in ("GET /query", "GET /query/count")
        for where in ({}, {"where": "name=a"})
    ],
    http("DELETE /kv", READ, SPANS, all_keys="true", dry_run="true"),
    *[http(f"GET /{path}", READ, PREFIXES) for path in ("copies", "files", "usage", "hot")],
    http("POST /snapshot", READ, LISTINGS, body={"range": "RANGE"}),
    http("POST /txn", READ, LISTINGS, {"if": [{"range": "RANGE"}], "then": [OWN_PUT]}, own=WRITE),
    http("POST /snapshot", READ, body={"keys": ["KEY"]}),
    http("POST /snapshot", READ, body={"keys": [OWN, "KEY"]}, own=READ),
    *[
        http(
            "POST /txn", READ, body={"if": [{"key": "KEY", **check}], "then": [OWN_PUT]}, own=WRITE
        )
        for check in ({"version": "VERSION"}, VALUE, {"at_least": 1})
    ],
    *[
        http(route, WRITE, body=body, headers=headers)
        for route, body in (("PUT /kv/{key}", VALUE), ("DELETE /kv/{key}", None))
        for headers in (None, EXISTS, IDEMPOTENT)
    ],
    http("PUT /kv/{key}", WRITE, body=VALUE, headers={"shardkv-ttl": "90000"}),
    http("PUT /kv/{key}", WRITE, body=VALUE, consistency="one"),
    http("DELETE /kv/{key}", WRITE, consistency="one"),
    http("POST /append/{key}", WRITE, body=VALUE),
    http("PUT /ttl/{key}", WRITE, body={"ttl": 80_000}),
    http("DELETE /ttl/{key}", WRITE),
    http("PUT /files/{key}", WRITE, body=b"new"),
    http("PUT /files/{key}", WRITE, body=b"new", headers=IDEMPOTENT),
    http("DELETE /files/{key}", WRITE),
    http("PUT /copies/{key}", WRITE, body=VALUE, seen="0"),
    http("DELETE /copies/{key}", WRITE, seen="0"),
    *[http(f"{method} /set", WRITE, key="KEY", value="new") for method in ("GET", "POST")],
    http("POST /add", WRITE, body={"key": "KEY"}),
    *[
        http("POST /renew", WRITE, body={"keys": keys}, own=own)
        for keys, own in next_to_own(["KEY", "VERSION"], [OWN, 1])
    ],
    *[
        http("POST /delete", WRITE, body={"keys": keys}, own=own)
        for keys, own in next_to_own("KEY", OWN)
    ],
    *[
        http(route, WRITE, body={field: writes}, own=own)
        for route, field in (("POST /batch", "operations"), ("POST /txn", "then"))
        for write in HTTP_WRITES
        for writes, own in next_to_own(write, OWN_PUT)
    ],
    http("POST /txn", WRITE, body={"then": [{"op": "add", "key": "KEY"}]}),
    http(
        "POST /txn",
        WRITE,
        body={"if": [{"key": "KEY", "version": "VERSION"}], "then": HTTP_WRITES[2:3]},
    ),
    http("DELETE /kv", WRITE, SPANS, all_keys="true"),
    http("DELETE /kv", WRITE, SPANS, headers=STREAMED, all_keys="true"),
]


# Typed gRPC

SERVICE = pb.DESCRIPTOR.services_by_name["Kv"]


def as_bytes(value, name=""):
    if isinstance(value, dict):
        return {name: as_bytes(each, name) for name, each in value.items()}
    if isinstance(value, list):
        return [as_bytes(each) for each in value]
    return (
        value.encode() if isinstance(value, str) and name not in ("seen", "request_id") else value
    )


def typed(name, need, selections=KEYS, own=None, **template):
    method = SERVICE.methods_by_name[name]
    handler = "".join(f"_{each.lower()}" if each.isupper() else each for each in name)[1:]

    async def only(request):
        yield request

    async def send(caller, keys):
        fields = filled(template, caller, keys) | unless_in_body(template, keys)
        request = getattr(pb, method.input_type.name)(**as_bytes(fields))
        token = tuple(value.encode() for value in bearer(caller.user).values())
        info = SimpleNamespace(authorization=token, address="127.0.0.1", names=())
        replies = []
        try:
            call = getattr(await caller.typed.authorize(name, info), handler)
            if method.server_streaming:
                stream = call(request)
                async for reply in stream:
                    replies.append(reply)
                    if getattr(reply, "ready", False):
                        await stream.aclose()
            else:
                replies.append(
                    await (call(only(request)) if method.client_streaming else call(request, 9))
                )
            is_denied = False
        except Refused as error:
            is_denied = error.code in ("PERMISSION_DENIED", "UNAUTHENTICATED")
            assert is_denied or error.code == "FAILED_PRECONDITION", error
        return is_denied, b"".join(reply.SerializeToString() for reply in replies)

    return Request(name, need, selections, send, own)


TYPED_OWN_PUT = {"key": OWN, "put": "new"}
TYPED_WRITES = [
    {"key": "KEY", "put": "new"},
    {"key": "KEY", "append": "new"},
    {"key": "KEY", "delete": True},
    {"key": "KEY", "delete": True, "if_version": "VERSION"},
]
TYPED = [
    *[typed("Get", READ, key="KEY", consistency=level) for level in pb.Consistency.values()],
    typed("Get", READ, key="KEY", with_ttl=True),
    *[typed(name, READ, key="KEY") for name in ("Remaining", "Copies")],
    typed("GetFile", READ, key="FILE"),
    typed("Snapshot", READ, LISTINGS, range="RANGE"),
    typed(
        "Transact",
        READ,
        LISTINGS,
        checks=[{"range": {"range": "RANGE"}}],
        writes=[TYPED_OWN_PUT],
        own=WRITE,
    ),
    typed("Snapshot", READ, keys=["KEY"]),
    typed("Snapshot", READ, keys=[OWN, "KEY"], own=READ),
    typed("Watch", READ, key="KEY", existing=True),
    typed("Watch", READ, PREFIXES, existing=True),
    typed("List", READ, PREFIXES, values=True),
    typed("ListRange", READ, LISTINGS, values=True),
    typed("Count", READ, LISTINGS),
    typed("DeleteRange", READ, SPANS, all_keys=True, dry_run=True),
    typed(
        "Transact", READ, checks=[{"key": "KEY", "there": True}], writes=[TYPED_OWN_PUT], own=WRITE
    ),
    *[
        typed(name, WRITE, key="KEY", **fields)
        for name in ("Put", "Delete")
        for fields in (
            {},
            {"if_version": "VERSION"},
            {"request_id": "UNIQUE"},
            {"consistency": pb.ONE},
        )
    ],
    typed("Put", WRITE, key="KEY", ttl_seconds=90_000),
    *[typed(name, WRITE, key="KEY") for name in ("Append", "Add", "Persist")],
    typed("Expire", WRITE, key="KEY", ttl_seconds=80_000),
    typed("PutFile", WRITE, key="FILE", data="new", last=True),
    typed("Merge", WRITE, key="KEY", seen="0"),
    typed("Merge", WRITE, key="KEY", seen="0", value="new"),
    *[
        typed("Renew", WRITE, keys=keys, own=own)
        for keys, own in next_to_own(
            {"key": "KEY", "version": "VERSION"}, {"key": OWN, "version": 1}
        )
    ],
    *[typed("DeleteMany", WRITE, keys=keys, own=own) for keys, own in next_to_own("KEY", OWN)],
    *[
        typed(name, WRITE, own=own, **{field: writes})
        for name, field in (("Batch", "operations"), ("Transact", "writes"))
        for write in TYPED_WRITES
        for writes, own in next_to_own(write, TYPED_OWN_PUT)
    ],
    typed("Transact", WRITE, writes=[{"key": "KEY", "add": 1}]),
    typed("DeleteRange", WRITE, SPANS, all_keys=True),
]


# The native protocol. The requests are built by hand, because a clerk sends only some of the forms.

INDEX_ID = b"0123456789abcdef"
REQUEST = c.IdempotencyKey.named(b"once")
OWN_IN = {shard_of(key): key for key in (b"%b%d" % (OWN.encode(), at) for at in range(64))}
"""For each shard, a key with the same permissions as `OWN`."""
NATIVE_WRITES = [
    lambda key, _: c.BatchWrite(c.Op.PUT, key, b"new"),
    lambda key, _: c.BatchWrite(c.Op.APPEND, key, b"new"),
    lambda key, _: c.BatchWrite(c.Op.DELETE, key),
    lambda key, version: c.BatchWrite(c.Op.PUT, key, b"new", version),
    lambda key, version: c.BatchWrite(c.Op.DELETE, key, b"", version),
]
TRANSACTION_WRITES = [
    *NATIVE_WRITES,
    lambda key, _: c.BatchWrite(c.Op.PUT, key, b"new", 0, 90_000_000),  # the form of a file chunk
    lambda key, _: c.Addition(key, 1),
]
CHECKS = {c.CheckKind.VERSION: None, c.CheckKind.VALUE: b"new", c.CheckKind.AT_LEAST: 1}
assert {*CHECKS, c.CheckKind.RANGE} == {*c.CheckKind}
KEYLESS = {c.OpenSession, c.OpenSessionFor, c.Finish, c.ResolveOutcome, c.ForgetOutcomes}
"""These name no keys. `group/server/test_authorization.py` tests who may send them."""


def own_put(shard):
    return c.BatchWrite(c.Op.PUT, OWN_IN[shard], b"new")


def command(kind, need, build, own=None, method=None):
    """Return a request that sends `build(numbers, key, version)` between two permitted reads."""

    async def send(caller, keys):
        key = keys.key.encode()
        numbers = await caller.numbered(shard := shard_of(key))
        built = build(numbers, key, caller.matrix.version(keys.key))
        assert type(built) is kind
        if kind is c.Prepare:
            home = await caller.numbered((shard + 1) % SHARDS)
            built = built._replace(id=c.TransactionId(*home[:3]), home_floor=home[3])
        read = kv.Get if type(built) in UNLEVELED else kv.GetWithTtl
        others = [read(OWN_IN[shard])] * (not method and may(caller.user, READ, Keys(OWN)))
        result = await caller.frame(shard, [*others, built, *others], method)
        if kind is c.Prepare and not result[0]:
            await caller.frame(home[0], [c.ResolveOutcome(*home)])
            await caller.frame(shard, [c.Finish(shard, built.id, committed=False)])
        return result

    return Request(method or kind.__name__, need, KEYS, send, own)


def carried(kind, numbers, checks, writes, **options):
    if kind is c.Batch:
        return c.Batch(*numbers, writes, **options)
    if kind is c.Commit:
        return c.Commit(*numbers, (c.Participant(numbers[0], checks, writes),), **options)
    return c.Prepare(*numbers, None, None, checks, writes, **options)


def carried_write(kind, write, position, method=None, **options):
    def build(numbers, key, version):
        writes, _ = next_to_own(write(key, version), own_put(numbers[0]))[position]
        return carried(kind, numbers, (), tuple(writes), **options)

    return command(kind, WRITE, build, WRITE if position else None, method)


def carried_check(kind, check):
    def build(numbers, key, _):
        checks = (
            c.Check(c.CheckKind.VERSION, OWN_IN[numbers[0]], 0),
            c.Check(check, key, CHECKS[check]),
        )
        return carried(kind, numbers, checks, (own_put(numbers[0]),))

    return command(kind, READ, build, WRITE)


def mutation(write, idempotency_key, numbers, key, version):
    return c.Mutation(write(key, version).op, *numbers, *write(key, version)[1:4], idempotency_key)


def hinted(value, numbers, key, _):
    return c.HintedWrite(*numbers, key, value, None, c.NO_STAMP)


def renewal(ttls, numbers, key, version):
    keys = ((OWN_IN[numbers[0]], 1), (key, version))
    return c.RenewTtls(numbers[0], keys, *((ttls, *numbers[1:]) if ttls else ()))


async def send_second_part(caller, keys):
    """Delete a key in the second part of a transaction whose first part is permitted."""
    key = keys.key.encode()
    shard = shard_of(key)
    home = next(
        each for each in range(SHARDS) if each != shard and caller.gid(each) == caller.gid(shard)
    )
    parts = (
        c.Participant(home, (), (own_put(home),)),
        c.Participant(shard, (), (c.BatchWrite(c.Op.DELETE, key),)),
    )
    return await caller.frame(home, [c.Commit(*await caller.numbered(home), parts)])


async def send_delete_range(defers, caller, keys):
    selected = raw_bounds(keys)
    replies = [
        await caller.frame(
            shard, [c.DeleteRange(*await caller.numbered(shard), *selected, 100, defers)]
        )
        for shard in range(SHARDS)
    ]
    assert len({is_denied for is_denied, _ in replies}) == 1
    return replies[0][0], b"".join(reply for _, reply in replies)


def raw_bounds(keys):
    bounds = keys.binary
    return bounds.get("prefix", b""), bounds.get("start", b""), bounds.get("end")


async def send_range_check(kind, caller, keys):
    """Check that a range is empty in one shard, after a permitted check."""
    prefix, start, end = raw_bounds(keys)
    checks = (
        c.Check(c.CheckKind.VERSION, OWN_IN[0], 0),
        c.Check(c.CheckKind.RANGE, prefix, c.RangeState(start, end, 0, b"")),
    )
    built = carried(kind, await caller.numbered(0), checks, (own_put(0),), ticket=1)
    if kind is c.Commit:
        return await caller.frame(0, [built])
    home = await caller.numbered(1)
    built = built._replace(id=c.TransactionId(*home[:3]), home_floor=home[3])
    result = await caller.frame(0, [built])
    if not result[0]:
        await caller.frame(1, [c.ResolveOutcome(*home)])
        await caller.frame(0, [c.Finish(0, built.id, committed=False)])
    return result


async def send_reservation(caller, keys):
    """Reserve a range after a permitted one, and release both."""
    own, ticket = c.ReservedRange(OWN.encode(), b"", None), next(NUMBERS)
    reserved = (own, c.ReservedRange(*raw_bounds(keys)))
    result = await caller.frame(0, [c.Reserve(0, ticket, 1000, False, reserved)])
    await caller.frame(0, [c.Reserve(0, ticket)])
    return result


async def send_index_step(caller, keys):
    return await caller.frame(0, [c.IndexStep(0, keys.prefix.encode(), INDEX_ID, 1)])


async def send_verified(caller, keys):
    """Claim that a permitted write is verified for an index of the prefix."""
    heads = (row_head(ENTRY, keys.prefix.encode()) + INDEX_ID,)
    numbers = await caller.numbered(0)
    return await caller.frame(
        0, [carried(c.Commit, numbers, (), (own_put(0),), ticket=1, verified=heads)]
    )


def rpc(method, need, selections, build):
    """Return a request that sends `build(gid, shard, selection)` for each shard that it selects."""

    async def send(caller, keys):
        shards = [shard_of(keys.key.encode())] if keys.key else range(SHARDS)
        bodies = [
            build(caller.gid(shard), shard, SimpleNamespace(**keys.binary)) for shard in shards
        ]
        replies = [await caller.call(method, body) for body in dict.fromkeys(bodies)]
        results = reads.decode_read_reply(replies[0]).results if method == reads.READ else ()
        return any(isinstance(each, kv.Denied) for each in results), b"".join(replies)

    return Request(method, need, selections, send)


def page(extra, gid, shard, keys):
    bounds = ranges.Bounds(getattr(keys, "start", b""), getattr(keys, "end", None))
    return list_pages.encode_list(
        list_request(gid, keys.prefix, shards=(shard,), bounds=bounds, extra=extra)
    )


def feed(gid, shard, keys):
    is_exact = hasattr(keys, "key")
    positions = (change_feed.WatchPosition((shard,), None),)
    name = keys.key if is_exact else keys.prefix
    return change_feed.encode_feed_request(
        change_feed.ChangeFeedRequest(gid, 0, 0, name, is_exact, positions)
    )


def hint(op, gid, shard, keys):
    value = b"new" if op is hinted_handoff.HintedOp.PUT else None
    request = hinted_handoff.HintedRequest(op, keys.key, value, 1000)
    return encode_message(request)


def read(is_stale, gid, shard, keys):
    return reads.encode_read(
        reads.ReadFrame(gid, 0, is_stale, 0, (reads.KeyRead(keys.key, NO_POSITION),))
    )


def scan(gid, shard, keys):
    options = usage.ScanOptions(keys.prefix, b"/", 1, 99)
    return admin.encode(usage.ScanRequest(gid, 0, options, ((shard, b""),)))


def queue(gid, shard, keys):
    return encode_message(locks.QueueRequest(gid, 0, 0, keys.prefix, keys.prefix + b"1"))


HINT_NEEDS = {"PUT": WRITE, "DELETE": WRITE, "GET": READ, "PEEK": READ}
NATIVE = [
    *[
        command(kind, READ, lambda _, key, __, kind=kind: kind(key))
        for kind in (kv.Get, kv.GetTtl, kv.GetWithTtl)
    ],
    command(
        kv.GetVersioned, READ, lambda _, key, __: kv.GetVersioned(key), method=kv.KV_TXN
    )._replace(name="GetVersioned"),
    command(c.Mutation, WRITE, partial(mutation, NATIVE_WRITES[2], None), method=kv.KV),
    carried_write(c.Commit, NATIVE_WRITES[2], 0, kv.KV_TXN),
    *[
        command(c.Mutation, WRITE, partial(mutation, *each))
        for each in product(NATIVE_WRITES, (None, REQUEST))
    ],
    *[command(c.HintedWrite, WRITE, partial(hinted, value)) for value in (b"new", None)],
    *[
        command(c.RenewTtls, WRITE, partial(renewal, ttls), WRITE)
        for ttls in ((), (0, 0), (0, None), (0, 80_000_000))
    ],
    *[carried_write(c.Batch, write, position) for write in NATIVE_WRITES for position in range(3)],
    *[
        carried_write(*each)
        for each in product((c.Commit, c.Prepare), TRANSACTION_WRITES, range(3))
    ],
    *[
        carried_write(kind, NATIVE_WRITES[2], 0, idempotency_key=REQUEST)
        for kind in (c.Batch, c.Commit)
    ],
    carried_write(c.Prepare, NATIVE_WRITES[2], 0, is_piece=True),
    *[carried_check(*each) for each in product((c.Commit, c.Prepare), CHECKS)],
    *[
        Request(kind.__name__, READ, RAW_SPANS, partial(send_range_check, kind), WRITE)
        for kind in (c.Commit, c.Prepare)
    ],
    Request("Reserve", READ, RAW_SPANS, send_reservation, READ),
    Request("IndexStep", WRITE, PREFIXES, send_index_step),
    Request("Commit", WRITE, PREFIXES, send_verified, WRITE),
    Request("Commit", WRITE, KEYS, send_second_part, WRITE),
    *[
        Request("DeleteRange", WRITE, RAW_SPANS, partial(send_delete_range, defers))
        for defers in (False, True)
    ],
    *[rpc(reads.READ, READ, KEYS, partial(read, is_stale)) for is_stale in (False, True)],
    *[
        rpc(list_pages.LIST, READ, PREFIXES + BOUNDED_PREFIXES, partial(page, extra))
        for extra in list_pages.Extra
    ],
    rpc(change_feed.CHANGE_FEED, READ, KEYS + PREFIXES, feed),
    rpc(usage.SCAN, READ, PREFIXES, scan),
    rpc(
        usage.HOT,
        READ,
        PREFIXES,
        lambda _, __, keys: admin.encode(usage.HotRequest(keys.prefix, 99)),
    ),
    rpc(locks.QUEUE, READ, [each for each in PREFIXES if each.prefix], queue),
    *[
        rpc(hinted_handoff.HINT, HINT_NEEDS[op.name], KEYS, partial(hint, op))
        for op in hinted_handoff.HintedOp
    ],
]


# The Python client, which splits one call into several requests


def client(name, need, selections, call, own=None, *, takes_caller=False):
    async def send(caller, keys):
        if not hasattr(caller, "clerk"):
            caller.clerk = caller.matrix.native.clerk(caller.user)
        try:
            result = await call(caller if takes_caller else caller.clerk, keys)
            return False, repr(result).encode()
        except PermissionDenied:
            return True, b""

    return Request(name, need, selections, send, own)


async def write_file(clerk, keys):
    async with clerk.files.open(keys.key + FILE, "wb") as file:
        await file.write(b"new")


async def read_file(clerk, keys):
    async with clerk.files.open(keys.key + FILE) as file:
        return await file.read()


async def list_keys(clerk, keys):
    return [row async for row in clerk.list(**keys.fields, values=True)]


async def snapshot_range(clerk, keys):
    with suppress(IsAFile):  # Every key has a file beside it.
        return await clerk.snapshot(**keys.fields)


async def check_range(caller, keys):
    """Send a check that the range is empty and, if that fails, one that passes.

    One group may report a failed check before another has seen the write that it would deny.
    """
    try:
        return await caller.clerk.txn([Range(**keys.fields)], [Put(OWN, "new")])
    except CheckFailed:
        assert may(caller.user, READ, keys), "a failed check disclosed that the range has keys"
    versions = {row.key: row.version async for row in caller.matrix.ops.list(**keys.fields)}
    return await caller.clerk.txn([Range(**keys.fields, versions=versions)], [Put(OWN, "new")])


CLIENT = [
    client("snapshot", READ, LISTINGS, snapshot_range),
    client("txn", READ, LISTINGS, check_range, WRITE, takes_caller=True),
    client(
        "transact",
        READ,
        LISTINGS,
        lambda clerk, keys: clerk.transact(lambda t: t.list(**keys.fields)),
    ),
    client("list", READ, LISTINGS, list_keys),
    client("count", READ, LISTINGS, lambda clerk, keys: clerk.count(**keys.fields)),
    client("read a file", READ, KEYS, read_file),
    client("write a file", WRITE, KEYS, write_file),
    client("delete a file", WRITE, KEYS, lambda clerk, keys: clerk.files.delete(keys.key + FILE)),
    client(
        "delete_many", WRITE, KEYS, lambda clerk, keys: clerk.delete_many([OWN, keys.key]), WRITE
    ),
    client(
        "delete_prefix",
        WRITE,
        PREFIXES,
        lambda clerk, keys: clerk.delete_prefix(keys.prefix, all_keys=True),
    ),
    client(
        "delete_range",
        WRITE,
        RANGES,
        lambda clerk, keys: clerk.delete_range(keys.start or "", keys.end, all_keys=True),
    ),
]
ENDPOINTS = {"http": HTTP, "grpc": TYPED, "native": NATIVE, "client": CLIENT}


async def check(caller, request, keys):
    matrix, one = caller.matrix, caller.user
    before = matrix.rows()
    try:
        is_denied, response = await request.send(caller, keys)
    except Refused as error:  # the native protocol denies a whole call
        assert error.code in ("PERMISSION_DENIED", "UNAUTHENTICATED"), error
        is_denied, response = True, b""
    await settle()
    changed = matrix.changed_since(before)

    assert not [key for key in changed if not may(one, WRITE, Keys(key))], "keys were changed"
    assert not [text for text in caller.forbidden if text in response], "data was disclosed"
    assert is_denied != request.is_allowed(one, keys)
    if is_denied and request.name != "delete_many":
        assert not changed, "a denied request took effect in part"
    await matrix.store([key for key in STORED if key in changed and key != OWN])


def run_matrix(directory, requests, users, select):
    async def scenario(matrix):
        await matrix.store(STORED)
        for one in map(USERS.get, users):
            caller = Caller(matrix, one)
            hidden = [key for key in STORED if not may(one, READ, Keys(key))]
            texts = [*map(secret, hidden), *[key for key in hidden if key in UNNAMED]]
            caller.forbidden = [text.encode() for text in texts]
            for number, request in enumerate(requests):
                for keys in select(one, request):
                    try:
                        await check(caller, request, keys)
                    except Exception as error:
                        error.add_note(
                            f"{one.name}: request {number}, {request.name}, {keys.fields}"
                        )
                        raise

    with_matrix(directory, scenario)


def revealing_selections(one, request):
    """Return the selections that the user is denied, and the spans that could reach too far.

    Of the single keys, these are a readable one, an unreadable one, and one at a prefix's edge.
    """
    return [
        keys
        for keys in request.selections
        if (keys in KEYS[:4] or not keys.key)
        and (not request.is_allowed(one, keys) or (one.name == "several" and not keys.key))
    ]


@pytest.mark.long_except("http-several", "grpc-several", "native-several", "native-reads-all")
@pytest.mark.parametrize(
    ("endpoint", "name"),
    [
        *product(ENDPOINTS, ["several", "reads-all", "read-only"]),
        ("client", "backup"),
        ("http", "anybody"),
    ],
)
def test_no_request_reaches_beyond_the_users_prefixes(endpoint, name, tmp_path):
    run_matrix(tmp_path, ENDPOINTS[endpoint], [name], revealing_selections)


@pytest.mark.long
@pytest.mark.parametrize("name", USERS)
@pytest.mark.parametrize("endpoint", ENDPOINTS)
def test_every_request_is_allowed_exactly_within_the_users_prefixes(endpoint, name, tmp_path):
    run_matrix(tmp_path, ENDPOINTS[endpoint], [name], lambda _, request: request.selections)


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_forged_collection_head_cannot_delete_another_users_segments(is_abandoned, tmp_path):
    """A range delete follows heads, and over HTTP and gRPC it does so with the node's access."""
    home = new_home(b"c/big", Random(1))
    head = MARK + msgpack.packb(("TREE", "hash", home, b"c/big", [], []))
    rows = {home: b"c/big", segment_key(home, 1): NODE + b"\x90"}
    deletes = [
        each
        for each in HTTP + TYPED + CLIENT
        if each.need == WRITE and PREFIXES[0] in each.selections
    ]

    async def scenario(matrix):
        await matrix.ops.put_many(raw_rows(rows if is_abandoned else rows | {b"c/big": head}))
        for request in deletes:
            await matrix.ops.put_many(raw_rows({b"b/1": head}))
            before = matrix.rows()
            await request.send(Caller(matrix, USERS["several"]), Keys(prefix="b/"))
            await settle()
            assert matrix.changed_since(before) == {"b/1"}, request.name

    assert len(deletes) == 4
    with_matrix(tmp_path, scenario)


def test_matrix_has_every_route_method_and_command_that_names_keys():
    def names(requests):
        return {request.name for request in requests}

    def with_keys(rules):
        return {name for name, rule in rules.items() if rule is AccessRule.KEYS}

    operations = {*get_args(c.ClientRequest), *get_args(kv.Operation)} - {kv.Proposal} - KEYLESS

    assert names(HTTP) == with_keys({f"{each.method} {each.path}": each.rule for each in ROUTES})
    assert names(TYPED) == with_keys(grpc_kv.METHODS)
    assert names(NATIVE) == with_keys(RPCS) | {kind.__name__ for kind in operations}
