"""Tests for replica reads, listings and exports on real processes, through the CLI."""

import json
from pathlib import Path
from typing import Any

import pytest

from shardkv.cli.export_command import NAME
from tests.support.processes import Cluster


def listed_rows(cluster: Cluster, prefix: str) -> list[dict[str, Any]]:
    listed = cluster.cli("list", prefix, "--values", "--json")
    return [json.loads(line) for line in listed.out.splitlines()]


def test_export_and_import_round_trip(cluster: Cluster, tmp_path: Path) -> None:
    """Import, list and export files, import the export under another prefix, and list again."""
    site = tmp_path / "site"
    site.mkdir()
    for number in range(300):
        (site / f"page {number:03}").write_bytes(b"\xff\x00 body of %d\n" % number)
    (site / "empty").write_bytes(b"")
    assert cluster.cli("import", str(site), "--prefix", "site/").status == 0

    listed = cluster.cli("list", "site/")
    names = sorted(["site/empty", *[f"site/page {number:03}" for number in range(300)]])
    assert listed.out.decode().splitlines() == names
    some = cluster.cli("list", "site/page", "--after", "site/page 100", "--limit", "2", "--values")
    assert some.out.decode().splitlines() == [
        f"site/page {number}\t\\xff\\x00 body of {number}\\n" for number in (101, 102)
    ]

    out = tmp_path / "out"
    exported = cluster.cli("export", "site/", str(out))
    assert exported.status == 0
    assert exported.out.startswith(b"301 keys, ")
    again = cluster.cli("export", "site/", str(out))
    assert (again.status, again.out) == (1, b"")
    assert "already exists" in again.err

    imported = cluster.cli("import", str(out / NAME), "--prefix", "copy/")
    assert imported.status == 0
    rows, before = listed_rows(cluster, "copy/"), listed_rows(cluster, "site/")
    for row in (*rows, *before):
        assert row.pop("version") > 0  # a copy has its own version
    assert [{**row, "key": row["key"].removeprefix("copy/")} for row in rows] == before

    (out / NAME).write_bytes((out / NAME).read_bytes()[:-20])
    refused = cluster.cli("import", str(out / NAME), "--prefix", "cut/")
    assert refused.status == 1
    assert "nothing was written" in refused.err
    assert cluster.cli("list", "cut/").out == b""


def test_get_returns_written_value_at_each_consistency_level(cluster: Cluster) -> None:
    assert cluster.cli("put", "greeting", "hello").status == 0
    for how in (["linearizable"], ["spread"], ["stale", "--max-age", "0.001"]):
        assert cluster.cli("get", "greeting", "--consistency", *how).out == b"hello"


def test_stale_read_exits_3_when_no_replica_is_fresh_enough(cluster: Cluster) -> None:
    """With the other two nodes stopped, the remaining replica reports how stale it is."""
    assert cluster.cli("put", "greeting", "hello").status == 0
    cluster.wait_until_healthy()  # A stale read may miss a write that its replica has not applied.
    names = sorted(cluster.nodes)
    last = names[-1]
    for name in names[:-1]:
        cluster.pause(name)
    try:
        at = ["--endpoints", cluster.nodes[last].client]
        wide = cluster.cli("get", "greeting", "--consistency", "stale", "--max-age", "600", *at)
        narrow = cluster.cli("get", "greeting", "--consistency", "stale", "--max-age", "0.01", *at)
    finally:
        for name in names[:-1]:
            cluster.resume(name)
    assert (wide.status, wide.out) == (0, b"hello")
    assert narrow.status == 3
    assert "no replica is known to be at most 0.01 s old" in narrow.err


@pytest.mark.long
def test_list_ranges_delimiters_and_counts(cluster: Cluster) -> None:
    assert cluster.cli("batch", "tree/a", "1", "tree/b/1", "2", "tree/c", "3").status == 0
    level = cluster.cli("list", "tree/", "--delimiter", "/", "--end", "tree/c", "--reverse")
    assert level.out == b"tree/b/\ntree/a\n"
    assert cluster.cli("count", "tree/", "--start", "tree/b").out == b"2\n"
    assert json.loads(cluster.cli("count", "tree/", "--json").out) == {"count": 3}
    empty = cluster.cli("count", "--start", "z", "--end", "a")
    assert (empty.status, empty.out) == (0, b"0\n") and "range is empty" in empty.err
    assert cluster.cli("list", "--all", "--reverse").status == 2
