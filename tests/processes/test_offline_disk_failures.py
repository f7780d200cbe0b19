"""Commands that run no node report a failure of their own disk without a node's advice."""

import subprocess
from pathlib import Path

import pytest

from shardkv.cluster.backup.history.targets import LocalTarget
from tests.support.long_series import write_long_series
from tests.support.platforms import needs_linux
from tests.support.processes import PROGRAM, environment, run_program

pytestmark = pytest.mark.long
AT = "--at=2027-03-01T02:00:12Z"


@pytest.fixture(scope="module")
def backups(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("backups")
    (directory / "history").mkdir()
    write_long_series(LocalTarget(directory / "history"), 10)
    done = run_program("backup", "extract", f"{directory}/history", f"{directory}/single", AT)
    assert done.status == 0, done
    return directory


@pytest.mark.parametrize("file_bytes", [10, 70, 20_000])
@pytest.mark.parametrize("command", ["extract", "verify", "restore"])
@needs_linux("prlimit")
def test_a_full_disk_is_named_and_cleaned_up(command, file_bytes, backups, tmp_path) -> None:
    words = {
        "extract": ["backup", "extract", backups / "history", tmp_path / "new", AT],
        "verify": ["backup", "verify", backups / "history"],
        "restore": ["restore", backups / "single", "--data", tmp_path / "new"],
    }[command]

    done = subprocess.run(
        ["prlimit", f"--fsize={file_bytes}", *PROGRAM, *words],
        env=environment(TMPDIR=str(tmp_path), PYTHONDONTWRITEBYTECODE="1"),
        capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip

    assert done.returncode == 1, done.stderr
    assert "is full or failing" in done.stderr
    assert "its replicas" not in done.stderr
    assert list(tmp_path.iterdir()) == []
