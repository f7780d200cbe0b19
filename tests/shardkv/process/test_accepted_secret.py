"""Tests that a node accepts a second node secret during a rotation."""

from pathlib import Path

import pytest

from labrpc.errors import Refused
from labrpc.grpc.transport import GrpcTransport
from shardkv.datadir import node_directory, node_secret
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol.placement import PING, Pong
from tests.support.processes import wait_for
from tests.support.threaded_nodes import WAIT_SECONDS, threaded_node

CURRENT, NEXT, OTHER = b"c" * 40, b"n" * 40, b"o" * 40


def write_secret(file: Path, secret: bytes) -> Path:
    file.touch(0o600)
    file.write_bytes(secret + b"\n")
    return file


def test_the_second_secret_is_read_only_from_beside_the_first(tmp_path: Path) -> None:
    configured = tmp_path / "cluster.key"
    write_secret(tmp_path / "node.secret.accepted", OTHER)
    assert node_secret.read_accepted(tmp_path) == OTHER
    assert node_secret.read_accepted(tmp_path, configured) == b""

    write_secret(tmp_path / "cluster.key.accepted", NEXT)
    assert node_secret.read_accepted(tmp_path, configured) == NEXT


def test_both_ports_accept_the_secret_beside_node_secret_file(tmp_path: Path) -> None:
    files = {
        "node_secret_file": write_secret(tmp_path / "cluster.key", CURRENT),
        "admin_password_file": write_secret(tmp_path / "password", b"correct horse battery"),
    }
    write_secret(tmp_path / "cluster.key.accepted", NEXT)

    async def ping(address: str, secret: bytes) -> Pong:
        cluster = node_directory.identity(tmp_path / "node").cluster
        proof = node_secret.proof(secret, cluster, "n2")
        transport = GrpcTransport(cluster, "n2", credential=proof)
        try:
            return await call_node(transport, address, PING, Pong, seconds=WAIT_SECONDS)
        finally:
            await transport.close()

    with threaded_node(tmp_path / "node", **files) as running:
        wait_for(lambda: running.node._auth.authenticator.has_users, "the user table")
        for address in (running.given["client"], running.given["peer"]):
            assert running.run(ping(address, CURRENT)).node == "n1"
            assert running.run(ping(address, NEXT)).node == "n1"
            with pytest.raises(Refused, match="failed to authenticate as a node"):
                running.run(ping(address, OTHER))
