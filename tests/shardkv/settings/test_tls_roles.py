"""Tests that a renewed certificate must work in every role of its process."""

import asyncio
import itertools
import time
from pathlib import Path
from typing import Any

import pytest

from labrpc.errors import CannotListen, Unreachable
from labrpc.grpc.transport import GrpcTransport
from shardkv.node.auth.node_tls import NodeTls, certificate_problems
from shardkv.node.auth.peer_admission import KnownNodes
from shardkv.process.node_auth import Credentials
from shardkv.settings.tls_roles import Roles
from tests.support.certs import Authority, install
from tests.support.wire import CLUSTER, LOOPBACK, SOON, echo, run

pytestmark = pytest.mark.long

ROLES = {
    "node": Roles(server=True, client=True, hosts=("n1",)),
    "client": Roles(client=True),
    "gateway": Roles(server=True, hosts=("n1", "0.0.0.0"), grpc=False),
}


@pytest.mark.parametrize(
    ("before", "after", "rejected_by"),
    [
        ({}, {}, ""),
        ({}, {"usage": "serverAuth"}, "node client"),
        ({}, {"usage": "clientAuth"}, "node gateway"),
        ({}, {"names": ["other"]}, "node gateway"),
        ({}, {"key_type": "ed25519"}, "node client"),
        ({"usage": "serverAuth"}, {"usage": "serverAuth"}, ""),
        ({"usage": "clientAuth"}, {"usage": "clientAuth", "days": -1}, "node client"),
        ({"days": -1}, {"usage": "serverAuth", "names": ["other"]}, ""),
    ],
    ids=str,
)
def test_a_renewal_is_rejected_only_if_a_role_would_stop_working(
    before: dict[str, Any], after: dict[str, Any], rejected_by: str, tmp_path: Path
) -> None:
    ca = Authority(tmp_path)
    old, new = (ca.sign("n1", **{"names": ["n1"], **one}).read() for one in (before, after))
    found = [name for name, roles in ROLES.items() if roles.regression(old, new)]
    assert found == rejected_by.split()


@pytest.mark.parametrize(
    "options",
    [
        {"key_type": "rsa:2048"},
        {"key_type": "ec -pkeyopt ec_paramgen_curve:secp384r1"},
        {"key_type": "ec -pkeyopt ec_paramgen_curve:secp521r1"},
        {"key_type": "ed25519"},
        {"key_type": "rsa-pss"},
        {"extension": "keyUsage=critical,digitalSignature"},
        {"extension": "keyUsage=keyAgreement"},
        {"usage": "serverAuth"},
        {"usage": "clientAuth"},
    ],
    ids=str,
)
def test_the_local_check_agrees_with_grpc(options: dict[str, Any], tmp_path: Path) -> None:
    tls = Authority(tmp_path).sign("n1", ["IP:127.0.0.1"], **options).dialling()

    async def scenario() -> None:
        node = GrpcTransport(CLUSTER, "n1", address=LOOPBACK, tls=tls)
        node.serve("echo", echo)
        try:
            await node.call(await node.start(), "echo", b"", timeout=SOON)
        except CannotListen, Unreachable:
            assert any(certificate_problems(tls.current(), ()))
        else:
            assert not any(certificate_problems(tls.current(), ()))
        finally:
            await node.close()

    run(scenario())


def test_a_server_only_certificate_is_enough_until_the_node_has_a_peer(tmp_path: Path) -> None:
    ca = Authority(tmp_path / "ca")
    files = install(ca.sign("n1", ["n1"]), tmp_path)
    known = KnownNodes("n1", ["n1:7400"], tmp_path / "nodes", lambda _: (), time.monotonic)
    node = NodeTls(files, ask_clients=False, known=known, clock=itertools.count().__next__)

    install(ca.sign("n1", ["n1"], usage="serverAuth", days=1), tmp_path)
    run(node.refresh(asyncio.to_thread))
    assert node.peers.current() == files.read()
    assert node.warnings(time.time() + 16 * 3600) == ()  # when cert-manager would renew it

    known.update_registered([("n2", ["n2:7400"])])
    run(node.refresh(asyncio.to_thread))
    assert "clientAuth" in node.warnings(time.time())[0]


def test_a_rehearsed_connection_names_its_certificate_problem(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    served = ca.sign("n1", ["IP:127.0.0.1"]).dialling()
    credentials = Credentials(ca.sign("n2", ["n2"], usage="serverAuth").dialling(), b"")

    async def scenario() -> None:
        peer = GrpcTransport(CLUSTER, "n1", address=LOOPBACK, tls=served)
        me = credentials.transport(CLUSTER, "n2")
        try:
            with pytest.raises(Unreachable, match="clientAuth"):
                await me.call(await peer.start(), "echo", b"", timeout=SOON)
        finally:
            await me.close()
            await peer.close()

    run(scenario())
