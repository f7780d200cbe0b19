"""Queries, steps of builds, and writes of records that have many indexes."""

import asyncio
import json
from contextlib import suppress

from labrpc.calls import NORMAL, annotate
from labrpc.errors import RpcError
from labrpc.transport import Address
from shardkv import Append, Put, ShardKVError
from shardkv.common.limits import INDEX_LIST_ITEMS_MAX, INDEX_STEP_KEYS_MAX, INDEXES_MAX
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import IndexStep
from shardkv.protocol.kv import KV_TXN, encode_frame
from tests.overload.scene import CLIENTS, SHARDS

FIELDS = [f"f{number}" for number in range(INDEXES_MAX)]
PREFIX = "record/"
TIMEOUT_SECONDS = 30


def record(number, padding=0):
    return json.dumps(dict.fromkeys(FIELDS[:4], number) | {"padding": "." * padding})


SMALL = {f"{PREFIX}{number}": record(number) for number in range(2000)}
LARGE = {f"{PREFIX}{number}": record(number, 500_000) for number in range(8)}


def view(kv):
    return kv.view(PREFIX, "json")


def query(kv, number):
    return view(kv).where(f0__gte=-number).list_page(limit=1000)


def query_in_transaction(kv, number):
    async def read(t):
        return [item async for item in view(kv).within(t).where(f0__gte=-number)]

    return kv.transact(read)


def put_many(kv, number):
    return kv.txn([], [Put(f"{PREFIX}{at}", record(number)) for at in range(128)])


def append_many(kv, number):
    return kv.txn([], [Append(key, " ") for key in LARGE])


def put_unique(kv, number):
    return kv.put(f"{PREFIX}new{number}", record(-1 - number))


def put_list(kv, number):
    return view(kv).put(str(number), {"items": [*range(INDEX_LIST_ITEMS_MAX)]})


def delete_all(kv, number):
    return kv.delete_prefix(PREFIX if number else PREFIX + "none")


CALLS = {
    "query of small records": (SMALL, 1, query),
    "query of large records": (LARGE, 1, query),
    "query in a transaction": (SMALL, 1, query_in_transaction),
    "put": ({}, INDEXES_MAX, lambda kv, number: kv.put(f"{PREFIX}{number}", record(number))),
    "put of a long list": ({}, 0, put_list),
    "transaction": ({}, INDEXES_MAX, put_many),
    "append": (LARGE, 2, lambda kv, number: kv.append(f"{PREFIX}0", " ")),
    "transaction of appends": (LARGE, 2, append_many),
    "unique put": (SMALL, 4, put_unique),
    "delete_prefix": (dict([*SMALL.items()][:1000]), INDEXES_MAX, delete_all),
    "create_index": (SMALL, 0, lambda kv, number: view(kv).create_index(FIELDS[number % 16])),
}
"""The stored records, the number of indexes, and the call of a numbered client."""
STEPS = {"full steps": (SMALL, INDEX_STEP_KEYS_MAX), "steps over large records": (LARGE, 1)}
KINDS = [*CALLS, *STEPS]


async def call_through_clients(kind, scene):
    records, indexes, call = CALLS[kind]
    for field in FIELDS[:indexes]:
        await view(scene.kv).create_index(field)
    await scene.kv.put_many(records)
    if call is put_unique:
        await view(scene.kv).create_index(FIELDS[0], unique=True)
    if call is put_list:
        await view(scene.kv).create_index("items[]")
    clerks = [scene.cluster.client()[0] for _ in range(10)]
    transports = list(map(scene.cluster.network.process, scene.cluster.client_addresses[-10:]))

    async def send(number):
        try:
            await call(clerks[number % len(clerks)], number)
        except ShardKVError as error:
            return error
        except asyncio.CancelledError:  # A client that is still running would finish its commit.
            transports[number % len(clerks)].crash()
            raise
        return None

    return send


class Interrupted(Exception):
    """Leaves a build unfinished."""


def interrupt(examined):
    raise Interrupted


async def send_steps(kind, scene):
    """Leave as many builds unfinished as possible, and let each client continue all of them."""
    records, keys_max = STEPS[kind]
    await scene.kv.put_many({f"{PREFIX}!{number}": "" for number in range(64)} | records)
    for field in FIELDS:
        with suppress(Interrupted):
            await view(scene.kv).create_index(field, progress=interrupt)
    indexes = scene.server.machine.shards[0].indexes.by_head.values()
    network = scene.cluster.network
    transports = [network.transport(Address(f"flood{number}")) for number in range(CLIENTS + 1)]

    async def send(number):
        steps = [IndexStep(number % SHARDS, each.prefix, each.id, keys_max) for each in indexes]
        body = encode_frame(
            scene.gid, 0, [encode(step) for step in (steps if number else steps[:1])]
        )
        method = annotate(KV_TXN, NORMAL, scene.loop.time() + TIMEOUT_SECONDS)
        try:
            await transports[number].call(
                scene.leader.address, method, body, timeout=TIMEOUT_SECONDS
            )
        except RpcError as error:
            return error
        return None

    return send


def connect(kind, scene):
    return (send_steps if kind in STEPS else call_through_clients)(kind, scene)
