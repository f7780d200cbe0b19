"""Tests that every export format preserves a TTL to the millisecond, unless asked not to."""

import asyncio
from pathlib import Path

import pytest

from shardkv import aio
from shardkv.cli.export_command import NAME
from shardkv.common.limits import TTL_SECONDS_MAX
from shardkv.protocol.kv import TtlResult
from shardkv.transfer.formats import native, writers
from shardkv.transfer.formats.rows import ExportResult, ImportOptions
from shardkv.transfer.formats.source import Source
from tests.support.exports import export_directory

MS_MAX = int(TTL_SECONDS_MAX * 1000)
LEFT_MS = {b"%d" % ms: ms for ms in (0, 1, 2, 499, 999, 1000, 1001, 2**32, MS_MAX - 1, MS_MAX)}
"""The remaining TTL of each key. It is 0 for a key that is due but has not been deleted yet."""

Ttls = dict[bytes, float | None]


async def export(kv: aio.Store, path: Path, *, keep_ttl: bool) -> tuple[ExportResult, Ttls]:
    """Export all keys, and return the result and the TTLs that an import would read."""
    if path.suffix:
        result = await kv.export_file(path, keep_ttl=keep_ttl)
        with path.open("rb") as file:
            source = Source(file, path.name, b"", ImportOptions())
            return result, {row.key: row.ttl for row in source}
    result = await export_directory(kv, b"", path, keep_ttl=keep_ttl)
    with (path / NAME).open("rb") as file:
        rows = [row for row in native.read_export(file) if not isinstance(row, native.FilePart)]
    return result, {row.key: row.ttl for row in rows}


@pytest.mark.parametrize("keep_ttl", [True, False])
def test_ttls_at_their_boundaries(
    keep_ttl: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = {key: ms / 1000 for key, ms in LEFT_MS.items() if keep_ttl and ms}

    async def main() -> None:
        async with aio.open(":memory:", shards=1) as kv:
            await kv.put("permanent", "v")
            await kv.put_many(dict.fromkeys(LEFT_MS, "v"), ttl=3600)
            get_ttl = kv._internals.get_ttl

            async def frozen_ttl(key: bytes) -> TtlResult:
                """Stop the countdown. Exports use threads, so they cannot run in virtual time."""
                return (await get_ttl(key))._replace(left_ms=LEFT_MS.get(key))

            monkeypatch.setattr(kv._internals, "get_ttl", frozen_ttl)
            for module in (native, writers):
                monkeypatch.setattr(module, "wall_ms", lambda: 1_800_000_000_000)
            for name in ("native", "out.csv", "out.jsonl"):
                result, ttls = await export(kv, tmp_path / name, keep_ttl=keep_ttl)
                assert ttls == {b"permanent": None, **kept}, name
                assert result.skipped_ttl == (0 if keep_ttl else len(LEFT_MS) - 1), name

    asyncio.run(main())
