"""Frees the disk space of each scenario, which pytest would keep for three runs."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def delete_data(tmp_path: Path) -> Iterator[None]:
    """Delete the databases and backups afterward, but keep the nodes' log files."""
    yield
    databases = [file.parent for file in tmp_path.rglob("CURRENT")]
    for directory in (*databases, *tmp_path.glob("backups")):
        shutil.rmtree(directory)
