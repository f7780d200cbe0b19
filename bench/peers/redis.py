"""One Redis server with `appendfsync always`, for comparison with the gateway."""

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bench.cluster import BASE_PORT
from bench.peers.processes import running

PORT: Final = BASE_PORT + 99


def missing() -> str:
    """Return the command that installs the missing programs, or "" if none are missing."""
    found = shutil.which("redis-server") and shutil.which("redis-benchmark")
    return "" if found else "apt-get install redis-server"


@contextlib.contextmanager
def started() -> Iterator[int]:
    """Start a server in a temporary directory, and yield its process ID."""
    with tempfile.TemporaryDirectory(prefix="redis-bench-") as directory:
        command = [
            "redis-server", "--port", str(PORT), "--dir", directory, "--appendonly", "yes",
            "--appendfsync", "always", "--save", "", "--bind", "127.0.0.1",
        ]  # fmt: skip
        with running([command], [PORT], Path(directory)) as (pid,):
            yield pid
