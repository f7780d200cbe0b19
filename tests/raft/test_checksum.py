"""Tests that nodes with and without zlib-ng can read each other's data."""

import runpy
import sys
import zlib
from random import Random

from raft import checksum


def test_checksums_equal_those_of_zlib():
    data = memoryview(Random(1).randbytes(70_000))
    for start in range(4):
        for length in (*range(300), 4096, 65_537):
            part, previous = data[start : start + length], zlib.crc32(data[:start])
            assert checksum.crc32(part, previous) == zlib.crc32(part, previous)


def test_zlib_is_used_without_zlib_ng(monkeypatch):
    monkeypatch.setitem(sys.modules, "zlib_ng.zlib_ng", None)

    assert runpy.run_path(checksum.__file__)["crc32"] is zlib.crc32
