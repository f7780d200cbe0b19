"""The `Codec` protocol and the built-in codecs.

No built-in codec can execute code while decoding, so a view is safe to use on keys that other
programs can write.
"""

import json
import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Protocol, get_origin

import msgpack

from shardkv.client.interrupts import is_interrupt
from shardkv.errors import InvalidArgument
from shardkv.records.comparison import check_encodable, check_equal, no_json_form
from shardkv.util.lazy_import import fork_safe
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.records.models.base import ModelCodec


class Codec[V](Protocol):
    """Converts the values of a `View` to and from bytes.

    Any object with these two functions is a codec, including modules such as `orjson`. A view
    reports any exception that they raise as an `EncodeError` or a `DecodeError`.
    """

    def dumps(self, value: V, /) -> bytes | str:
        """Return the stored form of a value. A string is stored as UTF-8."""
        ...

    def loads(self, data: bytes, /) -> V:
        """Return the value that `data` represents."""
        ...


class _Json:
    """Compact, standard JSON. NaN and infinity are rejected, because other parsers reject them."""

    _encoder: Final = json.JSONEncoder(
        ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=no_json_form
    )

    _converted_key: Final = re.compile(rb'"(?:[-0-9][-+.0-9e]*|true|false|null)":')
    """The encoder silently changes nothing but tuples, and keys that are not text."""

    def dumps(self, value: Any) -> bytes:
        try:
            data = self._encoder.encode(value).encode()
        except (TypeError, ValueError) as error:  # Its message does not name the field.
            check_encodable(value, error)
            raise
        if self._converted_key.search(data) and (read := json.loads(data)) != value:
            check_equal(value, read, is_plain_json=True)
        return data

    def loads(self, data: bytes) -> Any:
        return json.loads(data)


class _Msgpack:
    """MessagePack, with timezone-aware datetimes as its timestamp type."""

    def dumps(self, value: Any) -> bytes:
        data: bytes = msgpack.packb(value, datetime=True)
        return data

    def loads(self, data: bytes) -> Any:
        return msgpack.unpackb(data, timestamp=3, strict_map_key=False, object_pairs_hook=_dict_of)


def _dict_of(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    """Build a decoded map. A key that was a tuple arrives as a list, which is not hashable."""
    return {_hashable(key): value for key, value in pairs}


def _hashable(key: object) -> object:
    return tuple(map(_hashable, key)) if isinstance(key, list) else key


class _Text:
    def dumps(self, value: object) -> str:
        if not isinstance(value, str):
            raise TypeError(f"the text codec stores str, not {type(value).__name__}")
        return value

    def loads(self, data: bytes) -> str:
        return data.decode()


class _Bytes:
    def dumps(self, value: object) -> bytes:
        if not isinstance(value, bytes | bytearray | memoryview):
            raise TypeError(f"the bytes codec stores bytes, not {type(value).__name__}")
        return bytes(value)

    def loads(self, data: bytes) -> bytes:
        return data


BUILT_IN: Final[Mapping[str, Codec[Any]]] = {
    "json": _Json(),
    "msgpack": _Msgpack(),
    "text": _Text(),
    "bytes": _Bytes(),
}


def codec_of(given: Any) -> Codec[Any]:
    """Return the codec that a `codec` argument names or is, or raise `InvalidArgument`."""
    if isinstance(given, str):
        if given in BUILT_IN:
            return BUILT_IN[given]
    elif callable(getattr(given, "dumps", None)) and callable(getattr(given, "loads", None)):
        codec: Codec[Any] = given
        return codec
    elif _is_model(given):
        return model_codec(given)
    raise InvalidArgument(
        f"codec must be {', '.join(map(repr, BUILT_IN))}, a model class (a dataclass, pydantic 2 "
        "model or msgspec struct) or an object with dumps() and loads(), "
        f"not {quoted(given if isinstance(given, str) else repr(given))}"
    )


def _is_model(given: object) -> bool:
    cls = get_origin(given) or given
    marks = ("__pydantic_validator__", "__struct_fields__", "__dataclass_fields__")
    return isinstance(cls, type) and any(hasattr(cls, mark) for mark in marks)


@lru_cache(maxsize=256)  # Programs may create a view for every request.
def model_codec(model: Any) -> "ModelCodec":
    """Return the codec of a model, or raise `InvalidArgument` if its library cannot read it.

    A library is imported only for the models that need it.
    """
    cls = get_origin(model) or model
    codec_class: type[ModelCodec]
    with fork_safe():
        # A standard dataclass can inherit the attribute from one of pydantic's.
        if "__pydantic_validator__" in vars(cls):
            from shardkv.records.models.pydantic_codec import PydanticCodec

            codec_class = PydanticCodec
        else:
            from shardkv.records.models.msgspec_codec import MsgspecCodec

            codec_class = MsgspecCodec
    return codec_class(model)


def may_write_json(codec: Codec[Any]) -> bool:
    """Return False if a codec is known not to store JSON objects.

    A custom codec is tried on a small dict. One that accepts only its own class cannot be tried,
    and gets the benefit of the doubt.
    """
    if codec in (BUILT_IN["text"], BUILT_IN["bytes"]):
        return False
    try:
        data = codec.dumps({"field": 1})
    except Exception as error:
        if is_interrupt(error):
            raise
        return True
    try:
        return isinstance(json.loads(data if isinstance(data, str) else str(data, "utf-8")), dict)
    except TypeError, ValueError:
        return False
