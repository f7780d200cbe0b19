"""The rules for the arguments of `create_index` and `drop_index`. This performs no I/O."""

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any

from shardkv.errors import InvalidArgument
from shardkv.protocol.index_advice import describe_index, index_arguments
from shardkv.protocol.index_fields import LIST_SUFFIX, Field, Kind
from shardkv.protocol.indexes import Index, check_fields
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.records.fields import ViewField
    from shardkv.records.schema import Schema

type Folded = bool | set[str]
"""The stored paths of the fields that ignore case, or True for all that hold text."""


def to_folded(schema: "Schema[Any]", ignore_case: object) -> Folded:
    """Validate the argument `ignore_case`."""
    if type(ignore_case) is bool:
        return ignore_case or set()
    names = [ignore_case] if isinstance(ignore_case, str) else ignore_case
    if not isinstance(names, Collection) or not all(type(name) is str for name in names):
        raise InvalidArgument(
            f"ignore_case must be True, False or the names of fields, not {ignore_case!r:.40}"
        )
    return _paths(schema.stored_names(check_fields(names))) if names else set()


def choose_fields(
    schema: "Schema[Any]", names: Sequence[object], is_unique: bool, ignore_case: object
) -> list["ViewField"]:
    """Return the fields of a new index, or raise `InvalidArgument`."""
    fields, folded = schema.index_fields(names), to_folded(schema, ignore_case)
    lists = [field for field in fields if field.definition.is_list]
    if len(lists) > 1 or (lists and is_unique):
        raise InvalidArgument("an index can have only one list, and a unique index can have none")
    texts = _paths([field.name for field in fields if field.values.has_text])
    if folded is True and not texts:
        raise InvalidArgument("ignore_case needs a field that holds text, but this index has none")
    paths = texts if isinstance(folded, bool) else folded
    if others := paths - texts:
        raise InvalidArgument(
            f"ignore_case names {quoted(min(others))}, which is not a text field of the index"
        )
    return [field.folded if _paths([field.name]) <= paths else field for field in fields]


def folds(index: Index, folded: Folded) -> bool:
    """Return whether an argument of `drop_index` describes how an index treats case."""
    return bool(index.folded) if folded is True else _paths(index.folded) == folded


def adds_folding(index: Index, wanted: Sequence[Field]) -> bool:
    """Return whether some definitions ignore the case of text that an index compares exactly."""
    return any(
        new.ignores_case and not old.ignores_case and old.kind in (Kind.ANY, Kind.TEXT)
        for old, new in zip(index.definitions, wanted, strict=False)
    )


def check_keeps_folding(index: Index, wanted: Sequence[Field]) -> None:
    """Raise `InvalidArgument` if some definitions would make a field case-sensitive again."""
    for name, new in zip(index.fields, wanted, strict=False):
        if name in index.folded and not new.ignores_case:
            arguments = index_arguments(index.fields, index.is_unique, index.folded)
            raise InvalidArgument(
                f"{describe_index(index.prefix, index.fields, index.is_unique)} ignores the case "
                f"of {quoted(name)}; call create_index({arguments}) to keep it, or first call "
                "drop_index with those arguments"
            )


def _paths(names: Sequence[str]) -> set[str]:
    return {name.removesuffix(LIST_SUFFIX) for name in names}
