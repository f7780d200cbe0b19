"""Selects the rows of the new store, and lists the keys that are left out.

A file or a large Redis collection is copied whole or not at all. If a chunk or a segment is lost,
the key that holds the head is left out. The remaining parts are then ordinary garbage, which the
usual collectors delete. The rows of indexes are never copied (`indexes.py`).
"""

from collections import ChainMap
from collections.abc import Iterator, Mapping
from typing import Final, TextIO

from raft.ports import Rows
from shardctrler.types import ShardId
from shardkv.cluster.backup.settling import GENERATION
from shardkv.common.routing import SlotRouting
from shardkv.errors import FileDamaged
from shardkv.group.statemachine import rows as layout
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES
from shardkv.protocol import files
from shardkv.protocol.indexes import Index, prefix_of
from shardkv.protocol.redis_collections import CollectionSurvey, parse_head
from shardkv.protocol.redis_segments import LEGACY_HEAD, TREE_HEAD, segment_key
from shardkv.rescue import rows as salvaged
from shardkv.rescue.indexes import find_indexes, unbuilt_rows
from shardkv.rescue.metadata import report_lost_idempotency_records
from shardkv.rescue.report import LostKey, Reason, Report
from shardkv.rescue.rows import kind_of, placeholder_in
from shardkv.rescue.shards import RescuedShard

_HEADS: Final = (files.HEAD, TREE_HEAD, LEGACY_HEAD)
_OMITTED_KINDS: Final = (
    layout.SESSIONS, salvaged.SESSION_OWNERS, salvaged.BATCH_RESULTS, salvaged.COMMIT_RECORDS,
    layout.IDLE_NOTES,
)  # fmt: skip
"""The new store has a new cluster ID, so no client can continue a session or a transaction."""
_MORE_REVIVED: Final = (
    "a release before 0.9.0 has revived deleted keys in this store. Those whose values are still "
    "readable cannot be recognized, and were copied; see docs/upgrading.md"
)


class Contents:
    """The rows of settled shards.

    Args:
        lost_keys: Receives a line for each key that is left out or may be outdated.
        keeps_uncertain: Whether to copy values that are readable but may be outdated.
    """

    def __init__(
        self,
        shards: Mapping[ShardId, RescuedShard],
        nshards: int,
        report: Report,
        lost_keys: TextIO,
        *,
        keeps_uncertain: bool,
    ) -> None:
        self.indexes: list[Index] = []
        self._shards = shards
        self._routing = SlotRouting(nshards)
        self._report = report
        self._lost_keys = lost_keys
        self._keeps_uncertain = keeps_uncertain

    def rows(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of all shards in order, under the generation `GENERATION`."""
        for shard in self._shards.values():
            rows, old = shard.replay.rows, shard.held.prefix
            new = layout.generation_prefix(shard.id, GENERATION)
            for key, row in rows.range(old, layout.end_of_rows(old)):
                kind = kind_of(key)
                if kind == layout.DATA:
                    if copied := self._select(key[layout.DATA_KEY_BYTES :], row):
                        self._report.keys += 1
                        yield new + key[len(old) :], copied
                elif kind not in _OMITTED_KINDS:
                    yield new + key[len(old) :], row
            if any(key.startswith(old + salvaged.IDEMPOTENCY_RECORDS) for key in rows.unreadable):
                report_lost_idempotency_records(self._report)

    def add_indexes(self, rows: Rows) -> None:
        """Store the indexes without their entries, once all other rows have been copied."""
        shards, report = self._shards.values(), self._report
        unknown_catalogs = ChainMap(*[shard.replay.rows.unknown_catalogs for shard in shards])
        self.indexes = find_indexes([shard.held for shard in shards], unknown_catalogs, report)
        unbuilt = unbuilt_rows(
            self.indexes, self._routing.nshards, keeps_readers=report.is_complete
        )
        for shard, key, value in unbuilt:
            base = layout.generation_prefix(shard, GENERATION) + layout.DATA
            rows.put(base + key, layout.encode_row(1, value))

    def _select(self, key: bytes, row: bytes) -> bytes:
        """Return the row to store for a key, or b"" for none."""
        if prefix_of(key) is not None:
            return b""
        unknown = placeholder_in(row)
        if unknown is not None:
            row = unknown.older_row if self._keeps_uncertain else b""
        if row.startswith(_HEADS, ROW_OVERHEAD_BYTES):
            reason = self._check_parts(key, row[ROW_OVERHEAD_BYTES:])
            if reason is not None:
                self._list(LostKey(key, reason))
                return b""
        if unknown is not None:
            self._list(LostKey(key, unknown.reason, bool(unknown.older_row), bool(row)))
        return row

    def _list(self, lost: LostKey) -> None:
        self._report.lost_keys += 1
        if lost.reason is Reason.REVIVED and _MORE_REVIVED not in self._report.warnings:
            self._report.warnings.append(_MORE_REVIVED)
        self._lost_keys.write(lost.encode() + "\n")

    def _check_parts(self, key: bytes, head: bytes) -> Reason | None:
        """Return why a file or a collection cannot be copied, or None if it is whole."""
        is_file = files.is_head(head)
        missing = self._missing_chunk(head) if is_file else self._missing_segment(key, head)
        if missing is None:
            return None
        if self._routing(missing) not in self._shards:
            return Reason.SPANS_GROUPS
        return Reason.INCOMPLETE_FILE if is_file else Reason.INCOMPLETE_COLLECTION

    def _missing_chunk(self, value: bytes) -> bytes | None:
        try:
            head = files.decode_head(value)
        except FileDamaged:  # A client stored these bytes, and their checksum in the store is good.
            return None
        chunks = (files.chunk_key(head.id, number) for number in range(head.chunks))
        return next((chunk for chunk in chunks if self._value(chunk) is None), None)

    def _missing_segment(self, key: bytes, value: bytes) -> bytes | None:
        if (head := parse_head(value)) is None:
            return None
        if self._value(head.home) is None:
            return head.home
        survey, seen = CollectionSurvey(), set[int]()
        survey.add(key, value)
        while numbers := survey.missing(head):  # Each pass descends one level of the tree.
            for number in numbers:
                name = segment_key(head.home, number)
                if number in seen or (segment := self._value(name)) is None:
                    return name
                seen.add(number)
                survey.add(name, segment)
        return None

    def _value(self, key: bytes) -> bytes | None:
        """Return the value that the new store has for a part, which is never itself a head."""
        if (shard := self._shards.get(self._routing(key))) is None:
            return None
        row = shard.replay.rows.get(shard.held.data_prefix + key)
        if (unknown := placeholder_in(row)) is not None:
            row = unknown.older_row if self._keeps_uncertain else None
        return row[ROW_OVERHEAD_BYTES:] if row else None
