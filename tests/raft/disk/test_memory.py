"""Tests that compare `MemoryDisk` with a dict. See also `tests/conformance/test_disk.py`."""

from random import Random

import pytest

from raft.disk import memory
from raft.disk.memory import MemoryDisk


@pytest.mark.parametrize("seed", range(3))
def test_scans_and_snapshots_are_isolated_from_splits_and_deletes(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "LEAF_ROWS_MAX", 4)
    rng, disk = Random(seed), MemoryDisk()
    model: dict[bytes, bytes] = {}
    snapshots, scans = [], []
    for step in range(3000):
        key = b"%02d" % rng.randrange(100)
        if rng.random() < (0.9 if step // 500 % 2 else 0.1):
            disk.write([(key, None)])
            model.pop(key, None)
        else:
            disk.write([(key, b"%d" % step)])
            model[key] = b"%d" % step
        assert disk.get(key) == model.get(key)
        if rng.random() < 0.05:
            snapshots.append((disk.snapshot(), sorted(model.items())))
        if rng.random() < 0.05:
            hi, reverse = b"%02d" % rng.randrange(100), rng.random() < 0.5
            rows = sorted((row for row in model.items() if key <= row[0] < hi), reverse=reverse)
            scans.append((disk.range(key, hi, reverse=reverse), rows))

    for snapshot, rows in snapshots:
        assert list(snapshot.range(b"", b"\xff")) == rows
    for scan, rows in scans:
        assert list(scan) == rows
