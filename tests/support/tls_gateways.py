"""A real Redis gateway on a cluster with authentication and TLS."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import redis
from redis.backoff import NoBackoff
from redis.exceptions import AuthenticationError, BusyLoadingError, NoPermissionError
from redis.retry import Retry

from shardkv.settings.tls import TlsFiles
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.certs import Authority, variables
from tests.support.ports import free_port
from tests.support.processes import PROGRAM, Cluster, environment, wait_for


class TlsGateway(NamedTuple):
    """A gateway that uses TLS with the same certificate as the nodes."""

    cluster: Cluster
    files: TlsFiles
    port: int
    http: int

    def client(self, *, certified: bool = False, **more: Any) -> Any:
        if certified:
            more |= {"ssl_certfile": self.files.certificate, "ssl_keyfile": self.files.key}
        return redis.Redis(
            "127.0.0.1", self.port, ssl=True, ssl_ca_certs=str(self.files.ca),
            retry=Retry(NoBackoff(), 0), socket_timeout=None, socket_connect_timeout=None,
            **{"protocol": 2, **more},
        )  # fmt: skip

    def user(self, name: str, *rights: str) -> Any:
        token = add_user(self.cluster, name, *rights, **variables(self.files)).read_text().strip()
        with self.client(username=name, password=token) as first:
            wait_until_loaded(first, "PING")  # The gateway keeps the account open for a minute.
        return self.client(username=name, password=token, protocol=3)

    def operate(self, *words: str, stdin: bytes = b"") -> None:
        as_ops(self.cluster, *words, stdin=stdin, **variables(self.files))


@contextmanager
def gateway(cluster: Cluster, files: TlsFiles) -> Iterator[TlsGateway]:
    door = TlsGateway(cluster, files, free_port(), free_port())
    words = [*PROGRAM, "redis", "--listen", f"127.0.0.1:{door.port}", "--listen-tls"]
    words += ["--http", f"127.0.0.1:{door.http}", "--endpoints", f"127.0.0.1:{cluster.base_port}"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, env=environment(**variables(files))) as it:
        try:
            assert it.stdout and it.stdout.readline() == b"rediss://127.0.0.1:%d\n" % door.port
            yield door
        finally:
            it.terminate()
    assert it.returncode == 0


def answers(client: Any, *words: str) -> bool:
    try:
        client.execute_command(*words)
    except redis.ConnectionError, NoPermissionError:
        return False
    return True


def wait_until_loaded(client: Any, *words: str) -> None:
    """Repeat a command while the reply is `LOADING`, and raise any other error.

    For a user's first login, the gateway connects to the cluster. It replies `LOADING` if a stall
    of the machine makes that attempt time out.
    """

    def is_loaded() -> bool:
        try:
            client.execute_command(*words)
        except BusyLoadingError:
            return False
        return True

    wait_for(is_loaded, "the end of LOADING")


@pytest.fixture(scope="module")
def tls_gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsGateway]:
    """Start the gateway before the cluster, which initially has no authentication."""
    directory: Path = tmp_path_factory.mktemp("redis")
    files = Authority(directory).sign("all", ["n1", "localhost", "IP:127.0.0.1"])
    cluster = Cluster(directory, nodes=1, replicas=1, settings=variables(files))
    try:
        with gateway(cluster, files) as door, door.client(certified=True) as early:
            with pytest.raises(BusyLoadingError):
                early.ping()
            cluster.start()
            wait_for(lambda: answers(early, "SET", "billing/7", "secret"), "the end of LOADING")
            for shown in ({}, {"password": "any at all, in an open cluster"}):
                with door.client(**shown) as stranger, pytest.raises(AuthenticationError):
                    wait_until_loaded(stranger, "GET", "billing/7")

            protect(cluster, **variables(files))
            wait_for(lambda: not answers(early, "PING"), "the end of who showed nothing")
            yield door
    finally:
        cluster.close()
