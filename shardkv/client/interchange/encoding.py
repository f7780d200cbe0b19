"""Determine the text encoding of a file, and check that the whole file decodes.

A byte order mark (BOM) is decisive, then the user's choice, then UTF-8. Excel's plain "CSV" uses
the system's legacy code page, which the file does not record. Such a file is read as Windows-1252,
with a warning, only if all of it looks like Western European text. Otherwise the user must name the
encoding, because almost any bytes decode as Windows-1252 without an error.
"""

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO, Final, TextIO

from shardkv.client.interchange.option_syntax import OptionSyntax, as_flag
from shardkv.client.interchange.rows import MalformedFile, UnknownFormat, Warn
from shardkv.errors import InvalidArgument
from shardkv.limits import KIB
from shardkv.util import text_files
from shardkv.util.text import quoted

CHUNK: Final = 64 * KIB
_SIGNATURES: Final = {
    b"\x1f\x8b": "it is compressed with gzip; use `gunzip -c FILE | shardkv import -`",
    b"PK\x03\x04": "it is a ZIP archive or a spreadsheet; save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "it is an Excel workbook; save the sheet as CSV",
}
_UTF8_SEQUENCE: Final = re.compile(rb"[\xc2-\xdf][\x80-\xbf]|[\xe0-\xf4][\x80-\xbf]{2}")
_NOT_WESTERN: Final = re.compile(
    rb"[\x80-\xff]{3}"  # Cyrillic, Greek and East Asian words
    rb"|[\x81\x83\x86-\x8a\x8d-\x90\x98\x9a\x9d-\x9f\xa4\xa6\xa8\xac\xaf\xb8]"  # Mac and DOS
    rb"|[A-Za-z\xc0-\xff][\x80\x82\x84\x8c\x93\x94\xa1-\xa3\xa5\xa7\xb1\xb3\xb9\xbc-\xbf]"
    rb"[A-Za-z\xc0-\xff]"
)
"""Bytes that are rare in Windows-1252, such as a symbol in a word, but common elsewhere."""
_WORD: Final = re.compile(r"\w{0,20}[^\x00-\x7f]\w{0,20}")


def detect_encoding(
    file: BinaryIO, chosen: str | None, warn: Warn, spell: OptionSyntax = as_flag
) -> str:
    """Return the codec with which the whole file decodes.

    Raises:
        InvalidArgument: `chosen` is not a text encoding.
        MalformedFile: The file is not text, or its encoding cannot be determined.
    """
    file.seek(0)
    head = file.read(KIB)
    for signature, reason in _SIGNATURES.items():
        if head.startswith(signature):
            raise UnknownFormat(reason)
    encoding = text_files.encoding_of(head)
    has_bom = head.startswith(text_files.BOM.encode(encoding))
    if chosen is not None:
        codec = _lookup_codec(chosen)
        if not has_bom and not encoding.startswith(codec):  # "utf-16" leaves the byte order open.
            encoding = codec
    elif encoding == "utf-8" and b"\0" in head:
        raise UnknownFormat(
            "it contains NUL bytes; if it is text, name its encoding, as in "
            f"{spell('encoding', 'utf-16-le')}"
        )
    line = _first_invalid_line(file, encoding)
    if line is None:
        return encoding
    if chosen is not None or has_bom or encoding != "utf-8":
        raise MalformedFile(
            f"the text is not valid {encoding}; the file is truncated or uses another encoding",
            line,
        )
    if not _looks_western(file):
        raise MalformedFile(
            "the text is not UTF-8, and its encoding cannot be determined; save the file as UTF-8, "
            f"or name the encoding, as in {spell('encoding', 'windows-1250')}",
            line,
        )
    warn(
        f"the file is not UTF-8 and was read as Windows-1252, so line {line} contains "
        f"{quoted(_first_non_ascii_word(file))}; if that is wrong, import it again with "
        f"{spell('encoding', '')}"
    )
    return "cp1252"


@contextmanager
def open_text(file: BinaryIO, encoding: str, newline: str | None = None) -> Iterator[TextIO]:
    """Read a file as text from its beginning, without the BOM. The file stays open."""
    file.seek(0)
    text = io.TextIOWrapper(file, encoding, newline=newline)
    try:
        if text.read(1) != text_files.BOM:
            text.seek(0)
        yield text
    finally:
        if not file.closed:
            text.detach()


def _lookup_codec(name: str) -> str:
    try:
        "a".encode(name)  # Unlike `lookup`, this rejects codecs such as base64.
    except (LookupError, ValueError):
        raise InvalidArgument(
            f"unknown encoding {quoted(name)}; use a name such as utf-8 or windows-1252"
        ) from None
    return codecs.lookup(name).name


def _chunks(file: BinaryIO) -> Iterator[bytes]:
    file.seek(0)
    return iter(lambda: file.read(CHUNK), b"")


def _first_invalid_line(file: BinaryIO, encoding: str) -> int | None:
    decoder = codecs.getincrementaldecoder(encoding)()
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    line = 1
    try:
        for chunk in _chunks(file):
            state = decoder.getstate()
            try:
                line += newlines.decode(decoder.decode(chunk)).count("\n")
            except UnicodeError:
                decoder.setstate(state)
                for byte in chunk:  # This raises the error again, on the exact line.
                    line += newlines.decode(decoder.decode(bytes([byte]))).count("\n")
        decoder.decode(b"", final=True)
    except UnicodeError:
        return line + newlines.decode("", final=True).count("\n")
    return None


def _looks_western(file: BinaryIO) -> bool:
    """Return whether the file is plausible Windows-1252 and has no UTF-8 mixed in."""
    overlap = b""
    for chunk in _chunks(file):
        data = overlap + chunk
        if not data.isascii() and (_UTF8_SEQUENCE.search(data) or _NOT_WESTERN.search(data)):
            return False
        overlap = data[-3:]
    return True


def _first_non_ascii_word(file: BinaryIO) -> str:
    chunk = next(chunk for chunk in _chunks(file) if not chunk.isascii())
    return next(_WORD.finditer(chunk.decode("cp1252")))[0]
