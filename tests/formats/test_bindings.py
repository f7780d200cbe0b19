"""Tests that plyvel and plyvel-next open each other's data, as written by every release.

`.ci/bindings` runs them, and sets `OTHER_BINDING_PYTHON` to an interpreter with the other binding.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import ROOT, environment
from tests.support.versions import RELEASES

pytestmark = pytest.mark.long

NAME_BINDING = "from raft.disk.leveldb_binding import binding; print(binding().name)"
EXTRACT_RELEASE = """
import pathlib, sys
from tests.support.versions import version_of

version_of(sys.argv[1], pathlib.Path(sys.argv[2]))
"""
STORE_ROUND = """
import os, signal, sys, shardkv

assert shardkv.__file__.startswith(os.getcwd()), "the wrong release is running"
directory, this_round, ending = sys.argv[1], int(sys.argv[2]), sys.argv[3]

def rows(number):
    return {f"{number}/{size}": b"%d" % number * size for size in (*range(1, 30), 40_000, 200_000)}

with shardkv.open(directory) as kv:
    for earlier in range(this_round):
        for key, value in rows(earlier).items():
            assert kv.get(key) == value, key
    for key, value in rows(this_round).items():
        kv.put(key, value)
    if ending == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
"""
"""Checks the keys of all earlier rounds, and adds its own. The two largest values span several
WAL blocks and get a separate file, respectively."""
COMPRESSED_TABLE = """
import sys
from raft.disk.leveldb_binding import binding

rows = {b"%d" % number: b"%04d" % number * 250 for number in range(1000)}
db = binding().open_database(
    sys.argv[1], create_if_missing=True, compression="snappy", bloom_filter_bits=10
)
if sys.argv[2] == "write":
    for key, value in rows.items():
        db.put(key, value)
    db.compact_range(start=b"0", stop=b"a")
assert {key: db.get(key, verify_checksums=True) for key in rows} == rows
db.close()
"""


def run(python: str, program: str, *arguments: object, source: Path = ROOT, status: int = 0) -> str:
    """Run a program that imports shardkv from `source`, and return its output."""
    done = subprocess.run(
        [python, "-c", program, *map(str, arguments)],
        cwd=source,
        env=environment(),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == status, done.stderr
    return done.stdout.strip()


@pytest.fixture(scope="module", params=["plyvel", "plyvel-next"])
def pythons(request: pytest.FixtureRequest) -> tuple[str, str]:
    """The interpreter whose binding writes first, and the one with the other binding."""
    if "OTHER_BINDING_PYTHON" not in os.environ:
        pytest.skip("needs an environment for each binding; run .ci/bindings")
    both = (sys.executable, os.environ["OTHER_BINDING_PYTHON"])
    by_binding = {run(python, NAME_BINDING): python for python in both}
    assert by_binding.keys() == {"plyvel", "plyvel-next"}
    writer = by_binding.pop(request.param)
    (reader,) = by_binding.values()
    return writer, reader


@pytest.mark.parametrize("release", [*RELEASES, "current"])
def test_a_killed_store_moves_to_the_other_binding_and_back(
    pythons: tuple[str, str], release: str, tmp_path: Path
) -> None:
    first, second = pythons
    store, source = tmp_path / "store", ROOT
    if release != "current":
        source = tmp_path / "release"
        run(first, EXTRACT_RELEASE, RELEASES[release], source)

    run(first, STORE_ROUND, store, 0, "close", source=source)
    run(first, STORE_ROUND, store, 1, "kill", source=source, status=-signal.SIGKILL)
    assert list(store.rglob("*.ldb")), "some of the data must be in tables"

    run(second, STORE_ROUND, store, 2, "kill", status=-signal.SIGKILL)
    run(first, STORE_ROUND, store, 3, "close")


def test_the_other_binding_reads_compressed_tables_with_bloom_filters(
    pythons: tuple[str, str], tmp_path: Path
) -> None:
    """LevelDB silently writes uncompressed tables if it was built without Snappy."""
    writer, reader = pythons

    run(writer, COMPRESSED_TABLE, tmp_path, "write")

    assert 0 < sum(table.stat().st_size for table in tmp_path.glob("*.ldb")) < 200_000
    run(reader, COMPRESSED_TABLE, tmp_path, "read")
