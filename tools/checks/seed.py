"""The seed from which the checks choose their slice of the long tests, and their simulations."""

import subprocess
import zlib
from pathlib import Path
from typing import Final

TESTED: Final = ("labrpc", "labs", "raft", "shardctrler", "shardkv", "simulator", "tests")


def seed_of_code(root: Path) -> int:
    """Return a number that changes with every commit to the code or the tests.

    A run can therefore be repeated, and a commit that changes only the docs keeps its slice.
    """
    trees = subprocess.check_output(["git", "ls-tree", "HEAD", "--", *TESTED], cwd=root)
    return zlib.crc32(trees)
