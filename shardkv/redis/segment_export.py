"""Adds the segments of large collections to an export.

The keys of the segments do not start with the collection's key, and writers replace segments while
an export runs. A plain listing would therefore give a head without the segments that it refers to.
"""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from shardkv.client.interchange.redis_segments import parse_head
from shardkv.errors import Unavailable
from shardkv.protocol.files import is_head
from shardkv.protocol.lists import ListEntry
from shardkv.protocol.redis_segments import segment_key
from shardkv.redis.data.values import decode_value
from shardkv.redis.segment_gc import Branches, reachable_segments
from shardkv.redis.store_client import ExportSource, RowToExport, internals_of
from shardkv.util.text import quoted

ATTEMPTS: Final = 100
"""How often a head is reread because writers have replaced some of its segments."""
READ_AT_ONCE: Final = 32


class SegmentExporter:
    """Completes the listed rows of one export.

    Attributes:
        damaged: The number of collections that were left out because their segments are missing.
    """

    def __init__(self, kv: ExportSource) -> None:
        self._kv = kv
        self.damaged = 0

    async def complete(self, row: ListEntry, ttl: float | None) -> AsyncIterator[RowToExport]:
        """Yield the rows to export in place of one that `ExportFilter` has admitted.

        A head is preceded by its home and all of its segments. It may be newer than the listed one,
        and then has the TTL that was read together with it.

        Raises:
            Unavailable: The collection changed faster than it could be read.
        """
        branches: dict[bytes, Branches] = {}
        exported: set[bytes] = set()
        for _ in range(ATTEMPTS):
            if row.value is None or parse_head(row.value) is None:
                break
            value = decode_value(row.value)
            if value.owner != row.key:  # The head is malformed, or was copied from another key.
                self.damaged += 1
                return
            known = branches.setdefault(value.home, {})
            numbers = await reachable_segments(internals_of(self._kv), value, known)
            names = {segment_key(value.home, number) for number in numbers or ()}
            async for segment in self._read(sorted(names - exported)):
                exported.add(segment.key)
                yield RowToExport(segment, None)
            if numbers is not None and names <= exported:
                yield RowToExport(ListEntry(value.home, row.version, row.key), None)
                break
            data, version, ttl = await self._kv.get_with_ttl(row.key)
            if data is None:
                return
            if version == row.version:
                self.damaged += 1
                return
            row = ListEntry(row.key, version, data)
        else:
            raise Unavailable(
                f"could not export the Redis collection {quoted(row.key)} because it kept "
                "changing; pause its writers, or use `shardkv backup`"
            )
        yield RowToExport(row, ttl)

    async def _read(self, names: list[bytes]) -> AsyncIterator[ListEntry]:
        """Yield those of the segments that still exist."""
        for at in range(0, len(names), READ_AT_ONCE):
            some = names[at : at + READ_AT_ONCE]
            rows = await asyncio.gather(*map(internals_of(self._kv).read_row, some))
            for name, (data, version) in zip(some, rows, strict=True):
                if data is not None and not is_head(data):
                    yield ListEntry(name, version, data)
