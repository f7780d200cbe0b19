"""Tests for `python -m labs` after an installation that is not editable."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from labs.cli import checkout
from shardkv.common.version import __version__

ROOT = Path(__file__).parents[2]


def record_installation(site: Path, source: Path) -> None:
    """Write the metadata that pip leaves after it has installed `source` into `site`."""
    metadata = site / f"shardkv-{__version__}.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text(f"Name: shardkv\nVersion: {__version__}\n")
    (metadata / "RECORD").write_text("labs/__init__.py,,\n")
    (metadata / "entry_points.txt").write_text("[pytest11]\nshardkv = pytest_shardkv\n")
    (metadata / "direct_url.json").write_text(json.dumps({"url": source.as_uri()}))


@pytest.mark.long
def test_installed_labs_run_outside_the_checkout(tmp_path: Path) -> None:
    site = tmp_path / "site"
    record_installation(site, ROOT)
    shutil.copytree(ROOT / "labs", site / "labs")

    done = subprocess.run(
        [sys.executable, "-m", "labs", "run", "3A", "initial", "--edition", "2025"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )

    assert "1 passed, 0 failed" in done.stdout, done.stdout + done.stderr


def test_only_a_checkout_of_the_installed_version_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "my clone"
    (source / "tests/labs").mkdir(parents=True)
    shutil.copy(ROOT / "pyproject.toml", source)
    record_installation(tmp_path / "site", source)
    monkeypatch.setattr(checkout, "PACKAGES_DIRECTORY", tmp_path / "site")
    monkeypatch.chdir(tmp_path)
    assert checkout.find_checkout() == source

    (source / "pyproject.toml").write_text('[project]\nname = "shardkv"\nversion = "0.1.0"\n')
    with pytest.raises(SystemExit, match=f"checkout of shardkv {__version__}"):
        checkout.find_checkout()

    monkeypatch.chdir(ROOT)
    assert checkout.find_checkout() == ROOT.resolve()
