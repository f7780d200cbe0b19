"""The storage format of hinted writes in a node's WAL database.

Each key has one row, which consists of a CRC-32 and a msgpack array:

    format 2   [2, head, sibling ID, [session, seq] or nil, later or nil, since]
               where a write is [value or nil, [version, horizon], [writer, counter], is plain]
    format 1   [1, value or nil, version, sibling ID, [session, seq] or nil, [later] or [], since]

Version 0.3.0 wrote format 1. Such a row is converted when it is read.
"""

from collections.abc import Iterator
from typing import Any, Final
from zlib import crc32

import msgpack

from raft.disk.records import APPLICATION, UPGRADE_ADVICE
from raft.errors import DataUnusable
from raft.ports import Reader
from shardkv.node.hinted_handoff.writes import DedupId, Hint, KeyHints
from shardkv.protocol.commands import NO_BASE, BaseVersion, WriteStamp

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
    if format_ == 1:
        return _decode_format_1(fields)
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


def _decode_format_1(fields: list[Any]) -> KeyHints:
    value, version, sibling, number, later, since_ms = fields
    if sibling and (version or value is None):
        # This row updates a sibling in place, which format 2 does not do. The key's base was not
        # stored, so the write conflicts again and becomes another sibling.
        return KeyHints(head=Hint(later[0] if later else value, NO_BASE), since_ms=since_ms)
    # A plain write is the command that 0.3.0 sent, so the group recognizes its ID.
    head = Hint(value, BaseVersion(version), is_plain=not sibling)
    return KeyHints(
        head=head,
        sibling=sibling,
        dedup_id=number and DedupId(*number),
        later=head._replace(value=later[0]) if later else None,
        since_ms=since_ms,
    )
