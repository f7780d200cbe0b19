"""Tests of the formats in which restores are recorded."""

from pathlib import Path

import pytest

from shardctrler.codec import BadConfig, pack_fields
from shardkv.cluster.backup import ancestry, manifest
from shardkv.cluster.backup.ancestry import Ancestor
from shardkv.cluster.backup.restore import reserve_config
from tests.support.memory_rows import MemoryRows

GOLDEN = bytes.fromhex((Path(__file__).parent / "ancestry-1.hex").read_text())
ANCESTORS = Ancestor("a" * 32, "2027-03-01T02:00:00Z"), Ancestor("b" * 32, "2027-04-01T02:00:00Z")


def test_the_golden_row_is_read_and_written() -> None:
    rows = MemoryRows()

    assert [ancestry.append(rows, one) for one in ANCESTORS] == ["a" * 32] * 2
    assert rows.get(b"o") == GOLDEN
    assert ancestry.decode(GOLDEN) == ANCESTORS


@pytest.mark.parametrize("row", [GOLDEN[:-1], b"\x91\x02", pack_fields([["a", 1]])])
def test_a_damaged_or_newer_row_is_rejected(row: bytes) -> None:
    with pytest.raises(BadConfig):
        ancestry.decode(row)


def test_the_record_of_an_earlier_restore_is_read(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    (tmp_path / "shardkv").mkdir()
    (tmp_path / "shardkv" / f"{'a' * 32}.restore-700").touch()

    assert reserve_config("a" * 32, 1, pytest.fail) == 800


def test_the_golden_manifest_with_a_highest_configuration_is_read_and_written() -> None:
    golden = (Path(__file__).parent / "manifest-1-extracted.txt").read_bytes()

    assert manifest.decode(golden).highest_config == 204
    assert manifest.encode(manifest.decode(golden)) == golden
