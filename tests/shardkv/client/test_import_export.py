"""Tests for `import_file` and `export_file` in the blocking and asyncio clients."""

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

import shardkv
from shardkv import aio
from shardkv.cli.export_command import NAME
from shardkv.client.bulk import PutRow
from shardkv.client.internals import ClientInternals
from shardkv.common.types import KeyVersion
from shardkv.protocol.kv import TtlResult
from shardkv.protocol.lists import ListEntry
from shardkv.transfer.formats import native
from shardkv.transfer.formats.native import FilePart
from shardkv.transfer.import_export import BATCH_ROWS
from shardkv.transfer.row_export import with_ttls
from shardkv.util.wall_clock import wall_ms
from tests.support.exports import ExportWriter

FORMATS = Path(__file__).parents[2] / "formats"


@pytest.fixture
def kv() -> Iterator[shardkv.Store]:
    with shardkv.open(":memory:", shards=4) as store:
        yield store


@pytest.mark.parametrize("name", ["out.csv", "out.jsonl"])
def test_keys_and_ttls_are_restored(kv: shardkv.Store, tmp_path: Path, name: str) -> None:
    kv.put(b"a/\xff", b"\0")
    kv.put("a/t", "=1", ttl=60)
    kv.put("other", "1")
    with kv.files.open("a/file", "wb") as file:
        file.write(b"data")

    exported = kv.export_file(tmp_path / name, "a/", values_only=True)

    assert exported == (2, (tmp_path / name).stat().st_size, 0, 1)
    assert kv.import_file(tmp_path / name, "b/") == (2, 3)
    assert {row.key: row.value for row in kv.list("b/", values=True)} == {
        b"b/a/\xff": b"\0",
        b"b/a/t": b"=1",
    }
    assert 0 < (kv.remaining("b/a/t") or 0) <= 60
    assert kv.remaining(b"b/a/\xff") is None


def test_a_key_that_is_rewritten_continuously_is_exported_with_the_ttl_of_its_value(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    original_get_ttl, hours = ClientInternals.get_ttl, iter(range(2, 10))

    async def rewriting(kv: aio.Store, key: bytes) -> TtlResult:
        ttl = next(hours)
        await kv.put(key, str(ttl), ttl=3600 * ttl)
        return await original_get_ttl(kv._internals, key)

    async def main() -> None:
        async with aio.open(":memory:", shards=4) as kv:
            await kv.put("k", "1", ttl=3600)
            monkeypatch.setattr(kv._internals, "get_ttl", partial(rewriting, kv))
            ((row, ttl),) = [each async for each in with_ttls(kv, kv.list(values=True))]
        assert row.value is not None and ttl is not None
        assert int(row.value) == round(ttl / 3600) > 1

    asyncio.run(main())


def test_a_failed_export_leaves_the_destination_alone(kv: shardkv.Store, tmp_path: Path) -> None:
    out = tmp_path / "out.json"
    out.write_text("kept")
    kv.put("t", "1", ttl=60)

    with pytest.raises(FileExistsError):
        kv.export_file(out)
    with pytest.raises(shardkv.InvalidArgument, match="keep_ttl=False"):
        kv.export_file(out, overwrite=True)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["kept"]

    assert kv.export_file(out, overwrite=True, keep_ttl=False).skipped_ttl == 1
    assert out.read_text() == "{\n}\n"


def test_an_invalid_last_row_prevents_all_writes(kv: shardkv.Store, tmp_path: Path) -> None:
    rows = "".join(f"{number},1\n" for number in range(1000))
    (tmp_path / "in.csv").write_text(f"key,value\n{rows}b,2,3\n")

    with pytest.raises(shardkv.MalformedFile, match="nothing was written") as caught:
        kv.import_file(tmp_path / "in.csv")

    assert caught.value.line == 1002
    assert kv.count() == 0


def test_the_last_row_for_a_key_wins_only_on_request(kv: shardkv.Store, tmp_path: Path) -> None:
    (tmp_path / "in.csv").write_text("".join(f"a,{number}\n" for number in range(1100)))

    with pytest.raises(shardkv.MalformedFile, match="keep_last=True"):
        kv.import_file(tmp_path / "in.csv", header=False)
    assert "a" not in kv

    kv.import_file(tmp_path / "in.csv", header=False, keep_last=True)
    assert kv.get("a") == b"1099"


def test_a_checksummed_export_is_imported_with_its_files(kv: shardkv.Store, tmp_path: Path) -> None:
    with ExportWriter(tmp_path, b"") as writer:
        writer.add_part(FilePart(b"file", 4, b"da", 0))
        writer.add_part(FilePart(b"file", 4, b"ta", 2))
        writer.add(ListEntry(b"key", KeyVersion(1), b"1"))

    assert kv.import_file(tmp_path / NAME, "p/") == (2, 5)
    assert kv.get("p/key") == b"1"
    with kv.files.open("p/file") as file:
        assert file.read() == b"data"


@pytest.mark.parametrize(("name", "expires"), [("export-1.jsonl", False), ("export-2.jsonl", True)])
def test_earlier_exports_can_be_imported(kv: shardkv.Store, name: str, expires: bool) -> None:
    kv.import_file(FORMATS / name)

    assert kv.get("user/t") == b"=1+1"
    assert (kv.remaining("user/t") is not None) == expires


@dataclass
class User:
    email: str
    plan: str = "free"


def test_an_export_of_format_3_has_its_indexes_and_the_ttl_of_a_file(kv, monkeypatch) -> None:
    monkeypatch.setattr(native, "wall_ms", lambda: 1_800_000_000_000)
    kv.import_file(FORMATS / "export-3.jsonl")

    assert kv.view("user/").indexes() == [(("email",), True, "ready"), (("plan",), False, "ready")]
    assert kv.view("user/", User).where(plan="free").first()[0] == "ada", "the default applies"
    assert 3000 < kv.remaining("file") <= 3600


def test_ttls_count_down_in_an_export(kv: shardkv.Store, tmp_path: Path, monkeypatch) -> None:
    for name, ttl in (("short", 60), ("long", 7200)):
        kv.put(f"old/{name}", "", ttl=ttl)
        with kv.files.open(f"old/{name} file", "wb") as file:
            file.write(bytes(3_000_000))
        kv.expire(f"old/{name} file", ttl)
    kv.export_file(tmp_path / "keys.shardkv", prefix="old/")
    in_an_hour = wall_ms() + 3_600_000
    monkeypatch.setattr(native, "wall_ms", lambda: in_an_hour)

    assert kv.import_file(tmp_path / "keys.shardkv", prefix="new/").rows == 2

    left = {row.key: round(kv.remaining(row.key), -2) for row in kv.list("new/")}
    assert left == {b"new/old/long": 3600, b"new/old/long file": 3600}


def test_a_failed_write_says_which_lines_were_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "in.csv").write_text("key,value\n" + "".join(f"{n},v\n" for n in range(3000)))
    put_each = aio.Store._put_each

    async def failing(kv: aio.Store, rows: list[PutRow]) -> Sequence[object]:
        return await put_each(
            kv, [(key, None if key == b"1100" else v, ttl) for key, v, ttl in rows]
        )

    async def main() -> None:
        async with aio.open(":memory:", shards=4) as kv:
            with pytest.raises(shardkv.InvalidArgument) as caught:
                await kv.import_file(tmp_path / "in.csv")
            stored = {int(row.key) async for row in kv.list()}
        assert set(range(BATCH_ROWS)) <= stored <= set(range(2 * BATCH_ROWS))
        assert "first 1024 rows were written" in caught.value.__notes__[0]
        assert "lines 1026 to 2049" in caught.value.__notes__[0]

    monkeypatch.setattr(aio.Store, "_put_each", failing)
    asyncio.run(main())


def test_quotes_may_be_literal_and_empty_keys_skipped(kv: shardkv.Store, tmp_path: Path) -> None:
    (tmp_path / "in.tsv").write_text('key\tvalue\na\t"1\n\t2\nb\t3"\n')

    with pytest.warns(UserWarning, match="skipped 1 rows with an empty key"):
        kv.import_file(tmp_path / "in.tsv", quotes=False, skip_empty_keys=True)

    assert {row.key: row.value for row in kv.list(values=True)} == {b"a": b'"1', b"b": b'3"'}


def test_advice_names_keywords_and_leaves_quoted_data_alone(
    kv: shardkv.Store, tmp_path: Path
) -> None:
    (tmp_path / "in.csv").write_text("key,value,--format,ttl\na,1,2,3\n")

    with pytest.raises(shardkv.MalformedFile, match=r"lose .--format., .*pass ttl_field=;"):
        kv.import_file(tmp_path / "in.csv")


def test_an_export_of_no_keys_can_be_imported(kv: shardkv.Store, tmp_path: Path) -> None:
    for name in ("out.csv", "out.jsonl", "out.json"):
        kv.export_file(tmp_path / name)
        assert kv.import_file(tmp_path / name) == (0, 0)


def test_an_unwritable_destination_is_named_in_the_error(kv: shardkv.Store, tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match=r"missing/out\.csv"):
        kv.export_file(tmp_path / "missing" / "out.csv")
