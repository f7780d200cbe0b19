"""Runs nodes of other versions.

`python -m tests.support.versions NEWEST OLDEST ARGS...` runs the current `shardkv` with ARGS, but
makes it advertise the given version range, as an earlier or later release would. `first_version`
provides the actual code of the first version.
"""

import io
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from labrpc.grpc import handshake
from raft.disk.leveldb_binding import binding
from shardkv.cli import main

PROGRAM = (sys.executable, "-m", "tests.support.versions")


def program(newest: int, oldest: int) -> tuple[str, ...]:
    """Return the command for a node that supports these protocol versions."""
    return (*PROGRAM, str(newest), str(oldest))


# The commits that the upgrade tests run. Add each new release here and to `RELEASES`.
FIRST = "88dc3d6909413a85791e70da26adeedd576863b5"
"""0.1.0, the oldest release whose programs and data every later version supports."""
SECOND = "5dfdf60670f54a1a51be401f601d7df630f369d1"
"""Not a release: the first commit with transactions within one group."""
THIRD = "5e3ae496698b805ab80cfb2e7a7512dccc4e320b"
"""Not a release: the first commit with transactions across groups, and with TTLs."""
BEFORE_USERS = "07cf536ff06392c5d18e3dfb86dfccd0904fba35"
"""0.2.0, the last release with protocol version 1."""
RELEASE_0_3 = "cc9cfa100585d2ebe8381fa569111df447744482"
"""0.3.0, the first release with users, hinted writes and the Redis gateway."""
EARLY_0_4 = "72200ff4285728dcd9bdbe30f4a5c7d3e832cab2"
"""An earlier commit that reports 0.4.0, without large transactions and segmented collections."""
RELEASE_0_4 = "dbe07f593dbd9caeff24d5a9d98f1f1d7dd15f94"
"""0.4.0, the first release with node states, large transactions and segmented collections."""
RELEASE_0_5 = "3f51a0982ca0f9e1c2589a04b3e99de9541d5fda"
"""0.5.0, the first release with automatic rebalancing."""
RELEASE_0_6 = "65d81908dc81bdb55fef16f2550a19decc708c4f"
"""0.6.0, the first release with continuous backups, read leases and write quorums."""
RELEASE_0_7 = "c55e926eae7398af4bf11e4ab0abd1543209b105"
"""0.7.0, the first release whose backups record their ancestry."""
RELEASE_0_8 = "c1c4538137adcb211f592481883cefcf19b6aa3a"
"""0.8.0, the first release with batch files, and the last whose views are LevelDB snapshots."""
RELEASE_0_9 = "cbca21b0facebfcdd96e8406e589a13e9deff9dc"
"""0.9.0, the first release with ranges in transactions and with indexes."""
RELEASE_0_10 = "39f351b34da97cc971ce0ff462239d8691559c85"
"""0.10.0, the first release with the key directory, and with TTLs that count downtime."""
RELEASES = {
    "0.1.0": FIRST,
    "0.2.0": BEFORE_USERS,
    "0.3.0": RELEASE_0_3,
    "0.4.0+early": EARLY_0_4,
    "0.4.0": RELEASE_0_4,
    "0.5.0": RELEASE_0_5,
    "0.6.0": RELEASE_0_6,
    "0.7.0": RELEASE_0_7,
    "0.8.0": RELEASE_0_8,
    "0.9.0": RELEASE_0_9,
    "0.10.0": RELEASE_0_10,
}
"""The commit of each released version. A `+` suffix tells commits of one version apart."""

_AS_IT_WAS = (
    "import runpy, sys; sys.path.insert(0, sys.argv.pop(1)); "
    "runpy.run_module('shardkv', run_name='__main__', alter_sys=True)"
)
_PLYVEL_ALIAS = "import sys, plyvel_next; sys.modules[__name__] = plyvel_next\n"


def first_version(directory: Path) -> tuple[str, ...]:
    """Return the command for a node of the first version."""
    return version_of(FIRST, directory)


def version_of(commit: str, directory: Path) -> tuple[str, ...]:
    """Extract an older version from the Git history and return the command that runs it.

    If the clone lacks the commit, the calling test is skipped. In CI (`CI` is set) it fails
    instead, so that a shallow clone cannot silently disable the upgrade tests.
    """
    root = Path(__file__).parents[2]
    asked = ["git", "archive", commit, "raft", "labrpc", "shardctrler", "shardkv"]
    found = subprocess.run(asked, cwd=root, capture_output=True, check=False)
    if found.returncode:
        if os.environ.get("CI"):
            pytest.fail(
                f"cannot read commit {commit}: {found.stderr.decode().strip()}. Upgrade tests "
                "need the full history in CI; run `git fetch --unshallow`"
            )
        pytest.skip(f"this clone has no commit {commit}")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as tar:
        tar.extractall(directory)
    if binding().name == "plyvel-next":  # Releases before 0.8.0 import only plyvel.
        (directory / "plyvel.py").write_text(_PLYVEL_ALIAS)
    return (sys.executable, "-c", _AS_IT_WAS, str(directory))


if __name__ == "__main__":
    _, newest, oldest, *words = sys.argv
    vars(handshake).update(PROTOCOL_VERSION=int(newest), PROTOCOL_OLDEST=int(oldest))
    sys.argv = ["shardkv", *words]
    main()
