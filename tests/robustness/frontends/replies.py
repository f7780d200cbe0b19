"""Translates keys, values and files between the product and the model."""

import csv
import io
import json
import re
from base64 import b64decode
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.robustness.model import DELETION, ENCODED, FILE
from tests.robustness.redis_model import RESERVED
from tests.robustness.steps import BYSTANDERS

SIBLING: Final = re.compile(r".*\{.*/copy/[0-9a-f]{16,}", re.DOTALL)


class Versioned(NamedTuple):
    result: Any
    version: int


def encode(text: str) -> bytes:
    return text.encode("latin-1")


def bounds(start: str, end: str | None) -> dict[str, bytes | None]:
    return {"start": encode(start), "end": None if end is None else encode(end)}


def decode(key: str, data: bytes | None) -> str | None:
    if data is None:
        return None
    if data.startswith(b"\xffshardkv file") and not key.endswith(tuple(BYSTANDERS)):
        return FILE
    is_collection = data.startswith(b"\xc1redis1") and not key.endswith(tuple(BYSTANDERS))
    return ENCODED if is_collection else data.decode("latin-1")


def visible(keys: Iterable[bytes]) -> list[str]:
    """Return the listed keys without siblings, which the model keeps apart."""
    names = [key.decode("latin-1") for key in keys]
    return sorted(name for name in names if not SIBLING.fullmatch(name))


def visible_rows(rows: Iterable[tuple[bytes, bytes]]) -> list[tuple[str, str | None]]:
    values = dict(rows := list(rows))
    return [(key, decode(key, values[encode(key)])) for key in visible(key for key, _ in rows)]


def sibling_values(key: str, siblings: Iterable[tuple[bytes, bool]]) -> list[Any]:
    """Return the sorted values of siblings, given each one's value and whether it is a deletion."""
    values = [DELETION if is_deletion else decode(key, value) for value, is_deletion in siblings]
    return sorted([*filter(DELETION.__ne__, values), *{DELETION}.intersection(values)])


def file_bytes(content: str) -> bytes:
    """Expand a content such as `v7*100` to its bytes: that line, repeated 100 times."""
    return encode(content + "\n") * int(content.partition("*")[2])


def file_content(data: bytes) -> str:
    content = data.partition(b"\n")[0].decode("latin-1")
    is_whole = re.fullmatch(r"\w+\*\d+", content) and file_bytes(content) == data
    return content if is_whole else f"{len(data)} other bytes"


def exported_keys(path: Path, format: str) -> list[str]:
    """Return the keys in an exported file, read without the product's code."""
    text = path.read_bytes().decode("utf-8-sig")
    if format == "json":
        return visible(map(str.encode, json.loads(text)))
    if format == "csv":
        cells = [row["key"] for row in csv.DictReader(io.StringIO(text, newline=""))]
        keys = visible({*map(_unescape, cells)})
    else:
        records = map(json.loads, text.encode().splitlines())
        keys = visible(
            {json_bytes(each, "key") or json_bytes(each, "file") for each in records} - {b""}
        )
    # The file also holds the segments of its collections.
    return [key for key in keys if key in BYSTANDERS or not RESERVED.fullmatch(key)]


def _unescape(cell: str) -> bytes:
    if cell.startswith("base64:"):
        return b64decode(cell.removeprefix("base64:"))
    return (re.sub(r"(^|[;\t\r\n])'", r"\1", cell) if cell.startswith("'") else cell).encode()


def json_bytes(fields: dict[str, Any], name: str) -> bytes:
    return fields[name].encode() if name in fields else b64decode(fields.get(f"{name}_base64", ""))
