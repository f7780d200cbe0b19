"""The storage format of hinted writes in a node's WAL database.

Each key has one row, which consists of a CRC-32 and a msgpack array:

    [2, head, sibling ID, [session, seq] or nil, later or nil, since]

The first element is the format. A write is
[value or nil, [version, horizon], [writer, counter], is plain].
"""

from collections.abc import Iterator
from typing import Any, Final
from zlib import crc32

import msgpack

from raft.disk.records import APPLICATION, UPGRADE_ADVICE
from raft.errors import DataUnusable
from raft.ports import Reader
from shardkv.node.hinted_handoff.writes import DedupId, Hint, KeyHints
from shardkv.protocol.commands import BaseVersion, WriteStamp

_FORMAT: Final = 2
_CRC_BYTES: Final = 4


def load_hints(disk: Reader) -> Iterator[tuple[bytes, KeyHints | None]]:
    """Yield each key that has hinted writes on a disk, with its queue (None if corrupt)."""
    for row_key, row in disk.range(APPLICATION, bytes([APPLICATION[0] + 1])):
        yield row_key[len(APPLICATION) :], decode_hints(row)


def encode_hints(hints: KeyHints) -> bytes:
    fields = (_FORMAT, hints.head, hints.sibling, hints.dedup_id, hints.later, hints.since_ms)
    body: bytes = msgpack.packb(fields)
    return crc32(body).to_bytes(_CRC_BYTES) + body


def decode_hints(row: bytes) -> KeyHints | None:
    """Return the queue in a row, or None if the row is corrupt.

    Raises:
        DataUnusable: A newer version wrote the row.
    """
    body = row[_CRC_BYTES:]
    if not body or crc32(body) != int.from_bytes(row[:_CRC_BYTES]):
        return None
    format_, *fields = msgpack.unpackb(body)
    if format_ != _FORMAT:
        raise DataUnusable(f"hinted writes of format {format_} are too new. {UPGRADE_ADVICE}")
    head, sibling, number, later, since_ms = fields
    return KeyHints(
        head=_decode_hint(head),
        sibling=sibling,
        dedup_id=number and DedupId(*number),
        later=later and _decode_hint(later),
        since_ms=since_ms,
    )


def _decode_hint(fields: list[Any]) -> Hint:
    value, base, stamp, is_plain = fields
    return Hint(value, BaseVersion(*base), WriteStamp(*stamp), is_plain)
