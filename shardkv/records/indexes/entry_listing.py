"""A query within a transaction, which is a checked listing of entries. This performs no I/O.

The labels refer to the rules in `statemachine/indexes.py`.
"""

from collections.abc import Mapping

from shardkv.client.indexes.catalogs import Catalog
from shardkv.client.selection import select
from shardkv.client.txn.ranges import RangeListing, RangeRead
from shardkv.client.txn.read_write_set import Attempt
from shardkv.common.types import Row
from shardkv.errors import NotIndexable
from shardkv.protocol.index_terms import parse
from shardkv.protocol.indexes import join_record, split_record
from shardkv.protocol.internal_keys import form_of
from shardkv.protocol.lists import ListEntry
from shardkv.records.indexes.plans import Plan

_ANY_TAG = b"{}"
"""An entry of the transaction's own write is never sent, and its tag does not affect its order."""


class EntryListing(RangeListing):
    """The entries that a query would find if the transaction's writes were already applied."""

    def __init__(
        self, plan: Plan, limit: int | None, written: Mapping[bytes, bytes | None]
    ) -> None:
        index = plan.chosen
        self._records = {key for key in written if key.startswith(index.prefix)}
        own: dict[bytes, bytes | None] = {}
        for key in self._records:
            value = written[key]
            if value is None or form_of(key):
                continue
            if reason := index.rejection_of(value, document := parse(value)):
                raise NotIndexable(key, reason)  # as the commit would
            if document is not None:
                own[index.entry(key, document, _ANY_TAG)] = join_record(key, value)
        plan.unsent.extend(own)
        for objection in plan.objections:
            plan.check_unsent(objection)
        selection = select(plan.prefix, plan.start, plan.end)
        read = RangeRead(selection.scope, selection.bounds.start, selection.bounds.end)
        super().__init__(read, plan.reverse, limit, own)

    def add(self, row: ListEntry) -> None:
        if self._records and split_record(row.value or b"")[0] in self._records:
            self._written[row.key] = None  # The transaction has overwritten its record.
        super().add(row)


def record_query(attempt: Attempt, catalog: Catalog, entries: list[ListEntry]) -> None:
    """Record what else a finished listing of entries has read."""
    earlier = attempt.rows.get(catalog.key)
    if earlier is None or catalog.row.version < earlier.version:
        attempt.rows[catalog.key] = catalog.row  # I7
    for _, version, joined in entries:
        if version:
            key, value = split_record(joined or b"")
            attempt.add_listed(key, Row(value, version))  # I4
