"""Renews the certificates and rotates the node secret of a cluster under load, with no restart."""

import asyncio
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Event
from urllib.request import Request, urlopen

import pytest

from labrpc.errors import Refused, Unknown
from labrpc.grpc.transport import GrpcTransport
from shardkv.datadir import node_directory, node_secret
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol.placement import PING, Pong
from tests.support.certs import Authority, install, variables
from tests.support.processes import SOON, Cluster, run, running, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

PASSWORD = "correct horse battery"
NEW = b"5e" * 32
HOSTS = ["IP:127.0.0.1"]


@contextmanager
def writing(cluster: Cluster, token: str, tls: ssl.SSLContext | None) -> Iterator[None]:
    """Write through every node's HTTP port, without retries, and raise the first failure."""
    done = Event()

    def write(endpoint: str) -> int:
        port = int(endpoint.rpartition(":")[2]) + 2
        url = f"{'https' if tls else 'http'}://127.0.0.1:{port}/kv/{port}"
        request = Request(url, b"1", {"Authorization": f"Bearer {token}"}, method="PUT")
        count = 0
        while not done.wait(0.03):
            urlopen(request, timeout=SOON, context=tls).close()
            count += 1
        return count

    with ThreadPoolExecutor(len(cluster.endpoints)) as pool:
        counts = pool.map(write, cluster.endpoints)
        try:
            yield
        finally:
            done.set()
        assert min(counts) > 10


def serves(port: int, certificate: Path) -> bool:
    return ssl.get_server_certificate(("127.0.0.1", port)) == certificate.read_text()


@pytest.mark.parametrize("has_tls", [True, False])
def test_no_request_fails_during_a_renewal_and_a_rotation(has_tls: bool, tmp_path: Path) -> None:
    ca = Authority(tmp_path / "ca")
    files = install(ca.sign("node", HOSTS), tmp_path)
    (tmp_path / "password").write_text(PASSWORD)
    tls = variables(files) if has_tls else {}
    settings = tls | {"SHARDKV_ADMIN_PASSWORD_FILE": str(tmp_path / "password")}
    if has_tls:
        settings["SHARDKV_TLS_CLIENT_AUTH"] = "false"  # so that the secret is needed too

    with running(tmp_path, settings=settings) as cluster:
        directories = [node.data for node in cluster.nodes.values()]
        old, token = node_secret.read(directories[0]), tmp_path / "token"

        def succeed(*words: str) -> None:
            ended = cluster.cli(*words, stdin=PASSWORD.encode(), **tls)
            assert ended.status == 0, ended

        def step(secret: bytes, accepted: bytes | None) -> None:
            for directory in directories:
                if accepted is None:
                    (directory / "node.secret.accepted").unlink()
                else:
                    (directory / "node.secret.accepted").write_bytes(accepted)
                (directory / "node.secret").write_bytes(secret)
            succeed("ctl", "wait", "--redundant")

        async def revoke() -> None:
            identity = node_directory.identity(directories[0]).cluster
            proof = node_secret.proof(old, identity, "ctl")
            holder = GrpcTransport(
                identity, "ctl", credential=proof, tls=files.dialling() if has_tls else None
            )
            try:
                for address in cluster.endpoints:
                    await call_node(holder, address, PING, Pong, seconds=SOON)
                await asyncio.to_thread(step, NEW, None)
                for address in cluster.endpoints:
                    with pytest.raises((Refused, Unknown), match="failed to authenticate"):
                        await call_node(holder, address, PING, Pong, seconds=SOON)
            finally:
                await holder.close()

        succeed("login", "admin")
        succeed("user", "add", "web", "--write-all", "--token", str(token))
        context = ssl.create_default_context(cafile=ca.certificate) if has_tls else None
        with writing(cluster, token.read_text().strip(), context):
            if has_tls:
                install(ca.sign("node", HOSTS), tmp_path)
                is_renewed = partial(serves, cluster.base_port + 2, tmp_path / "tls.crt")
                wait_for(is_renewed, "the renewed certificate", pause=0.2)
            step(old, NEW)
            step(NEW, old)
            run(revoke())
            succeed("ctl", "wait", "--redundant")

        for directory in directories:
            log = (directory / "node.log").read_text().partition("reloaded")[2]
            assert log and "lost the channel" not in log and "Traceback" not in log


def test_a_node_with_the_files_of_another_ca_is_named_and_recovers(tmp_path: Path) -> None:
    right = Authority(tmp_path / "ca").sign("node", HOSTS)
    wrong = Authority(tmp_path / "other", "other").sign("node", HOSTS)
    with running(tmp_path, settings=variables(right)) as cluster:
        wait = partial(cluster.cli, "ctl", "wait", **variables(right))
        cluster.kill("n3")
        cluster.settings |= variables(install(right, tmp_path))
        cluster.restart("n3", wait=False)
        assert wait().status == 0

        install(wrong, tmp_path)
        wait_for(lambda: "tls_ca of n3" in wait("--timeout", "2").err, "the cause")
        install(right, tmp_path)
        assert wait().status == 0
