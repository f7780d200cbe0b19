"""Compares a value with what a read of it would return. This performs no I/O.

**Invariant: a write comes back equal, or is refused.** A codec decodes what it has encoded, and
compares the two. That needs no knowledge of serializers, validators or aliases, so one check serves
every kind of model. Objects are compared field by field, because their own `==` may ignore some.
"""

import dataclasses
import math
from collections import deque
from collections.abc import Mapping, Set
from datetime import datetime
from functools import lru_cache
from typing import Any, Final, NoReturn

from shardkv.errors import ValueChanged

_NO_FORM: Final = "has no JSON form"
_SEQUENCES: Final = (list, tuple, deque)


def check_equal(written: Any, read: Any, *, is_plain_json: bool = False) -> None:
    """Raise `ValueChanged` unless two values are equal. In plain JSON, a list equals a tuple."""
    if (parts := _parts(written, read, is_plain_json)) is None:
        return
    ours, theirs = parts
    for name, each in ours.items():
        try:
            if name not in theirs:
                is_key = isinstance(written, Mapping) and not isinstance(name, str)
                raise ValueChanged(
                    "would come back as a key of another type" if is_key else "would be lost"
                )
            check_equal(each, theirs[name], is_plain_json=is_plain_json)
        except ValueChanged as error:
            error.path.insert(0, name)
            raise
    if len(ours) != len(theirs):
        raise ValueChanged("would come back with more items")


def _parts(
    written: Any, read: Any, is_plain_json: bool
) -> tuple[Mapping[Any, Any], Mapping[Any, Any]] | None:
    """Return the parts of both values by name, or None if they are equal scalars."""
    cls = type(written)
    if (fields := fields_of(written)) is not None:
        if have_one_class(written, read):
            return fields, fields_of(read) or {}
    elif isinstance(written, Mapping):
        if isinstance(read, Mapping):
            return written, read
    elif isinstance(written, Set):
        if written == read:
            return {each: each for each in written}, {each: each for each in read}
    elif isinstance(written, _SEQUENCES):
        if is_plain_json or any(
            isinstance(written, each) and isinstance(read, each) for each in _SEQUENCES
        ):
            return dict(enumerate(written)), dict(enumerate(read))
    elif (is_equal := written == read) is True or _is_same_instant(written, read):
        return None
    elif cls is type(read) and (is_equal is not False or not _defines_eq(cls)):
        # It has no usable `==`, like a NumPy array, so compare what a copy is made from.
        return dict(enumerate(written.__reduce_ex__(2))), dict(enumerate(read.__reduce_ex__(2)))
    if cls is type(read):
        raise ValueChanged("would come back with another value")
    raise ValueChanged(f"would come back as {type(read).__name__} instead of {cls.__name__}")


def _defines_eq(cls: type) -> bool:
    return any("__eq__" in vars(base) for base in cls.__mro__[:-1])


def _is_same_instant(first: object, second: object) -> bool:
    """In an hour that a time zone repeats or skips, Python finds no time of another zone equal."""
    if not (isinstance(first, datetime) and isinstance(second, datetime)):
        return False
    return None not in (first.utcoffset(), second.utcoffset()) and not first - second


def have_one_class(first: object, second: object) -> bool:
    """pydantic's `Box[int]` is a class of its own, but counts as `Box`."""
    ours, theirs = (
        getattr(each, "__pydantic_generic_metadata__", {}).get("origin") or each
        for each in (type(first), type(second))
    )
    return ours is theirs


def unwrapped(value: Any) -> Any:
    """Return what a pydantic root model holds, and None for msgspec's `UNSET`."""
    if getattr(value, "__pydantic_root_model__", False):
        return unwrapped(value.root)
    return None if type(value).__name__ == "UnsetType" else value


def no_json_form(value: object) -> NoReturn:
    """The hook with which an encoder rejects an unknown type."""
    raise TypeError(f"the type {type(value).__name__} {_NO_FORM}")


def check_encodable(value: Any, encoding_error: Exception | None) -> None:
    """Raise `ValueChanged` for the part of a value that kept it from being encoded or read."""
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueChanged(f"is {value}, which JSON cannot represent")
    if f" {type(value).__name__} {_NO_FORM}" in str(encoding_error):  # pydantic wraps the error.
        raise ValueChanged(f"has the type {type(value).__name__}, which {_NO_FORM}")
    if isinstance(value, str | bytes) and "utf-8" in str(encoding_error):
        try:
            value.encode() if isinstance(value, str) else value.decode()
        except UnicodeError:
            raise ValueChanged("is not valid UTF-8") from encoding_error
    parts: Any = fields_of(value) or value
    if isinstance(parts, (*_SEQUENCES, Set)):
        parts = dict(enumerate(parts))
    for name, each in parts.items() if isinstance(parts, Mapping) else ():
        try:
            check_encodable(each, encoding_error)
        except ValueChanged as error:
            error.path.insert(0, name)
            raise


def fields_of(value: object) -> dict[str, Any] | None:
    """Return the fields of an instance of a model, or None for any other value."""
    if (names := _field_names(type(value))) is None:  # type: ignore[arg-type]
        return None
    fields = {name: getattr(value, name) for name in names}
    return fields | (getattr(value, "__pydantic_extra__", None) or {})


@lru_cache(maxsize=1024)
def _field_names(cls: Any) -> tuple[str, ...] | None:
    if dataclasses.is_dataclass(cls):
        return tuple([field.name for field in dataclasses.fields(cls)])
    if hasattr(cls, "__pydantic_validator__"):
        return tuple(cls.model_fields)
    return getattr(cls, "__struct_fields__", None)


def compares_all_fields(cls: Any) -> bool:
    """Return whether a class's `==`, which is much faster, misses nothing that this module sees."""
    if _field_names(cls) is None or not hasattr(cls.__eq__, "__code__"):
        return True
    if not dataclasses.is_dataclass(cls):
        return str(cls.__eq__.__module__).startswith("pydantic.")
    is_generated = "__eq__" in vars(cls) and "__create_fn__" in cls.__eq__.__code__.co_qualname
    return is_generated and all(field.compare for field in dataclasses.fields(cls))
