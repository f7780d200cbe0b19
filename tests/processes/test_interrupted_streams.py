"""Streams on real sockets never look complete when their node stops or their token is revoked.

`tests/simulation/test_cut_streams.py` cuts every stream at every step, but it bypasses the HTTP
and gRPC servers and the blocking client's thread. These tests cover those layers.
"""

import http.client
import json
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import islice

import grpc
import pytest

import shardkv
from labrpc.grpc import kv_pb2 as pb
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.processes import listens, running, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

# Both are much larger than the buffers of a socket, so the node waits for a paused consumer.
KEYS = 48
VALUE = b"v" * (512 * 1024)
READY = "ready"


class Reported(Exception):
    """An HTTP response reported a problem."""


ERRORS = (Reported, http.client.HTTPException, ConnectionError, grpc.RpcError, shardkv.ShardKVError)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("cluster"), groups=2) as cluster:
        with shardkv.connect(cluster.endpoints, timeout=60) as kv:
            for number in range(KEYS):
                kv.put(f"key/{number}", VALUE)
            with kv.files.open("file", "wb") as out:
                out.write(VALUE * KEYS)
        protect(cluster, keep_keys=True)
        yield cluster


def http_address(client_address):
    host, port = client_address.split(":")
    return f"{host}:{int(port) + 2}"


@contextmanager
def http_get(address, token, target, accept="*/*"):
    with closing(http.client.HTTPConnection(http_address(address), timeout=60)) as connection:
        connection.connect()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 256 * 1024)
        headers = {"authorization": f"Bearer {token}", "accept": accept}
        connection.request("GET", target, headers=headers)
        with connection.getresponse() as response:
            assert response.status == 200
            yield response


def body_pieces(response):
    """Yield the body. Unlike `readline`, this reports every body that ends too early."""
    while piece := response.read1(len(VALUE)):
        yield piece
    if response.length:
        raise http.client.IncompleteRead(b"", response.length)


def body_lines(response):
    rest = b""
    for piece in body_pieces(response):
        *lines, rest = (rest + piece).split(b"\n")
        yield from lines


def whole_values(pieces):
    """Yield one item for every `len(VALUE)` bytes."""
    size = 0
    for piece in pieces:
        whole, size = divmod(size + len(piece), len(VALUE))
        yield from ["value"] * whole


def grpc_replies(address, token, method, request, reply):
    with grpc.insecure_channel(address, [("grpc.http2.bdp_probe", 0)]) as channel:
        call = channel.unary_stream(
            f"/shardkv.v1.Kv/{method}", type(request).SerializeToString, reply.FromString
        )
        yield from call(request, timeout=60, metadata=[("authorization", f"Bearer {token}")])


def http_watch(address, token):
    with http_get(address, token, "/watch?prefix=key/&existing=true") as response:
        for line in body_lines(response):
            if line == b"event: problem":
                raise Reported
            if line.startswith(b"event: "):
                yield line.removeprefix(b"event: ").decode()


def http_list(address, token):
    with http_get(address, token, "/kv?prefix=key/&values=true", "application/x-ndjson") as body:
        for line in map(json.loads, body_lines(body)):
            if "problem" in line:
                raise Reported
            if "key" in line:
                yield line["key"]


def http_file(address, token):
    with http_get(address, token, "/files/file") as response:
        yield from whole_values(body_pieces(response))


def grpc_watch(address, token):
    request = pb.WatchRequest(prefix=b"key/", existing=True)
    for reply in grpc_replies(address, token, "Watch", request, pb.WatchReply):
        yield from (change.key for change in reply.changes)
        if reply.ready:
            yield READY


def grpc_file(address, token):
    request = pb.GetFileRequest(key=b"file")
    replies = grpc_replies(address, token, "GetFile", request, pb.GetFileReply)
    yield from whole_values(reply.data for reply in replies)


def python_watch(address, token):
    with shardkv.connect(address, token=token, timeout=60) as kv:
        yield from (change.key for change in islice(kv.watch("key/", existing=True), KEYS))


def python_file(address, token):
    with shardkv.connect(address, token=token, timeout=60) as kv, kv.files.open("file") as file:
        yield from whole_values(iter(lambda: file.read(len(VALUE)), b""))


ENDLESS = (http_watch, grpc_watch)
STREAMS = (*ENDLESS, http_list, http_file, grpc_file, python_watch, python_file)


def outcome(stream, seen, rest):
    try:
        for item in rest:
            seen.append(item)
    except ERRORS:
        is_honest = READY not in seen or seen.index(READY) == KEYS
        return "failed" if is_honest else f"ready after {seen.index(READY)} keys"
    is_complete = stream not in ENDLESS and len(seen) == KEYS
    return "complete" if is_complete else f"ended silently after {len(seen)} items"


@pytest.mark.parametrize("cut", ["revocation", "SIGTERM", "SIGKILL"])
def test_paused_streams_fail_or_are_complete(cluster, cut):
    name = cut.lower()
    token = add_user(cluster, name, "--read-all").read_text().strip()
    node = cluster.nodes["n1"]
    with ExitStack() as stack, ThreadPoolExecutor(3 * len(STREAMS)) as pool:
        paused = {}
        for stream in STREAMS:
            for position in (1, KEYS // 2, *[KEYS + 1] * (stream in ENDLESS)):
                rest = stack.enter_context(closing(stream(node.client, token)))
                paused[stream.__name__, position] = stream, list(islice(rest, position)), rest

        if cut == "revocation":
            as_ops(cluster, "user", "remove", name)
        else:
            cluster.send("n1", signal.Signals[cut])
            wait_for(lambda: not listens(http_address(node.client)), "the HTTP port to close")
        outcomes = dict(
            zip(paused, pool.map(lambda each: outcome(*each), paused.values()), strict=True)
        )

    if cut != "revocation":
        cluster.wait_ended("n1")
        cluster.restart("n1")
        cluster.wait_until_healthy()
    assert {at: how for at, how in outcomes.items() if how not in ("failed", "complete")} == {}
    assert outcomes["http_watch", 1] == outcomes["grpc_watch", 1] == "failed"
