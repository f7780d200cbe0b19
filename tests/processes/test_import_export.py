"""Tests for importing and exporting CSV, JSON and TTLs through the CLI, on real processes."""

import json
from pathlib import Path

import pytest

import shardkv
from shardkv.transfer.formats.writers import JsonLinesWriter
from tests.support.internal_rows import raw_rows
from tests.support.processes import Cluster
from tests.support.redis_keys import Keys

pytestmark = pytest.mark.long


@pytest.mark.parametrize("options", [("--format", "csv"), ("--format", "jsonl"), ()])
def test_keys_and_ttls_survive_an_export(cluster: Cluster, options: tuple[str, ...]) -> None:
    prefix = f"exported-{'-'.join(options)}/".encode()
    values = {prefix + b"formula": b"=1+1", prefix + b"\xff": b"\0\xfe", prefix + b"'": b'"a\r\n'}
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many(values)
        kv.expire(prefix + b"formula", 3600)

        exported = cluster.cli("export", prefix, "-", *options)
        imported = cluster.cli("import", "-", "--prefix", "again/", stdin=exported.out)

        assert (imported.status, imported.err) == (0, "")
        rows = kv.list(b"again/" + prefix, values=True)
        assert {row.key.removeprefix(b"again/"): row.value for row in rows} == values
        assert 0 < (kv.remaining(b"again/" + prefix + b"formula") or 0) <= 3600
        assert kv.remaining(b"again/" + prefix + b"'") is None
    permanent = cluster.cli("export", prefix, "-", "--no-keep-ttl", *options)
    assert "skipped 1 keys that have a TTL" in permanent.err


def test_the_summary_counts_keys_and_the_other_rows(cluster: Cluster) -> None:
    rows = b'key\tvalue\na\t"1\na\t2"\n\t3\nb\t\n'
    words = (
        "import",
        "-",
        "--prefix",
        "counted/",
        "--no-quotes",
        "--skip-empty-keys",
        "--keep-last",
    )

    done = cluster.cli(*words, stdin=rows)
    summary = json.loads(cluster.cli(*words, "--json", stdin=rows).out)

    assert done.out.startswith(b"3 keys, ")
    assert "skipped 1 rows with an empty key" in done.err
    assert (summary["files"], summary["empty_keys_left_out"]) == (3, 1)
    assert cluster.cli("get", "counted/a").out == b'2"'


def test_a_large_collection_is_never_transferred_without_its_segments(cluster: Cluster) -> None:
    source = Keys()
    source.ask(b"RPUSH", b"bare/q", *[b"%0100d" % number for number in range(1000)])
    bare = JsonLinesWriter().row(b"bare/q", source.stored[b"bare/q"], None)
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many(raw_rows(source.stored))
        version = next(kv.list("bare/q")).version

        exported = cluster.cli("export", "bare/", "-", "--format", "jsonl", "--values-only")
        skipped = cluster.cli("import", "-", stdin=bare)

        assert exported.out == b"" and "skipped 1 files and large Redis" in exported.err
        assert skipped.status == 1 and skipped.out.startswith(b"0 keys, ")
        assert "skipped 'bare/q': the file lacks the contents" in skipped.err
        assert next(kv.list("bare/q")).version == version
        kv.delete_many(source.stored)


def test_spreadsheet_is_validated_before_any_row_is_imported(
    cluster: Cluster, tmp_path: Path
) -> None:
    sheet = tmp_path / "people.csv"
    text = "Nr;Name;Ort\r\n1;Müller;Köln\r\n"
    words = ("import", str(sheet), "--key-field", "Nr", "--value-field", "Ort", "--prefix", "ort/")

    sheet.write_bytes(f"{text}2;Weiß;Bonn;Nord\r\n".encode("cp1252"))
    assert "--encoding" in cluster.cli(*words).err
    words += ("--encoding", "windows-1252")
    refused = cluster.cli(*words)
    assert refused.status == 1
    assert "line 3" in refused.err and "nothing was written" in refused.err
    assert cluster.cli("list", "ort/").out == b""

    sheet.write_bytes(text.encode("cp1252"))
    assert cluster.cli(*words).status == 0
    assert cluster.cli("get", "ort/1").out == "Köln".encode()

    fenced = cluster.cli(*words, SHARDKV_LOCK="7:{gone}/lock/0")
    assert "no longer held" in fenced.err and "first 0 rows were written" in fenced.err
