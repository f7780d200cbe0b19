"""Turns the conditions of a query into a range of one index's entries. This performs no I/O."""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from shardkv.client.views.json_scalars import to_json_scalar
from shardkv.errors import InvalidArgument, NoIndex
from shardkv.protocol import index_terms
from shardkv.protocol.index_terms import FALSE, NULL, NUMBER, TEXT, TEXT_BYTES_MAX, TRUE, term_of
from shardkv.protocol.indexes import Index, IndexState
from shardkv.util.text import quoted

OPERATORS: Final = ("gt", "gte", "lt", "lte", "startswith")
_AFTER_ALL: Final = b"5"
"""This sorts after every term."""


class Conditions(NamedTuple):
    """What a query asks for.

    Attributes:
        equal: The term that each of some fields must have.
        ordered: The field that has a range or decides the order, if any.
        start: The lowest term of that field, or a part of it.
        end: What all of its terms are below.
    """

    equal: Mapping[str, bytes]
    ordered: str | None = None
    start: bytes = b""
    end: bytes = _AFTER_ALL
    reverse: bool = False

    @property
    def fields(self) -> list[str]:
        """The fields of an index that could answer the query."""
        return [*self.equal] if self.ordered is None else [*self.equal, self.ordered]

    def ordered_by(self, order: object) -> "Conditions":
        """Apply the argument of `order_by`."""
        if type(order) is not str or not order.removeprefix("-"):
            raise InvalidArgument(f'order_by takes a field, such as "age" or "-age", not {order!r}')
        field = order.removeprefix("-").replace("__", ".")
        changed = self._replace(reverse=order.startswith("-"))
        return changed if field in self.equal else changed._with_ordered(field)

    def _with_ordered(self, field: str) -> "Conditions":
        if self.ordered not in (None, field):
            raise InvalidArgument(
                f"only one field can have a range or decide the order, but {quoted(self.ordered)} "
                f"and {quoted(field)} do"
            )
        return self._replace(ordered=field)

    def _within(self, field: str, operator: str, value: object) -> "Conditions":
        if field in self.equal:
            raise InvalidArgument(f"{quoted(field)} cannot have both a value and a range")
        start, end = _bounds(operator, to_json_scalar(value))
        narrowed = self._replace(start=max(self.start, start), end=min(self.end, end))
        return narrowed._with_ordered(field)


def to_conditions(given: Mapping[str, object]) -> Conditions:
    """Validate the arguments of `where`."""
    equal: dict[str, bytes] = {}
    comparisons: list[tuple[str, str, object]] = []
    for name, value in given.items():
        field, _, operator = name.rpartition("__")
        if field and operator in OPERATORS:
            comparisons.append((field.replace("__", "."), operator, value))
        else:
            equal[name.replace("__", ".")] = _term(to_json_scalar(value))
    conditions = Conditions(equal)
    for comparison in comparisons:
        conditions = conditions._within(*comparison)
    return conditions


def _term(value: object) -> bytes:
    term = term_of(value)
    if term == NULL and value is not None:
        raise InvalidArgument("cannot look up an integer that is too large for a float")
    return term


def _bounds(operator: str, value: object) -> tuple[bytes, bytes]:
    """Return the range of the terms that satisfy a comparison. It never includes another type."""
    if value is None:
        raise InvalidArgument(f"{operator} cannot compare with None; use field=None to find nulls")
    text = value.encode(errors="surrogatepass") if isinstance(value, str) else None
    if text is not None and len(text) > TEXT_BYTES_MAX:
        raise InvalidArgument(
            f"{operator} is limited to {TEXT_BYTES_MAX} bytes, because an index orders text only "
            "by that many"
        )
    if operator == "startswith":
        if text is None:
            raise InvalidArgument(f"startswith needs text, not {type(value).__name__}")
        begin = TEXT + index_terms.escape(text)
        return begin, _after(begin)
    term = _term(value)
    lowest, above = (FALSE, NUMBER) if term in (FALSE, TRUE) else (term[:1], _after(term[:1]))
    if operator in ("gt", "gte"):
        return (_after(term) if operator == "gt" else term), above
    return lowest, (term if operator == "lt" else _after(term))


def _after(text: bytes) -> bytes:
    """Return what sorts right after all that starts with a part of a term. UTF-8 has no 0xff."""
    return text[:-1] + bytes([text[-1] + 1])


class Plan(NamedTuple):
    """The entries that answer a query, as the arguments of a listing."""

    chosen: Index
    prefix: bytes
    start: bytes | None
    end: bytes | None
    reverse: bool

    @property
    def arguments(self) -> dict[str, Any]:
        return {"start": self.start, "end": self.end, "reverse": self.reverse, "values": True}


def plan(prefix: bytes, indexes: Sequence[Index], conditions: Conditions) -> Plan:
    """Choose the shortest index that starts with the equal fields and then has the ordered one.

    Raises:
        NoIndex: No such index is ready.
    """
    equal, ordered, start, end, reverse = conditions
    if not equal and ordered is None:
        raise InvalidArgument("a query needs a condition or order_by; use scan() for all records")
    count = len(equal)
    fitting = [
        index
        for index in indexes
        if equal.keys() == set(index.fields[:count])
        and (ordered is None or index.fields[count : count + 1] == (ordered,))
    ]
    ready = [index for index in fitting if index.state is IndexState.READY]
    if not ready:
        raise _no_index(prefix, conditions, fitting)
    index = min(ready, key=lambda each: (len(each.fields), each.fields))
    head = index.head + b"".join([equal[field] for field in index.fields[:count]])
    if not start and end == _AFTER_ALL:
        return Plan(index, head, None, None, reverse)
    return Plan(index, head, head + start, head + max(start, end), reverse)


def _no_index(prefix: bytes, conditions: Conditions, unfinished: Sequence[Index]) -> NoIndex:
    fields = unfinished[0].fields if unfinished else conditions.fields
    arguments = [f'"{field}"' for field in fields]
    if unfinished and unfinished[0].is_unique:
        arguments.append("unique=True")
    state = "its index is still being built" if unfinished else "it has no index for that"
    return NoIndex(
        f"cannot query {quoted(prefix)} by {', '.join(conditions.fields)}, because {state}; call "
        f"create_index({', '.join(arguments)}) on the view first"
    )
