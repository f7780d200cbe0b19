"""Tests the status that a node reports around the end of its startup."""

from pathlib import Path

import pytest

from labrpc.grpc.server.server import GrpcServer
from labrpc.transport import CallHandler
from shardkv.protocol.admin import STATUS, NodeStatus, decode_reply
from tests.support.threaded_nodes import threaded_node


def test_a_call_from_the_startup_does_not_report_a_running_node_without_replicas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first_handlers: dict[str, CallHandler] = {}
    serve = GrpcServer.serve

    def record(server: GrpcServer, method: str, handler: CallHandler) -> None:
        first_handlers.setdefault(method, handler)
        serve(server, method, handler)

    monkeypatch.setattr(GrpcServer, "serve", record)
    with threaded_node(tmp_path / "n1") as running:
        status = decode_reply(NodeStatus, running.run(first_handlers[STATUS](b"")))

    assert status.state == "running"
    assert [replica.gid for replica in status.replicas] == [0, 1]
