"""Tests for coursework files that shadow our packages: `raft.py`, `shardkv.py`, `labrpc.py`."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RAFT = ROOT / "docs" / "examples" / "compact_raft.py"


def python(*words: str, at: Path) -> subprocess.CompletedProcess[str]:
    """Run Python in a student's directory, with our packages on its path as if installed."""
    environment = {"PYTHONPATH": str(ROOT), "PATH": ""}
    return subprocess.run(
        [sys.executable, *words], cwd=at, env=environment, capture_output=True, text=True,
        check=False, timeout=100,
    )  # fmt: skip


@pytest.mark.parametrize("name", ["raft", "labrpc", "shardctrler"])
def test_shadowed_package_error_names_the_shadowing_file(name: str, tmp_path: Path) -> None:
    hiding = tmp_path / f"{name}.py"
    hiding.write_text("raise SystemExit('somebody ran it')\n")

    done = python("-c", "import shardkv", at=tmp_path)

    assert done.returncode == 1
    assert done.stderr.splitlines()[-1] == (
        f"ImportError: {hiding} shadows the package {name!r}, which shardkv needs; rename it, "
        "or start the program from another directory"
    )


@pytest.mark.long
def test_labs_can_run_an_implementation_named_raft_py(tmp_path: Path) -> None:
    """It runs from its own directory, even if another file there imports it."""
    shutil.copy(RAFT, tmp_path / "raft.py")
    (tmp_path / "mine.py").write_text("from raft import CompactRaft\nMine = CompactRaft\n")

    for named in ("raft.py:CompactRaft", "mine.py:Mine"):
        run = ("-m", "labs", "run", "3A", "initial", "--edition", "2025", "--impl", named)
        done = python(*run, at=tmp_path)
        assert "1 passed, 0 failed" in done.stdout, done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("jobs", ["1", "2"])
def test_an_implementation_imports_from_its_own_directory_first(jobs: str, tmp_path: Path) -> None:
    (own := tmp_path / "solution").mkdir()
    shutil.copy(RAFT, own / "raft.py")
    for name in ("early", "late"):
        (tmp_path / f"{name}.py").write_text("raise ValueError('the wrong neighbour')\n")
        (own / f"{name}.py").touch()
    (own / "mine.py").write_text(
        "import early\n"
        "from raft import CompactRaft\n"
        "class Mine(CompactRaft):\n"
        "    def get_state(self):\n"
        "        import late\n"
        "        return super().get_state()\n"
    )

    run = ("run", "3A", "initial", "--jobs", jobs, "--impl", "solution/mine.py:Mine")
    done = python("-m", "labs", *run, at=tmp_path)

    assert "2 passed, 0 failed" in done.stdout, done.stdout + done.stderr
