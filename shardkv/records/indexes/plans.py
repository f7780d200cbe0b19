"""Turns the conditions of a query into ranges of one index's entries. This performs no I/O.

A query within a transaction is a checked listing of those entries (`EntryListing`). Labels such as
I7 refer to the rules in `statemachine/indexes.py`.
"""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import product
from math import prod
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from shardkv.client.indexes.catalogs import Catalog
from shardkv.client.selection import select
from shardkv.client.txn.ranges import RangeListing, RangeRead
from shardkv.client.txn.read_write_set import Attempt
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import InvalidArgument, NoIndex, NotIndexable
from shardkv.protocol.case_folding import fold_case
from shardkv.protocol.index_advice import index_arguments
from shardkv.protocol.index_fields import CONVERTED, DESCRIPTIONS, MISFIT, Field, Kind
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
from shardkv.records.indexes.conditions import FOREIGN_OPERATORS, Conditions, unknown_operator
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.records.fields import ViewField

RANGES_MAX: Final = 10_000
"""The limit on the combinations of values that `__in` allows, each of which needs a listing."""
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


class Objection(NamedTuple):
    """A range of entries that must be empty, or else the query cannot give Python's result."""

    start: bytes
    end: bytes
    reason: str
    error: type[InvalidArgument] = InvalidArgument


class Plan(NamedTuple):
    """A range of entries that answers a query, or one combination of the values of its `__in`.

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
    def order(self) -> list[bool]:
        """What a page token must share with its query, apart from the prefix."""
        return [self.reverse, self.is_sorted]

    @property
    def objections(self) -> Sequence[Objection]:
        """The ranges to check before the query, except one that its own listing starts with."""
        found = self.incomparable
        return [*self.missing, found] if found and found.start != self.start else self.missing

    @property
    def checks_entries(self) -> bool:
        """Whether `objections_to` may object to an entry."""
        return self.is_sorted or self.incomparable is not None

    def entry_of(self, key: bytes, value: bytes) -> ListEntry | None:
        """Return the entry that a listing would have for a record, if that is in the range."""
        if (document := parse(value)) is None:
            return None
        low, high = self.start or self.prefix, self.end or _after(self.prefix)
        if other := self.incomparable:  # The range may start with these.
            low = other.end if low == other.start else low
        for entry in self.chosen.entries(key, document, _ANY_TAG):
            if low <= entry < high:
                return ListEntry(entry, KeyVersion(0), join_record(key, value))
        return None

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
            other := _incomparable(field.name, field.definition.kind, self.prefix, term[:1])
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


def plan(prefix: bytes, indexes: Sequence[Index], conditions: Conditions) -> list[Plan]:
    """Choose the shortest index that starts with the equal fields and then has the ordered one.

    A list must be among the equal fields.

    Returns:
        At least one range. Their entries follow each other or, if they are sorted, interleave.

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
        and not (index.has_list and any(field.is_list for field in index.definitions[count:]))
    ]
    if len(fitting) > 1:
        fitting = _with_one_meaning(fitting, conditions)
    fitting.sort(key=lambda each: (not each.definitions, len(each.fields), each.fields))
    for index in fitting:
        if index.state is IndexState.READY and (found := _plans_with(index, conditions)):
            return found
    raise _no_index(prefix, conditions, fitting)


def _with_one_meaning(fitting: list[Index], conditions: Conditions) -> list[Index]:
    """Return the indexes that ignore case in the same of a query's fields.

    An index that ignores case was made for the query that names all of its fields, so no other
    index changes that query's results. Any other query ignores case in as few fields as it can.
    """

    def rank(index: Index) -> tuple[bool, int, list[str]]:
        folded = sorted(conditions.fields.keys() & index.folded)
        is_own = len(index.fields) == len(conditions.fields)
        is_new = index.state in (IndexState.BUILDING, IndexState.ENFORCED)
        return is_new, -len(folded) if is_own else len(folded), folded

    best = min(map(rank, fitting))
    return [index for index in fitting if rank(index)[-1] == best[-1]]


def _plans_with(index: Index, conditions: Conditions) -> list[Plan]:
    """Return no range if the index could lack a record that matches."""
    fields = [conditions.fields[name] for name in index.fields[: len(conditions.fields)]]
    if folded := index.folded:
        fields = [field.folded if field.name in folded else field for field in fields]
    own = tuple([field.definition for field in fields])
    choices: list[list[bytes]] = []
    order = 0
    for at, (field, definition) in enumerate(zip(fields, index.definitions or own, strict=False)):
        if not (field.has_the_terms_of(definition) and (index.definitions or definition.is_basic)):
            return []
        if field.name in conditions.equal:
            choices.append(_terms(field.name, definition, conditions))
            if field.name == conditions.order and len(choices[at]) > 1:
                _check_sortable(field, definition.kind, choices[order := at])
    if (count := prod(map(len, choices))) > RANGES_MAX:
        raise InvalidArgument(
            f"__in is limited to {RANGES_MAX} values or combinations of them, not {count}"
        )
    combinations = [*product(*choices)]
    if count > 1:
        combinations.sort(key=lambda terms: (terms[order], terms), reverse=conditions.reverse)
    found = []
    for terms in combinations:
        if (each := _plan_with(index, fields, own, conditions, terms)) is None:
            return []
        found.append(each)
    # Without any value, an empty range still shows whether the index exists.
    nothing = index.head, index.head + NULL, index.head + NULL
    return found or [Plan(index, fields, True, *nothing, False, False, True, None, (), [])]


def _terms(name: str, definition: Field, conditions: Conditions) -> list[bytes]:
    """Return the distinct terms that all conditions of an equal field allow."""
    first, *others = conditions.equal[name]
    terms = {_term(name, definition, value) for value in first}
    for values in others:
        terms &= {_term(name, definition, value) for value in values}
    for operator, value in conditions.bounds_of(name):
        low, high = _range(name, definition, operator, value)
        other = _incomparable(name, definition.kind, b"", low[:1])
        if other and any(other.start <= term < other.end for term in terms):
            raise InvalidArgument(other.reason)
        terms = {term for term in terms if low <= term < high}
    return [*terms]


def _check_sortable(field: "ViewField", kind: Kind, terms: Sequence[bytes]) -> None:
    """Raise `InvalidArgument` unless Python orders the values of an `__in` like their terms."""
    types = {term[:1] for term in terms}
    is_mixed = kind in _INCOMPARABLE and types >= {NUMBER, TEXT}
    is_hashed = any(before_hash(term[len(TEXT) : -len(END)]) for term in terms)
    if is_mixed or is_hashed or not field.values.has_order:
        raise InvalidArgument(
            f"the index cannot order these values of {quoted(field.name)}; sort the records in "
            "Python instead"
        )


def _plan_with(
    index: Index,
    fields: Sequence["ViewField"],
    own: tuple[Field, ...],
    conditions: Conditions,
    terms: Sequence[bytes],
) -> Plan | None:
    """Return the range in which the equal fields have these terms, or None as above."""
    head, start, end, bounds = index.head, b"", MISFIT, conditions.bounds_of(conditions.ordered)
    objection: Objection | None = None
    missing = []
    # An index without definitions is used only once its entries have been compared with ours.
    for at, (field, definition) in enumerate(zip(fields, index.definitions or own, strict=False)):
        kind, nulls = definition.kind, head + NULL
        if at < len(terms):
            head, low, high = head + terms[at], terms[at], _after(terms[at])
        else:
            for operator, value in bounds:
                low, high = _range(field.name, definition, operator, value)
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
                f"of {quoted(field.name)}; {_advice(index.fields, index.is_unique, ())}"
            )
            missing.append(Objection(nulls, _after(nulls), reason, NoIndex))
    first, last = (head + start, head + max(start, end)) if bounds else (None, None)
    if objection and objection.end == first and not conditions.reverse:
        first = objection.start  # The query meets such an entry first, which saves a listing.
    return Plan(
        index, fields, index.definitions[: len(own)] == own, head, first, last,
        conditions.reverse, conditions.is_sorted, len(conditions.equal) == len(index.fields),
        objection, missing, [],
    )  # fmt: skip


def _term(name: str, definition: Field, value: object) -> bytes:
    if (term := definition.term_of(value)) == MISFIT:
        raise InvalidArgument(
            f"cannot look up this {type(value).__name__} in the index on {quoted(name)}, which "
            f"holds {DESCRIPTIONS[definition.kind]}"
        )
    return term


def _range(name: str, definition: Field, operator: str, value: object) -> tuple[bytes, bytes]:
    """Return the range of the terms that satisfy a comparison. It never includes another type."""
    kind, text = definition.kind, None
    if isinstance(value, str) and kind not in CONVERTED:
        folded = fold_case(value) if definition.ignores_case else value
        text = folded.encode(errors="surrogatepass")
    if text is not None and len(text) > TEXT_BYTES_MAX:
        raise InvalidArgument(
            f"{operator} is limited to {TEXT_BYTES_MAX} bytes, because an index orders text only "
            "by that many"
        )
    if operator == "startswith":
        if text is None or kind in (Kind.BOOLEAN, Kind.NUMBER):
            raise InvalidArgument(f"startswith needs text, both in {quoted(name)} and as its value")
        return TEXT + escape(text), _after(TEXT + escape(text))
    term = _term(name, definition, value)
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
    reason, advice = "it has no index for that", _advice([*conditions.fields], False, ())
    if unusable:
        index = unusable[0]
        reason, advice = (
            _UNUSABLE[index.state],
            _advice(index.fields, index.is_unique, index.folded),
        )
        if index.state is IndexState.READY:
            advice = f"use that model or, if this one is newer, {advice}"
    for path, _, last in [name.rpartition(".") for name in conditions.equal]:
        if path and last in FOREIGN_OPERATORS and not unusable:
            advice = unknown_operator(last)
    names = ", ".join(conditions.fields)
    return NoIndex(f"cannot query {quoted(prefix)} by {names}, because {reason}; {advice}")


def _advice(fields: Sequence[str], is_unique: bool, folded: Sequence[str]) -> str:
    arguments = index_arguments(fields, is_unique, folded, partial(json.dumps, ensure_ascii=False))
    return f"call create_index({arguments}) on the view first"


class EntryListing(RangeListing):
    """The entries that a query would find if the transaction's writes were already applied.

    Args:
        after: The last entry of the previous listing.
    """

    def __init__(
        self,
        plan: Plan,
        after: bytes | None,
        limit: int | None,
        written: Mapping[bytes, bytes | None],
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
                entries = index.entries(key, document, _ANY_TAG)
                own |= dict.fromkeys(entries, join_record(key, value))
        plan.unsent.extend(own)
        for objection in plan.objections:
            plan.check_unsent(objection)
        start, end = plan.start, plan.end
        if after is not None:
            start, end = (start, after) if plan.reverse else (after + b"\0", end)
        selection = select(plan.prefix, start, end)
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
