"""Tests that the native protocol, HTTP and typed gRPC enforce the same permissions.

The table tests check that each method that a node serves has a rule and requires its permission.
The equivalent tests for routes, typed calls and client methods are in `http/test_users.py`,
`test_grpc_permissions.py` and `test_authorized_store.py`.

The differential test runs a random program both as a restricted user and in a model that knows only
prefixes.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple, cast
from urllib.parse import quote

import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as typed
from labrpc.grpc.server.authorization import PeerInfo
from shardkv.access.rpc_table import METHODS
from shardkv.access.rules import AccessRule
from shardkv.access.table import User
from shardkv.common.transactions import Value
from shardkv.common.types import Put
from shardkv.datadir import node_directory
from shardkv.errors import CheckFailed, PermissionDenied
from shardkv.grpc_api.service import TypedAuthenticator
from shardkv.process.node import Node
from shardkv.protocol import (
    admin,
    change_feed,
    hinted_handoff,
    kv,
    list_pages,
    locks,
    reads,
    usage,
)
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Commit, Mutation, Op, Participant, RenewTtls
from shardkv.protocol.kv import encode_message
from shardkv.settings import sources
from shardkv.store.async_store import AsyncStore
from shardkv.upgrade.previous_release.aliases import ALIASES
from tests.support.http import JSON, World, with_world
from tests.support.limited_users import AuthorizedCluster, key_in, with_users
from tests.support.listing_replies import list_request
from tests.support.ports import free_base_port
from tests.support.seeds import some
from tests.support.users import NOBODY, OPS, READER, TABLE, WRITER, bearer, user

# The list


def test_each_method_that_a_node_serves_has_a_rule(tmp_path: Path) -> None:
    port, directory = free_base_port(1), tmp_path / "n1"
    given = {"node": "n1", "client": f"127.0.0.1:{port}", "peer": f"127.0.0.1:{port + 1}"}
    given |= {"http": f"127.0.0.1:{port + 2}", "ballast_bytes": "65536", "free_percent_min": "0"}
    node_directory.create(directory, cluster=bytes(16), settings=given)

    async def served() -> set[str]:
        settings = sources.load(flags=given, environment={})
        node = Node(directory, settings, node_directory.identity(directory), pytest.fail)
        try:
            await node.start()
            wire = node._client_transport.server.wire
            return {
                *wire.call_handlers,
                *wire._authorizer.peer_handlers(PeerInfo("", "", 2, b"", (), ""), ()),
            }
        finally:
            await node.stop(hand_over=False)

    assert asyncio.run(served()) == {*METHODS, *ALIASES}


def examples(gid: int, key: bytes) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return, for each method with keys, a request that reads this key of shard 0 and one that
    writes it."""
    commit = encode(Commit(0, 9, 1, 1, (Participant(0, (), (BatchWrite(Op.PUT, key, b"1"),)),)))
    read = reads.ReadFrame(gid, 0, False, 0, (reads.KeyRead(key, NO_POSITION),))
    watch = change_feed.ChangeFeedRequest(
        gid, 0, 0, key, True, (change_feed.WatchPosition((0,), None),)
    )
    reading = {
        kv.KV: kv.encode_frame(gid, 0, [kv.Get(key)]),
        kv.KV_TXN: kv.encode_frame(gid, 0, [kv.GetTtl(key), kv.GetWithTtl(key)]),
        reads.READ: reads.encode_read(read),
        list_pages.LIST: list_pages.encode_list(list_request(gid, key)),
        change_feed.CHANGE_FEED: change_feed.encode_feed_request(watch),
        usage.SCAN: admin.encode(
            usage.ScanRequest(gid, 0, usage.ScanOptions(key, b"/", 1, 9), ((0, b""),))
        ),
        usage.HOT: admin.encode(usage.HotRequest(key, 9)),
        locks.QUEUE: encode_message(locks.QueueRequest(gid, 0, 0, key, key)),
        hinted_handoff.HINT: encode_message(
            hinted_handoff.HintedRequest(hinted_handoff.HintedOp.GET, key, None, 1000)
        ),
    }
    writing = {
        kv.KV: kv.encode_frame(gid, 0, [encode(Mutation(Op.DELETE, 0, 9, 1, 1, key))]),
        kv.KV_TXN: kv.encode_frame(gid, 0, [commit, encode(RenewTtls(0, ((key, 1),)))]),
        hinted_handoff.HINT: encode_message(
            hinted_handoff.HintedRequest(hinted_handoff.HintedOp.PUT, key, b"1", 1000)
        ),
    }
    return reading, writing


def test_every_rpc_enforces_its_permission() -> None:
    """A method without a rule requires the operator permission."""

    async def scenario(world: AuthorizedCluster) -> None:
        key, (gid, to) = key_in(0, b"web/"), world.leader_of(0)
        await world.ops.put(key, "1")
        port = world.cluster.nodes[to].transport
        reading, writing = examples(gid, key)

        async def nothing(_: bytes) -> bytes:
            return b""

        async def allowed(method: str, body: bytes) -> set[User]:
            if METHODS.get(method) is not AccessRule.KEYS or method not in port._handlers:
                port.serve(f"stands for {method}", nothing)
            may = set()
            for one in TABLE.users:
                connections = world.connections(one)
                try:
                    await connections.call(to, method, body, timeout=5)
                except Refused as refused:
                    expected = "UNAUTHENTICATED" if one is NOBODY else "PERMISSION_DENIED"
                    assert refused.code == expected, (method, refused)
                else:
                    if not connections.denied:
                        may.add(one)
            return may

        for method, rule in (*METHODS.items(), ("new.method", None)):
            if rule is not AccessRule.KEYS:
                may = (
                    {*TABLE.users} - {NOBODY}
                    if rule in (AccessRule.OPEN, AccessRule.USER)
                    else {OPS}
                )
                assert await allowed(method, b"") == may, method
                continue
            assert method in reading or method in writing, f"{method} has no example"
            if method in reading:
                assert await allowed(method, reading[method]) == {READER, WRITER, OPS}, method
            if method in writing:
                assert await allowed(method, writing[method]) == {WRITER, OPS}, method

    with_users(scenario)


# The twin

TWIN = user("twin", reads=[b"shared/"], writes=[b"web/", b"app"])
OWN = ("web/a", "web/b", "web/c", "{web/a}x", "apple")
KEYS = (*OWN, "shared/a", "shared/b", "web", "ap", "other/a", "other/b", "{other/a}web/")
PREFIXES = ("web/", "web/a", "{web/a}", "shared/", "app", "web", "", "{", "other/")


class Step(NamedTuple):
    """An operation that reads or lists `keys`, or checks that they have `value` and puts
    `writes`."""

    kind: str
    keys: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()
    value: str = ""


class No(NamedTuple):
    """A permission error."""

    texts: frozenset[str]


def drawn(rng: Random, number: int) -> Step:
    def keys(minimum: int, maximum: int) -> tuple[str, ...]:
        count = rng.randint(minimum, maximum)
        return tuple({rng.choice(rng.choice((OWN, OWN, KEYS))): 0 for _ in range(count)})

    match kind := rng.choice(("get", "get", "snapshot", "list", "put", "delete", "txn", "txn")):
        case "get":
            return Step(kind, (rng.choice(KEYS),))
        case "snapshot":
            return Step(kind, keys(2, 4))
        case "list":
            return Step(kind, (rng.choice(PREFIXES),))
        case "txn":
            return Step(kind, keys(0, 1), keys(2, 4), str(number % 2))
    return Step(kind, (), (rng.choice(KEYS),), str(number % 2))


def in_the_model(stored: dict[str, str], step: Step) -> object:
    def lacks(key: str, *prefixes: str) -> bool:
        return not key.replace("{", "").replace("}", "").startswith(prefixes)

    reads_ = "list keys with prefix" if step.kind == "list" else "read"
    refused = [f"{reads_} '{key}'" for key in step.keys if lacks(key, "shared/", "web/", "app")]
    refused += [f"write '{key}'" for key in step.writes if lacks(key, "web/", "app")]
    if refused:
        texts = [
            f"user twin may not {what}; run `shardkv whoami` to see the user's permissions"
            for what in refused
        ]
        return No(frozenset(texts))
    match step.kind:
        case "get" | "snapshot":
            return [stored.get(key) for key in step.keys]
        case "list":
            return sorted(key for key in stored if key.startswith(step.keys))
        case "delete":
            stored.pop(step.writes[0], None)
        case _ if all(stored.get(key) == step.value for key in step.keys):
            stored |= dict.fromkeys(step.writes, step.value)
        case _:
            return False
    return True


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()


async def by_clerk(clerk: AsyncStore, step: Step, consistency: str) -> object:
    try:
        match step.kind:
            case "get":
                return [_text(await clerk.get(step.keys[0], consistency=consistency))]
            case "snapshot":
                return [_text(row.value) for row in (await clerk.snapshot(step.keys)).values()]
            case "list":
                return [row.key.decode() async for row in clerk.list(step.keys[0])]
            case "put":
                await clerk.put(step.writes[0], step.value)
            case "delete":
                await clerk.delete(step.writes[0])
            case _:
                checks = [Value(key, step.value) for key in step.keys]
                await clerk.txn(checks, [Put(key, step.value) for key in step.writes])
    except CheckFailed:
        return False
    except PermissionDenied as error:
        return No(frozenset({str(error)}))
    return True


async def by_http(world: World, step: Step) -> object:
    first = quote((*step.keys, *step.writes)[0])
    method, target, given = {
        "get": ("GET", f"/kv/{first}", None),
        "snapshot": ("POST", "/snapshot", {"keys": step.keys}),
        "list": ("GET", f"/kv?prefix={first}", None),
        "put": ("PUT", f"/kv/{first}", {"value": step.value}),
        "delete": ("DELETE", f"/kv/{first}", None),
        "txn": ("POST", "/txn", {
            "if": [{"key": key, "value": step.value} for key in step.keys],
            "then": [{"op": "put", "key": key, "value": step.value} for key in step.writes],
        }),
    }[step.kind]  # fmt: skip
    body = b"" if given is None else json.dumps(given).encode()
    response = await world.http.ask(method, target, body, JSON | bearer(TWIN))
    if response.status == 403:
        return No(frozenset({response.json()["detail"]}))
    match step.kind:
        case "get":
            return [response.json().get("value")]
        case "snapshot":
            return [row.get("value") for row in response.json()["keys"]]
        case "list":
            return [row["key"] for row in response.json()["keys"]]
    assert response.status in (200, 412), response
    return response.status == 200


async def by_typed(authenticator: TypedAuthenticator, step: Step) -> object:
    keys, value = [key.encode() for key in step.keys], step.value.encode()
    writes = [typed.BatchOperation(key=key.encode(), put=value) for key in step.writes]
    first = (*step.keys, *step.writes)[0].encode()
    checks = [typed.Check(key=key, value=value) for key in keys]
    name, request = {
        "get": ("Get", typed.GetRequest(key=first)),
        "snapshot": ("Snapshot", typed.SnapshotRequest(keys=keys)),
        "list": ("List", typed.ListRequest(prefix=first)),
        "put": ("Put", typed.PutRequest(key=first, value=value)),
        "delete": ("Delete", typed.DeleteRequest(key=first)),
        "txn": ("Transact", typed.TransactRequest(checks=checks, writes=writes)),
    }[step.kind]
    shown = (bearer(TWIN)["authorization"].encode(),)
    asking = SimpleNamespace(authorization=shown, address="127.0.0.1", names=())
    try:
        response = await getattr(
            await authenticator.authorize(name, cast(Any, asking)), name.lower()
        )(request, 9)
    except Refused as refused:
        if refused.code == "PERMISSION_DENIED":
            return No(frozenset({refused.message}))
        assert refused.code == "FAILED_PRECONDITION", refused
        return False
    match step.kind:
        case "get":
            return [response.value.decode() if response.found else None]
        case "snapshot":
            return [row.value.decode() if row.version else None for row in response.rows]
        case "list":
            return [row.key.decode() for row in response.rows]
    return True


@pytest.mark.parametrize("seed", some(range(6)))
def test_limited_user_matches_model_on_every_endpoint(seed: int, tmp_path: Path) -> None:
    """Permission errors must be the same for existing and missing keys."""

    async def scenario(world: World) -> None:
        rng, front = Random(seed), world.fronts[0]
        judged = AuthorizedCluster(world.cluster, front.logins.authenticator)
        clerk, authenticator = (
            judged.clerk(TWIN),
            TypedAuthenticator(lambda: front.clerk, front.details, front.logins),
        )
        endpoints: dict[str, Callable[[Step], Awaitable[object]]] = {
            "leaders": lambda step: by_clerk(clerk, step, "linearizable"),
            "replicas": lambda step: by_clerk(clerk, step, "spread"),
            "HTTP": lambda step: by_http(world, step),
            "typed gRPC": lambda step: by_typed(authenticator, step),
        }
        stored = dict.fromkeys(("shared/a", "web", "other/a", "{other/a}web/"), "1")
        async with judged.closing:
            await judged.ops.put_many(stored)
            for number in range(300):
                step, name = drawn(rng, number), rng.choice([*endpoints])
                found, before = await endpoints[name](step), dict(stored)
                expected = in_the_model(stored, step)
                if isinstance(found, No) and isinstance(expected, No):
                    assert found.texts <= expected.texts, (name, step)
                elif isinstance(expected, No) and step.kind == "txn" and found is False:
                    # A check of a readable key failed before the rest was authorized.
                    assert in_the_model(before, step._replace(writes=())) is False, (name, step)
                else:
                    assert found == expected, (name, step)
            rows = judged.ops.list(values=True)
            assert {row.key.decode(): _text(row.value) async for row in rows} == stored

    with_world(tmp_path, scenario, table=TABLE.with_user(TWIN))
