"""The operator's steps and checks that several scenarios share."""

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from raft.disk.large_values.references import DIRECTORY
from tests.combined.alarms import StatusMonitor, monitoring
from tests.combined.clients import STEP_SECONDS, timed
from tests.restarts.cluster import Node, SecureCluster
from tests.support.processes import wait_for


def add_application(cluster: SecureCluster) -> dict[str, str]:
    """Create a user who is not an operator, and return the environment of that user's clients."""
    token = str(cluster.directory / "web.token")
    cluster.run("user", "add", "web", "--write-all", "--token", token)
    return cluster.variables | {"SHARDKV_TOKEN_FILE": token}


def monitor_status(
    cluster: SecureCluster, name: str = "status"
) -> AbstractContextManager[StatusMonitor]:
    return monitoring(partial(cluster.cli, shell=cluster.open_shell(name)))


def stop(cluster: SecureCluster, *nodes: Node) -> None:
    """Send SIGTERM, and check that the nodes exit cleanly."""
    cluster.stop(*nodes)
    for node in nodes:
        output = node.output.read_text()
        assert node.process.returncode == 0 and "Traceback" not in output, output


def restart(
    cluster: SecureCluster,
    node: Node,
    monitor: StatusMonitor,
    limit_cpu: Callable[[int], None] | None = None,
) -> None:
    """Do one step of the manual's rolling restart."""
    cluster.run("ctl", "wait", "--redundant")
    with monitor.restarting(node.name):
        with timed(f"stopping {node.name}"):
            stop(cluster, node)
        cluster.start(node)
        if limit_cpu is not None:
            # Startup would take most of the test's time with the limit. Catching up has it.
            wait_for(lambda: cluster.request(node, "GET", "/livez")[0] == 200, "startup", pause=0.1)
            limit_cpu(node.process.pid)
        # Under load, a leader of 0.7.0 discards its log and has to send a snapshot.
        cluster.run("ctl", "wait", "--timeout", str(STEP_SECONDS))


def compare_replicas(cluster: SecureCluster) -> None:
    """Extend the clients' verification, which leaders serve, to the followers."""
    cluster.run("ctl", "verify", "--timeout", str(STEP_SECONDS))


def check_value_files(directories: Iterable[Path]) -> None:
    """Check that each node keeps values both in batch files and in files of their own."""
    for directory in directories:
        files = list((directory / "data" / DIRECTORY).iterdir())
        batches = sum(file.suffix == ".batch" for file in files)
        print(f"{directory.name}: {batches} batch files, {len(files) - batches} other value files")
        assert 0 < batches < len(files)
