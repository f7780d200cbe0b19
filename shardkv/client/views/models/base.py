"""What the codecs of all models share, including the rules for which fields can be indexed."""

import dataclasses
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Mapping
from datetime import timedelta
from decimal import Decimal
from difflib import get_close_matches
from enum import Enum
from types import NoneType
from typing import Any, Final, NamedTuple, get_args

from shardkv.client.views.models.hints import (
    alternatives,
    class_of,
    field_hints,
    is_subclass,
    is_typed_dict,
    name_of,
)
from shardkv.errors import InvalidArgument
from shardkv.util.text import quoted

_UNORDERED_TEXT: Final = (Decimal, bytes, bytearray, memoryview, timedelta)
_CONTAINERS: Final = (list, tuple, set, frozenset, deque)


class StoredField(NamedTuple):
    """A field of a model.

    Attributes:
        attribute: Its name in Python, which may differ from its stored name.
        hint: Its type.
        omitted_by: The option that can leave it out of the stored JSON, if there is one.
    """

    attribute: str
    hint: Any
    omitted_by: str | None = None


class ModelCodec(ABC):
    """Stores the instances of one class as JSON."""

    def __init__(self, model: Any) -> None:
        self.model = model

    @abstractmethod
    def dumps(self, value: Any, /) -> bytes | str: ...

    @abstractmethod
    def loads(self, data: bytes, /) -> Any: ...

    def stored_fields(self, hint: Any) -> Mapping[str, StoredField] | None:
        """Return a type's fields by stored name, or None unless it is an object with fields."""
        if is_typed_dict(hint):
            return {name: StoredField(name, each) for name, each in field_hints(hint).items()}
        if not dataclasses.is_dataclass(class_of(hint)):
            return None
        hints = field_hints(hint)
        names = [field.name for field in dataclasses.fields(class_of(hint))]
        return {name: StoredField(name, hints[name]) for name in names}

    def stored_types(self, hint: Any) -> list[Any]:
        """Return the types whose stored form a value of this type can have, apart from None."""
        return [each for each in alternatives(hint) if each is not NoneType]

    def is_array(self, hint: Any) -> bool:
        return is_subclass(hint, Collection) and not is_subclass(hint, (str, Mapping, Enum))

    def check_indexable(self, path: str) -> None:
        """Raise `InvalidArgument` unless a dotted path of stored names leads to a scalar."""
        hints = self.stored_types(self.model)
        for name in path.split("."):
            if Any in hints:
                return
            if any(is_subclass(each, Mapping) and not is_typed_dict(each) for each in hints):
                return
            hints = self._types_of_field(path, hints, name)
        for hint in hints:
            if is_subclass(hint, _UNORDERED_TEXT):
                raise _not_indexable(
                    path,
                    f"{name_of(hint)} is stored as text that does not compare like the value; "
                    "index an int, float or str field instead",
                )
            if self.is_array(hint):
                raise _not_indexable(path, f"{name_of(hint)} is stored as a JSON array")
            if is_subclass(hint, Mapping) or self.stored_fields(hint) is not None:
                raise _not_indexable(
                    path,
                    f"{name_of(hint)} is stored as a JSON object; index one of its fields, "
                    f"as in {quoted(path + '.NAME')}",
                )

    def _types_of_field(self, path: str, owners: list[Any], name: str) -> list[Any]:
        """Return the types that a field has in those members of a union that have it."""
        tables = [self.stored_fields(owner) or {} for owner in owners]
        found = [table[name] for table in tables if name in table]
        if not found:
            raise _not_indexable(path, self._why_missing(owners, tables, name))
        for field in found:
            if field.omitted_by:
                raise _not_indexable(
                    path,
                    f"{field.omitted_by} can leave {quoted(name)} out of the stored JSON, so "
                    "queries would miss records; remove that option",
                )
        return [each for field in found for each in self.stored_types(field.hint)]

    def _why_missing(
        self, owners: list[Any], tables: list[Mapping[str, StoredField]], name: str
    ) -> str:
        owner = " | ".join(map(name_of, owners)) or "None"
        if owners and all(map(self.is_array, owners)):
            return f"{owner} is stored as a JSON array, and only JSON objects have fields"
        stored = {field.attribute: key for table in tables for key, field in table.items()}
        if name in stored:
            return f"{owner} stores {quoted(name)} as {quoted(stored[name])}; use the stored name"
        closest = get_close_matches(name, stored.values(), n=1, cutoff=0)
        advice = f"; did you mean {quoted(closest[0])}?" if closest else ""
        return f"{owner} has no stored field {quoted(name)}{advice}"

    def reachable_types(self) -> list[Any]:
        """Return the model and every type that occurs in it, at any depth."""
        found: list[Any] = []
        pending = [self.model]
        while pending:
            hint = pending.pop()
            if hint not in found:
                found.append(hint)
                pending += self.stored_types(hint)
                pending += get_args(hint) if is_subclass(hint, Collection) else ()
                pending += [field.hint for field in (self.stored_fields(hint) or {}).values()]
        return found


def _not_indexable(path: str, reason: str) -> InvalidArgument:
    return InvalidArgument(f"cannot index {quoted(path)}: {reason}")


def unusable_model(model: Any, reason: object) -> InvalidArgument:
    return InvalidArgument(f"cannot use {name_of(model)} as the model of a view: {reason}")


def wrong_class(model: Any, value: object) -> TypeError:
    return TypeError(f"expected {name_of(model)}, not {type(value).__name__}")


def check_finite(value: object) -> None:
    """Reject NaN and infinity in built-in containers. pydantic and msgspec store them as null."""
    if isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError(f"JSON cannot represent {value}")
    elif isinstance(value, dict):
        for each in value.values():
            check_finite(each)
    elif isinstance(value, _CONTAINERS):
        for each in value:
            check_finite(each)
