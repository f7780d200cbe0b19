"""Tests that releases before 0.8.0, which cannot check the feature level, refuse a directory."""

import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.long

BEFORE_BATCH_FILES = [*RELEASES][: [*RELEASES].index("0.8.0")]
DOCUMENTS = {b"document/%03d" % number: b"%04d" % number * 1000 for number in range(500)}


def write_batch_files(store: Path) -> set[Path]:
    """Write until both databases have batch files, and return those.

    Timing decides which entries share a sync, and whether the log is trimmed before it is closed.
    """
    for _ in range(10):
        with shardkv.open(store) as kv:
            kv.put_many(DOCUMENTS)
            kv.compact()
            kv.put_many(DOCUMENTS)
        files = set(store.glob("*/large/*.batch"))
        if {file.parts[-3] for file in files} == {"log", "data"}:
            return files
    pytest.fail(f"a database has no batch file: {files}")


@pytest.mark.parametrize("release", [*reversed(BEFORE_BATCH_FILES)])
def test_older_release_refuses_batch_files_and_loses_nothing(
    tmp_path: Path, release: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "shardkv.embedded.single_node.CLOSED_LOG_BYTES_MAX", sys.maxsize
    )  # as in a crash
    source, store = tmp_path / "source", tmp_path / "store"
    version_of(RELEASES[release], source)

    def put_with_old_release() -> subprocess.CompletedProcess[str]:
        program = (
            f"import shardkv\nwith shardkv.open({str(store)!r}) as kv: kv.put('old', 'o' * 4000)"
        )
        command = [sys.executable, "-c", program]
        return subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)

    assert put_with_old_release().returncode == 0
    files = write_batch_files(store)

    refused = put_with_old_release()

    assert refused.returncode != 0
    assert "newer version" in refused.stderr
    assert set(store.glob("*/large/*.batch")) == files
    with shardkv.open(store) as kv:
        assert {key: kv.get(key) for key in DOCUMENTS} == DOCUMENTS
        assert kv.get("old") == b"o" * 4000
