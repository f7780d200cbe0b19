"""Real file systems that a test can fill, break or cut off from power."""

import fcntl
import os
import shutil
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.processes import Cluster, wait_for

EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
"""Writes that have not reached the disk are lost, as in a power failure."""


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


@contextmanager
def dedicated_disk(directory: Path) -> Iterator["Disk"]:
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
    """A file-backed file system on which a power failure can be simulated."""

    def __init__(self, directory: Path) -> None:
        self._image = directory / "disk.img"
        self.path = directory / "mnt"
        self.path.mkdir()
        with self._image.open("wb") as image:
            image.truncate(512 * 1024 * 1024)
        self._mounts = 0

    def mount(self) -> None:
        """Mount the file system from a new backing file each time.

        The previous one may live on in its shut-down state if a process, such as a browser's
        sandbox, has copied our mounts. Mounting the same file again would return that file system,
        on which every operation fails.
        """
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
        """Stop all further writes to the disk, and discard those that have not reached it."""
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


def wait_for_exits(cluster: Cluster) -> None:
    """Wait for the nodes to exit on their next write after a power failure.

    A node that has nothing to write, because its peers exited first, is stopped here.
    """
    by_itself = 0
    for name in cluster.nodes:
        try:
            cluster.wait_ended(name, 5.0)
        except AssertionError:
            cluster.kill(name)
            continue
        how, _ = cluster.exit_report(name)
        assert how == "exited with status 4", f"{name} {how}, but a failed sync must give status 4"
        by_itself += 1
    assert by_itself >= 2, "a majority must have tried to write and exited"
