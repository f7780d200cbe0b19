"""Tests for full disks, I/O errors and power loss.

The node must exit immediately with status 4 while the other nodes keep serving. No acknowledged
write may be missing after a restart.
"""

import asyncio
import fcntl
import os
import re
import resource
import shutil
import signal
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.load import Load
from tests.support.processes import Cluster, Eyes, longest_log, run, running, wait_for
from tests.support.seeds import some
from tests.support.timeouts import Stopwatch

EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
"""What is not on the disk yet is lost, as when the power fails."""


@pytest.mark.release
@pytest.mark.parametrize("which", ["leader", "follower"])
def test_full_disk_stops_only_that_node(tmp_path: Path, which: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.eyes() as eyes, Load(cluster.endpoints) as load:
            await load.some(100)
            victim = await pick(cluster, eyes, which)
            node = cluster.nodes[victim]
            # Every write past the end of a file fails now, as on a full disk: the log's next one.
            longest = longest_log(node.data / "log")
            limit = longest + 512
            resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY))
            full = Stopwatch()
            await asyncio.to_thread(cluster.wait_ended, victim)
            assert full.seconds() < 3, "at the first write that fails"
            how, _ = cluster.exit_report(victim)
            assert how == "exited with status 4"
            assert "storage failed" in cluster.complaints()
            assert "storage failed" in (node.data / "node.log").read_text()
            await load.some(150)  # the others serve
            await asyncio.to_thread(cluster.restart, victim)  # there is room again
            await eyes.whole()
            await load.some(50)
            await load.finish()

    with running(tmp_path) as cluster:
        run(scenario(cluster))


async def pick(cluster: Cluster, eyes: Eyes, which: str) -> str:
    """The leader of group 1, or a node that leads nothing of it."""
    leader = await eyes.leader(1)
    return leader if which == "leader" else min(cluster.nodes.keys() - {leader})


def strace_works() -> bool:
    program = shutil.which("strace")
    if program is None:
        return False
    done = subprocess.run(
        [program, "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", "trace=fdatasync", "true"],
        capture_output=True,
        check=False,
    )
    return done.returncode == 0


@pytest.mark.release
@pytest.mark.skipif(not strace_works(), reason="strace is not here, or may not trace")
@pytest.mark.parametrize("call", some(["fdatasync:error=EIO", "write:error=EIO"]))
def test_disk_io_error_stops_the_node_immediately(tmp_path: Path, call: str) -> None:
    """Injected into the system calls on the log database's write-ahead log, once: a second try
    would succeed, and must not be made."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.eyes() as eyes, Load(cluster.endpoints) as load:
            await load.some(50)
            victim = await pick(cluster, eyes, "follower")
            cluster.kill(victim)
            node = cluster.nodes[victim]
            cluster.exit_report(victim)
            # The log's own file is only known once it is open; what else is synced fails as well.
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
            # A thread that ends with the process is shown as having exited, or as `???(`.
            ends = re.compile(r"exited|\?\?\?\(")
            rest = [line for line in trace[failed + 1 :] if not ends.search(line)]
            assert not rest, "nothing may be written after a write that failed"
            await load.some(100)
            await asyncio.to_thread(cluster.restart, victim)
            await eyes.whole()
            await load.finish()

    with running(tmp_path) as cluster:
        run(scenario(cluster))


def wal_names(database: Path) -> list[str]:
    """The write-ahead logs that the database will use next: LevelDB numbers its files upwards."""
    newest = max(int(p.stem) for p in database.glob("*.log"))
    return [str(database / f"{number:06d}.log") for number in range(newest + 1, newest + 4)]


@contextmanager
def disk_of_its_own(directory: Path) -> Iterator["Disk"]:
    disk = Disk(directory)
    try:
        disk.mount()
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"no loop-mounted ext4 here: {error}")
    try:
        yield disk
    finally:
        disk.unmount()


class Disk:
    """A file system in a file, whose power can be cut."""

    def __init__(self, directory: Path) -> None:
        self._image = directory / "disk.img"
        self.path = directory / "mnt"
        self.path.mkdir()
        with self._image.open("wb") as image:
            image.truncate(96 * 1024 * 1024)
        self._mounts = 0

    def mount(self) -> None:
        """Each time from a file of its own. The file system of before may live on, shut down as it
        is: whoever copied our mounts meanwhile, as a browser's sandbox does, keeps it, and to mount
        its file again would give that one, on which all is an error."""
        if self._mounts == 0:
            _do("mkfs.ext4", "-q", "-F", str(self._image))
        else:
            before = self._image
            self._image = before.with_name(f"disk.{self._mounts}.img")
            _do("cp", "--sparse=always", str(before), str(self._image))
            before.unlink()
        self._mounts += 1
        _do("mount", "-o", "loop", str(self._image), str(self.path))

    def cut_power(self) -> None:
        """From here on nothing reaches the disk, and nothing ever will that has not."""
        handle = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(handle, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
        finally:
            os.close(handle)

    def unmount(self) -> None:
        wait_for(lambda: _tried("umount", str(self.path)), f"{self.path} unmounted")


def _do(*words: str) -> None:
    subprocess.run(words, check=True, capture_output=True)


def _tried(*words: str) -> bool:
    return subprocess.run(words, check=False, capture_output=True).returncode == 0


def end_all(cluster: Cluster) -> None:
    """After a power cut: each node ends by itself with its next write. One that has none to make,
    because those that would send it something were quicker, is ended here."""
    by_itself = 0
    for name in cluster.nodes:
        try:
            cluster.wait_ended(name, 5.0)
        except AssertionError:
            cluster.kill(name)
            continue
        how, _ = cluster.exit_report(name)
        assert how == "exited with status 4", f"{name} {how}: a failed sync ends it"
        by_itself += 1
    assert by_itself >= 2, "nothing is done without a majority that writes"


@pytest.mark.release
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a disk of one's own takes root")
def test_a_power_cut_under_load_loses_nothing_acknowledged(tmp_path: Path) -> None:
    """All three nodes on one disk: what an fsync did not bring there is gone for all of them."""

    async def scenario(cluster: Cluster, disk: Disk) -> None:
        async with cluster.eyes() as eyes, Load(cluster.endpoints) as load:
            for _ in range(3):
                await load.some(150)
                disk.cut_power()
                await asyncio.to_thread(end_all, cluster)
                cluster.up.send_signal(signal.SIGTERM)
                cluster.up.wait(10)
                disk.unmount()
                disk.mount()
                await asyncio.to_thread(cluster.start, "--nodes", "3")
            await load.some(150)
            await eyes.whole()
            await load.finish()

    with (
        disk_of_its_own(tmp_path) as disk,
        running(tmp_path, data=disk.path / "data") as cluster,
    ):
        run(scenario(cluster, disk))
