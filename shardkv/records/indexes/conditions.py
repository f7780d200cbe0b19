"""The conditions of a query, validated against the view's model. This performs no I/O."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.protocol.index_fields import LIST_SUFFIX
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.records.fields import ViewField
    from shardkv.records.schema import Schema

OPERATORS: Final = ("in", "contains", "gt", "gte", "lt", "lte", "startswith")
FOREIGN_OPERATORS: Final = frozenset(
    {"eq", "ne", "not", "ge", "le", "nin", "between", "range", "isnull", "exists"}
    | {"exact", "iexact", "icontains", "istartswith", "endswith", "like", "regex"}
)
"""Operators of other libraries. In plain JSON, they look like the names of nested fields."""


class Conditions(NamedTuple):
    """What a query asks for.

    Attributes:
        fields: Every field that it names, by stored name.
        equal: For each of some fields, lists of JSON values. Its value must be in all of the lists.
            For `__contains`, that value is one item of the field.
        ordered: The field that is not among these, and has a range or decides the order, if any.
        bounds: The fields, operators and JSON values of the comparisons.
        order: The field that `order_by` has named, if any.
    """

    fields: Mapping[str, "ViewField"]
    equal: Mapping[str, tuple[list[object], ...]]
    ordered: str | None = None
    bounds: tuple[tuple[str, str, object], ...] = ()
    order: str | None = None
    reverse: bool = False

    @property
    def is_sorted(self) -> bool:
        """Whether the field that follows the equal ones decides the order of all results."""
        return self.order is not None and self.order == self.ordered

    def bounds_of(self, name: str | None) -> list[tuple[str, object]]:
        return [(operator, value) for field, operator, value in self.bounds if field == name]

    def narrowed(self, schema: "Schema[Any]", given: Mapping[str, object]) -> "Conditions":
        """Apply the arguments of `where`."""
        fields, equal = {**self.fields}, {**self.equal}
        comparisons: list[tuple[ViewField, str, object]] = []
        for name, value in given.items():
            field, operator = _parse(schema, name)
            if operator not in ("", "in", "contains"):
                comparisons.append((field, operator, value))
                continue
            if operator == "contains":
                _check_contains(name, value, fields.values())
            values = _values(name, value) if operator == "in" else [value]
            fields[field.name] = field
            equal[field.name] = (*equal.get(field.name, ()), [*map(field.values.to_json, values)])
        ordered = None if self.ordered in equal else self.ordered
        conditions = Conditions(fields, equal, ordered, self.bounds, self.order, self.reverse)
        for comparison in comparisons:
            conditions = conditions._within(*comparison)
        return conditions

    def ordered_by(self, schema: "Schema[Any]", order: object) -> "Conditions":
        """Apply the argument of `order_by`."""
        if type(order) is not str or not order.removeprefix("-"):
            raise InvalidArgument(f'order_by takes a field, such as "age" or "-age", not {order!r}')
        field = _scalar(schema.field(order.removeprefix("-")))
        changed = self._replace(order=field.name, reverse=order.startswith("-"))
        if self.ordered is not None and not self.bounds_of(self.ordered):  # It is replaced.
            fields = {name: each for name, each in self.fields.items() if name != self.ordered}
            changed = changed._replace(fields=fields, ordered=None)
        return changed if field.name in self.equal else changed._with_ordered(field)

    def _with_ordered(self, field: "ViewField") -> "Conditions":
        if self.ordered not in (None, field.name):
            raise InvalidArgument(
                f"only one field can have a range or decide the order, but {quoted(self.ordered)} "
                f"and {quoted(field.name)} do; check the other one with query.filter(function)"
            )
        _check_order(field)
        return self._replace(fields={**self.fields, field.name: field}, ordered=field.name)

    def _within(self, field: "ViewField", operator: str, value: object) -> "Conditions":
        if value is None:
            raise InvalidArgument(
                f"{operator} cannot compare with None; use field=None to find nulls"
            )
        _check_order(field)
        changed = self if field.name in self.equal else self._with_ordered(field)
        bound = value if operator == "startswith" else field.values.to_json(value, is_bound=True)
        return changed._replace(bounds=(*self.bounds, (field.name, operator, bound)))


def _parse(schema: "Schema[Any]", name: str) -> tuple["ViewField", str]:
    """Return the field and the operator of a condition. That of equality is empty."""
    path, _, operator = name.rpartition("__")
    if path and operator == "contains":
        return schema.field(path.removesuffix(LIST_SUFFIX) + LIST_SUFFIX), operator
    if path and operator in OPERATORS:
        return _scalar(schema.field(path)), operator
    try:
        field = schema.field(name)
    except InvalidArgument as error:
        if not path:
            raise
        raise InvalidArgument(f"{error} ({unknown_operator(operator)})") from None
    return _scalar(field), ""


def _scalar(field: "ViewField") -> "ViewField":
    if field.definition.is_list:
        name = field.name.removesuffix(LIST_SUFFIX)
        raise InvalidArgument(
            f"{quoted(name)} is a list, so an index can only look up one of its items; use "
            f"{quoted(name + '__contains')} or query.filter(function)"
        )
    return field


def _check_contains(name: str, value: object, earlier: Iterable["ViewField"]) -> None:
    if value is None or any(field.definition.is_list for field in earlier):
        raise InvalidArgument(
            "an index can look up only one item of one list, and not None; check "
            f"{quoted(name)} with query.filter(function)"
        )


def _values(name: str, given: object) -> Iterable[object]:
    if isinstance(given, str | bytes) or not isinstance(given, Iterable):
        raise InvalidArgument(f"{name} needs a list of values, not a single {type(given).__name__}")
    return given


def _check_order(field: "ViewField") -> None:
    if not field.values.has_order:
        raise InvalidArgument(
            f"{quoted(field.name)} can only be compared for equality, because Python does not "
            "order its values like their stored form"
        )


def unknown_operator(name: str) -> str:
    known = ", ".join([f"__{each}" for each in OPERATORS])
    return (
        f"{quoted('__' + name)} is not an operator; use one of {known}, or query.filter(function)"
    )
