"""Turns the conditions of a query into a range of one index's entries. This performs no I/O.

A query within a transaction is a checked listing of those entries (`EntryListing`). Labels such as
I7 refer to the rules in `statemachine/indexes.py`.
"""

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from shardkv.client.indexes.catalogs import Catalog
from shardkv.client.selection import select
from shardkv.client.txn.ranges import RangeListing, RangeRead
from shardkv.client.txn.read_write_set import Attempt
from shardkv.common.types import Row
from shardkv.errors import InvalidArgument, NoIndex, NotIndexable
from shardkv.protocol.index_fields import DESCRIPTIONS, MISFIT, Kind, term_for
from shardkv.protocol.index_terms import (
    END,
    FALSE,
    NULL,
    NUMBER,
    TEXT,
    TEXT_BYTES_MAX,
    before_hash,
    escape,
    parse,
)
from shardkv.protocol.indexes import Index, IndexState, join_record, split_record
from shardkv.protocol.internal_keys import form_of
from shardkv.protocol.lists import ListEntry
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.records.fields import ViewField
    from shardkv.records.schema import Schema

OPERATORS: Final = ("gt", "gte", "lt", "lte", "startswith")
_COMPARISONS: Final = f"the comparisons are {', '.join(f'__{each}' for each in OPERATORS)}"
_FOREIGN_OPERATORS: Final = frozenset(
    {"eq", "ne", "not", "ge", "le", "in", "nin", "between", "range", "isnull", "exists"}
    | {"exact", "iexact", "contains", "icontains", "istartswith", "endswith", "like", "regex"}
)
"""Operators of other libraries. In plain JSON, they look like the names of nested fields."""
_INCOMPARABLE: Final[Mapping[Kind, str]] = {
    Kind.ANY: "text with a number",
    Kind.DATETIME: "a naive time with an aware one",
    Kind.TIME: "a naive time with an aware one",
}
"""The kinds that have terms of both `NUMBER` and `TEXT`, which Python cannot compare."""
_UNUSABLE: Final[Mapping[IndexState, str]] = {
    IndexState.BUILDING: "its index is still being built",
    IndexState.ENFORCED: "its index is still being built",
    IndexState.SUSPENDED: "its index must be rebuilt after a loss of writes",
    IndexState.RECHECKING: "its index must be rebuilt after a loss of writes",
    IndexState.READY: "its index was created for a model that reads these fields differently",
}
_ANY_TAG = b"{}"
"""An entry of the transaction's own write is never sent, and its tag does not affect its order."""


class Conditions(NamedTuple):
    """What a query asks for.

    Attributes:
        fields: Every field that it names, by stored name.
        equal: The JSON value that each of some fields must have.
        ordered: The field that has a range or decides the order, if any.
        bounds: The operators and JSON values that limit that field.
        is_sorted: Whether `order_by` has asked for the order of that field.
    """

    fields: Mapping[str, "ViewField"]
    equal: Mapping[str, object]
    ordered: str | None = None
    bounds: tuple[tuple[str, object], ...] = ()
    is_sorted: bool = False
    reverse: bool = False

    def ordered_by(self, schema: "Schema[Any]", order: object) -> "Conditions":
        """Apply the argument of `order_by`."""
        if type(order) is not str or not order.removeprefix("-"):
            raise InvalidArgument(f'order_by takes a field, such as "age" or "-age", not {order!r}')
        field = schema.field(order.removeprefix("-"))
        changed = self._replace(reverse=order.startswith("-"))
        if field.name in self.equal:
            return changed
        return changed._with_ordered(field)._replace(is_sorted=True)

    def _with_ordered(self, field: "ViewField") -> "Conditions":
        if self.ordered not in (None, field.name):
            raise InvalidArgument(
                f"only one field can have a range or decide the order, but {quoted(self.ordered)} "
                f"and {quoted(field.name)} do"
            )
        if not field.values.has_order:
            raise InvalidArgument(
                f"{quoted(field.name)} can only be compared for equality, because Python does not "
                "order its values like their stored form"
            )
        return self._replace(fields={**self.fields, field.name: field}, ordered=field.name)

    def _within(self, field: "ViewField", operator: str, value: object) -> "Conditions":
        if field.name in self.equal:
            raise InvalidArgument(f"{quoted(field.name)} cannot have both a value and a range")
        if value is None:
            raise InvalidArgument(
                f"{operator} cannot compare with None; use field=None to find nulls"
            )
        changed = self._with_ordered(field)
        bound = value if operator == "startswith" else field.values.to_json(value, is_bound=True)
        return changed._replace(bounds=(*self.bounds, (operator, bound)))


def to_conditions(schema: "Schema[Any]", given: Mapping[str, object]) -> Conditions:
    """Validate the arguments of `where`."""
    fields: dict[str, ViewField] = {}
    equal: dict[str, object] = {}
    comparisons: list[tuple[ViewField, str, object]] = []
    for name, value in given.items():
        path, _, operator = name.rpartition("__")
        if path and operator in OPERATORS:
            comparisons.append((schema.field(path), operator, value))
            continue
        try:
            field = schema.field(name)
        except InvalidArgument as error:
            if not path:
                raise
            raise InvalidArgument(f"{error} ({_unknown_operator(operator)})") from None
        if field.name in equal:
            raise InvalidArgument(f"{quoted(field.name)} has two values")
        fields[field.name], equal[field.name] = field, field.values.to_json(value)
    conditions = Conditions(fields, equal)
    for comparison in comparisons:
        conditions = conditions._within(*comparison)
    return conditions


def _unknown_operator(name: str) -> str:
    return f"{quoted('__' + name)} is not an operator; {_COMPARISONS}"


class Objection(NamedTuple):
    """A range of entries that must be empty, or else the query cannot give Python's result."""

    start: bytes
    end: bytes
    reason: str
    error: type[InvalidArgument] = InvalidArgument


class Plan(NamedTuple):
    """The entries that answer a query, as the arguments of a listing.

    Attributes:
        fields: The first fields of the index, as the view reads them.
        has_own_definitions: Whether the index defines them exactly as the view would.
        is_sorted: Whether the last of these was named by `order_by`.
        is_exact: Whether all fields of the index are equal, so that no entry can move within it.
        incomparable: The entries that Python could not compare with the bounds.
        missing: In an index without definitions, the entries of records that may lack a field whose
            default matches.
        unsent: The entries of a transaction's own writes, which no listing shows.
    """

    chosen: Index
    fields: Sequence["ViewField"]
    has_own_definitions: bool
    prefix: bytes
    start: bytes | None
    end: bytes | None
    reverse: bool
    is_sorted: bool
    is_exact: bool
    incomparable: Objection | None
    missing: Sequence[Objection]
    unsent: list[bytes]

    @property
    def arguments(self) -> dict[str, Any]:
        return {"start": self.start, "end": self.end, "reverse": self.reverse, "values": True}

    @property
    def objections(self) -> Sequence[Objection]:
        """The ranges to check before the query, except one that its own listing starts with."""
        found = self.incomparable
        return [*self.missing, found] if found and found.start != self.start else self.missing

    @property
    def checks_entries(self) -> bool:
        """Whether `objections_to` may object to an entry."""
        return self.is_sorted or self.incomparable is not None

    def check_unsent(self, objection: Objection) -> None:
        """Raise `InvalidArgument` if one of a transaction's own writes is in a range."""
        if any(objection.start <= entry < objection.end for entry in self.unsent):
            raise objection.error(objection.reason)

    def objections_to(self, entry: bytes) -> Sequence[Objection]:
        """Return the ranges that must be empty for a listed entry to be in Python's order.

        Raises:
            InvalidArgument: The entry is incomparable.
        """
        if (other := self.incomparable) and other.start <= entry < other.end:
            raise InvalidArgument(other.reason)
        if not self.is_sorted:
            return ()
        term = entry[len(self.prefix) : entry.index(END, len(self.prefix))]
        field, found = self.fields[-1], []
        # Terms of the other type would follow those that a listing meets first.
        is_first = not self.incomparable and term[:1] == (TEXT if self.reverse else NUMBER)
        if is_first and (
            other := _incomparable(field.name, field.values.kind, self.prefix, term[:1])
        ):
            found.append(other)
        if (start := before_hash(term[len(TEXT) :])) is None:
            return found
        shared, whole = self.prefix + TEXT + start, self.prefix + term
        reason = (
            f"cannot order by {quoted(field.name)}, because two of its values differ "
            f"only after {TEXT_BYTES_MAX} bytes; sort the records in Python instead"
        )
        before, after = (shared + b"0", whole), (whole + b"\1", shared + b"g")
        return [*found, Objection(*before, reason), Objection(*after, reason)]


def plan(prefix: bytes, indexes: Sequence[Index], conditions: Conditions) -> Plan:
    """Choose the shortest index that starts with the equal fields and then has the ordered one.

    Raises:
        NoIndex: No such index is ready, and reads these fields as the view does.
    """
    equal, ordered = conditions.equal, conditions.ordered
    if not conditions.fields:
        raise InvalidArgument("a query needs a condition or order_by; use scan() for all records")
    count = len(equal)
    fitting = [
        index
        for index in indexes
        if equal.keys() == set(index.fields[:count])
        and (ordered is None or index.fields[count : count + 1] == (ordered,))
    ]
    fitting.sort(key=lambda each: (not each.definitions, len(each.fields), each.fields))
    for index in fitting:
        if index.state is IndexState.READY and (found := _plan_with(index, conditions)):
            return found
    raise _no_index(prefix, conditions, fitting)


def _plan_with(index: Index, conditions: Conditions) -> Plan | None:
    """Return None if the index could lack a record that matches."""
    fields = [conditions.fields[name] for name in index.fields[: len(conditions.fields)]]
    own = tuple([field.definition for field in fields])
    head, start, end = index.head, b"", MISFIT
    objection: Objection | None = None
    missing = []
    # An index without definitions is used only once its entries have been compared with ours.
    for field, definition in zip(fields, index.definitions or own, strict=False):
        kind, nulls = definition.kind, head + NULL
        if not field.has_the_terms_of(kind):
            return None
        if field.name in conditions.equal:
            term = _term(field.name, kind, conditions.equal[field.name])
            head, low, high = head + term, term, _after(term)
        else:
            for operator, value in conditions.bounds:
                low, high = _range(field.name, kind, operator, value)
                start, end = max(start, low), min(end, high)
                earlier, objection = objection, _incomparable(field.name, kind, head, low[:1])
                if earlier and earlier != objection:
                    raise InvalidArgument(earlier.reason)
            low, high = start, end
        if field.could_be_missed(definition, low, high):
            return None
        if not index.definitions and any(
            step.default != NULL and low <= step.default < high for step in definition.steps
        ):
            reason = (
                f"cannot query {quoted(index.prefix)}, because its index does not know the default "
                f"of {quoted(field.name)}; {_advice(index.fields, index.is_unique)}"
            )
            missing.append(Objection(nulls, _after(nulls), reason, NoIndex))
    first, last = (head + start, head + max(start, end)) if conditions.bounds else (None, None)
    if objection and objection.end == first and not conditions.reverse:
        first = objection.start  # The query meets such an entry first, which saves a listing.
    return Plan(
        index, fields, index.definitions[: len(own)] == own, head, first, last,
        conditions.reverse, conditions.is_sorted, len(conditions.equal) == len(index.fields),
        objection, missing, [],
    )  # fmt: skip


def _term(name: str, kind: Kind, value: object) -> bytes:
    if (term := term_for(kind, value)) == MISFIT:
        raise InvalidArgument(
            f"cannot look up this {type(value).__name__} in the index on {quoted(name)}, which "
            f"holds {DESCRIPTIONS[kind]}"
        )
    return term


def _range(name: str, kind: Kind, operator: str, value: object) -> tuple[bytes, bytes]:
    """Return the range of the terms that satisfy a comparison. It never includes another type."""
    text = value.encode(errors="surrogatepass") if isinstance(value, str) else None
    if text is not None and len(text) > TEXT_BYTES_MAX:
        raise InvalidArgument(
            f"{operator} is limited to {TEXT_BYTES_MAX} bytes, because an index orders text only "
            "by that many"
        )
    if operator == "startswith":
        if text is None or kind in (Kind.BOOLEAN, Kind.NUMBER, Kind.DATETIME, Kind.TIME):
            raise InvalidArgument(f"startswith needs text, both in {quoted(name)} and as its value")
        return TEXT + escape(text), _after(TEXT + escape(text))
    term = _term(name, kind, value)
    lowest, above = (FALSE, NUMBER) if kind is Kind.BOOLEAN else (term[:1], _after(term[:1]))
    if operator in ("gt", "gte"):
        return (_after(term) if operator == "gt" else term), above
    return lowest, (term if operator == "lt" else _after(term))


def _incomparable(name: str, kind: Kind, head: bytes, term_type: bytes) -> Objection | None:
    """Return the entries for which Python would raise in a comparison with a term of this type."""
    if kind not in _INCOMPARABLE:
        return None
    other, what = TEXT if term_type == NUMBER else NUMBER, _INCOMPARABLE[kind]
    reason = f"the query on {quoted(name)} would compare {what}, which Python does not allow"
    return Objection(head + other, head + _after(other), reason)


def _after(text: bytes) -> bytes:
    """Return what sorts right after all that starts with a part of a term. UTF-8 has no 0xff."""
    return text[:-1] + bytes([text[-1] + 1])


def _no_index(prefix: bytes, conditions: Conditions, unusable: Sequence[Index]) -> NoIndex:
    reason, advice = "it has no index for that", _advice([*conditions.fields], False)
    if unusable:
        index = unusable[0]
        reason, advice = _UNUSABLE[index.state], _advice(index.fields, index.is_unique)
        if index.state is IndexState.READY:
            advice = f"use that model or, if this one is newer, {advice}"
    for path, _, last in [name.rpartition(".") for name in conditions.equal]:
        if path and last in _FOREIGN_OPERATORS and not unusable:
            advice = _unknown_operator(last)
    names = ", ".join(conditions.fields)
    return NoIndex(f"cannot query {quoted(prefix)} by {names}, because {reason}; {advice}")


def _advice(fields: Sequence[str], is_unique: bool) -> str:
    arguments = [json.dumps(field, ensure_ascii=False) for field in fields]
    return (
        f"call create_index({', '.join(arguments + ['unique=True'] * is_unique)}) on the view first"
    )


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
