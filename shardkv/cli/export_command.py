"""`shardkv export` and the export file format: JSON Lines with a trailing digest.

    {"shardkv": "export", "format": 1, "prefix": "user/"}
    {"key": "user/1", "value": "...", "version": 3}
    ...
    {"file": "video/a.mp4", "size": 3000000, "at": 0, "data_base64": "..."}
    {"end": true, "rows": 3, "digest": "..."}

A stored file (`shardkv files`) takes one line per part, in order, and counts as one row. Older
versions reject an export that contains files before they write anything.

Keys and values that are not valid UTF-8 are base64-encoded as `key_base64` and `value_base64`. The
last line has the row count and the BLAKE2b digest of all preceding lines, so `import` can reject a
truncated or modified export before it writes to the store.

The digest covers the canonical form of each line (`_line`). An editor, a mail client or `jq -c` can
therefore change line endings, the byte order mark, whitespace, escapes or field order without
invalidating it.

The export appears atomically. It is written under a temporary name, fsynced, and then given its
final name unless that name exists. All of these steps use the directory descriptor that was opened
at the start, so later changes to the path have no effect. Paths that contain `..` are rejected.

The destination can also be standard output, a pipe or a device, which receives the lines directly.
"""

import asyncio
import base64
import binascii
import contextlib
import io
import json
import os
import secrets
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import redirect_stdout
from hashlib import blake2b
from json import JSONDecodeError
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NamedTuple

import click

from shardkv.cli import output
from shardkv.cli.failures import refused, usage_error
from shardkv.cli.file_transfer import PIECE_BYTES
from shardkv.cli.options import ReadOptions, read_options
from shardkv.cli.request import PathType, Request, cluster_options, print_json, run, text_fields
from shardkv.cli.siblings import with_siblings
from shardkv.limits import KEY_BYTES_MAX, KEY_BYTES_MIN, MIB, VALUE_BYTES_MAX
from shardkv.protocol.lists import Listed
from shardkv.util import text_files
from shardkv.util.output_files import STANDARD_OUTPUT, Output, is_stream, open_file, writing
from shardkv.util.text import shown

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk
    from shardkv.protocol.lists import Listed


NAME: Final = "keys.jsonl"
PARTIAL: Final = f".{NAME}.partial-"
"""Prefix of an export's temporary file name."""
FORMAT: Final = 1
LINE_BYTES_MAX: Final = 8 * MIB
"""Maximum line length: enough for a key and a 1 MiB value with every byte escaped as `\\u0000`."""
_KIND: Final = "export"
_ORDER: Final = (
    "shardkv", "format", "prefix", "prefix_base64",
    "key", "key_base64", "value", "value_base64", "version",
    "file", "file_base64", "size", "at", "data_base64", "end", "rows", "digest",
)  # fmt: skip


def is_export(path: Path) -> bool:
    """Return whether a file starts with an export header, without reading the rest."""
    try:
        with path.open("rb") as file:
            number, line = next(_lines(file), (1, ""))
            return _fields(line, number).get("shardkv") == _KIND
    except (OSError, BadExport):
        return False


class ExportRow(NamedTuple):
    key: bytes
    value: bytes


class FilePart(NamedTuple):
    """A chunk of a stored file. The parts of a file are consecutive and start at offset 0."""

    key: bytes
    size: int
    """Size of the whole file in bytes."""
    data: bytes
    at: int


class ExportWriter:
    """A context manager that writes an export. The file appears only if the block succeeds.

    Args:
        place: The destination directory, or `-`, a pipe or a device to stream the export to.

    Raises:
        Failure: The directory or file name cannot be used. Nothing is left behind.
        OSError: Writing failed. Nothing is left behind.
    """

    def __init__(self, place: str | Path, prefix: bytes) -> None:
        self.rows = self.bytes = 0
        self._place = place
        self._prefix = prefix
        self._digest = blake2b(digest_size=16)
        self._gathered = bytearray()
        self._out: Output | None = None
        self._is_whole = False

    def __enter__(self) -> "ExportWriter":
        place = self._place
        self._out = writing(place) if is_stream(place) else _NewFile(Path(place))
        self._write({"shardkv": _KIND, "format": FORMAT, **text_fields("prefix", self._prefix)})
        return self

    def add(self, row: Listed) -> None:
        """Write a key and its value."""
        assert row.value is not None, "exported rows must include values"
        fields = text_fields("key", row.key) | text_fields("value", row.value)
        self._write({**fields, "version": row.version})
        self.rows += 1

    def add_part(self, part: FilePart) -> None:
        """Write one part of a stored file."""
        data = base64.b64encode(part.data).decode()
        place = {"size": part.size, "at": part.at, "data_base64": data}
        self._write(text_fields("file", part.key) | place)
        self.rows += not part.at

    def _write(self, fields: dict[str, Any]) -> None:
        line = _line(fields)
        self._digest.update(line)
        self.bytes += len(line)
        self._gathered += line

    @property
    def is_full(self) -> bool:
        """Whether enough data is buffered to flush."""
        return len(self._gathered) >= MIB

    def flush_rows(self) -> None:
        """Write the buffered lines. This may block on the disk or on a pipe's reader."""
        assert self._out is not None, "the writer must be used in a with block"
        gathered, self._gathered = self._gathered, bytearray()
        self._out.write(gathered)

    def finish(self) -> None:
        """Write the last line and publish the file. This may block, like `flush_rows`."""
        assert self._out is not None, "the writer must be used in a with block"
        if not self._is_whole:
            self._write({"end": True, "rows": self.rows, "digest": self._digest.hexdigest()})
            self.flush_rows()
            self._out.finish()
            self._is_whole = True

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        assert self._out is not None, "the writer must be used in a with block"
        try:
            if kind is None:
                self.finish()
        finally:
            self._out.discard()


class _NewFile(Output):
    """An export file that is being written. Its directory is created if necessary."""

    def __init__(self, directory: Path) -> None:
        if ".." in directory.parts:
            raise usage_error(f"{shown(str(directory))}: the path must not contain '..'")
        self._path = directory.resolve()
        self._told = directory / NAME  # For messages, which would truncate a long absolute path.
        self._partial = PARTIAL + secrets.token_hex(4)
        self._made = False
        with contextlib.suppress(FileExistsError):
            self._path.mkdir(0o700)
            self._made = True
        self._directory = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        self._file: BinaryIO | None = None
        try:
            if _exists(NAME, self._directory):
                raise self._already()
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            handle = os.open(self._partial, flags, 0o600, dir_fd=self._directory)
            self._file = os.fdopen(handle, "wb", buffering=0)
        except BaseException:
            self.discard()
            raise

    def write(self, data: bytes | bytearray | memoryview) -> None:
        assert self._file is not None, "the file was already discarded"
        rest = memoryview(data)
        while rest:
            rest = rest[self._file.write(rest) :]

    def finish(self) -> None:
        assert self._file is not None, "the file was already discarded"
        os.fsync(self._file.fileno())
        here = self._directory
        try:
            self._rename_into_place(here)
        except FileExistsError:
            raise self._already() from None
        self._made = False
        os.fsync(here)

    def _rename_into_place(self, here: int) -> None:
        """Give the file its final name, or raise `FileExistsError` if that name exists."""
        try:
            os.link(self._partial, NAME, src_dir_fd=here, dst_dir_fd=here, follow_symlinks=False)
        except FileExistsError:
            raise
        except OSError:  # No hard link support: reserve the name with an empty file first.
            os.close(os.open(NAME, os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600, dir_fd=here))
            try:
                os.rename(self._partial, NAME, src_dir_fd=here, dst_dir_fd=here)
            except BaseException:
                os.unlink(NAME, dir_fd=here)
                raise

    def discard(self) -> None:
        """Remove the temporary file, and the directory if it was created for a failed export."""
        if self._file is not None:
            self._file.close()
        if self._directory >= 0:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._partial, dir_fd=self._directory)
            os.close(self._directory)
            self._directory = -1
        if self._made:
            with contextlib.suppress(OSError):  # Another process has put a file there.
                self._path.rmdir()

    def _already(self) -> Exception:
        return refused(f"{shown(str(self._told))} already exists; choose another directory")


def _line(fields: dict[str, Any]) -> bytes:
    """Serialize a line in the canonical form that the digest covers."""
    ordered = {name: fields[name] for name in _ORDER if name in fields} | fields
    return json.dumps(ordered, ensure_ascii=True, separators=(",", ":")).encode() + b"\n"


def _exists(name: str, directory: int) -> bool:
    try:
        os.stat(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return False
    return True


class BadExport(Exception):
    """The file is not a valid, complete export. The message gives the reason and location."""


class NotAnExport(BadExport):
    """The file is not an export at all."""


def read_export(file: BinaryIO) -> Iterator[ExportRow | FilePart]:
    """Yield the rows and file parts of an export, from the beginning.

    Each line is validated as it is read, but the digest is checked only at the end. Read the whole
    export once before using any of it.

    Raises:
        BadExport: The file is not an export, or was truncated or modified.
    """
    digest = blake2b(digest_size=16)
    rows = 0
    part: FilePart | None = None  # latest part of an incomplete file
    lines = _lines(file)
    digest.update(_line(_header(next(lines, None))))
    for number, line in lines:
        fields = _fields(line, number)
        if "end" in fields:
            if fields.get("rows") != rows or fields.get("digest") != digest.hexdigest():
                raise BadExport(
                    "the file was modified: its rows do not match the checksum in its last "
                    "line; import the unedited export and change the keys afterward"
                )
            if next(lines, None) is not None:
                raise BadExport("unexpected data after the last line of the export")
            return
        if "at" in fields:
            part = _part(fields, number, part)
            rows += not part.at
            yield part
            if part.at + len(part.data) == part.size:
                part = None
        elif part is not None:
            raise BadExport(f"line {number}: a part of a file is missing")
        else:
            rows += 1
            yield _row(fields, number)
        digest.update(_line(fields))
    raise BadExport("the file is truncated: its last line is missing")


def _lines(file: BinaryIO) -> Iterator[tuple[int, str]]:
    """Yield each line that is not empty, with its number. Any Unicode encoding is accepted."""
    file.seek(0)
    encoding = text_files.encoding_of(file.read(text_files.HEAD_BYTES))
    file.seek(0)
    errors = "surrogateescape" if encoding == "utf-8" else "replace"
    text = io.TextIOWrapper(file, encoding, errors)
    try:
        for number, line in enumerate(iter(lambda: text.readline(LINE_BYTES_MAX), ""), 1):
            if content := line.lstrip(text_files.BOM).strip():
                yield number, content
    finally:
        if not file.closed:
            text.detach()  # the caller reads the file again


def _header(first: tuple[int, str] | None) -> dict[str, Any]:
    """Return the fields of an export's header line, or raise `BadExport` with a diagnosis."""
    if first is None:
        raise NotAnExport("it is empty")
    number, line = first
    try:
        fields = _fields(line, number)
    except BadExport as error:
        raise NotAnExport(_other_format(line) or str(error)) from None
    if fields.get("shardkv") != _KIND:
        raise NotAnExport(
            'it lacks the header line {"shardkv":"export",...}; plain JSON rows cannot be imported'
        )
    if fields.get("format") != FORMAT:
        raise BadExport(
            f"unsupported export format {fields.get('format')!r:.20}; this version reads format 1"
        )
    return fields


def _other_format(line: str) -> str:
    """Describe the format of a file whose first line is not a JSON object, or return ""."""
    if line.startswith("\udc8b\x08"):  # `strip` has removed the byte 1F
        return "it is compressed with gzip; use `gunzip -c FILE | shardkv import -`"
    if line.startswith("PK\x03\x04"):
        return "it is a ZIP archive or a spreadsheet, which cannot be imported"
    if "\0" in line:
        return "it is binary"
    if line == "{" or line.startswith("["):
        return "it is a JSON array or indented JSON, but an export has one object on each line"
    if line.startswith(("#", "//", "```")):
        return "it begins with a comment or a Markdown code fence, which an export must not have"
    if not line.startswith("{") and any(separator in line for separator in ",;\t"):
        return "it looks like CSV or TSV, which cannot be imported"
    return ""


def _fields(line: str, number: int) -> dict[str, Any]:
    try:
        line.encode()
        fields = json.loads(line)
    except UnicodeEncodeError:
        raise BadExport(f"line {number} {text_files.BadEncoding('utf-8', number)}") from None
    except (ValueError, RecursionError) as error:
        why = f" ({error.msg}, column {error.colno})" if isinstance(error, JSONDecodeError) else ""
        raise BadExport(f"line {number} is truncated or is not valid JSON{why}") from None
    if not isinstance(fields, dict):
        raise BadExport(f"line {number} is not a JSON object")
    return fields


def _row(fields: dict[str, Any], number: int) -> ExportRow:
    key, value = _octets(fields, "key", number), _octets(fields, "value", number)
    if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
        raise BadExport(
            f"line {number}: a key must be {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes long"
        )
    if len(value) > VALUE_BYTES_MAX:
        raise BadExport(f"line {number}: values are limited to {VALUE_BYTES_MAX} bytes")
    return ExportRow(key, value)


def _part(fields: dict[str, Any], number: int, before: FilePart | None) -> FilePart:
    """Parse a file part that must follow `before`, or start a file if `before` is None."""
    key, data = _octets(fields, "file", number), _octets(fields, "data", number)
    size, at = fields.get("size"), fields.get("at")
    due = 0 if before is None else before.at + len(before.data)
    if (
        type(size) is not int
        or at != due
        or not at + len(data) <= size
        or not (data or not size)
        or (before is not None and (before.key, before.size) != (key, size))
    ):
        raise BadExport(f"line {number}: this file part does not continue the previous one")
    return FilePart(key, size, data, at)


def _octets(fields: dict[str, Any], name: str, number: int) -> bytes:
    text, coded = fields.get(name), fields.get(f"{name}_base64")
    try:
        if isinstance(text, str) and coded is None:
            return text.encode()
        if isinstance(coded, str) and text is None:
            return base64.b64decode(coded, validate=True)
    except (UnicodeEncodeError, binascii.Error, ValueError):
        pass
    raise BadExport(f"line {number} has a missing or invalid {name}")


_PROGRESS_SECONDS: Final = 0.5
_PAGE_ROWS: Final = 1024


@click.command(
    "export",
    epilog="""\b
Examples:
  shardkv export user/ ./users
  shardkv export '' ./everything
  shardkv export '' - | gzip > everything.gz
  shardkv import ./users/keys.jsonl --prefix copy/
""",
)
@click.argument("prefix", type=click.UNPROCESSED)
@click.argument("place", type=click.UNPROCESSED, metavar="DIRECTORY|-")
@read_options
@cluster_options
def export(request: Request, prefix: str, place: str, how: ReadOptions) -> None:
    """Export the keys and files that start with PREFIX to DIRECTORY/keys.jsonl.

    The export has one JSON object per line, and `shardkv import FILE` reads it back exactly.
    DIRECTORY is created if necessary. The file appears only when it is complete and never
    overwrites an existing file. To stream the export, pass `-` or a named pipe instead of a
    directory.

    Like `shardkv list`, an export is not a consistent snapshot; use `shardkv backup` for that.

    The keys' siblings (see `shardkv merge`) are included. Keys with a TTL are skipped and counted,
    because they would never expire after an import.
    """
    to = place if place == STANDARD_OUTPUT else PathType().convert(place, None, None)
    work = _export(request, os.fsencode(prefix), to, how)
    if open_file(to) != 1:
        _tell(request, *run(work))
        return
    try:
        told = run(work)
    except OSError as error:
        raise output.lost(error) from error
    with redirect_stdout(sys.stderr):
        _tell(request, *told)


def _tell(request: Request, rows: int, size: int, left_out: int, seconds: float) -> None:
    if request.as_json:
        print_json(
            {"rows": rows, "bytes": size, "left_out": left_out, "seconds": round(seconds, 3)}
        )
        return
    rate = rows / seconds if seconds else 0.0
    sys.stdout.write(f"{rows} keys, {size} bytes in {seconds:.1f} s ({rate:.0f}/s)\n")
    if left_out:
        sys.stdout.write(f"skipped {left_out} keys that have a TTL\n")


async def _export(
    request: Request, prefix: bytes, to: str | Path, how: ReadOptions
) -> tuple[int, int, int, float]:
    from shardkv.client.keys_with_ttl import keys_with_ttl
    from shardkv.protocol.files import is_head

    started = told_at = time.monotonic()
    shows, left_out = sys.stderr.isatty(), 0
    async with request.store() as store:
        with ExportWriter(to, prefix) as writer:
            async for rows in _pages(with_siblings(request, store, prefix, True, how)):
                ending = await keys_with_ttl(store, [row.key for row in rows])
                left_out += len(ending)
                for row in rows:
                    if row.key in ending:
                        continue
                    if is_head(row.value):
                        await _add_file(store, row.key, writer)
                    else:
                        writer.add(row)
                    if writer.is_full:
                        await asyncio.to_thread(writer.flush_rows)
                if shows and (now := time.monotonic()) - told_at > _PROGRESS_SECONDS:
                    told_at = now
                    _show(writer.rows, writer.bytes)
            await asyncio.to_thread(writer.finish)
    if shows:
        click.echo(err=True)
    return writer.rows, writer.bytes, left_out, time.monotonic() - started


async def _add_file(store: "Clerk", key: bytes, writer: "ExportWriter") -> None:
    """Export a stored file, one part at a time."""
    from shardkv.file_errors import NoSuchFile, NotAFile

    try:
        source = await store.files.open(key)
    except (NoSuchFile, NotAFile):
        return  # It was deleted or replaced by a value after it was listed.
    try:
        while True:
            at = source.tell()
            data = await source.read(PIECE_BYTES)
            if data or not at:
                writer.add_part(FilePart(key, source.size, data, at))
                await asyncio.to_thread(writer.flush_rows)
            if source.tell() == source.size:
                return
    finally:
        await source.close()


async def _pages(rows: AsyncIterator["Listed"]) -> AsyncIterator[list["Listed"]]:
    """Group rows into pages, so that their TTLs can be queried in bulk."""
    page: list[Listed] = []
    async for row in rows:
        page.append(row)
        if len(page) == _PAGE_ROWS:
            yield page
            page = []
    if page:
        yield page


def _show(rows: int, size: int) -> None:
    click.echo(f"\r{rows} keys, {size >> 20} MiB", err=True, nl=False)
