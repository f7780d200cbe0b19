"""Tests that the workload finds bugs between features without being told what to look for.

Each bug is injected in turn. The seeds enable only the features that it concerns, which keeps the
search short, but the plans are as random as any other.
"""

from collections.abc import Callable
from typing import Any

import pytest

from shardkv.redis.data.rows import ReadRow, Rows
from tests.robustness.campaign import LENGTH, simulate
from tests.robustness.generator import generate
from tests.scorecard.edits import Edit

SEEDS = range(1, 61)
REDIS = ("redis0", "redis1", "list", "set")


def remember_deadlines(patch: pytest.MonkeyPatch) -> None:
    """Make the gateway treat a key as absent at the first deadline that it saw for that version."""
    get, deadlines = Rows.get, {}

    def get_unless_overdue(rows: Rows, key: bytes, db: int | None = None) -> Any:
        row = rows._seen.get(key)
        if row is not None and row.ttl_ms is not None:
            deadline = deadlines.setdefault(
                (key, row.version, row.data), rows.now + row.ttl_ms / 1e3
            )
            if deadline < rows.now - 0.01:
                rows._seen = {**rows._seen, key: ReadRow(None, row.version, None)}
        return get(rows, key, db)

    patch.setattr(Rows, "get", get_unless_overdue)


def export_bare_heads(patch: pytest.MonkeyPatch) -> None:
    Edit("shardkv.client.import_export", "parse_head(row.value) is not None", "False")(patch)
    Edit("shardkv.client.row_import", "(head := parse_head(value)) is not None", "False")(patch)
    Edit("shardkv.client.row_import", "in self._survey.heads.items():", "in ():")(patch)


BUGS: dict[str, tuple[Callable[[pytest.MonkeyPatch], None], tuple[str, ...]]] = {
    "the gateway decides that a key has expired": (remember_deadlines, (*REDIS, "ttl")),
    "a replaced key inherits a TTL": (
        Edit(
            "shardkv.redis.data.rows",
            "if not entry.keeps_ttl:",
            "if seen.data is None or seen.ttl_ms or entry.expires_at:",
        ),
        (*REDIS, "ttl", "concurrency", "pause_gateway"),
    ),
    "DEL counts an expired key": (
        Edit(
            "shardkv.redis.fast_path",
            "if not (await kv.get_ttl(write.key, timeout=retry_policy.remaining)).version:",
            "if False:",
        ),
        (*REDIS, "ttl"),
    ),
    "EXPIRE does not conflict with a transaction": (
        Edit(
            "shardkv.redis.fast_path",
            '_write_if_exists(kv, Append(name, b"", None, ttl))',
            "kv.expire(name, ttl)",
        ),
        (*REDIS, "ttl", "watch", "concurrency", "pause_gateway"),
    ),
    "the sweep trusts the name of a segment": (
        Edit("shardkv.redis.segment_gc", "decode_segment(data) is not None", "data is not None"),
        (*REDIS, "sweep"),
    ),
    "the sweep trusts the name of a home": (
        Edit("shardkv.redis.segment_gc", ' and is_home_of(home, owner or b"")', ""),
        (*REDIS, "sweep"),
    ),
    "an export and import copies a head without its segments": (
        export_bare_heads,
        (*REDIS, "exports", "tiny_segments"),
    ),
    "a dry run in the body is ignored": (
        Edit("shardkv.http.app", "options.check_unused_body(unused)", "pass"),
        ("http", "prefix_deletes"),
    ),
    "a shard migration extends TTLs": (
        Edit("shardkv.server.transfer_source", "await self._record_time(shard)", "pass"),
        ("ttl", "move_shard", "collect_files"),
    ),
}


@pytest.mark.release
@pytest.mark.parametrize("name", BUGS)
def test_the_workload_finds_the_bug(name: str) -> None:
    inject, features = BUGS[name]
    plans = (generate(seed, LENGTH, features, required=features) for seed in SEEDS)

    with pytest.MonkeyPatch.context() as patch:
        inject(patch)
        failed = next((result for result in map(simulate, plans) if result.failure), None)

    assert failed is not None
    print(f"seed {failed.plan.seed}: {failed.failure}")
    assert not simulate(failed.plan).failure, "the plan must pass without the bug"
