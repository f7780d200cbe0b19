"""A PostgreSQL primary with two standbys. As in Raft, a commit waits for two of the disks."""

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

USER: Final = "bench"
SERVERS: Final = 3
_LASTING_PROCESSES: Final = (
    "SELECT pid FROM pg_stat_activity "
    "WHERE backend_type NOT IN ('client backend', 'autovacuum worker')"
)


def program(name: str) -> str:
    """Return the path of a server's program. Debian keeps these off the `PATH`."""
    installed = Path("/usr/lib/postgresql").glob(f"*/bin/{name}")
    return shutil.which(name) or str(max(installed, default=name))


def version() -> str:
    return subprocess.check_output([program("postgres"), "--version"], text=True).split()[2]


@contextlib.contextmanager
def started() -> Iterator[tuple[str, list[int]]]:
    """Start the servers, and yield the primary's connection string and their process IDs.

    They have default settings, and listen on Unix sockets in a private directory.
    """
    owner = "nobody" if os.geteuid() == 0 else None  # PostgreSQL refuses to run as root.
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="postgresql-bench-"))
        if owner is not None:
            shutil.chown(directory, owner)

        def run(name: str, *arguments: str) -> bytes:
            return subprocess.check_output([program(name), *arguments], user=owner, cwd=directory)

        addresses: list[str] = []
        for number in range(1, SERVERS + 1):
            data = f"--pgdata={Path(directory, str(number))}"
            if addresses:
                run("pg_basebackup", data, "-d", addresses[0], "-R", "--checkpoint=fast")
            else:
                run("initdb", data, f"--username={USER}", "--auth=trust", "--locale=C", "-Eutf8")
            options = f"-p {number} -h '' -k {directory} -c synchronous_standby_names='ANY 1 (*)'"
            run("pg_ctl", "start", data, f"--log={number}.log", f"--options={options}")
            stack.callback(run, "pg_ctl", "stop", data, "--mode=immediate")
            addresses.append(f"host={directory} port={number} user={USER} dbname=postgres")
        listed = b"".join(run("psql", each, "-XAtc", _LASTING_PROCESSES) for each in addresses)
        yield addresses[0], [*map(int, listed.split())]
