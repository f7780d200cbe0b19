"""Tests that backups and exports do not leave one large sync for the end."""

import os
from functools import partial

import pytest

from labrpc.system import durability
from shardkv.cli.export_command import _NewFile
from shardkv.cluster.backup.files import BackupWriter
from shardkv.cluster.backup.history.targets import _LocalFile
from shardkv.util.output_files import open_output

PIECE_BYTES = 200_000


def open_writer(kind, path):
    """Return a function that appends to a new file, and one that discards the file."""
    if kind == "backup":
        backup = BackupWriter(path)
        backup.begin(1)
        return partial(backup.add, 1), backup.abandon
    if kind == "replacement":
        path.touch()
    file = {"export": _NewFile, "history": _LocalFile, "replacement": open_output}[kind](path)
    return file.write, file.discard


@pytest.mark.parametrize("kind", ["backup", "export", "history", "replacement"])
def test_large_output_is_synced_while_it_grows(tmp_path, monkeypatch, kind):
    sizes = []
    monkeypatch.setattr(durability, "UNSYNCED_BYTES_MAX", 3 * PIECE_BYTES)
    monkeypatch.setattr(durability, "sync_data", lambda fd: sizes.append(os.fstat(fd).st_size))
    write, discard = open_writer(kind, tmp_path / "output")

    for _ in range(8):
        write(bytes(PIECE_BYTES))
    discard()

    assert [round(size / PIECE_BYTES) for size in sizes] == [3, 6]
