"""Tests that the fast paths for common rows give the same results as the general code."""

import io
import json
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from typing import Any

import pytest

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol.files import HEAD, HIDDEN
from shardkv.protocol.redis_segments import NODE, TREE_HEAD
from shardkv.transfer.formats import csv_escapes, native, source
from shardkv.transfer.formats.omissions import is_plain
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile
from shardkv.transfer.formats.writers import CsvWriter, JsonLinesWriter
from shardkv.util.text import text_fields

PIECES = [bytes([byte]) for byte in b"a1 \t\r\n\0\x7f\"',;=+-@\\\xff"] + ["é".encode(), b""]
TEXTS = [a + b + c for a, b, c in product(PIECES, PIECES, [b"", b"=", b"x"])]


def rows() -> Iterator[tuple[bytes, bytes]]:
    for text in TEXTS:
        yield from ((text or b"k", b"v"), (b"k", text), (b"1", text))


def test_csv_rows_are_written_as_by_the_general_code(monkeypatch: pytest.MonkeyPatch) -> None:
    fast = [CsvWriter().row(*row, None) for row in rows()]
    monkeypatch.setattr(csv_escapes, "is_harmless", lambda cell: None)

    assert fast == [CsvWriter().row(*row, None) for row in rows()]


def test_json_rows_are_written_as_by_the_standard_library() -> None:
    for (key, value), ttl in product(rows(), (None, 0.001, 1e6 / 3)):
        fields: dict[str, Any] = text_fields("key", key) | text_fields("value", value)
        record = fields if ttl is None else fields | {"ttl": ttl}

        assert JsonLinesWriter().row(key, value, ttl) == compact(record)


@pytest.mark.parametrize("version", [3, True, 3.0, "3", None])
def test_the_canonical_line_is_that_of_the_standard_library(version: object) -> None:
    for text in ("", 'é"\\\n\ud800', 7, None):
        fields = {"key": "k", "value": text, "version": version}

        assert native.canonical_line(fields) == compact(fields)
        assert native.canonical_line(dict(reversed(fields.items()))) == compact(fields)


def compact(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


def outcome(read: Callable[[], object]) -> object:
    try:
        return read()
    except MalformedFile as error:
        return str(error)


def read_json(text: str, prefix: bytes = b"", **options: Any) -> object:
    file = io.BytesIO(text.encode())
    return [*source.Source(file, "rows.jsonl", prefix, ImportOptions(**options))]


def test_json_records_are_read_as_by_the_general_code() -> None:
    values = ['"a"', '""', '"\\ud800"', '"\\u00e9\\n"', "1.50", "-0", "null", "NaN", "[1]", "{}"]
    for key, value in product(values, values):
        read = partial(read_json, f'{{"key": {key},"value":{value}}}')

        assert outcome(read) == outcome(partial(read, key_field="key"))


def test_the_prefix_counts_toward_the_length_of_a_plain_key() -> None:
    record = json.dumps({"key": "k" * (KEY_BYTES_MAX - 1), "value": "v"})

    read_json(record, b"p")
    with pytest.raises(MalformedFile, match="with the prefix"):
        read_json(record, b"pp")


def test_rows_that_a_feature_may_own_are_not_plain() -> None:
    assert is_plain(b"{user}/1", b"\xc1\xff")
    assert not any(is_plain(b"k", value) for value in (HEAD, TREE_HEAD, NODE))
    assert not any(is_plain(key, b"") for key in (HIDDEN + b"x", b"{a}/list/" + b"0" * 16))
