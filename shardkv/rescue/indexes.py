"""What a rescue does with indexes. It copies none of their rows, and builds them again.

A lost record would leave its entries behind, and a lost guard would let a duplicate in, so only a
new build is safe. A unique index starts it as a suspended one, so it accepts no duplicate even if
the build fails. The replay still maintains the indexes, because commands depend on them: an index
rejects some writes, and a query in a transaction checks a range of entries.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from shardctrler.types import ShardId
from shardkv.client.internals import internals_of
from shardkv.client.txn.ranges import shards_of
from shardkv.common.routing import SlotRouting
from shardkv.embedded.single_node import open_node
from shardkv.errors import DiskFull, UniqueViolation
from shardkv.group.statemachine.indexes import PARSED_ROW_BYTES_MAX
from shardkv.group.statemachine.rows import (
    CONFIG_KEY,
    DATA_KEY_BYTES,
    ROW_OVERHEAD_BYTES,
    after_prefix,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.index_advice import create_call, describe_index
from shardkv.protocol.index_fields import starts_like_an_object
from shardkv.protocol.index_terms import parse
from shardkv.protocol.indexes import (
    CATALOG,
    ENTRY,
    PROGRESS,
    Index,
    IndexState,
    decode_catalog,
    encode_catalog,
    prefix_of,
    row_head,
    shard_tags,
    with_kind,
)
from shardkv.records.indexes.builds import PrefixIndexes
from shardkv.rescue.accesses import Access
from shardkv.rescue.report import Report
from shardkv.rescue.rows import SalvagedRows, placeholder_in
from shardkv.util.text import quoted

BUILD_STEP_SECONDS: Final = 600.0
"""The timeout of each request of a build, which a slow disk must not reach."""
_BUILDING: Final = IndexState.BUILDING


class IndexDoubts:
    """Decides whether the outcome of a logged command depends on an unknown row of an index."""

    def __init__(self, rows: SalvagedRows, shards: Sequence[HeldShard]) -> None:
        self._rows = rows
        self._shards = shards
        self._has_unique: dict[bytes, bool] = {}
        """Each indexed prefix so far, and whether it may have had a unique index."""
        self._seen: dict[bytes, Index] = {}
        """Each index so far, by its head."""
        self._unseen: set[bytes] = set()
        """The prefixes that may have had other indexes than those."""
        self._is_level_unknown = CONFIG_KEY in rows.unreadable or bool(
            rows.gaps_in(CONFIG_KEY, CONFIG_KEY + b"\0")
        )
        for held in shards:
            self._find_lost_catalogs(held)
        self.refresh()

    def _find_lost_catalogs(self, held: HeldShard) -> None:
        """Note the prefixes that still have entries, although no row of their catalog remains."""
        base = held.data_prefix
        lo, hi = base + ENTRY, after_prefix(base + ENTRY)
        while found := next(self._rows.stored_rows(lo, hi), None):
            prefix = prefix_of(found[0][DATA_KEY_BYTES:])
            if prefix is not None and self._is_catalog_unknown(held, prefix):
                self._rows.unknown_catalogs.setdefault(prefix, b"")
            lo = after_prefix(found[0] if prefix is None else base + row_head(ENTRY, prefix))

    def refresh(self) -> None:
        """Note the catalogs that the shards have loaded, and those that they could not load."""
        for held in self._shards:
            self._seen.update(held.indexes.by_head)
            for index in held.indexes.by_head.values():
                earlier = self._has_unique.get(index.prefix, False)
                self._has_unique[index.prefix] = earlier or index.is_unique
        self._unseen.update(self._rows.unknown_catalogs.keys() - self._has_unique.keys())
        for prefix in self._rows.unknown_catalogs:
            self._has_unique.setdefault(prefix, True)

    def note_unknown_write(self, key: bytes) -> None:
        if key.startswith(CATALOG) and (prefix := prefix_of(key)) is not None:
            self._has_unique[prefix] = True
            self._unseen.add(prefix)

    def has_unknown_entries(self, shard: ShardId) -> bool:
        """Return whether a placeholder may have kept the replay from maintaining an entry."""
        return shard in self._rows.shards_with_placeholders

    def is_undecidable(self, access: Access, verified: Sequence[bytes]) -> bool:
        """Return whether an index may or may not have rejected a write (U1, I9)."""
        if not access.is_write or access.is_delete or not self._has_unique:
            return False
        held, key = self._shards[access.shard], access.key
        if (prefix := prefix_of(key)) is not None:  # A guard needs its index in the catalog.
            return self._is_catalog_unknown(held, prefix)
        if self._may_be_misfit(held, key, access.value):
            return True
        for prefix, has_unique in self._has_unique.items():
            if has_unique and key.startswith(prefix):
                is_verified = any(head.startswith(row_head(ENTRY, prefix)) for head in verified)
                if not is_verified and self._is_catalog_unknown(held, prefix):
                    return True
        return any(
            index.head not in verified and self._is_entry_unknown(held, index, key)
            for index in held.indexes.covering(key)
            if index in held.indexes.unique
        )

    def _may_be_misfit(self, held: HeldShard, key: bytes, value: bytes | None) -> bool:
        """Return whether a shard may have rejected a value, by a catalog or level that is lost."""
        if value is not None and not starts_like_an_object(value):
            return False
        doubtful = {
            prefix
            for prefix in self._has_unique
            if key.startswith(prefix)
            and (self._is_level_unknown or self._is_catalog_unknown(held, prefix))
        }
        if value is None or not doubtful.isdisjoint(self._unseen):
            return bool(doubtful)
        indexes = [index for index in self._seen.values() if index.prefix in doubtful]
        return any(index.rejection_of(value, parse(value)) for index in indexes)

    def _is_catalog_unknown(self, held: HeldShard, prefix: bytes) -> bool:
        key = row_head(CATALOG, prefix) + shard_tags(len(self._shards))[held.id]
        return placeholder_in(self._rows.get(held.data_prefix + key)) is not None

    def _is_entry_unknown(self, held: HeldShard, index: Index, key: bytes) -> bool:
        row = self._rows.get(held.data_prefix + key)
        unknown = placeholder_in(row)
        if row is not None and len(row) > PARSED_ROW_BYTES_MAX and (not unknown or unknown.version):
            # The record is current, even if it is unreadable, and its reverse row has the entry.
            reverse = index.reverse_key(key, held.indexes.tag)
            unknown = placeholder_in(self._rows.get(held.data_prefix + reverse))
        return unknown is not None


def find_indexes(
    shards: Sequence[HeldShard], unknown_catalogs: Mapping[bytes, bytes], report: Report
) -> list[Index]:
    """Return the indexes of the old store. If two have the same fields, use the ready one."""
    indexes = [index for held in shards for index in held.indexes.by_head.values()]
    for prefix in sorted(unknown_catalogs.keys() - {index.prefix for index in indexes}):
        indexes += decode_catalog(prefix, unknown_catalogs[prefix][ROW_OVERHEAD_BYTES:] or None)
        report.add_loss(
            f"the current list of the indexes of {quoted(prefix)} is lost, so the new store may "
            "lack some or have dropped ones; create the ones that your programs use"
        )
    indexes.sort(key=lambda each: (each.state is IndexState.READY, each.state is not _BUILDING))
    return [*{(each.prefix, each.fields, each.is_unique): each for each in indexes}.values()]


def unbuilt_rows(
    indexes: Sequence[Index], nshards: int, *, keeps_readers: bool
) -> Iterator[tuple[ShardId, bytes, bytes]]:
    """Yield the shard, key and value of each row of the indexes, as at the start of a build.

    Args:
        keeps_readers: Whether the records are those that were compared with the models.
    """
    for prefix in {each.prefix for each in indexes}:
        catalog = [_unbuilt(each, keeps_readers) for each in indexes if each.prefix == prefix]
        for shard in shards_of(prefix, SlotRouting(nshards), nshards):
            tag = shard_tags(nshards)[shard]
            yield shard, row_head(CATALOG, prefix) + tag, encode_catalog(catalog)
            for index in catalog:
                yield shard, with_kind(PROGRESS, index.head) + tag, b""


def _unbuilt(old: Index, keeps_readers: bool) -> Index:
    state = IndexState.SUSPENDED if old.is_unique and old.state is not _BUILDING else _BUILDING
    readers = old.readers if keeps_readers else ()
    return Index(old.prefix, old.id, old.fields, old.is_unique, state, old.definitions, readers)


async def build_indexes(store: Path, indexes: Sequence[Index], report: Report) -> None:
    """Build the indexes of a new store, except those whose first build had not finished."""
    if not (wanted := [index for index in indexes if index.state is not _BUILDING]):
        return
    async with open_node(store, timeout=BUILD_STEP_SECONDS) as node:
        for index in wanted:
            builds = PrefixIndexes(internals_of(node.store), index.prefix)
            try:
                if await builds.finish_build(index.id):
                    continue
                problem = "a rescued record does not fit it"
            except (UniqueViolation, DiskFull) as error:
                problem = str(error)
            names = index.prefix, index.fields, index.is_unique
            report.add_loss(
                f"{describe_index(*names)} answers no queries until you correct this and call "
                f"{create_call(*names, index.folded)}: {problem}"
            )
