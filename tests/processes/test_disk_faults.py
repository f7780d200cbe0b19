"""Tests for full disks, I/O errors and power loss.

The node must exit immediately with status 4 while the other nodes keep serving. No acknowledged
write may be missing after a restart.
"""

import asyncio
import os
import re
import resource
import signal
from pathlib import Path

import pytest

from tests.support.disk_faults import (
    Disk,
    dedicated_disk,
    strace_works,
    wait_for_exits,
)
from tests.support.load import Load
from tests.support.processes import Cluster, StatusPoller, longest_log, run, running, wait_for
from tests.support.timeouts import Stopwatch

pytestmark = pytest.mark.long


@pytest.mark.parametrize("which", ["leader", "follower"])
def test_full_disk_stops_only_that_node(tmp_path: Path, which: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await load.wait_for_operations(100)
            victim = await pick(cluster, poller, which)
            node = cluster.nodes[victim]
            # Every write past the end of a file now fails as on a full disk, including the log's
            # next.
            longest = longest_log(node.data / "log")
            limit = longest + 512
            resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
            full = Stopwatch()
            await asyncio.to_thread(cluster.wait_ended, victim)
            assert full.seconds() < 3, "the node must exit at the first failed write"
            how, _ = cluster.exit_report(victim)
            assert how == "exited with status 4"
            assert "storage failed" in cluster.up_stderr()
            assert "storage failed" in (node.data / "node.log").read_text()
            await load.wait_for_operations(150)  # the other nodes keep serving
            await asyncio.to_thread(cluster.restart, victim)  # there is free space again
            await poller.wait_caught_up()
            await load.wait_for_operations(50)
            await load.finish()

    with running(tmp_path) as cluster:
        run(scenario(cluster))


async def pick(cluster: Cluster, poller: StatusPoller, which: str) -> str:
    """Return the leader of group 1, or a node that does not lead it."""
    leader = await poller.leader(1)
    return leader if which == "leader" else min(cluster.nodes.keys() - {leader})


@pytest.mark.skipif(not strace_works(), reason="strace is not here, or may not trace")
@pytest.mark.parametrize("call", ["fdatasync:error=EIO", "write:error=EIO"])
def test_disk_io_error_stops_the_node_immediately(tmp_path: Path, call: str) -> None:
    """A single error is injected into a system call on the log database's write-ahead log.

    A retry would succeed, but the node must not attempt one.
    """

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await load.wait_for_operations(50)
            victim = await pick(cluster, poller, "follower")
            cluster.kill(victim)
            node = cluster.nodes[victim]
            cluster.exit_report(victim)
            # The WAL's name is known only once it is open, so the error covers all candidate names.
            strace = ["strace", "-f", "--seccomp-bpf", "-qq", "-o", str(tmp_path / "strace.out")]
            where = [word for path in wal_names(node.data / "log") for word in ("-P", path)]
            inject = ["-e", f"inject={call}:when=40"]
            node.process = cluster.start_node(node.data, prefix=[*strace, *where, *inject])
            process = node.process
            await asyncio.to_thread(wait_for, lambda: process.poll() is not None, "its end")
            assert process.returncode == 4
            said = (tmp_path / f"{victim}.err").read_text()
            assert said.count("storage failed") == 1, said
            trace = (tmp_path / "strace.out").read_text().splitlines()
            failed = next(n for n, line in enumerate(trace) if "INJECTED" in line)
            # strace shows a thread that ends with the process as having exited, or as `???(`.
            ends = re.compile(r"exited|\?\?\?\(")
            rest = [line for line in trace[failed + 1 :] if not ends.search(line)]
            assert not rest, "nothing may be written after a write that failed"
            await load.wait_for_operations(100)
            await asyncio.to_thread(cluster.restart, victim)
            await poller.wait_caught_up()
            await load.finish()

    with running(tmp_path) as cluster:
        run(scenario(cluster))


def wal_names(database: Path) -> list[str]:
    """Return the names of the database's next WAL files.

    LevelDB numbers files in ascending order.
    """
    newest = max(int(p.stem) for p in database.glob("*.log"))
    return [str(database / f"{number:06d}.log") for number in range(newest + 1, newest + 4)]


@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk of one's own takes root")
def test_a_power_cut_under_load_loses_nothing_acknowledged(tmp_path: Path) -> None:
    """All three nodes share one disk, so all of them lose whatever was not synced."""

    async def scenario(cluster: Cluster, disk: Disk) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            for _ in range(3):
                await load.wait_for_operations(150)
                disk.cut_power()
                await asyncio.to_thread(wait_for_exits, cluster)
                cluster.up.send_signal(signal.SIGTERM)
                cluster.up.wait(10)
                disk.unmount()
                disk.mount()
                await asyncio.to_thread(cluster.start, "--nodes", "3")
            await load.wait_for_operations(150)
            await poller.wait_caught_up()
            await load.finish()

    with (
        dedicated_disk(tmp_path) as disk,
        running(tmp_path, data=disk.path / "data") as cluster,
    ):
        run(scenario(cluster, disk))
