"""Tries to read and overwrite one protected value, as a given principal, through every port.

The requests carry exactly the principal's credentials. They skip the checks with which the Python
client gives up early, so every refusal comes from a server.
"""

import asyncio
import ssl
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from random import Random
from typing import NamedTuple

import grpc
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from labrpc.errors import Refused, RpcError
from labrpc.grpc import kv_pb2
from labrpc.grpc.client.discovery import fetch_cluster_info
from labrpc.grpc.tls import MEMBERS_UNKNOWN
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardctrler.client import ControllerClient
from shardkv.access.rules import from_rpc_refusal
from shardkv.client.credentials import read_token_file
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.errors import PermissionDenied
from shardkv.protocol.placement import PING, Pong
from shardkv.settings.tls import TlsFiles
from shardkv.store.async_store import AsyncStore
from tests.support.certs import variables
from tests.support.ports import free_port
from tests.support.processes import PROGRAM, SOON, environment, run, wait_for

KEY, VALUE = "tenant/10", b"canary"
NO_ACCESS = frozenset()
KEY_ACCESS = frozenset(
    f"{port} {verb}" for port in ("client", "typed", "http", "redis") for verb in ("read", "write")
)


class Principal(NamedTuple):
    """A caller. `sender` is the name that it claims in the native protocol."""

    tls: TlsFiles | None = None
    token: Path | None = None
    sender: str = "clerk"

    @property
    def bearer(self) -> dict[str, str]:
        if self.token is None:
            return {}
        return {"authorization": f"Bearer {read_token_file(self.token).token}"}


def access_of(who: Principal, nodes: Sequence[str], gateway: int) -> set[str]:
    """Return what a principal can do with the canary through any node, such as "http read".

    A node's peer and HTTP ports must follow its client port. A write stores the same value.
    """
    found = _over_redis(who, gateway)
    for node in nodes:
        found |= run(_over_native_protocol(who, node)) | _over_typed_grpc(who, node)
        found |= _over_http(who, node)
    return found


def _port_after(node: str, offset: int) -> tuple[str, int]:
    host, _, port = node.rpartition(":")
    return host, int(port) + offset


async def _over_native_protocol(who: Principal, node: str) -> set[str]:
    tls = who.tls and who.tls.dialling()
    cluster = (await fetch_cluster_info(Address(node), timeout=SOON, tls=tls)).cluster
    shown = read_token_file(who.token).wire_form if who.token else b""
    transport = GrpcTransport(cluster, who.sender, tls=tls, credential=lambda _: shown)
    controller = ControllerClient(transport, [Address(node)], Random(0))
    clerk = AsyncStore(transport, controller, rng=Random(), cluster=cluster)
    peer = "{}:{}".format(*_port_after(node, 1))
    attempts = {
        "client read": clerk.get(KEY, timeout=SOON),
        "client write": clerk.put(KEY, VALUE, timeout=SOON),
        # A caller that this port admits can send Raft messages, and so read and write everything.
        "peer": call_node(transport, peer, PING, Pong, seconds=SOON),
    }
    results = await asyncio.gather(*attempts.values(), return_exceptions=True)
    await clerk.close()
    await controller.close()
    await transport.close()
    return {what for what, result in zip(attempts, results, strict=True) if _is_served(result)}


def _is_served(result: object) -> bool:
    if isinstance(result, PermissionDenied):
        return False
    if isinstance(result, Refused) and from_rpc_refusal(result) is not None:
        return False
    if isinstance(result, RpcError) and MEMBERS_UNKNOWN in str(result):
        return False
    if isinstance(result, BaseException):
        raise result
    return True


def _over_typed_grpc(who: Principal, node: str) -> set[str]:
    requests = {
        "typed read": ("Get", kv_pb2.GetRequest(key=KEY.encode())),
        "typed write": ("Put", kv_pb2.PutRequest(key=KEY.encode(), value=VALUE)),
    }
    if who.tls is None:
        channel = grpc.insecure_channel(node)
    else:
        ca, certificate, key = (Path(str(file)).read_bytes() for file in who.tls)
        channel = grpc.secure_channel(node, grpc.ssl_channel_credentials(ca, key, certificate))
    found = set()
    with channel:
        for what, (method, request) in requests.items():
            call = channel.unary_unary(f"/shardkv.v1.Kv/{method}")
            try:
                call(request.SerializeToString(), SOON, tuple(who.bearer.items()))
                found.add(what)
            except grpc.RpcError as error:
                assert error.code().name in ("UNAUTHENTICATED", "PERMISSION_DENIED"), error
    return found


def http_status(who: Principal, node: str, method: str = "GET") -> int:
    """Return the status of a request for the canary."""
    if who.tls is None:
        connection = HTTPConnection(*_port_after(node, 2), timeout=SOON)
    else:
        context = ssl.create_default_context(cafile=who.tls.ca)
        context.load_cert_chain(who.tls.certificate, who.tls.key)
        connection = HTTPSConnection(*_port_after(node, 2), timeout=SOON, context=context)
    try:
        connection.request(method, f"/kv/{KEY}", VALUE if method == "PUT" else None, who.bearer)
        return connection.getresponse().status
    finally:
        connection.close()


def _over_http(who: Principal, node: str) -> set[str]:
    read, write = (http_status(who, node, method) for method in ("GET", "PUT"))
    assert {read, write} <= {200, 201, 204, 401, 403}, (read, write)
    return {what for what, status in (("http read", read), ("http write", write)) if status < 300}


def _over_redis(who: Principal, port: int) -> set[str]:
    token = who.token and read_token_file(who.token)
    login = {"username": token.name, "password": token.token} if token else {}
    with redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0), protocol=2, **login) as client:

        def answer(*words: str | bytes) -> str:
            try:
                client.execute_command(*words)
            except redis.AuthenticationError, redis.exceptions.NoPermissionError:
                return "refused"
            except redis.BusyLoadingError:
                return ""
            return "served"

        commands = {"redis read": ("GET", KEY), "redis write": ("SET", KEY, VALUE)}
        return {
            what
            for what, words in commands.items()
            if wait_for(lambda words=words: answer(*words), "the gateway") == "served"
        }


@contextmanager
def redis_gateway(node: str, files: TlsFiles | None) -> Iterator[int]:
    """Run a gateway for a cluster, and yield its port."""
    port = free_port()
    words = [*PROGRAM, "redis", "--listen", f"127.0.0.1:{port}", "--endpoints", node]
    env = environment(**(variables(files) if files else {}))
    with subprocess.Popen([*words, "--no-scripts"], stdout=subprocess.PIPE, env=env) as process:
        try:
            assert process.stdout.readline()
            yield port
        finally:
            process.terminate()
