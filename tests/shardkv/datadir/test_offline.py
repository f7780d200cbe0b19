"""Tests for reading a stopped node's directory when its WAL cannot be copied."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardkv.datadir import node_directory, offline


def test_lack_of_temp_space_is_not_reported_as_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator who is told that the files are corrupt and the node may no longer vote would
    abandon what is left of the group."""
    node = tmp_path / "n2"
    node_directory.create(node, cluster=bytes(16), settings={"node": "n2"})
    assert offline.read(node) == (node, bytes(16), (), 0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1024))

    with pytest.raises(offline.InsufficientSpace, match="set TMPDIR to a directory"):
        offline.read(node)
