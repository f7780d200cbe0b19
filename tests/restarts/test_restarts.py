"""Damages each dependency of a running node, and checks what `ctl wait --redundant` promises."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Final

import pytest

from tests.restarts import inventory
from tests.restarts.cases import Case, all_cases
from tests.restarts.cluster import PORT_OFFSETS, SERVER_TLS, Profile, secure_cluster
from tests.restarts.oracle import Oracle
from tests.support.processes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.retryable, pytest.mark.timing]

CASES: Final = {str(case): case for case in all_cases()}
GATE_SAMPLE: Final = (
    "delete-every-log-all-server",
    "server_only_certificate-follower-server",
    "wrong_secret-leader-server",
    "reject-client-port-follower-server",
)


class SharedCluster:
    """Keeps a cluster running until a test fails on it or needs another profile."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        self._directories = directories
        self._stack = ExitStack()
        self._oracle: Oracle | None = None

    @contextmanager
    def use(self, profile: Profile) -> Iterator[Oracle]:
        if self._oracle is None or self._oracle.cluster.profile != profile:
            self.close()
            cluster = secure_cluster(self._directories.mktemp("cluster"), profile)
            self._oracle = Oracle(self._stack.enter_context(cluster))
        try:
            yield self._oracle
        except BaseException:
            nodes = self._oracle.cluster.nodes
            self.close()
            print(*(node.log_tail() for node in nodes), sep="\n")
            raise

    def close(self) -> None:
        self._oracle = None
        self._stack.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedCluster]:
    with closing(SharedCluster(tmp_path_factory)) as shared:
        yield shared


def test_the_cases_cover_every_file_setting_and_port(shared: SharedCluster) -> None:
    shared.close()  # Repairs leave the damaged files behind.
    with shared.use(SERVER_TLS) as oracle:
        cluster = oracle.cluster
        node, follower, _ = cluster.nodes
        kinds = tuple(kind for kind in inventory.KINDS if kind != inventory.SECRET_FILE)
        oracle.populate(node, kinds)
        cluster.make_leader(node)
        ports = {node.port(kind) for kind in PORT_OFFSETS}

        def serves_every_port() -> bool:
            cluster.request(follower, "PUT", "/kv/probe", b"")
            return cluster.served_ports(node) >= ports

        wait_for(serves_every_port, "connections to the direct ports", pause=0.1)
        assert cluster.served_ports(node) == ports
        assert set(node.files) == set(inventory.FILE_SETTINGS)
        # Temporary files are gone at the second look.
        unknown = set(inventory.unknown_files(node.data))
        cluster.wait_until_healthy()
        unknown.intersection_update(inventory.unknown_files(node.data))
        assert not unknown, "add these kinds of files to inventory.py"


@pytest.mark.parametrize("case", [CASES[name] for name in GATE_SAMPLE], ids=str)
def test_common_damage_is_diagnosed_or_harmless(shared: SharedCluster, case: Case) -> None:
    with shared.use(case.profile) as oracle:
        oracle.check(case)


@pytest.mark.parametrize(
    "case", [case for name, case in CASES.items() if name not in GATE_SAMPLE], ids=str
)
def test_other_damage_is_diagnosed_or_harmless(shared: SharedCluster, case: Case) -> None:
    with shared.use(case.profile) as oracle:
        oracle.check(case)
