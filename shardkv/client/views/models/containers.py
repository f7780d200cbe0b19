"""Converters between the container and union fields of a dataclass and JSON values."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from shardkv.client.views.models.scalars import ANY, Converter, Mismatch, expected

ARRAY: Final = frozenset[type]({list})
OBJECT: Final = frozenset[type]({dict})


def array_converter(accepted: tuple[type, ...], result: type, item: Converter) -> Converter:
    """Return the converter of a container that is written from `accepted` and read as `result`."""
    encode_item, decode_item = item.encode, item.decode
    is_set = result in (set, frozenset)

    def encode(value: Any) -> list[Any]:
        if not isinstance(value, accepted):
            raise expected(result.__name__, value)
        items = list(map(encode_item, value))  # type: ignore[call-overload]
        return sorted(items, key=repr) if is_set else items  # Equal sets are stored alike.

    def decode(value: Any) -> Any:
        if type(value) is not list:
            raise expected("a JSON array", value)
        return result(map(decode_item, value))

    return Converter(encode, decode, ARRAY, is_plain=item.is_plain and result is list)


def tuple_converter(cls: Any, items: Sequence[Converter]) -> Converter:
    """Return the converter of a tuple of fixed length, or of a named tuple."""
    build = getattr(cls, "_make", tuple)

    def check(value: Any, container: type) -> None:
        if not isinstance(value, container):
            raise expected(container.__name__, value)
        if len(value) != len(items):  # type: ignore[arg-type]
            raise Mismatch(f"expected exactly {len(items)} items")

    def encode(value: Any) -> list[Any]:
        check(value, cls)
        return [item.encode(each) for item, each in zip(items, value, strict=True)]

    def decode(value: Any) -> Any:
        check(value, list)
        return build([item.decode(each) for item, each in zip(items, value, strict=True)])

    return Converter(encode, decode, ARRAY)


def dict_converter(key: Converter, item: Converter) -> Converter:
    if key is ANY:
        key = Converter(_text_key, _text_key, frozenset({str}), is_plain=True)
    if key.forms not in (frozenset({str}), frozenset({int})):
        raise TypeError("the keys of a dict must all be stored as text, or all as integers")
    has_text_keys = key.forms == {str}
    # The JSON encoder turns integer keys into text by itself.
    decode_key = key.decode if has_text_keys else lambda text: key.decode(_integer_key(text))
    is_plain = has_text_keys and key.is_plain and item.is_plain
    encode, decode = _map_pairs(key.encode, item.encode), _map_pairs(decode_key, item.decode)
    return Converter(encode, decode, OBJECT, is_plain=is_plain)


def _map_pairs(key: Callable[[Any], Any], item: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def convert(value: Any) -> dict[Any, Any]:
        if type(value) is not dict and not isinstance(value, Mapping):
            raise expected("dict", value)
        return {key(name): item(each) for name, each in value.items()}

    return convert


def _text_key(key: object) -> str:
    if not isinstance(key, str):
        raise expected("str keys in an untyped dict", key)
    return key


def _integer_key(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise Mismatch("expected integer keys") from None


def optional_converter(inner: Converter) -> Converter:
    encode, decode = inner.encode, inner.decode
    return inner._replace(
        encode=lambda value: None if value is None else encode(value),
        decode=lambda value: None if value is None else decode(value),
        forms=inner.forms | {type(None)},
    )


def union_converter(name: str, members: Sequence[Converter]) -> Converter:
    """Return a converter that uses the first member that accepts a value."""

    def first_of(functions: Sequence[Callable[[Any], Any]]) -> Callable[[Any], Any]:
        def convert(value: Any) -> Any:
            nested = None
            for function in functions:
                try:
                    return function(value)
                except Mismatch as error:
                    nested = error if error.path else nested  # It names the field at fault.
            raise nested or expected(name, value)

        return convert

    return Converter(
        first_of([member.encode for member in members]),
        first_of([member.decode for member in members]),
        frozenset(form for member in members for form in member.forms),
        is_plain=all(member.is_plain for member in members),
    )


def are_ambiguous(first: Converter, second: Converter) -> bool:
    """Return whether a value of one member of a union could come back as one of the other."""
    shared = first.forms & second.forms
    if not shared or (first.is_plain and second.is_plain):
        return False
    if shared & (ARRAY | OBJECT):
        return True
    return _reads_any(first, second.samples) or _reads_any(second, first.samples)


def _reads_any(converter: Converter, samples: Sequence[object]) -> bool:
    for sample in samples:
        try:
            converter.decode(sample)
        except Mismatch:
            continue
        return True
    return False
