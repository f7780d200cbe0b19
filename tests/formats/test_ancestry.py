"""Tests of the formats in which restores are recorded."""

from pathlib import Path

import pytest

from shardctrler.codec import BadConfig, pack_fields
from shardkv.cluster.backup import ancestry, manifest
from shardkv.cluster.backup.ancestry import Ancestor
from tests.support.memory_rows import MemoryRows

GOLDEN = bytes.fromhex((Path(__file__).parent / "ancestry-1.hex").read_text())
ANCESTORS = Ancestor("a" * 32, "2027-03-01T02:00:00Z"), Ancestor("b" * 32, "2027-04-01T02:00:00Z")


def test_the_golden_row_is_read_and_written() -> None:
    rows = MemoryRows()

    for one in ANCESTORS:
        ancestry.append(rows, one)

    assert rows.get(b"o") == GOLDEN
    assert ancestry.decode(GOLDEN) == ANCESTORS


@pytest.mark.parametrize("row", [GOLDEN[:-1], b"\x91\x02", pack_fields([["a", 1]])])
def test_a_damaged_or_newer_row_is_rejected(row: bytes) -> None:
    with pytest.raises(BadConfig):
        ancestry.decode(row)


def test_the_highest_configuration_in_an_earlier_manifest_is_ignored() -> None:
    golden = (Path(__file__).parent / "manifest-1-extracted.txt").read_bytes()

    assert b'"highest_config": 204' in golden
    assert manifest.decode(golden).config < 204
