"""Compares a real database and its views with a dict. See `tests/support/engine_model.py`.

This fails on 0.8.0, whose views were LevelDB snapshots: deleted keys return, or a row refers to a
value file that no longer exists. A case's ID contains its seed, so running that ID replays it.
"""

import pytest

from tests.support.engine_model import Scale, run_workload
from tests.support.seeds import some

SCALES = {
    "short": Scale(rows=6000, rounds=1, steps=25),
    "long": Scale(rows=10_000, rounds=3, steps=50),
    # Level 2 holds 100 MiB, so only this much data reaches level 3.
    "deep": Scale(rows=70_000, rounds=2, steps=50, write_buffer_bytes=4 << 20, deepest_level=3),
}
CASES = [
    *(("short", None, seed) for seed in range(12)),
    *(("long", None, seed) for seed in (12, 13, 14)),
    *(("long", "snappy", seed) for seed in (15, 16)),
    ("deep", None, 17),
]


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("size", "compression", "seed"), some(CASES))
def test_deleted_keys_stay_deleted_and_views_do_not_change(tmp_path, size, compression, seed):
    scale = SCALES[size]
    coverage = run_workload(tmp_path / "db", seed, scale, compression)

    assert len(coverage.levels) > scale.deepest_level
    assert coverage.file_suffixes == (set() if compression else {"", ".batch"})
    assert coverage.deletes_under_views > scale.rows // 3
    assert coverage.rows_read_from_views > scale.rows
