"""Nodes of other versions.

`python -m tests.support.versions NEWEST OLDEST shardkv's words ...` is this version, which says
that it speaks others: what those before it and after it will say. `first_version` is the first one
as it was.
"""

import io
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from labrpc.grpc import handshake
from shardkv.cli import main

PROGRAM = (sys.executable, "-m", "tests.support.versions")


def program(newest: int, oldest: int) -> tuple[str, ...]:
    """The command of a node that speaks these versions of the protocol."""
    return (*PROGRAM, str(newest), str(oldest))


FIRST = "88dc3d6"
"""The commit whose programs and data every later version gets on with."""
SECOND = "5dfdf60"
"""The first one with transactions, of keys that one group serves."""
THIRD = "5e3ae49"
"""The first one with transactions over several groups, and with keys that end."""
BEFORE_USERS = "07cf536"
"""0.2.0, the last one of protocol version 1."""
RELEASE_0_3 = "cc9cfa1"
"""0.3.0, the first release with users, hinted writes and the Redis gateway."""
_AS_IT_WAS = (
    "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); "
    "runpy.run_module('shardkv', run_name='__main__', alter_sys=True)"
)


def first_version(directory: Path) -> tuple[str, ...]:
    """The command of a node of the first version."""
    return version_of(FIRST, directory)


def extract(tar: tarfile.TarFile, directory: Path) -> None:
    """All of an archive of ours. Pythons before 3.11.4 know no filters; later ones ask for one."""
    if hasattr(tarfile, "data_filter"):
        tar.extraction_filter = tarfile.data_filter
    tar.extractall(directory)


def version_of(commit: str, directory: Path) -> tuple[str, ...]:
    """The command of a node of an older version, whose sources are taken from the history."""
    root = Path(__file__).parents[2]
    asked = ["git", "archive", commit, "raft", "labrpc", "shardctrler", "shardkv"]
    found = subprocess.run(asked, cwd=root, capture_output=True, check=False)
    if found.returncode:
        pytest.skip(f"this clone has no commit {commit}")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as tar:
        extract(tar, directory)
    return (sys.executable, "-c", _AS_IT_WAS, str(directory))


if __name__ == "__main__":
    _, newest, oldest, *words = sys.argv
    vars(handshake).update(PROTOCOL_VERSION=int(newest), PROTOCOL_OLDEST=int(oldest))
    sys.argv = ["shardkv", *words]
    main()
