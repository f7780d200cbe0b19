"""Tests for the choice of the LevelDB binding, and for what works without one."""

import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import pytest

import shardkv
from raft.disk.leveldb_binding import MODULES, binding
from raft.errors import BindingMissing
from shardkv.cli.failures import Exit, report_for
from shardkv.cli.main import run

WORKING = "__leveldb_version__ = '1.23'; __version__ = DB = Error = CorruptionError = None"
BROKEN = "raise ImportError('undefined symbol')"


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Hide the real bindings. Modules named `fake_plyvel*` in this directory take their place."""
    for name, module in MODULES.items():
        monkeypatch.setitem(MODULES, name, f"fake_{module}")
    monkeypatch.syspath_prepend(tmp_path)
    binding.cache_clear()
    yield tmp_path
    binding.cache_clear()
    for module in MODULES.values():
        sys.modules.pop(module, None)


@pytest.mark.parametrize(
    ("plyvel", "expected"),
    [(WORKING, "plyvel"), (None, "plyvel-next"), (BROKEN, "plyvel-next")],
    ids=["working", "absent", "broken"],
)
def test_plyvel_is_preferred_if_it_works(
    site: Path, plyvel: str | None, expected: str, caplog: pytest.LogCaptureFixture
) -> None:
    (site / "fake_plyvel_next.py").write_text(WORKING)
    if plyvel is not None:
        (site / "fake_plyvel.py").write_text(plyvel)

    assert binding().name == expected
    assert ("cannot be imported" in caplog.text) == (plyvel == BROKEN)


def test_the_error_says_why_an_installed_binding_is_unusable(site: Path) -> None:
    (site / "fake_plyvel.py").write_text(BROKEN)

    with pytest.raises(BindingMissing, match=r"plyvel .*\(undefined symbol\)") as raised:
        binding()

    assert report_for(raised.value).status == Exit.USAGE, "the data is not at fault"


@pytest.mark.parametrize("old", ["1.9", "1.22"])
def test_a_binding_with_an_old_leveldb_is_refused(site: Path, old: str) -> None:
    (site / "fake_plyvel.py").write_text(WORKING.replace("1.23", old))

    with pytest.raises(BindingMissing, match=f"plyvel uses LevelDB {old}, .* 1.23 or later"):
        binding()


@pytest.mark.parametrize(("leveldb", "expected"), [("1.22", "plyvel-next"), ("1.23", "plyvel")])
def test_plyvel_next_replaces_only_a_plyvel_whose_leveldb_is_too_old(
    site: Path, leveldb: str, expected: str
) -> None:
    (site / "fake_plyvel.py").write_text(WORKING.replace("1.23", leveldb))
    (site / "fake_plyvel_next.py").write_text(WORKING)

    assert binding().name == expected


def test_a_store_on_disk_is_not_created_without_a_binding(site: Path) -> None:
    with pytest.raises(ImportError, match="neither plyvel nor plyvel-next is installed"):
        shardkv.open(site / "store")

    assert list(site.iterdir()) == []


def test_the_version_command_reports_a_missing_binding(
    site: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["version"]) == 0
    assert "storage: none" in capsys.readouterr().err


def test_the_version_command_names_the_binding(capsys: pytest.CaptureFixture[str]) -> None:
    name = binding().name

    assert run(["version"]) == 0
    assert capsys.readouterr().err.startswith(f"storage: {name} {version(name)} (LevelDB 1.")


DISKLESS_TESTS = """
def test_memory(shardkv_store):
    shardkv_store.put("a", "1")

def test_simulated(shardkv_sim):
    shardkv_sim.kv.put("a", "1")
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "command", ["pytest -p no:schemathesis --shardkv-seeds 1", "labs run 3A initial"]
)
def test_the_diskless_fixtures_and_the_labs_import_no_binding(command: str, tmp_path: Path) -> None:
    for module in MODULES.values():
        (tmp_path / f"{module}.py").write_text("raise RuntimeError('a binding was imported')")
    (tmp_path / "test_diskless.py").write_text(DISKLESS_TESTS)

    done = subprocess.run(
        [sys.executable, "-m", *command.split()],
        cwd=tmp_path,
        env={"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout
