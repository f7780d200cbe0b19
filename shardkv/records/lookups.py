"""Queries without a model, for `shardkv query`, the HTTP API and the web UI.

The stored definitions of an index take the place of the model. A lookup therefore finds records by
what is stored, and by the defaults that the index knows. It never runs a validator.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from copy import copy
from typing import TYPE_CHECKING

from shardkv.client.indexes.catalogs import read_catalog
from shardkv.common.limits import TEXT_CONDITIONS_MAX
from shardkv.errors import InvalidArgument, NoIndex
from shardkv.protocol.index_fields import LIST_SUFFIX, Kind
from shardkv.protocol.indexes import Index, IndexState, check_prefix
from shardkv.records.async_view import Query
from shardkv.records.fields import ViewField, view_field
from shardkv.records.schema import Schema
from shardkv.records.text_conditions import TextCondition, parse_condition

if TYPE_CHECKING:
    from shardkv.client.stores import ViewStore


class Lookup:
    """The records of a prefix that match some conditions, or else all of its keys.

    Raises `InvalidArgument` if the arguments could not be valid for any index.

    Args:
        where: Conditions, as `text_conditions.py` reads them.
        order: The argument of `Query.order_by`.
    """

    def __init__(self, prefix: bytes, where: Sequence[str], order: str | None) -> None:
        if len(where) > TEXT_CONDITIONS_MAX:
            raise InvalidArgument(
                f"a query is limited to {TEXT_CONDITIONS_MAX} conditions, but this has {len(where)}"
            )
        self._prefix = prefix
        # The advice for a missing index names the fields in this order.
        self._conditions = sorted(map(parse_condition, where), key=lambda each: each.is_range)
        self._order = order
        paths = [each.path for each in self._conditions]
        paths += [] if order is None else [order.removeprefix("-")]
        self._paths = _spellings([view_field(None, path).name for path in paths])
        if paths:
            check_prefix(prefix)
            self._schema = _IndexSchema(prefix)

    async def page(
        self, store: "ViewStore", limit: int, token: str | None, timeout: float | None = None
    ) -> tuple[list[tuple[bytes, bytes]], str | None]:
        """Return whole keys with their stored values, and the token of the next page, if any."""
        if not self._paths:
            rows, token = await store.list_page(
                self._prefix, limit=limit, token=token, timeout=timeout, values=True
            )
            return [(key, value or b"") for key, _, value in rows], token
        page = await self._run(
            store, lambda query: query.list_page(limit=limit, token=token, timeout=timeout), timeout
        )
        return [(self._schema.bound(key), value) for key, value in page.items], page.token

    async def count(self, store: "ViewStore", timeout: float | None = None) -> int:
        if not self._paths:
            return await store.count(self._prefix, timeout=timeout)
        return await self._run(store, lambda query: query.count(timeout=timeout), timeout)

    async def _run[T](
        self,
        store: "ViewStore",
        read: Callable[[Query[bytes]], Awaitable[T]],
        timeout: float | None,
    ) -> T:
        """Read with the definitions of each index on these fields, until one fits the query."""
        indexes = (await read_catalog(store._internals, self._prefix, timeout)).indexes
        count, errors = len(self._paths), []
        fitting = [each for each in indexes if _spellings(each.fields[:count]) == self._paths]
        # The last attempt is that of a plain JSON view, whose error names the index to create.
        for index in [*fitting, None]:
            schema = _IndexSchema(self._prefix, index)
            try:
                return await read(await self._query(store, schema, timeout))
            except NoIndex as error:
                errors.append(error)
            except InvalidArgument as error:
                hints = [each.hint(schema.kind(each.path)) for each in self._conditions]
                raise InvalidArgument(f"{error}{''.join(hints)}") from None
        names = ", ".join(map(_describe, indexes))
        raise NoIndex(f"{errors[0]}. {f'Its indexes: {names}' if names else 'It has no indexes'}")

    async def _query(
        self, store: "ViewStore", schema: "_IndexSchema", timeout: float | None
    ) -> Query[bytes]:
        """Where one query cannot cover both numbers and text, return the one that has matches."""
        queries = [Query(store, schema, {})]
        ordered = None if self._order is None else schema.field(self._order.removeprefix("-"))
        by_field: dict[str, list[TextCondition]] = {}
        for condition in self._conditions:
            by_field.setdefault(schema.field(condition.path).name, []).append(condition)
        for name, conditions in by_field.items():
            is_ordered = ordered is not None and name == ordered.name
            kind = schema.kind(conditions[0].path)
            queries = [
                each for query in queries for each in _narrowed(query, conditions, kind, is_ordered)
            ]
        if self._order is not None:
            queries = [query.order_by(self._order) for query in queries]
        if len(queries) > 1:
            queries = [each for each in queries if await each.first(timeout=timeout)] or queries[:1]
        if len(queries) > 1:
            raise InvalidArgument(
                "the records match both as numbers and as text, which this query cannot combine; "
                'give an exact value, as in FIELD:=36 or FIELD:="36"'
            )
        return queries[0]


class _IndexSchema(Schema[bytes]):
    """Leaves records undecoded, and reads the fields of one index exactly as that index does."""

    def __init__(self, prefix: bytes, index: Index | None = None) -> None:
        super().__init__(prefix, "bytes", None)
        self._defined: dict[str, ViewField] = {}
        if index is not None:
            for name, definition in zip(index.fields, index.definitions, strict=False):
                field = self._defined[name.replace(".", "__")] = copy(view_field(None, name))
                field.name, field.definition, field.folded = name, definition, field

    def field(self, name: str) -> ViewField:
        path = name.replace(".", "__")
        found = self._defined.get(path) or self._defined.get(path + LIST_SUFFIX)
        return found or view_field(None, name)

    def kind(self, name: str) -> Kind:
        return self.field(name).definition.kind


def _narrowed(
    query: Query[bytes], conditions: Sequence[TextCondition], kind: Kind, is_ordered: bool
) -> list[Query[bytes]]:
    """Apply the conditions of one field, and return a query for each reading of their text.

    A value is a number or text, but never both, so all conditions take the same reading.
    """
    first = last = query
    is_ambiguous = False
    for condition in conditions:
        name = f"{condition.path}__{condition.operator}"
        arguments = condition.arguments(kind, is_ordered)
        first = first.where(**{name: arguments[0]})
        last = last.where(**{name: arguments[-1]})
        is_ambiguous |= len(arguments) > 1
    return [first, last] if is_ambiguous else [first]


def _spellings(paths: Iterable[str]) -> set[str]:
    """Return what all spellings of each path have in common. A model's field may contain `__`."""
    return {path.replace(".", "__").removesuffix(LIST_SUFFIX) for path in paths}


def _describe(index: Index) -> str:
    state = "" if index.state is IndexState.READY else f" is {index.state}"
    return f"({', '.join(index.fields)}){state}"
