"""Runs a MapReduce job on real processes, in a separate directory for each job."""

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from labs.mapreduce.protocol import SOCKET

LIMIT_SECONDS: Final = 45.0
"""The official time limit for each process. The crash test sets its own."""
POLL_SECONDS: Final = 0.02


def until(condition: Callable[[], object], limit_seconds: float = LIMIT_SECONDS) -> None:
    """Wait until the condition holds, and fail after the limit."""
    give_up = time.monotonic() + limit_seconds
    while not condition():
        assert time.monotonic() < give_up, f"nothing happened for {limit_seconds} s"
        time.sleep(POLL_SECONDS)


def sorted_lines(data: bytes) -> list[bytes]:
    """Return the non-empty lines in byte order."""
    return sorted(line for line in data.split(b"\n") if line)


class Job:
    """One job's processes and its directory next to the inputs. It must be closed.

    Args:
        inputs: The input file names, relative to the job's directory.
    """

    def __init__(self, directory: Path, inputs: Sequence[str]) -> None:
        self.directory = directory
        self._inputs = list(inputs)
        self._processes: list[subprocess.Popen[bytes]] = []

    def start_coordinator(self) -> "subprocess.Popen[bytes]":
        """Return once the coordinator listens.

        It lingers for 1 s, as in the 2026 course edition.
        """
        coordinator = self._start("coordinator", "--linger", "1", *self._inputs)
        until(lambda: self.socket.exists() or coordinator.poll() is not None)
        return coordinator

    def start_worker(self, app: str, *, seed: str = "1") -> "subprocess.Popen[bytes]":
        return self._start("worker", app, "--seed", seed)

    def _start(self, *arguments: str) -> "subprocess.Popen[bytes]":
        with (self.directory / "log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "labs.mapreduce", *arguments],
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._processes.append(process)
        return process

    def wait(
        self, process: "subprocess.Popen[bytes]", limit_seconds: float = LIMIT_SECONDS
    ) -> None:
        """Wait for a process to exit, which it must do successfully."""
        status = process.wait(limit_seconds)
        log = (self.directory / "log").read_text()
        assert status == 0, f"{process.args!r} ended with {status}: {log}"

    @property
    def socket(self) -> Path:
        return self.directory / SOCKET

    def merged(self) -> list[bytes]:
        """Return all output lines, sorted as by `sort mr-out* | grep .`."""
        return sorted_lines(b"".join(p.read_bytes() for p in self.directory.glob("mr-out*")))

    def close(self) -> None:
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.wait()
