"""Tests for importing and exporting files of any size."""

import asyncio
import os
from pathlib import Path

import pytest

from shardkv.cli.export_command import NAME
from shardkv.cli.file_transfer import upload_jobs
from shardkv.cli.import_command import ImportProgress, put_files, put_rows
from shardkv.common.types import KeyVersion
from shardkv.embedded.single_node import open_store
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.redis_collections import CollectionSurvey
from shardkv.transfer.formats.native import FilePart, read_export
from shardkv.transfer.formats.rows import MalformedFile
from shardkv.transfer.row_import import RowImporter
from tests.support.exports import ExportWriter, export_directory

LONG = os.urandom(1_300_000)


def test_files_of_any_size_round_trip_through_directories_and_exports(tmp_path: Path) -> None:
    asyncio.run(_there_and_back(tmp_path))


async def _there_and_back(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    contents = {b"long": LONG, b"longer": LONG * 3, b"short": b"value", b"empty": b""}
    contents[b"medium"] = LONG[:500_000]
    for name, data in contents.items():
        (source / os.fsdecode(name)).write_bytes(data)
    async with open_store(tmp_path / "store") as kv:
        tally = ImportProgress()
        await put_files(kv, upload_jobs(source, b"in/", tally), tally)
        assert (tally.files, tally.skipped) == (5, [])
        assert await kv.get("in/short") == b"value"
        assert await kv.get("in/medium") == contents[b"medium"]
        async with kv.files.open("none", "wb"):
            pass
        assert (await export_directory(kv, b"", tmp_path / "out")).rows == 6

        with (tmp_path / "out" / NAME).open("rb") as file:
            assert len([*read_export(file)]) > 5
            importer = RowImporter(kv, b"copy/", CollectionSurvey())
            tally = await put_rows(kv, read_export(file), importer)
        assert (tally.files, tally.skipped) == (6, [])
        for name, data in {b"in/long": LONG, b"in/longer": LONG * 3, b"none": b""}.items():
            async with kv.files.open(b"copy/" + name) as f:
                assert await f.read() == data
        assert await kv.get("copy/in/short") == b"value"


def test_out_of_order_file_parts_are_rejected(tmp_path: Path) -> None:
    first, second = FilePart(b"f", 10, b"12345", 0), FilePart(b"f", 10, b"67890", 5)
    plain = ListEntry(b"k", KeyVersion(1), b"v")
    wrong = ([second], [first, first], [first, plain], [first, second._replace(key=b"g")])
    for number, rows in enumerate([[first, second, plain], *wrong]):
        with ExportWriter(tmp_path / str(number), b"") as writer:
            for row in rows:
                if isinstance(row, FilePart):
                    writer.add_part(row)
                else:
                    writer.add(row)
        with (tmp_path / str(number) / NAME).open("rb") as file:
            if number:
                with pytest.raises(MalformedFile, match="part"):
                    list(read_export(file))
            else:
                assert len(list(read_export(file))) == 3
