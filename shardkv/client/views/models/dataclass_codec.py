"""The codec of standard dataclasses.

A class's annotations are translated once into a tree of converters. These check every value in
both directions, so whatever is written can be read again. A type for which that cannot hold raises
`TypeError` during the translation.
"""

import dataclasses
import inspect
import json
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from types import NoneType
from typing import Any, Final, Literal, NamedTuple, NoReturn, get_args

from shardkv.client.views.models import containers
from shardkv.client.views.models.base import ModelCodec, unusable_model
from shardkv.client.views.models.containers import ARRAY, OBJECT
from shardkv.client.views.models.hints import (
    alternatives,
    class_of,
    field_hints,
    is_subclass,
    is_typed_dict,
    name_of,
)
from shardkv.client.views.models.scalars import (
    ANY,
    Converter,
    Mismatch,
    expected,
    literal_converter,
    scalar_converter,
)

_ARRAYS: Final[Mapping[Any, tuple[tuple[type, ...], type]]] = {
    list: ((list,), list),
    tuple: ((tuple,), tuple),
    set: ((set, frozenset), set),
    frozenset: ((set, frozenset), frozenset),
    abc.Sequence: ((list, tuple), list),
    abc.MutableSequence: ((list,), list),
    abc.Set: ((set, frozenset), frozenset),
    abc.MutableSet: ((set,), set),
}
"""For each annotation, the classes that can be written and the class that is read."""


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON")


_to_text: Final = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, check_circular=False, separators=(",", ":")
).encode
_from_text: Final = json.JSONDecoder(parse_constant=_reject_constant).decode


class DataclassCodec(ModelCodec):
    def __init__(self, model: Any) -> None:
        super().__init__(model)
        try:
            self._converter = _Translator().converter(model)
        except TypeError as error:
            raise unusable_model(model, error) from error
        except RecursionError:
            raise unusable_model(model, "a type alias in it refers to itself") from None

    def dumps(self, value: Any) -> str:
        return _to_text(self._converter.encode(value))

    def loads(self, data: bytes) -> Any:
        return self._converter.decode(_from_text(data.decode()))


class _Translator:
    """Builds the converters of one model."""

    def __init__(self) -> None:
        self._classes: dict[Any, Converter] = {}

    def converter(self, hint: Any) -> Converter:
        members = list(dict.fromkeys(alternatives(hint)))
        if len(members) == 1:
            return self._single(members[0])
        members.sort(key=lambda member: member is float)  # `float` also accepts integers.
        classes = [each for each in members if dataclasses.is_dataclass(class_of(each))]
        choices = {each: self._single(each) for each in members if each not in classes}
        if classes:  # They all store objects, so they count as one choice.
            choices[classes[0]] = _one_of_dataclasses({cls: self._single(cls) for cls in classes})
        for first, second in combinations(choices, 2):
            if containers.are_ambiguous(choices[first], choices[second]):
                raise TypeError(
                    f"{name_of(first)} and {name_of(second)} cannot be told apart in JSON; use "
                    "only one of them"
                )
        choices.pop(NoneType, None)
        union, *others = choices.values()
        if others:
            union = containers.union_converter(" | ".join(map(name_of, members)), [union, *others])
        return containers.optional_converter(union) if NoneType in members else union

    def _single(self, hint: Any) -> Converter:
        cls, arguments = class_of(hint), get_args(hint)
        if hint is Any:
            return ANY
        if cls is Literal:
            return literal_converter(arguments)
        if dataclasses.is_dataclass(cls) or is_typed_dict(cls) or _is_named_tuple(cls):
            return self._with_fields(hint)
        if cls is tuple and hasattr(hint, "__args__") and ... not in arguments:
            return containers.tuple_converter(tuple, list(map(self.converter, arguments)))
        if cls in _ARRAYS:
            item = self.converter(arguments[0] if arguments else Any)
            return containers.array_converter(*_ARRAYS[cls], item)
        if cls in (dict, abc.Mapping, abc.MutableMapping):
            return containers.dict_converter(*map(self.converter, arguments or (Any, Any)))
        if isinstance(cls, type) and (scalar := scalar_converter(cls)):
            return scalar
        raise TypeError(
            f"{name_of(hint)} has no JSON form; use another type, or a codec with dumps and loads"
        )

    def _with_fields(self, hint: Any) -> Converter:
        if hint in self._classes:
            return self._classes[hint]
        cls = class_of(hint)
        # A field that refers back to the class finds this, until the real converter replaces it.
        self._classes[hint] = Converter(
            lambda value: self._classes[hint].encode(value),
            lambda value: self._classes[hint].decode(value),
            ARRAY if _is_named_tuple(cls) else OBJECT,
        )
        try:
            hints = field_hints(hint)
        except (NameError, AttributeError, SyntaxError) as error:
            raise TypeError(
                f"cannot evaluate the annotations of {name_of(hint)} ({error}); define or import "
                "the types that they name at the top level of its module"
            ) from error
        if _is_named_tuple(cls):
            items = self._fields(cls, {name: hints.get(name, Any) for name in cls._fields})
            converter = containers.tuple_converter(cls, list(items.values()))
        elif is_typed_dict(cls):
            converter = _typed_dict_converter(cls, self._fields(cls, hints))
        else:
            stored = {field.name: hints[field.name] for field in dataclasses.fields(cls)}
            converter = _dataclass_converter(cls, self._fields(cls, stored))
        self._classes[hint] = converter
        return converter

    def _fields(self, cls: type, hints: Mapping[str, Any]) -> dict[str, Converter]:
        converters = {}
        for name, hint in hints.items():
            try:
                converters[name] = self.converter(hint)
            except TypeError as error:
                raise TypeError(f"{cls.__name__}.{name}: {error}") from None
        return converters


def _is_named_tuple(cls: Any) -> bool:
    return is_subclass(cls, tuple) and hasattr(cls, "_fields")


def _required_fields(cls: Any) -> frozenset[str]:
    return frozenset(
        field.name
        for field in dataclasses.fields(cls)
        if field.init and field.default is field.default_factory is dataclasses.MISSING
    )


def _convert_known(
    functions: Mapping[str, Callable[[Any], Any]], required: frozenset[str], value: Any
) -> dict[str, Any]:
    """Convert the known fields of a dict, and ignore the others."""
    if not isinstance(value, dict):
        raise expected("a JSON object", value)
    if not required <= value.keys():
        raise Mismatch(f"the field {min(required - value.keys())!r} is missing")
    converted = {}
    try:
        for name, function in functions.items():
            if name in value:
                converted[name] = function(value[name])
    except Mismatch as error:
        error.path.append(name)
        raise
    return converted


def _typed_dict_converter(cls: Any, fields: Mapping[str, Converter]) -> Converter:
    encoders = {name: field.encode for name, field in fields.items()}
    decoders = {name: field.decode for name, field in fields.items()}
    # `__required_keys__` overlooks `NotRequired` in an annotation that is a string.
    optional = {name for name, hint in cls.__annotations__.items() if "NotRequired[" in str(hint)}
    required = cls.__required_keys__ - optional

    def encode(value: Any) -> dict[str, Any]:
        converted = _convert_known(encoders, required, value)
        if len(converted) < len(value):
            unknown = next(key for key in value if key not in converted)
            raise Mismatch(f"{cls.__name__} has no field {unknown!r}")
        return converted

    return Converter(encode, lambda value: _convert_known(decoders, required, value), OBJECT)


def _dataclass_converter(cls: Any, fields: Mapping[str, Converter]) -> Converter:
    encoders = [(name, field.encode) for name, field in fields.items()]
    decoders = {name: field.decode for name, field in fields.items()}
    required = _required_fields(cls)
    set_later = [field.name for field in dataclasses.fields(cls) if not field.init]
    try:
        inspect.signature(cls).bind(**{name: None for name in fields if name not in set_later})
    except TypeError as error:
        raise TypeError(
            f"{cls.__name__} cannot be constructed from its fields ({error}); give every InitVar "
            "a default, and let __init__ accept every field"
        ) from None

    def encode(value: Any) -> dict[str, Any]:
        if type(value) is not cls:  # A subclass would come back as this class, without its fields.
            raise expected(cls.__name__, value)
        stored = {}
        try:
            for name, encode_field in encoders:
                stored[name] = encode_field(getattr(value, name))
        except Mismatch as error:
            error.path.append(name)
            raise
        return stored

    def decode(value: Any) -> Any:
        arguments = _convert_known(decoders, required, value)
        later = [(name, arguments.pop(name)) for name in set_later if name in arguments]
        instance = cls(**arguments)
        for name, each in later:
            object.__setattr__(instance, name, each)  # This also works for a frozen class.
        return instance

    return Converter(encode, decode, OBJECT)


class _Variant(NamedTuple):
    """What identifies a dataclass in a union: the names of its fields, and its `Literal` fields."""

    converter: Converter
    names: frozenset[str]
    required: frozenset[str]
    tags: Mapping[str, Sequence[object]]

    @staticmethod
    def of(hint: Any, converter: Converter) -> "_Variant":
        cls, hints = class_of(hint), field_hints(hint)
        names = frozenset(field.name for field in dataclasses.fields(cls))
        tags = {
            name: literal_converter(get_args(hints[name])).samples
            for name in names
            if class_of(hints[name]) is Literal
        }
        return _Variant(converter, names, _required_fields(cls), tags)

    def differs_from(self, other: "_Variant") -> bool:
        return self.names != other.names or any(
            set(self.tags[name]).isdisjoint(other.tags[name])
            for name in self.tags.keys() & other.tags.keys()
        )

    def fit(self, value: Mapping[str, Any]) -> tuple[bool, bool, int, int]:
        """Rate a stored object. The class that wrote it gets a higher rating than any other."""
        has_tags = all(value[name] in tags for name, tags in self.tags.items() if name in value)
        known = len(self.names & value.keys())
        return has_tags, self.required <= value.keys(), known, -len(self.names)


def _one_of_dataclasses(members: Mapping[Any, Converter]) -> Converter:
    if len(members) == 1:
        return next(iter(members.values()))
    variants = {hint: _Variant.of(hint, converter) for hint, converter in members.items()}
    for first, second in combinations(variants, 2):
        if not variants[first].differs_from(variants[second]):
            raise TypeError(
                f"{name_of(first)} and {name_of(second)} cannot be told apart in JSON; give each "
                'a field such as kind: Literal["..."]'
            )

    def decode(value: Any) -> Any:
        if not isinstance(value, dict):
            raise expected("a JSON object", value)
        return max(variants.values(), key=lambda each: each.fit(value)).converter.decode(value)

    union = containers.union_converter(" | ".join(map(name_of, members)), list(members.values()))
    return union._replace(decode=decode)
