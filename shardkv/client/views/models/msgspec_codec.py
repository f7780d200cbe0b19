"""The codec of msgspec structs and standard dataclasses."""

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any, Final, get_type_hints
from uuid import UUID

import msgspec
from msgspec import inspect

from shardkv.client.views.models.base import (
    COMPUTED,
    REQUIRED,
    Member,
    ModelCodec,
    Variant,
    reachable,
    unusable_model,
)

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
        classes = {node.cls for node in reachable(shape, _children) if hasattr(node, "cls")}
        hooks = [cls.__post_init__ for cls in classes if hasattr(cls, "__post_init__")]
        super().__init__(shape, classes, hooks)
        self._encode = msgspec.json.Encoder(enc_hook=_to_json).encode
        self._assigned = {cls: hints for cls in classes if (hints := _assigned_fields(cls))}

    def encode(self, value: Any) -> bytes:
        return self._encode(value)

    def loads(self, data: bytes) -> Any:
        value = self._decode(data)
        if self._assigned:
            self._restore(value, msgspec.json.decode(data))
        return value

    def _restore(self, value: Any, stored: Any) -> None:
        """Give back the stored values to the fields that `__post_init__` has assigned again."""
        pairs: Iterable[tuple[Any, Any]] = ()
        if isinstance(value, list | tuple) and type(stored) is list:
            pairs = zip(value, stored, strict=False)
        elif isinstance(value, dict) and type(stored) is dict:
            by_position = dict(zip(value, stored.values(), strict=False))
            pairs = [(each, stored.get(key, by_position.get(key))) for key, each in value.items()]
        elif type(stored) is dict:
            for name, hint in self._assigned.get(type(value), {}).items():
                if name in stored:
                    field = msgspec.convert(stored[name], hint, str_keys=True, dec_hook=_from_json)
                    object.__setattr__(value, name, field)  # This also works for a frozen class.
            pairs = [(getattr(value, name, None), each) for name, each in stored.items()]
        for pair in pairs:
            self._restore(*pair)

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
            case (
                inspect.StructType(array_like=False)
                | inspect.DataclassType()
                | inspect.TypedDictType()
            ):
                members = [_member(shape, field) for field in shape.fields]
                if tag_field := getattr(shape, "tag_field", None):
                    tag = inspect.LiteralType((shape.tag,))  # type: ignore[union-attr]
                    members.append(Member(tag_field, tag_field, tag))
                yield Variant(shape.cls, members, runs_code=hasattr(shape.cls, "__post_init__"))
            case _:
                yield Variant(_CLASSES.get(type(shape), list))


def _member(owner: Any, field: inspect.Field) -> Member:
    config = getattr(owner.cls, "__struct_config__", None)
    may_be_omitted = not field.required and config is not None and config.omit_defaults
    if field.default_factory is not msgspec.NODEFAULT:
        default = {} if field.default_factory is dict else COMPUTED
    elif field.default is not msgspec.NODEFAULT:
        default = field.default
    elif field.required:
        default = REQUIRED
    else:  # It is `UNSET`, or optional in a `TypedDict`.
        default, may_be_omitted = None, True
    return Member(field.name, field.encode_name, field.type, default, may_be_omitted)


def _children(node: Any) -> Iterable[Any]:
    if isinstance(node, inspect.Type | inspect.Field):
        return msgspec.structs.astuple(node)
    return node if type(node) is tuple else ()


def _assigned_fields(cls: Any) -> dict[str, Any]:
    """Return the types of the fields that only `__post_init__` can assign, such as a random ID."""
    if not (dataclasses.is_dataclass(cls) and hasattr(cls, "__post_init__")):
        return {}
    names = [field.name for field in dataclasses.fields(cls) if not field.init]
    return {name: get_type_hints(cls, localns={cls.__name__: cls})[name] for name in names}  # type: ignore[union-attr]


def _to_json(value: Any) -> Any:
    """Convert a path, or an instance of a subclass of a type that msgspec knows."""
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, str):
        return str.__str__(value)  # A subclass may override `__str__`.
    if isinstance(value, PurePath | UUID | Decimal):
        return str(value)
    return next((base(value) for base in (int, float) if isinstance(value, base)), None)


def _from_json(cls: Any, value: Any) -> Any:
    if issubclass(cls, date | time):
        return cls.fromisoformat(value)
    if issubclass(cls, PurePath | UUID | Decimal | str):
        return cls(msgspec.convert(value, str))
    if issubclass(cls, int | float):
        return cls(msgspec.convert(value, int if issubclass(cls, int) else float))
    raise TypeError(f"{cls.__name__} has no JSON form")
