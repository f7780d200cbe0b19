"""Tests when a node starts to require the node secret, and that it never stops."""

from functools import partial
from pathlib import Path

import pytest

from labrpc.grpc.server.authorization import PeerInfo
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv.access.tokens import secret_fingerprint
from shardkv.node.auth.secret_rollout import SecretRollout
from shardkv.protocol import access, admin
from tests.support.certs import Authority
from tests.support.controllers import ControllerWorld
from tests.support.threaded_nodes import threaded_node, tls_settings

SECRET = b"s" * 32
PEERS = {"n2": "n2:7400", "n3": "n3:7400"}


def test_a_node_without_peers_requires_its_secret_from_the_start(tmp_path: Path) -> None:
    assert not SecretRollout(tmp_path, bytes, dict).is_complete
    assert SecretRollout(tmp_path, lambda: SECRET, dict).is_complete


def test_the_secret_is_required_once_every_peer_has_it_and_after_a_restart(tmp_path: Path) -> None:
    held: dict[str, bytes] = {}

    async def status(node: str, _: bytes) -> bytes:
        return admin.encode(access.AccessStatus(1, 0, secret_fingerprint(held[node]), 1))

    async def main() -> None:
        network, notified = ControllerWorld(1).network, []
        rollout = SecretRollout(tmp_path, lambda: SECRET, lambda: PEERS)
        transport = network.transport(Address("n1"))
        for node, secret, waiting_for in (
            ("n2", SECRET, ("n3",)),
            ("n3", b"", ("n3",)),
            ("n3", b"o" * 32, ("n3",)),
            ("n3", SECRET, ()),
        ):
            assert not notified and not rollout.is_complete
            if node not in held:
                network.transport(Address(PEERS[node])).serve(access.VERSION, partial(status, node))
            held[node] = secret
            await rollout.check(transport, lambda: notified.append(True))
            assert rollout.waiting_for == waiting_for
        assert notified and rollout.is_complete

    run(main())
    assert SecretRollout(tmp_path, lambda: SECRET, lambda: PEERS).is_complete


@pytest.mark.long
def test_without_a_secret_a_certificate_for_a_node_identifies_it(tmp_path) -> None:
    files = Authority(tmp_path / "ca").sign("node", ["IP:127.0.0.1"])
    peer = PeerInfo("n2", "127.0.0.1:7400", 2, b"", ("127.0.0.1",), "ipv4:127.0.0.1:9")

    async def check(ports) -> None:
        for port in ports:
            assert port.is_node(peer)
            assert not port.is_node(peer._replace(names=("app",)))

    with threaded_node(tmp_path / "node", **tls_settings(files)) as running:
        running.run(check(running.node._auth._authorizers))
