"""Tests that every write of every interface changes only what it names.

The endpoints come from the product's own tables (`tests/support/options/`). Each is sent with only
its required arguments, to a key of each kind that is surrounded by one of everything. All stored
rows are compared before and after.
"""

import asyncio
import copy
from random import Random
from typing import NamedTuple

import pytest

from shardkv import Append, InvalidArgument, Put, ValueTooLong
from shardkv.client.engine.inner_forms import InnerForm
from shardkv.client.siblings import merge_seen, read_siblings
from shardkv.node.hinted_handoff.writes import sibling_key
from shardkv.protocol.files import HIDDEN, INLINE_BYTES_MAX
from shardkv.protocol.hinted_handoff import ID_BYTES
from shardkv.protocol.redis_segments import MARK, new_home
from tests.support.internal_rows import collection
from tests.support.options import cli_endpoints, grpc_endpoints, http_endpoints, python_endpoints
from tests.support.options.cluster import Cluster
from tests.support.options.endpoint import Rejected

INTERFACES = (http_endpoints, grpc_endpoints, python_endpoints, cli_endpoints)
ENDPOINTS = [endpoint for interface in INTERFACES for endpoint in interface.endpoints()]
OPERANDS = {
    **{name: {"value": "5"} for name in ("put", "append", "create", "upload")},
    **{name: {} for name in ("delete", "pop", "delete_file", "modify", "persist")},
    "add": {"number": 5},
    "expire": {"ttl": 500},
    "renew": {"version": 1},
}
"""The operations that write one key, with their required arguments besides the key."""
REPLACING = ("put", "upload", "delete", "pop", "delete_file")
"""The operations that name the whole key. Any other changes either its value or its TTL."""
OTHER_WRITES = ("delete_range", "import_file", "merge", "lock", "lease")
CHANGING_THE_TTL = ("expire", "persist", "renew")
VALUE_KINDS = ("value", "value with a sibling")
OPAQUE_KINDS = ("small file", "large file", "small collection", "large collection")
HOUR = 3600


class Stored(NamedTuple):
    value: bytes
    version: int
    has_ttl: bool


@pytest.fixture
def cluster(tmp_path):
    yield (cluster := Cluster(tmp_path, 1))
    cluster.close()


async def create(kv, kind, key):
    """Store a key of this kind, with a TTL."""
    name = key.encode()
    if kind.endswith("file"):
        async with kv.files.open(key, "wb") as file:
            await file.write(bytes(INLINE_BYTES_MAX + 1 if kind == "large file" else 1))
    elif kind == "small collection":
        await kv.put(key, InnerForm(MARK + b"\x92\xa5RPUSH\xc4\x01a"))
    elif kind == "large collection":
        rows = collection(name, new_home(name, Random(name)))
        await kv.put_many({row.key: InnerForm(row.value) for row in rows})
    else:
        await kv.put(key, "10")
    if kind == "value with a sibling":
        await kv.put(sibling_key(name, bytes(ID_BYTES)), "20")
    assert await kv.expire(key, HOUR)


async def surround(kv, prefix):
    """Store one of everything under a prefix."""
    for kind in (*VALUE_KINDS, *OPAQUE_KINDS):
        await create(kv, kind, f"{prefix}{kind}/neighbour")
    records = kv.view(f"{prefix}records/")
    await records.create_index("name", unique=True)
    await records.put("1", {"name": "Ada"})


async def dump(kv):
    rows = [
        row
        for prefix in (b"", HIDDEN)
        async for row in kv._internals.list_stored(prefix, values=True)
    ]
    ttls = await asyncio.gather(*[kv._internals.get_ttl(row.key) for row in rows])
    return {
        row.key: Stored(row.value, row.version, ttl.left_ms is not None)
        for row, ttl in zip(rows, ttls, strict=True)
    }


def differing(before, after):
    return {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


@pytest.mark.parametrize("interface", INTERFACES, ids=lambda module: module.__name__.split(".")[-1])
@pytest.mark.parametrize("operation", OPERANDS)
def test_a_write_changes_only_what_it_names(cluster, interface, operation):
    kv, faults = cluster.kv, []
    cluster.run(surround, kv, "k.")
    for endpoint in interface.endpoints():
        # One endpoint writes a second key, and `view` only stands in for a put.
        is_other = endpoint.variant == "across shards" or endpoint.name.endswith(" view")
        if endpoint.operation != operation or is_other:
            continue
        for kind in (*VALUE_KINDS, *OPAQUE_KINDS):
            key = f"k.{kind}"  # It is a prefix of its neighbours.
            cluster.run(kv.delete, key)
            cluster.run(create, kv, kind, key)
            before = cluster.run(dump, kv)
            try:
                endpoint.send(cluster, {"key": key, **OPERANDS[operation]})
                is_applied = True
            except Rejected:
                is_applied = False
            after = cluster.run(dump, kv)
            if fault := fault_of(operation, kind, key.encode(), is_applied, before, after):
                faults.append(f"{endpoint} on a {kind} {fault}")
    assert not faults


def fault_of(operation, kind, key, is_applied, before, after):
    changed = differing(before, after)
    if not is_applied:
        return changed and f"was rejected, but changed {changed}"
    if kind == "large file" and operation in REPLACING:  # Its chunks are released.
        changed = {each for each in changed if not each.startswith(HIDDEN)}
    if changed - {key}:
        return f"changed {changed - {key}}"
    if operation in CHANGING_THE_TTL:
        return after[key].value != before[key].value and "changed the value"
    if operation in REPLACING:
        return None
    if kind in OPAQUE_KINDS and changed:
        return "damaged it"
    return not after[key].has_ttl and "removed the TTL"


def operands_and_named_keys(cluster, endpoint):
    """Return the required arguments of a write that is not of one key, and the keys it names."""
    match endpoint.operation:
        case "delete_range":
            bounds = {"start": "k.range/", "end": "k.range0"}
            return {"prefix": "k.range/"} if endpoint.accepts("prefix") else bounds, {b"k.range/a"}
        case "import_file":
            (path := cluster.directory / "rows.csv").write_text("key,value\nk.value,1\n")
            return {"path": path}, {b"k.value"}
        case "merge":  # The caller has seen no sibling, so none may be deleted.
            value = {"value": "5"} if endpoint.accepts("value") else {}
            return {"key": "k.value with a sibling", **value}, {b"k.value with a sibling"}
        case "lease":
            return {"key": "k.value", "value": "5", "during": nothing}, {b"k.value"}
        case "lock":
            return {"key": "k.value", "during": nothing}, set()


async def nothing():
    pass


@pytest.mark.parametrize(
    "endpoint", [each for each in ENDPOINTS if each.operation in OTHER_WRITES], ids=str
)
def test_a_write_of_several_keys_changes_only_what_it_names(cluster, endpoint):
    cluster.run(surround, cluster.kv, "k.")
    for kind in VALUE_KINDS:
        cluster.run(create, cluster.kv, kind, f"k.{kind}")
    cluster.run(cluster.kv.put_many, dict.fromkeys(["k.range", "k.range/a", "k.range0"], "1"))
    operands, named = operands_and_named_keys(cluster, endpoint)
    before = cluster.run(dump, cluster.kv)
    try:
        endpoint.send(cluster, operands)
    except Rejected:
        assert endpoint.operation == "merge"
        named = set()
    assert differing(before, cluster.run(dump, cluster.kv)) == named


@pytest.mark.parametrize("kind", OPAQUE_KINDS)
def test_the_inner_form_of_a_file_or_collection_is_neither_read_nor_written(cluster, kind):
    """A copy of it would share the original's chunks or segments, and be lost with them."""
    cluster.run(create, cluster.kv, kind, "original")
    before = cluster.run(dump, cluster.kv)
    head = before[b"original"].value
    for endpoint in ENDPOINTS:
        if endpoint.operation == "get":
            with pytest.raises(Rejected, match=r"^is-a-(file|redis-collection)"):
                endpoint.send(cluster, {"key": "original"})
                pytest.fail(f"{endpoint} returned it")
        elif endpoint.operation in ("put", "append") and endpoint.name.startswith(
            ("asyncio", "blocking", "grpc")
        ):
            with pytest.raises(Rejected):
                endpoint.send(cluster, {"key": "copy", "value": head})
                pytest.fail(f"{endpoint} wrote it")
    assert cluster.run(dump, cluster.kv) == before


@pytest.mark.parametrize("prefix", ["user", "tenant/1", "café", b"k\xff7"])
def test_a_view_cannot_include_the_keys_of_a_longer_name(cluster, prefix):
    for kv in (cluster.kv, python_endpoints.blocking_store(cluster)):
        with pytest.raises(InvalidArgument, match="must end with a separator"):
            kv.view(prefix)


@pytest.mark.parametrize("prefix", ["user/", "user:", "user_", "{user}", b"user\xff"])
def test_clearing_a_view_deletes_only_its_keys(cluster, prefix):
    kv = python_endpoints.blocking_store(cluster)
    kv.batch([Put("users/1", "1"), Put("user", "2")])
    view = kv.view(prefix)
    view["a"] = 3
    view.clear()
    assert [row.key for row in kv.list()] == [b"user", b"users/1"]


@pytest.mark.parametrize(
    "endpoint",
    [
        each
        for each in ENDPOINTS
        if each.name.startswith("asyncio")
        and each.operation in ("put", "append", "add", "delete", "delete_range", "upload", "modify")
    ],
    ids=str,
)
def test_a_watch_covers_a_write_that_its_client_makes_before_iterating(cluster, endpoint):
    cluster.run(cluster.kv.put, "key", "10")
    (watch,) = cluster.run(lambda: [cluster.kv.watch("key")])
    named = {"prefix" if endpoint.accepts("prefix") else "start": "key"}
    if endpoint.operation != "delete_range":
        named = {"key": "key", **OPERANDS[endpoint.operation]}
    endpoint.send(cluster, named)
    change = cluster.run(watch.next, 5)
    assert change is not None
    assert change.key == b"key"


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_a_view_cannot_be_mistaken_for_its_own_backup(cluster, duplicate):
    with pytest.raises(TypeError, match=r"dict\(view.items\(\)\)"):
        duplicate(python_endpoints.blocking_store(cluster).view("user/"))


def test_a_watch_that_another_task_enters_covers_the_writes_of_its_creator(cluster):
    async def consume(watch):
        async with watch:
            return await watch.next(5)

    async def scenario(kv):
        await kv.put("key", "old")
        consumer = asyncio.create_task(consume(kv.watch("key")))
        await asyncio.sleep(0)
        await kv.put("key", "new")
        return await consumer

    assert cluster.run(scenario, cluster.kv).value == b"new"


@pytest.mark.parametrize("kind", OPAQUE_KINDS)
def test_a_conditional_append_damages_no_file_or_collection(cluster, kind):
    cluster.run(create, cluster.kv, kind, "key")
    before = cluster.run(dump, cluster.kv)
    with pytest.raises(ValueTooLong, match="cannot append"):
        cluster.run(cluster.kv.txn, [], [Append("key", "x", before[b"key"].version)])
    assert cluster.run(dump, cluster.kv) == before


def test_the_siblings_of_a_collection_can_be_discarded(cluster):
    kv, sibling = cluster.kv, sibling_key(b"key", bytes(ID_BYTES))
    cluster.run(create, kv, "small collection", "key")
    cluster.run(kv.put, sibling, "20")
    before = cluster.run(dump, kv)
    cluster.run(merge_seen, kv, b"key", None, cluster.run(read_siblings, kv, b"key").seen)
    assert differing(before, cluster.run(dump, kv)) == {sibling}
