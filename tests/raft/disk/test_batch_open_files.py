"""Tests the cache of open batch files."""

import errno
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from raft.disk.large_values import open_files
from raft.disk.large_values.open_files import LIMIT_DIVISOR, OpenFiles
from tests.support.descriptors import open_descriptors


def cached(files: OpenFiles) -> list[int]:
    return [number for number in range(10) if files.get(number) is not None]


@pytest.mark.parametrize(("files_max", "limit"), [(2, 10_000), (100, 2 * LIMIT_DIVISOR)])
def test_only_the_newest_files_stay_open(monkeypatch, files_max, limit):
    monkeypatch.setattr(open_files, "open_file_limit", lambda: limit)
    files = OpenFiles(files_max)
    for number in range(4):
        files.open(number, __file__)

    assert cached(files) == [2, 3]


def test_forgotten_file_is_closed_after_its_last_reader(tmp_path):
    files, path = OpenFiles(2), tmp_path / "file"
    path.touch()
    file = files.open(1, str(path))
    (opened,) = (entry for entry in open_descriptors() if entry[0] == file.descriptor)

    files.forget(1)
    assert opened in open_descriptors()
    del file
    assert opened not in open_descriptors()


def test_closed_cache_keeps_no_file():
    files = OpenFiles(2)
    files.open(1, __file__)
    files.close()
    files.open(2, __file__)

    assert cached(files) == []


def test_cache_is_emptied_only_if_the_process_is_out_of_descriptors(tmp_path, monkeypatch):
    files = OpenFiles(5)
    files.open(1, __file__)
    with pytest.raises(FileNotFoundError):
        files.open(2, str(tmp_path / "missing"))
    assert cached(files) == [1]

    def open_one_at_most(name, flags):
        if cached(files):
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return os.open(name, flags)

    monkeypatch.setattr(open_files, "os", SimpleNamespace(**vars(os) | {"open": open_one_at_most}))
    files.open(2, __file__)
    assert cached(files) == [2]


FORK = """
import os
from labrpc.system.descriptors import open_descriptors
from raft.disk.large_values.open_files import OpenFiles

cache = OpenFiles(1)
before = len(list(open_descriptors()))
cache.open(1, os.devnull)
if os.fork():
    os.wait()
print(len(list(open_descriptors())) - before)
"""


def test_forked_child_closes_the_files_and_its_parent_keeps_them():
    assert subprocess.check_output([sys.executable, "-c", FORK]).split() == [b"0", b"1"]
