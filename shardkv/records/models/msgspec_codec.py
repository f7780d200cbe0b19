"""The codec of msgspec structs and standard dataclasses."""

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from pathlib import PurePath
from typing import Any, Final, get_origin
from uuid import UUID

import msgspec
from msgspec import inspect

from shardkv.records.comparison import no_json_form
from shardkv.records.field_values import usual_form
from shardkv.records.models.base import (
    REQUIRED,
    Member,
    ModelCodec,
    Variant,
    default_from,
    enum_hook,
    reachable,
    unusable_model,
)
from shardkv.records.models.dataclass_fields import DataclassFields

_CLASSES: Final[Mapping[type, type]] = {
    inspect.AnyType: object,
    inspect.BoolType: bool,
    inspect.IntType: int,
    inspect.FloatType: float,
    inspect.StrType: str,
    inspect.DateTimeType: datetime,
    inspect.DateType: date,
    inspect.TimeType: time,
    inspect.UUIDType: UUID,
    inspect.DecimalType: Decimal,
    inspect.TimeDeltaType: timedelta,
    **dict.fromkeys((inspect.BytesType, inspect.ByteArrayType, inspect.RawType), bytes),
}


class MsgspecCodec(ModelCodec):
    def __init__(self, model: Any) -> None:
        try:
            self._decode = msgspec.json.Decoder(model, dec_hook=_from_json).decode
            shape = inspect.type_info(model)
        except (NameError, TypeError) as error:
            advice = "; pydantic.dataclasses.dataclass supports more types"
            is_helpful = isinstance(error, TypeError) and dataclasses.is_dataclass(model)
            raise unusable_model(model, f"{error}{advice * is_helpful}") from error
        nodes = [node for node in _nodes(shape) if hasattr(node, "fields")]
        # msgspec compares a stored name with the UTF-8 form that Python caches in the field's name.
        # Unless that name is ASCII, the cache is empty until msgspec has encoded it once.
        msgspec.json.encode([field.encode_name for node in nodes for field in node.fields])
        hooks = [hook for node in _nodes(shape) if (hook := _hook(node))]
        classes = {get_origin(node.cls) or node.cls: node for node in nodes}
        super().__init__(shape, classes, hooks)
        self._encode = msgspec.json.Encoder(enc_hook=_to_json).encode
        self._fields = DataclassFields(
            {
                cls: {each.name: _classes_in(each) for each in node.fields}
                for cls, node in classes.items()
            },
            partial(msgspec.convert, str_keys=True, dec_hook=_from_json),
        )

    def encode(self, value: Any) -> bytes:
        if self._fields.has_defaults:
            self._fields.fill_in_defaults(value)
        return self._encode(value)

    def loads(self, data: bytes) -> Any:
        value = self._decode(data)
        if self._fields.has_defaults:
            self._fields.fill_in_defaults(value)
        if self._fields.has_assigned:
            self._fields.restore_assigned(value, msgspec.json.decode(data))
        return value

    def variants(self, shape: Any) -> Iterator[Variant]:
        match shape:
            case inspect.NoneType():
                pass
            case inspect.Metadata():
                yield from self.variants(shape.type)
            case inspect.UnionType():
                for each in shape.types:
                    yield from self.variants(each)
            case inspect.LiteralType():
                yield from [Variant(type(each)) for each in shape.values if each is not None]
            case inspect.EnumType() | inspect.CustomType():
                yield Variant(shape.cls)
            case inspect.DictType():
                yield Variant(dict, values=shape.value_type)
            case inspect.CollectionType():
                yield Variant(list, items=[shape.item_type])
            case inspect.TupleType():
                yield Variant(list, items=shape.item_types)
            case (
                inspect.StructType(array_like=False)
                | inspect.DataclassType()
                | inspect.TypedDictType()
            ):
                members = [_member(shape, field) for field in shape.fields]
                if tag_field := getattr(shape, "tag_field", None):
                    tag = inspect.LiteralType((shape.tag,))  # type: ignore[union-attr]
                    members.append(Member(tag_field, tag_field, tag))
                cls = get_origin(shape.cls) or shape.cls
                yield Variant(cls, members, runs_code=hasattr(cls, "__post_init__"))
            case _:
                yield Variant(_CLASSES.get(type(shape), list))

    def accepts_none(self, shape: Any) -> bool:
        if isinstance(shape, inspect.Metadata | inspect.UnionType):
            return any(map(self.accepts_none, _children(shape)))
        is_literal = None in getattr(shape, "values", ())
        return is_literal or isinstance(shape, inspect.NoneType | inspect.AnyType)


def _member(owner: Any, field: inspect.Field) -> Member:
    config = getattr(owner.cls, "__struct_config__", None)
    may_be_omitted = not field.required and config is not None and config.omit_defaults
    if field.default_factory is not msgspec.NODEFAULT:
        default = default_from(field.default_factory)
    elif field.default is not msgspec.NODEFAULT:
        default = field.default
    elif field.required:
        default = REQUIRED
    else:  # It is `UNSET`, or optional in a `TypedDict`.
        default, may_be_omitted = None, True
    return Member(field.name, field.encode_name, field.type, default, may_be_omitted)


def _hook(node: Any) -> object:
    """Return the program's own code that reads a type, if there is any."""
    if isinstance(node, inspect.CustomType):
        return node.cls
    if isinstance(node, inspect.EnumType):
        return enum_hook(node.cls)
    return getattr(getattr(node, "cls", None), "__post_init__", None)


def _nodes(shape: Any) -> list[Any]:
    return reachable(shape, _children, lambda node: getattr(node, "cls", None))


def _children(node: Any) -> Iterable[Any]:
    """Return the types and fields that a type or field directly contains."""
    parts = [each if type(each) is tuple else (each,) for each in msgspec.structs.astuple(node)]
    return [
        each for part in parts for each in part if isinstance(each, inspect.Type | inspect.Field)
    ]


def _classes_in(shape: Any) -> set[Any]:
    nodes = _nodes(shape)
    return {get_origin(node.cls) or node.cls for node in nodes if hasattr(node, "cls")}


def _to_json(value: Any) -> Any:
    """Convert a path, a mapping, or an instance of a subclass of a type that msgspec knows."""
    if isinstance(value, Mapping):
        return dict(value)
    return no_json_form(value) if (form := usual_form(value)) is None else form


def _from_json(cls: Any, value: Any) -> Any:
    if cls is object:
        return value
    if issubclass(cls, date | time):
        return cls.fromisoformat(value)
    is_text = type(value) is str and issubclass(cls, PurePath | UUID | Decimal | str)
    is_number = type(value) in (int, float) and issubclass(cls, type(value) | float)
    if not (is_text or is_number):
        raise TypeError(f"cannot read {cls.__name__} from this JSON value")
    return cls(value)
