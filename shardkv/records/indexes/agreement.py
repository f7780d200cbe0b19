"""Checks that an index agrees with what a view decodes.

**Invariant: a query returns what a Python filter over the decoded records returns, or raises.**

- **A1.** An index has a definition of each field, which is derived from the model
  (`records/fields.py`). Shards reject a write whose term they cannot derive by it.
- **A2.** A write through a model reads back equal (`records/comparison.py`), so its stored terms
  are those of its decoded form, whatever validators the model has.
- **A3.** A build stops at an older record that A1 would reject. If the model has validators, it
  also compares both terms of every record, and the catalog then lists the validators as a
  *reader*. A model with other validators repeats the comparison.
- **A4.** A query uses an index with other definitions only if it cannot miss a record (`plans.py`),
  and checks each record that it returns unless the definitions alone decide how it reads.
- **A5.** A query raises if the index has entries that Python could not compare with its bounds, or
  whose order depends on a hash. A separate listing checks this, outside any transaction. It may
  miss a concurrent write, but the records that the query does return are still comparable.

A shard cannot run a validator. If another program later writes a value of the right kind that a
validator changes, A4 reports the record under its stored value, but a query misses it under the
changed one.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from shardkv.client.indexes.catalogs import IndexClient, list_rows
from shardkv.errors import DecodeError, NoIndex, NotIndexable
from shardkv.protocol.index_advice import create_call, describe_index
from shardkv.protocol.index_fields import split_terms
from shardkv.protocol.index_terms import parse
from shardkv.protocol.indexes import Index
from shardkv.protocol.internal_keys import form_of
from shardkv.records.indexes.plans import Plan
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.records.fields import ViewField
    from shardkv.records.schema import Schema


async def verify_records(
    client: IndexClient,
    schema: "Schema[Any]",
    index: Index,
    fields: Sequence["ViewField"],
    timeout: float | None,
) -> None:
    """Raise `NotIndexable` unless all records have the terms of their decoded forms (A3)."""
    async for key, _, value in list_rows(client, index.prefix, timeout, values=True):
        if form_of(key) or value is None:
            continue
        if (reason := index.rejection_of(value, document := parse(value))) is not None:
            raise NotIndexable(key, reason, is_stored=True)
        if document is None:
            continue
        try:
            record = schema.decode(key, value)
        except DecodeError:
            continue  # A query that finds it raises this error.
        terms = index.terms_in(index.entries(key, document, b"")[0])
        check_record(schema, index, fields, terms, key, value, record)


def check_record(
    schema: "Schema[Any]",
    index: Index,
    fields: Sequence["ViewField"],
    terms: bytes,
    key: bytes,
    value: bytes,
    record: object,
) -> None:
    """Raise `NotIndexable` unless a decoded record has the terms that start its entry."""
    definitions = index.definitions or [field.definition for field in fields]
    for field, definition, term in zip(fields, definitions, split_terms(terms), strict=False):
        # The entry of a list has only one of its terms.
        stored = definition.term_in(parse(value) or {}) if definition.is_list else term
        if schema.term_of(field, definition.kind, value, record) != stored:
            reason = f"its {quoted(field.name)} is not stored as this view reads it"
            raise NotIndexable(key, reason, is_stored=True)


def is_verified(client: IndexClient, schema: "Schema[Any]", plan: Plan) -> bool:
    """Return whether the records of a plan's index are known to agree with a view."""
    return plan.chosen.has_reader(schema.reader) or _key(schema, plan) in client.verified_indexes


async def verify_plan(
    client: IndexClient, schema: "Schema[Any]", plan: Plan, timeout: float | None
) -> None:
    """Compare the records with a view that `create_index` has not seen, or raise `NoIndex`."""
    index = plan.chosen
    try:
        await verify_records(client, schema, index, plan.fields, timeout)
    except NotIndexable as error:
        names = index.prefix, index.fields, index.is_unique
        raise NoIndex(
            f"{describe_index(*names)} does not agree with the record {quoted(error.key)}, because "
            f"{error.reason}; rebuild it with "
            f"{create_call(*names, index.folded, schema.model_name)}"
        ) from None
    client.verified_indexes.add(_key(schema, plan))


def _key(schema: "Schema[Any]", plan: Plan) -> object:
    return plan.chosen.head, schema.reader, tuple([field.definition for field in plan.fields])
