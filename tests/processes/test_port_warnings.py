"""Tests that a node serves operators at its connection limit, and reports its ports' problems."""

import json
import socket
import sys
from contextlib import ExitStack

import grpc
import pytest

from labrpc.grpc import kv_pb2
from tests.support.processes import running, wait_for

pytestmark = pytest.mark.long

NODE = """
import resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
from shardkv.cli import main
main()
"""
OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


def test_idle_connections_leave_room_for_operators_who_are_warned(tmp_path):
    with running(tmp_path / "cluster", nodes=1, replicas=1) as cluster, ExitStack() as stack:
        cluster.kill("n1")
        cluster.restart("n1", program=(sys.executable, "-c", NODE))
        assert cluster.cli("ctl", "wait").status == 0
        node, request = cluster.nodes["n1"], kv_pb2.GetRequest(key=b"k").SerializeToString()
        for _ in range(260):
            channel = stack.enter_context(grpc.insecure_channel(node.client, OPTIONS))
            channel.unary_unary("/shardkv.v1.Kv/Get")(request, timeout=30, wait_for_ready=True)
        for address in (node.client, node.peer) * 60:
            host, _, port = address.rpartition(":")
            stack.enter_context(socket.create_connection((host, int(port))))

        status = cluster.cli("status", "--json")

        assert status.status == 0, status
        warnings = "\n".join(json.loads(status.out)["warnings"])
        assert "n1: a gRPC port has reached its limit of 202 connections" in warnings
        assert cluster.cli("backup", str(tmp_path / "backup")).status == 0
        wait_for(lambda: "its limit of 202 connections" in cluster.logs(), "the warning in the log")
