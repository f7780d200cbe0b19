"""Read a file as text."""

import io
import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import BinaryIO, Final, TextIO

from shardkv.common.limits import MIB
from shardkv.errors import InvalidArgument
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile, UnknownFormat
from shardkv.util.text import quoted

RECORD_CHARACTERS_MAX: Final = 8 * MIB
"""Maximum record length: enough for a 1 MiB value with every byte escaped as `\\u0000`."""
_SIGNATURES: Final = {
    b"\x1f\x8b": "it is compressed with gzip; use `gunzip -c FILE | shardkv import -`",
    b"PK\x03\x04": "it is a ZIP archive or a spreadsheet; save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "it is an Excel workbook; save the sheet as CSV",
}


@contextmanager
def open_text(
    file: BinaryIO, options: ImportOptions, newline: str | None = None
) -> Iterator[io.TextIOWrapper]:
    """Read a file as text from its beginning. The file stays open.

    A file does not record a legacy code page, and almost any bytes decode in any of them. Only the
    `encoding` option can therefore select one.

    Raises:
        InvalidArgument: The option does not name a text encoding.
        MalformedFile: The text that the block reads is not in that encoding, or in Unicode.
    """
    file.seek(0)
    head = file.read(4)
    file.seek(0)
    for signature, reason in _SIGNATURES.items():
        if head.startswith(signature):
            raise UnknownFormat(reason)
    detected = json.detect_encoding(head)
    encoding = options.encoding if options.encoding and detected == "utf-8" else detected
    try:
        text = io.TextIOWrapper(file, encoding, newline=newline)
    except LookupError, ValueError:
        raise InvalidArgument(
            f"unknown encoding {quoted(encoding)}; use a name such as utf-8 or windows-1252"
        ) from None
    try:
        yield text
    except UnicodeError:
        text.seek(0)
        text.reconfigure(errors="replace")
        line = None
        with suppress(UnicodeError):  # The option names UTF-16, and the file has no BOM.
            line = next((at for at, row in enumerate(read_lines(text), 1) if "\ufffd" in row), None)
        raise MalformedFile(
            f"the text is not valid {encoding}; save the file as UTF-8, or name its encoding, as "
            f"in {options.spell('encoding', 'windows-1252')}",
            line,
        ) from None
    finally:
        if not file.closed:
            text.detach()


def read_lines(text: TextIO) -> Iterator[str]:
    """Yield the lines of a file, and raise `MalformedFile` at one that no record could fill."""
    for line, content in enumerate(iter(partial(text.readline, RECORD_CHARACTERS_MAX + 1), ""), 1):
        if len(content) > RECORD_CHARACTERS_MAX:
            raise MalformedFile("the line is longer than 8 MiB; values are limited to 1 MiB", line)
        yield content
