"""Helpers for reading the type annotations of a model."""

import typing
from collections.abc import Iterator
from types import NoneType, UnionType
from typing import Annotated, Any, Final, NewType, TypeVar, get_args, get_origin

_QUALIFIERS: Final = (Annotated, Final, typing.Required, typing.NotRequired)


def class_of(hint: Any) -> Any:
    """Return `list` for `list[int]`, and a hint without parameters as it is."""
    return get_origin(hint) or hint


def is_subclass(hint: Any, bases: type | tuple[type, ...]) -> bool:
    return isinstance(class_of(hint), type) and issubclass(class_of(hint), bases)


def is_typed_dict(hint: Any) -> bool:
    """Unlike `typing.is_typeddict`, this also recognizes those of `typing_extensions`."""
    return is_subclass(hint, dict) and hasattr(class_of(hint), "__required_keys__")


def name_of(hint: Any) -> str:
    return hint.__name__ if isinstance(hint, type) else repr(hint).replace("typing.", "")


def alternatives(hint: Any) -> Iterator[Any]:
    """Yield the members of a union, or the hint itself, without aliases and qualifiers."""
    origin = get_origin(hint)
    if origin in (UnionType, typing.Union):
        for member in get_args(hint):
            yield from alternatives(member)
    elif origin in _QUALIFIERS:
        yield from alternatives(get_args(hint)[0])
    elif isinstance(hint, NewType):
        yield from alternatives(hint.__supertype__)
    elif isinstance(hint, TypeVar):
        yield from alternatives(hint.__bound__ or Any)
    elif type(class_of(hint)).__name__ == "TypeAliasType":  # The `type` statement of Python 3.12.
        yield from alternatives(_substitute(class_of(hint).__value__, _type_arguments(hint)))
    elif hint is object:
        yield Any
    elif hint is typing.LiteralString:
        yield str
    else:
        yield NoneType if hint is None else hint


def field_hints(hint: Any) -> dict[str, Any]:
    """Return the evaluated annotations of a class and its bases, with type arguments filled in.

    Raises `NameError` if an annotation names something that is not visible from the class.
    """
    cls = class_of(hint)
    # A class that is defined in a function cannot find its own name in its module.
    visible = {
        name: value
        for base in reversed(cls.__mro__)
        for name, value in (*vars(base).items(), (base.__name__, base))
        if isinstance(value, type)
    }
    arguments = _type_arguments(hint)
    hints = typing.get_type_hints(cls, localns=visible)
    return {name: _substitute(each, arguments) for name, each in hints.items()}


def _type_arguments(hint: Any) -> dict[Any, Any]:
    """Map the type variables of a generic class, and those of its bases, to their arguments."""
    cls = class_of(hint)
    own = dict(zip(getattr(cls, "__parameters__", ()), get_args(hint), strict=False))
    inherited: dict[Any, Any] = {}
    for base in getattr(cls, "__orig_bases__", ()):
        inherited |= {name: _substitute(each, own) for name, each in _type_arguments(base).items()}
    return inherited | own


def _substitute(hint: Any, arguments: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return arguments.get(hint, hint)
    if get_origin(hint) and (variables := getattr(hint, "__parameters__", ())):
        return hint[tuple(arguments.get(each, each) for each in variables)]
    return hint
