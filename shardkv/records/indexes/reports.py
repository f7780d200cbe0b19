"""Finds the indexes of many prefixes, and measures them, for `shardkv indexes` and `shardkv du`.

A shard has at most `INDEXES_MAX` indexes, so a listing of all catalogs is small. The sizes come
from the size scan (`shardkv/client/usage.py`), which sends no rows.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from shardkv.client.indexes.catalogs import IndexClient, catalog_keys, list_rows
from shardkv.client.usage import SizeScan
from shardkv.common.limits import INDEX_PREFIX_BYTES_MAX
from shardkv.protocol.indexes import (
    CATALOG,
    ENTRY,
    GUARD,
    ID_BYTES,
    PROGRESS,
    REVERSE,
    head_of,
    prefix_of,
    rows_under,
    with_kind,
)
from shardkv.protocol.usage import ScanOptions
from shardkv.records.indexes.builds import PrefixIndexes

DROPPING: Final = "dropping"
"""The state of an index that is no longer in the catalog, but whose rows are not all deleted."""


class IndexReport(NamedTuple):
    """An index of any prefix.

    Attributes:
        fields: The indexed fields. They are unknown, and thus empty, in the state `DROPPING`.
        state: An `IndexState`, or `DROPPING`.
        shards: The number of shards that can have its records.
        shards_left: The number of those in which its build or cleanup is unfinished.
        folded: The fields that ignore case.
        size: The bytes in the keys and values of all of its rows, for one replica.
    """

    prefix: bytes
    id: bytes
    fields: tuple[str, ...]
    unique: bool
    state: str
    shards: int
    shards_left: int
    folded: tuple[str, ...] = ()
    entries: int = 0
    size: int = 0


async def find_indexes(client: IndexClient, start: bytes) -> dict[bytes, IndexReport]:
    """Return the indexes of all prefixes that begin with `start`, by head and without sizes."""
    if len(start) > INDEX_PREFIX_BYTES_MAX:
        return {}
    prefixes = {prefix_of(key) for key in await _keys(client, rows_under(CATALOG, start))}
    progress = await _keys(client, rows_under(PROGRESS, start))
    unfinished = Counter([head for key in progress if (head := head_of(key)) is not None])
    prefixes.update(map(prefix_of, unfinished))
    found: dict[bytes, IndexReport] = {}
    for prefix in sorted(filter(None, prefixes)):
        shards = len(await catalog_keys(client, prefix, None))
        for index in await PrefixIndexes(client, prefix).read():
            found[index.head] = IndexReport(
                prefix, index.id, index.fields, index.is_unique, index.state.value,
                shards, unfinished[index.head], index.folded,
            )  # fmt: skip
        for head, left in unfinished.items():
            if head not in found and prefix_of(head) == prefix:
                id_ = head[-ID_BYTES:]
                found[head] = IndexReport(prefix, id_, (), False, DROPPING, shards, left)
    return found


async def measure_indexes(
    client: IndexClient, starts: Iterable[bytes], progress: Callable[[int], object]
) -> list[IndexReport]:
    """Return the indexes of all prefixes that begin with one of `starts`, with their sizes.

    Args:
        progress: Called with the number of rows that have been scanned so far.
    """
    found: dict[bytes, IndexReport] = {}
    for start in sorted(starts):
        found |= await find_indexes(client, start)
    engine, scanned = client.engine, 0

    def advance(rows: int) -> None:
        progress(scanned + rows)

    for head, report in found.items():
        entries = size = 0
        for kind in (ENTRY, GUARD, REVERSE):
            options = ScanOptions(with_kind(kind, head), b"/", depth=0, limit=0)
            usage = await SizeScan(
                engine.network, options, engine.resolve_timeout(None), advance
            ).run()
            entries += usage.keys if kind == ENTRY else 0
            size, scanned = size + usage.size, scanned + usage.keys
        found[head] = report._replace(entries=entries, size=size)
    return [*found.values()]


async def _keys(client: IndexClient, prefix: bytes) -> list[bytes]:
    return [row.key async for row in list_rows(client, prefix, None, values=False)]
