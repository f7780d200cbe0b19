"""Generated queries, and the Python filter that says what they must return.

To add an operator, give it a row in `OPERATORS`, and name it in the `supports` of the field types
that must accept it. To add a way of reading a query's result, give it a row in `READERS`.
"""

import math
import operator
from collections.abc import Callable
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
from hypothesis import strategies as st

from shardkv import InvalidArgument
from tests.shardkv.records.laws.field_types import AWARE, NAIVE, UUIDS, Color
from tests.shardkv.records.laws.models import Field, contents, one_in
from tests.support.both_clients import done

STRANGERS = (None, "36", 36, 1.5, True, Decimal(1), math.nan, math.inf, 2**70, b"ab", [1])
STRANGERS += (NAIVE, AWARE, NAIVE.date(), UUIDS[0], Color.RED)
"""Operands that are tried on fields of every type."""


@dataclass(frozen=True)
class Operator:
    holds: Callable[[Any, Any], bool]
    """Takes a field's value and the operand."""
    operands: Callable = lambda values: values
    """Makes a strategy for the operand from one for the field's values."""
    like: str = ""
    """The operator whose entry in `supports` also stands for this one."""


def comparison(holds):
    return lambda value, operand: value is not None and holds(value, operand)


def prefixes(values):
    def shorten(value, length):
        return value[:length] if isinstance(value, str) else value

    return st.builds(shorten, values, st.sampled_from([None, 0, 1, 2, 13, 256]))


def equals(value, operand):
    value, operand = contents(value), contents(operand)
    if (type(value) is str) != (type(operand) is str):
        value, operand = stored_text(value), stored_text(operand)
    return value == operand


OPERATORS = {
    "eq": Operator(equals),
    "in": Operator(
        lambda value, operand: any(equals(value, each) for each in operand),
        lambda values: st.lists(values, max_size=3),
        like="eq",
    ),
    "contains": Operator(comparison(lambda items, item: any(equals(i, item) for i in items))),
    "gt": Operator(comparison(operator.gt)),
    "gte": Operator(comparison(operator.ge)),
    "lt": Operator(comparison(operator.lt)),
    "lte": Operator(comparison(operator.le)),
    "startswith": Operator(comparison(str.startswith), prefixes),
}
LAST_CONDITIONS = ((), *((name,) for name in OPERATORS), ("gte", "lt"), ("gt", "lte"), ("in", "in"))
LAST_CONDITIONS += (("contains", "contains"), ("in", "gt"), ("lte", "in"), ("in", "startswith"))
"""The operators that a query can apply to the field that follows its equal fields."""


async def read_items(query, limit, view):
    return [key for key, _ in await done(query.items(limit=limit))]


async def read_keys(query, limit, view):
    return await done(query.keys(limit=limit))


async def read_first(query, limit, view):
    found = await done(query.first())
    return [found[0]] if found else []


async def read_counted(query, limit, view):
    count, keys = await done(query.count()), await done(query.keys())
    assert count == len(keys), f"counted {count} of {keys}"
    return keys


async def read_pages(query, limit, view):
    keys, token = [], None
    while True:
        page = await done(query.list_page(limit=2, token=token))
        keys += [key for key, _ in page.items]
        if (token := page.token) is None:
            return keys


async def read_deleted(query, limit, view):
    before, keys = set(await done(view.keys())), await done(query.keys())
    count = await done(query.delete())
    gone = before - set(await done(view.keys()))
    assert (count, gone) == (len(keys), set(keys)), f"deleted {count}: {gone}, not {keys}"
    return keys


async def read_claimed(query, limit, view):
    """A claim that changes nothing is refused exactly if the query has a match."""
    try:
        claimed = await done(query.claim(lambda record: record, limit=limit))
    except InvalidArgument as error:
        if "still matches" not in str(error):
            raise
        keys = await done(query.keys(limit=limit))
        assert keys, "refused a claim without a match"
        return keys
    assert not claimed, f"claimed records that still match: {claimed}"
    return []


READERS = {
    "items": (read_items, [None, None, 1, 2]),
    "keys": (read_keys, [None, None, 2]),
    "first": (read_first, [1]),
    "count": (read_counted, [None]),
    "pages": (read_pages, [None]),
    "delete": (read_deleted, [None]),
    "claim": (read_claimed, [1, 2]),
}
"""Functions that return a query's keys, each with the limits that it can have."""


def stored_text(value):
    """Return the text that the manual lets a value equal, or else the value."""
    if isinstance(value, UUID | Path) or type(value) is date:
        return str(value)
    return value.value if isinstance(value, Enum) else value


@dataclass(frozen=True)
class Condition:
    field: Field
    operator: str
    operand: Any
    is_given_as_text: bool = False

    @property
    def is_wrong(self):
        operands = self.operand if self.operator == "in" else [self.operand]
        return any(each is wrong for each in operands for wrong in self.field.type.wrong)

    def holds(self, record):
        value = contents(self.field.of(record))
        operand = self.operand if self.operator == "in" else contents(self.operand)
        return OPERATORS[self.operator].holds(*map(self.field.compared, (value, operand)))


@dataclass(frozen=True)
class Spelling:
    """One of the equivalent ways to name a field."""

    separator: str = "__"
    is_stored_name: bool = False

    def __call__(self, model, field):
        return self.separator.join(model.stored_path(field) if self.is_stored_name else field.path)


spellings = st.builds(Spelling, st.sampled_from(["__", "."]), st.booleans())


@dataclass(frozen=True)
class Query:
    conditions: tuple[Condition, ...]
    order: Field | None
    is_descending: bool
    reader: str
    limit: int | None
    spelling: Spelling
    is_chained: bool
    """Whether each condition has a call of `where`, after that of `order_by`."""
    excluded: Condition | None
    """The records that a call of `filter` rejects."""

    async def run(self, view, model):
        """Return the keys that the store finds."""
        calls = [{}]
        for each in self.conditions:
            suffix = "" if each.operator == "eq" else f"__{each.operator}"
            name = self.spelling(model, each.field) + suffix
            if self.is_chained or name in calls[-1]:
                calls.append({})
            operand = msgspec.to_builtins(each.operand) if each.is_given_as_text else each.operand
            calls[-1][name] = operand
        query = view.where(**calls[0])
        if self.order:
            query = query.order_by("-" * self.is_descending + self.spelling(model, self.order))
        if self.excluded:
            query = query.filter(self.passes)
        for arguments in calls[1:]:
            query = query.where(**arguments)
        return await READERS[self.reader][0](query, self.limit, view)

    def passes(self, record):
        return not (self.excluded and self.excluded.holds(record))

    def check(self, found, records):
        """Assert that `found` has the keys that Python selects from the decoded records."""
        assert not any(each.is_wrong for each in self.conditions), "a wrong type was accepted"
        # A comparison need not raise for a record that an equality has already ruled out.
        conditions = sorted(self.conditions, key=lambda each: each.operator not in ("eq", "in"))
        try:
            matches = [
                key
                for key, record in records.items()
                if all(each.holds(record) for each in conditions) and self.passes(record)
            ]
            ranks = {key: self._rank(records[key]) for key in matches}
            nulls = [key for key in matches if not ranks[key] and not self.is_descending]
            # The order of the other records cannot change a result that has only nulls.
            needed = nulls if self.limit and len(nulls) >= self.limit else matches
            expected = sorted(needed, key=ranks.get, reverse=self.is_descending)[: self.limit]
        except TypeError as error:
            raise AssertionError(f"Python raises, but the query returned {found}") from error
        assert set(found) <= set(matches), f"returned too much: {found}, not {expected}"
        assert len(set(found)) == len(found), f"returned a record twice: {found}"
        assert len(found) == len(expected), f"missed a record: {found}, not {expected}"
        is_ordered = [ranks[key] for key in found] == [ranks[key] for key in expected]
        assert is_ordered, f"returned another order: {found}, not {expected}"

    def _rank(self, record):
        """Return a record's sort key. None comes first, and ties may come in any order."""
        value = self.order.of(record) if self.order else None
        return () if value is None else (self.order.compared(contents(value)),)


@st.composite
def conditions(draw, field, name, seen, ordinary):
    like = OPERATORS[name].like or name
    values = [value for value in (*seen, *field.values) if value is not None or like == "eq"]
    if name == "contains" and field.type.items:
        values = field.type.items
    if not ordinary and draw(one_in(4)):
        unusual = (*field.type.wrong * 4, *field.type.odd, *STRANGERS)
        # The stored text of a value stands for that value, so Python's `==` does not apply to it.
        values = [v for v in unusual if not (field.type.is_found_by_text and isinstance(v, str))]
        return Condition(field, name, draw(OPERATORS[name].operands(st.sampled_from(values))))
    operand = draw(OPERATORS[name].operands(st.sampled_from(values)))
    as_text = field.type.is_found_by_text and like in field.type.supports and draw(one_in(5))
    return Condition(field, name, operand, as_text)


@st.composite
def queries(draw, index, written, ordinary):
    """Generate a query that an index of these fields serves.

    Args:
        written: The `Record`s that were written, whose values make likely operands.
    """

    def condition(field, name):
        seen = [record.values.get(field.name) for record in written]
        return draw(conditions(field, name, [v for v in seen if v in field.values], ordinary))

    def is_allowed(*names):
        needed = [OPERATORS[name].like or name if name in OPERATORS else name for name in names]
        is_supported = last.type.supports.issuperset(needed) and needed.count("contains") < 2
        return is_supported or not ordinary

    lists = [at for at, field in enumerate(index, 1) if field.type.items]
    shortest = 1 if not ordinary and draw(one_in(4)) else max(lists, default=1)
    *equal, last = index[: draw(st.integers(shortest, len(index)))]
    names = draw(st.sampled_from([names for names in LAST_CONDITIONS if is_allowed(*names)]))
    if last.type.items and not draw(one_in(6)):
        names = ("contains",)
    may_order = (
        not {"eq", "contains"} & {*names}
        and not (ordinary and "in" in names)
        and is_allowed("order_by")
    )
    is_ordered = may_order and (not names or draw(st.booleans()))
    if not names and not is_ordered:
        names = ("contains",) if last.type.items else ("eq",)
    drawn = [
        condition(field, "contains" if field.type.items else draw(st.sampled_from(["eq", "in"])))
        for field in equal
    ]
    drawn += [condition(last, name) for name in names]
    excluded = Condition(last, "eq", draw(st.sampled_from(last.values)))
    reader = draw(st.sampled_from(list(READERS)))
    return Query(
        tuple(drawn),
        last if is_ordered else None,
        is_ordered and draw(st.booleans()),
        reader,
        draw(st.sampled_from(READERS[reader][1])),
        draw(spellings),
        draw(one_in(3)),
        excluded if draw(one_in(4)) else None,
    )
