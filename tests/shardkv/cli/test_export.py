"""Tests that export files are exact, written atomically, and rejected if modified."""

import asyncio
import errno
import json
import os
from pathlib import Path

import pytest

import shardkv
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv import aio
from shardkv.cli.export_command import NAME, _NewFile, is_export
from shardkv.cli.failures import Exit, Failure, report_for
from shardkv.cli.file_transfer import Totals, upload_jobs
from shardkv.cli.import_command import ImportProgress, _resolve_export_path, put_rows
from shardkv.cli.main import run
from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.common.types import KeyVersion
from shardkv.errors import DiskFull
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.redis_collections import CollectionSurvey
from shardkv.transfer.formats.native import read_export
from shardkv.transfer.formats.rows import MalformedFile, Record
from shardkv.transfer.import_export import open_export
from shardkv.transfer.row_import import RowImporter
from tests.support.exports import ExportWriter
from tests.support.platforms import needs_linux

ODD = [
    b"\x00", b"\xff" * 10, b"..", b"/", b"a/../b", b"%2e%2e", b"a\nb", b"\r", b'"', b"\\u0000",
    "\U0001f600".encode(), "\u00e9".encode(), "e\u0301".encode(), "\u202e".encode(),
    b"\xed\xa0\x80", b"k" * KEY_BYTES_MAX,
]  # fmt: skip


def write(directory: Path, rows: list[tuple[bytes, bytes]]) -> Path:
    with ExportWriter(directory, b"") as writer:
        for key, value in rows:
            writer.add(ListEntry(key, KeyVersion(1), value))
    return directory / NAME


def read(file: Path) -> list[tuple[bytes, bytes]]:
    with file.open("rb") as stream:
        return [(row.key, row.value) for row in read_export(stream)]


def test_export_round_trips_byte_for_byte(tmp_path: Path) -> None:
    rows = [(key, key[::-1]) for key in ODD] + [
        (b"empty", b""),
        (b"large", b"\0" * VALUE_BYTES_MAX),
    ]

    file = write(tmp_path / "out", rows)

    assert read(file) == rows
    assert file.read_bytes().isascii()
    assert [path.name for path in file.parent.iterdir()] == [NAME]
    assert file.stat().st_mode & 0o077 == 0, "only the owner may read the export"


def test_empty_export_is_a_valid_file(tmp_path: Path) -> None:
    assert read(write(tmp_path / "out", [])) == []


def test_import_writes_every_exported_row(tmp_path: Path) -> None:
    rows = [(key, b"value of " + key[:10]) for key in ODD[:-1]]
    file = write(tmp_path / "out", rows)

    async def main() -> tuple[ImportProgress, dict[bytes, bytes | None]]:
        async with aio.open(":memory:", shards=4) as kv:
            with file.open("rb") as stream:
                importer = RowImporter(kv, b"copy/", CollectionSurvey())
                tally = await put_rows(kv, read_export(stream), importer)
            return tally, {row.key: row.value async for row in kv.list(values=True)}

    tally, stored = asyncio.run(main())

    assert stored == {b"copy/" + key: value for key, value in rows}
    assert (tally.files, tally.skipped) == (len(rows), [])


def test_export_directory_is_recognized_on_import(tmp_path: Path) -> None:
    """Otherwise the export would be imported as one file, under the key `keys.jsonl`."""
    file = write(tmp_path / "out", [(b"k", b"v")])
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / NAME).write_bytes(b'{"no": "export"}\n')

    assert _resolve_export_path(tmp_path / "out") == file
    assert _resolve_export_path(file) == file
    assert _resolve_export_path(tmp_path / "site") == tmp_path / "site"
    assert _resolve_export_path(tmp_path / "nothing") == tmp_path / "nothing"
    (tmp_path / "out" / "more").touch()
    assert _resolve_export_path(tmp_path / "out") == tmp_path / "out"


def touched(file: Path) -> list[tuple[str, bytes]]:
    data = file.read_bytes()
    lines = data.splitlines(keepends=True)
    return [
        ("the last line is gone", b"".join(lines[:-1])),
        ("the last line is cut", data[:-5]),
        ("a row is gone", b"".join(lines[:2] + lines[3:])),
        ("a row comes twice", b"".join([*lines[:2], lines[1], *lines[2:]])),
        ("two rows changed places", b"".join([lines[0], lines[2], lines[1], *lines[3:]])),
        ("a value changed", data.replace(b"value 1", b"value 7")),
        ("unexpected data after", data + b"{}\n"),
        ("the first line is gone", b"".join(lines[1:])),
        ("it is of another format", data.replace(b'"format":3', b'"format":9')),
        ("it is empty", b""),
        ("it is no JSON", b"\x7fELF\x00\xff"),
        ("a line is a number", b"7\n"),
        ("a line is deep", b"[" * 100_000),
    ]


def test_partial_file_of_a_killed_export_is_ignored(tmp_path: Path) -> None:
    """Otherwise the directory would be imported as plain files, and none of its keys restored."""
    file = write(tmp_path / "out", [(b"a", b"1")])
    for name in (".partial-12", ".keys.jsonl.partial-12"):
        (file.parent / name).write_bytes(b"half")

    assert _resolve_export_path(file.parent) == file


def test_interrupted_import_reports_its_progress() -> None:
    class Full:
        left = 1100

        async def _put_each(self, rows: list[object]) -> list[KeyVersion | DiskFull]:
            written, self.left = min(self.left, len(rows)), max(0, self.left - len(rows))
            full = DiskFull(ShardId(1), GroupId(1))
            return [KeyVersion(1)] * written + [full] * (len(rows) - written)

    store, rows = Full(), [Record(line, b"%d" % line, b"") for line in range(1, 3000)]
    progress = r"the first 1024 rows were written, the next 1024 \(lines 1025 to 2048\) may have"
    with pytest.raises(Failure, match=progress) as failed:
        asyncio.run(put_rows(store, rows, RowImporter(store, b"", CollectionSurvey())))
    assert failed.value.status == Exit.UNKNOWN


def test_modified_export_is_rejected(tmp_path: Path) -> None:
    file = write(tmp_path / "out", [(b"key %d" % n, b"value %d" % n) for n in range(5)])

    for what, data in touched(file):
        other = tmp_path / "other"
        other.write_bytes(data)
        with pytest.raises(MalformedFile):
            read(other)
            pytest.fail(what)


def test_export_reformatted_by_an_editor_is_accepted(tmp_path: Path) -> None:
    """An editor, a spreadsheet or `jq` may reformat the file invisibly, which is not a
    modification."""
    rows = [(b"a", "Grüße\r\n".encode()), ("я".encode(), b"\xff"), (b"\xff", b"")]
    file = write(tmp_path / "out", rows)
    text = file.read_text()
    lines = [json.loads(line) for line in text.splitlines()]
    backwards = [dict(reversed(line.items())) for line in lines]

    for what, data in {
        "line ends": text.replace("\n", "\r\n").encode(),
        "a byte-order mark": b"\xef\xbb\xbf" + text.encode(),
        "UTF-16, as PowerShell redirects it": text.replace("\n", "\r\n").encode("utf-16"),
        "an empty line at the start": b"\n" + text.encode(),
        "an empty line at the end": text.encode() + b"\r\n",
        "no line end at the end": text.rstrip().encode(),
        "no escapes": "\n".join(json.dumps(line, ensure_ascii=False) for line in lines).encode(),
        "another order": "\n".join(map(json.dumps, backwards)).encode(),
    }.items():
        file.write_bytes(data)
        assert read(file) == rows, what
        assert _resolve_export_path(file.parent) == file, what


def test_an_export_that_is_not_utf8_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b'{"shardkv":"export","format":1}\n{"key":"\xe4"}')

    assert is_export(tmp_path / "file")
    with pytest.raises(MalformedFile, match="line 2: the text is not valid utf-8"):
        read(tmp_path / "file")


@pytest.mark.parametrize("data", [b"\xff\xd8\xff\xe0\x00\x10JFIF", b"", b"a,b\n", b'{"a": 1}\n'])
def test_importing_a_non_export_file_suggests_put(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], data: bytes
) -> None:
    """For a photo, "line 1 is not JSON" alone would not help the user."""
    photo = tmp_path / "my photo.jpg"
    photo.write_bytes(data)

    assert run(["import", str(photo), "--endpoints", "localhost:1"]) == 1
    assert f"the file itself, run: shardkv put KEY - < '{photo}'" in capsys.readouterr().err


def test_existing_file_is_not_overwritten(tmp_path: Path) -> None:
    file = write(tmp_path / "out", [(b"a", b"1")])
    before = file.read_bytes()

    with pytest.raises(FileExistsError, match="already exists") as caught:
        write(tmp_path / "out", [(b"b", b"2")])

    assert report_for(caught.value).status == Exit.REFUSED
    assert file.read_bytes() == before
    assert [path.name for path in file.parent.iterdir()] == [NAME]


def test_concurrently_created_file_is_not_overwritten(tmp_path: Path) -> None:
    directory = tmp_path / "out"
    with pytest.raises(FileExistsError, match="already exists"), ExportWriter(directory, b""):
        (directory / NAME).write_bytes(b"somebody else's")

    assert (directory / NAME).read_bytes() == b"somebody else's"
    assert [path.name for path in directory.iterdir()] == [NAME]


def test_a_file_created_during_an_export_to_its_name_is_not_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "users.csv"
    with pytest.raises(FileExistsError, match="already exists"), open_export(file) as out:
        out.write(b"key,value")
        file.write_bytes(b"another program's")

    assert file.read_bytes() == b"another program's"
    assert list(tmp_path.iterdir()) == [file]


def test_an_export_that_fails_leaves_nothing_behind(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError), ExportWriter(tmp_path / "out", b"") as writer:
        writer.add(ListEntry(b"a", KeyVersion(1), b"1"))
        raise RuntimeError("the cluster went away")

    assert list(tmp_path.iterdir()) == []


@needs_linux("/dev/full")
def test_a_full_disk_leaves_nothing_behind(tmp_path: Path) -> None:
    writer = ExportWriter(tmp_path / "out", b"")
    with pytest.raises(OSError, match="No space left on device"), writer:
        assert isinstance(writer._out, _NewFile) and writer._out._file is not None
        full = os.open("/dev/full", os.O_WRONLY)
        os.dup2(full, writer._out._file.fileno())
        os.close(full)
        for number in range(3000):
            writer.add(ListEntry(b"key %d" % number, KeyVersion(1), bytes(1000)))

    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("place", ["../out", "a/../out", "out/.."])
def test_path_with_dot_dot_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    inner = tmp_path / "inner"
    inner.mkdir()
    monkeypatch.chdir(inner)

    with pytest.raises(Failure, match=r"'\.\.'") as caught:
        write(Path(place), [])

    assert caught.value.status == Exit.USAGE
    assert [path.name for path in tmp_path.rglob("*")] == ["inner"]


def test_symlinked_directory_is_followed(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "real")

    write(tmp_path / "link", [(b"a", b"1")])

    assert read(tmp_path / "real" / NAME) == [(b"a", b"1")]


def test_export_works_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: object, **__: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)

    file = write(tmp_path / "out", [(b"a", b"1")])
    with pytest.raises(FileExistsError, match="already exists"):
        write(tmp_path / "out", [(b"a", b"2")])

    assert read(file) == [(b"a", b"1")]
    assert os.listdir(tmp_path / "out") == [NAME]


def test_export_writes_to_a_file_descriptor_path(tmp_path: Path) -> None:
    with (tmp_path / "f").open("w+b", buffering=0) as file, shardkv.open(":memory:") as kv:
        kv.put("a", "1")
        kv.export_file(f"/dev/fd/{file.fileno()}", format="shardkv")

    assert read(tmp_path / "f") == [(b"a", b"1")]


def test_symlink_at_the_export_file_is_not_followed(tmp_path: Path) -> None:
    directory = tmp_path / "out"
    directory.mkdir()
    (directory / NAME).symlink_to(tmp_path / "elsewhere")

    with pytest.raises(FileExistsError, match="already exists"):
        write(directory, [(b"a", b"1")])

    assert not (tmp_path / "elsewhere").exists()


@pytest.mark.parametrize("place", ["/dev/full", "file", "/proc/nothing", "no/parent"])
@needs_linux("/dev/full")
def test_invalid_directory_path_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("file").write_bytes(b"kept")

    with pytest.raises(OSError):
        write(Path(place), [])

    assert Path("file").read_bytes() == b"kept"
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_unreadable_directory_entries_are_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Patched, because root may read everything."""
    for name in ("open/file", "private/secret"):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text("")
    (tmp_path / "link").symlink_to("open")
    scandir = os.scandir

    def scanned(place: str) -> object:
        if str(place).endswith("private"):
            raise PermissionError(13, "Permission denied", place)
        return scandir(place)

    monkeypatch.setattr(os, "scandir", scanned)
    totals = Totals()

    assert upload_jobs(tmp_path, b"in/", totals) == [(b"in/open/file", tmp_path / "open/file", 0)]
    assert sorted(each.name for each in totals.skipped) == ["in/link", "in/private"]
