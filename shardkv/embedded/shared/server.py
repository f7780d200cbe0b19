"""Serve an embedded node's RPCs on a Unix socket."""

import os
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import SystemRandom

from labrpc.grpc.addresses import UNIX
from labrpc.grpc.handshake import Identity
from labrpc.grpc.server.server import GrpcServer
from labrpc.limits import CLOSE_GRACE_SECONDS
from labrpc.system.resources import raise_open_file_limit
from labrpc.transport import Address
from shardkv.cluster.backup.completion import serve_completions
from shardkv.common.version import __version__
from shardkv.datadir import shared_files
from shardkv.embedded.single_node import NODE, EmbeddedNode
from shardkv.node.admin_service import AdminService
from shardkv.node.open_files import connection_limits
from shardkv.protocol import backup
from shardkv.protocol.admin import STATUS, Empty, NodeStatus, rpc_handler
from shardkv.protocol.locks import summarize_locks
from shardkv.protocol.monitoring import DETAILS, DetailsRequest, NodeDetails


@asynccontextmanager
async def serving(node: EmbeddedNode, store: Path) -> AsyncIterator[None]:
    """Accept clients during the block.

    The working directory must be that of the socket, whose full path may be too long to bind.
    """
    _serve_reports(node)
    limits = connection_limits(raise_open_file_limit(), tls=False).clients
    server = GrpcServer(Address(UNIX + shared_files.SOCKET), Identity(node.cluster, NODE), limits)
    for method, handler in node.transport.handlers.items():
        server.serve(method, handler)
    info = shared_files.NodeInfo(
        os.getpid(), node.cluster.hex(), node.assembly.nshards, __version__
    )
    info.write(store)
    await server.start()
    try:
        yield
    finally:
        await server.close(CLOSE_GRACE_SECONDS)


def _serve_reports(node: EmbeddedNode) -> None:
    """Add the RPCs that backups and the list of locks need."""
    assembly, transport = node.assembly, node.transport
    boot, started = secrets.randbits(63), time.monotonic()

    def details() -> NodeStatus:
        return NodeStatus(
            node=NODE,
            cluster=node.cluster,
            version=__version__,
            pid=os.getpid(),
            boot=boot,
            uptime_ms=int((time.monotonic() - started) * 1000),
            client=transport.address,
            peer=transport.address,
            http="",
            nshards=assembly.nshards,
            state="running",
            config_number=assembly.feed.number,
            known=((NODE, transport.address),),
            replicas=(),
        )

    async def settings(_: Empty) -> backup.NodeSettings:
        return backup.NodeSettings(())

    async def locks(request: DetailsRequest) -> NodeDetails:
        return NodeDetails(
            locks=summarize_locks(assembly.locks().values()) if request.locks else None
        )

    admin = AdminService(details, boot, assembly.host, assembly, SystemRandom())
    transport.serve(STATUS, rpc_handler(Empty, admin.status))
    transport.serve(backup.SETTINGS, rpc_handler(Empty, settings))
    transport.serve(DETAILS, rpc_handler(DetailsRequest, locks))
    serve_completions(transport, assembly.client, time.time)
