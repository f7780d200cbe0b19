"""The most expensive legal request for each internal RPC that accesses keys.

Each reader has a connection of its own.
"""

import asyncio

from labrpc.calls import NORMAL, annotate
from labrpc.errors import RpcError
from labrpc.transport import Address
from shardkv import KEEP, Put, Range, ShardKVError
from shardkv.access.rpc_table import RPCS
from shardkv.access.rules import AccessRule
from shardkv.common.limits import RESERVED_RANGES_MAX
from shardkv.protocol import admin, ranges, usage
from shardkv.protocol.causal_tokens import NO_POSITION, ShardPosition
from shardkv.protocol.change_feed import (
    CHANGE_FEED,
    WAIT_MS_MAX,
    ChangeFeedRequest,
    WatchPosition,
    encode_feed_request,
)
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Reserve, ReservedRange
from shardkv.protocol.hinted_handoff import HINT, HintedOp, HintedRequest
from shardkv.protocol.kv import KV, KV_TXN, Get, encode_frame, encode_message
from shardkv.protocol.list_pages import LIST, Extra, encode_list
from shardkv.protocol.locks import QUEUE, QueueRequest
from shardkv.protocol.reads import READ, KeyRead, ReadFrame, encode_read
from tests.overload import scene as data
from tests.overload.scene import CLIENTS, SHARDS
from tests.support.listing_replies import list_request

KINDS = [name for name, rpc in RPCS.items() if rpc.permission is AccessRule.KEYS]
KINDS += [f"{KV_TXN} {kind}" for kind in ("transaction", "ttl", "keep", "large")]
KINDS += [f"{KV_TXN} {prefix}" for prefix in data.RANGES]
KINDS += [f"{LIST} {variant}" for variant in ("small", "ttls", "reverse", "delimiter", "count")]
LARGE = [key.encode() for key in data.LARGE]
ALL_SHARDS = tuple(range(SHARDS))
QUEUED = [b"{lock}/%04d" % number for number in range(900)]
TIMEOUT_SECONDS = 30


def page(prefix=b"small/", **fields):
    return lambda scene, number: encode_list(
        list_request(scene.gid, prefix, shards=ALL_SHARDS, **fields)
    )


def gets(scene, number):
    return encode_frame(scene.gid, 0, [Get(key) for key in LARGE])


def reads(scene, number):
    keys = tuple(KeyRead(key, NO_POSITION) for key in LARGE)
    return encode_read(ReadFrame(scene.gid, 0, False, 0, keys))


def poll(scene, number):
    """Ask for the changes since the watch began. No two requests can share a response."""
    position = ShardPosition(scene.server.machine.epoch(0), scene.watched_since)
    positions = (WatchPosition(ALL_SHARDS, position),)
    request = ChangeFeedRequest(scene.gid, 0, WAIT_MS_MAX - number, b"{", False, positions)
    return encode_feed_request(request)


def place_in_queue(scene, number):
    return encode_message(QueueRequest(scene.gid, 0, 500, b"{lock}/", QUEUED[number % len(QUEUED)]))


def hinted_get(scene, number):
    request = HintedRequest(HintedOp.GET, LARGE[0], None, 1000)
    return encode_message(request)


def size_scan(scene, number):
    options = usage.ScanOptions(b"small/", b"0", usage.DEPTH_MAX, usage.LIMIT_MAX)
    cursors = tuple((shard, b"") for shard in ALL_SHARDS)
    return admin.encode(usage.ScanRequest(scene.gid, 0, options, cursors))


def reserve(scene, number):
    """Reserve as many ranges as possible. No two clients have one in common."""
    prefixes = [b"reserved/%d/%d/" % (number, at) for at in range(RESERVED_RANGES_MAX)]
    reserved = tuple(ReservedRange(prefix, b"", None) for prefix in prefixes)
    return encode_frame(scene.gid, 0, [encode(Reserve(0, number + 1, 10_000, True, reserved))])


REQUESTS = {
    KV_TXN: reserve,
    KV: gets,
    READ: reads,
    LIST: page(b"large/"),
    f"{LIST} small": page(),
    f"{LIST} ttls": page(extra=Extra.TTLS),
    f"{LIST} reverse": page(bounds=ranges.Bounds(reverse=True)),
    f"{LIST} delimiter": page(bounds=ranges.Bounds(delimiter=b"9")),
    f"{LIST} count": page(extra=Extra.COUNT),
    CHANGE_FEED: poll,
    QUEUE: place_in_queue,
    HINT: hinted_get,
    usage.SCAN: size_scan,
    usage.HOT: lambda scene, number: admin.encode(usage.HotRequest(b"", usage.LIMIT_MAX)),
}
WRITES = {
    f"{KV_TXN} transaction": lambda kv, n: kv.txn([], [Put(key, "v") for key in data.SMALL[:128]]),
    f"{KV_TXN} ttl": lambda kv, n: kv.put(f"new/{n}", data.WRITTEN_VALUE, ttl=600),
    f"{KV_TXN} keep": lambda kv, n: kv.put(f"new/{n}", data.WRITTEN_VALUE, ttl=KEEP),
    f"{KV_TXN} large": lambda kv, n: kv.txn(
        [], [Put(f"new/{n}/{at}", data.LARGE_VALUE) for at in range(2)]
    ),
    **{f"{KV_TXN} {prefix}": lambda kv, n, check: kv.txn([check]) for prefix in data.RANGES},
}
"""These methods carry only commands, which need a session, so real clients send them."""


async def write_through_clients(kind, scene):
    method, _, prefix = kind.partition(" ")
    checks = [Range(prefix, await scene.versions(prefix))] if prefix in data.RANGES else []
    clerks = [scene.cluster.client()[0] for _ in range(10)]
    transports = list(map(scene.cluster.network.process, scene.cluster.client_addresses[-10:]))

    async def check_method():
        assert scene.cluster.network.counts.calls_by_method[method]

    async def send(number):
        try:
            await WRITES[kind](clerks[number % len(clerks)], number, *checks)
        except ShardKVError as error:
            return error
        except asyncio.CancelledError:  # A client that is still running would finish its commit.
            transports[number % len(clerks)].crash()
            raise
        return None

    scene.closers.append(check_method)
    return send


async def connect(kind, scene):
    if kind in WRITES:
        return await write_through_clients(kind, scene)
    if kind in (CHANGE_FEED, QUEUE):
        async with scene.kv.watch(key="any"):
            scene.watched_since = scene.server.replica.applied
            await scene.kv.put_many(dict.fromkeys(QUEUED, "v"))
    network = scene.cluster.network
    transports = [network.transport(Address(f"flood{number}")) for number in range(CLIENTS + 1)]

    async def send(number):
        method = annotate(kind.split()[0], NORMAL, scene.loop.time() + TIMEOUT_SECONDS)
        body = REQUESTS[kind](scene, number)
        try:
            await transports[number].call(
                scene.leader.address, method, body, timeout=TIMEOUT_SECONDS
            )
        except RpcError as error:
            return error
        return None

    return send
