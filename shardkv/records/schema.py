"""The mapping between a view's keys and values and the stored ones. This module performs no I/O."""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from types import EllipsisType, ModuleType
from typing import TYPE_CHECKING, Any, Final, cast

from shardkv.client.engine.arguments import (
    collection_items,
    encode_key,
    to_bytes,
    to_dict,
    to_ttl_ms,
)
from shardkv.client.engine.inner_forms import INNER_FORMS, check_readable
from shardkv.client.interrupts import is_interrupt
from shardkv.client.listing import ListPage
from shardkv.common.coordination import Change
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.types import Keep
from shardkv.errors import DecodeError, EncodeError, InvalidArgument, ValueTooLong
from shardkv.protocol.index_fields import Kind
from shardkv.protocol.index_terms import parse
from shardkv.protocol.indexes import check_fields
from shardkv.protocol.lists import ListEntry
from shardkv.records.codecs import BUILT_IN, Codec, codec_of, may_write_json
from shardkv.records.results import ViewChange, ViewPage
from shardkv.util.lazy_import import fork_safe, load
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.client.stores import ListArguments
    from shardkv.client.txn.optimistic import BufferedWrites
    from shardkv.records.fields import ViewField
    from shardkv.records.models.base import ModelCodec


CACHED_FIELDS_MAX: Final = 64
type Ttl = float | timedelta | Keep | None
type WriteTtl = Ttl | EllipsisType
"""The TTL of a write through a view. `...` selects the view's default, since None means no TTL."""


class _Missing:
    def __repr__(self) -> str:
        return "<no default>"  # As shown in signatures.


MISSING: Final[Any] = _Missing()
"""Stands for a missing key or an omitted default, because None is a valid value."""


class Schema[V]:
    """The prefix, codec and default TTL of a view.

    A view's keys are strings without the prefix. Bytes that are not valid UTF-8 appear as lone
    surrogates, as in file names, so that every listed key can also be read and deleted.

    Attributes:
        model_name: The name of the model, or empty if the view has another codec.
        reader: See `ModelCodec.reader`.
    """

    def __init__(self, prefix: object, codec: object, ttl: Ttl) -> None:
        self.prefix = to_bytes(prefix, "prefix")
        if self.prefix.decode(errors="replace")[-1:].isalnum():
            raise InvalidArgument(
                f"a view's prefix must end with a separator, as in {quoted(self.prefix + b'/')}; "
                f"otherwise it would include the keys of {quoted(self.prefix + b'2/')}"
            )
        self._codec: Codec[V] = codec_of(codec)
        self._model = None if isinstance(codec, str) or codec is self._codec else codec
        name = getattr(codec, "__name__", type(codec).__name__)
        self._codec_name = codec if isinstance(codec, str) else name
        self._model_codec = None if self._model is None else cast("ModelCodec", self._codec)
        self.model_name = "" if self._model is None else name
        self.reader = b"" if self._model_codec is None else self._model_codec.reader
        to_ttl_ms(ttl)  # Report an invalid TTL now rather than at the first write.
        self._ttl = ttl
        self._fields: dict[str, ViewField] = {}

    def __str__(self) -> str:
        return f"{quoted(self.prefix)}, codec={self._codec_name}, ttl={self._ttl}"

    def __reduce__(self) -> tuple[Callable[..., "Schema[Any]"], tuple[object, ...]]:
        """Pickle a built-in codec, module or model by its name, and any other codec as it is."""
        if self._model is not None:
            return Schema, (self.prefix, self._model, self._ttl)
        if isinstance(self._codec, ModuleType):
            return _with_module_codec, (self.prefix, self._codec.__name__, self._ttl)
        is_built_in = self._codec is BUILT_IN.get(self._codec_name)
        return Schema, (self.prefix, self._codec_name if is_built_in else self._codec, self._ttl)

    def field(self, name: str) -> "ViewField":
        """Return a field of the records. Raise `InvalidArgument` if it cannot be indexed."""
        if (field := self._fields.get(name)) is not None:
            return field
        if self._model is None and not may_write_json(self._codec):
            raise InvalidArgument(
                f"cannot index {quoted(name)}, because the codec {self._codec_name} does not "
                'store JSON objects; use a model or the "json" codec'
            )
        with fork_safe():  # Imported on first use.
            from shardkv.records.fields import view_field

        field = view_field(self._model_codec, name)
        if len(self._fields) < CACHED_FIELDS_MAX:
            self._fields[name] = field
        return field

    def index_fields(self, names: Iterable[object]) -> list["ViewField"]:
        """Return the fields of an index, or raise `InvalidArgument`."""
        fields = [self.field(name) for name in check_fields(names)]
        check_fields([field.name for field in fields])
        return fields

    def stored_names(self, names: Sequence[str]) -> Sequence[str]:
        """Return the names by which an index knows some fields, even if the model has lost them."""
        try:
            return [field.name for field in self.index_fields(names)]
        except InvalidArgument:
            return names

    def term_of(self, field: "ViewField", kind: Kind, data: bytes, record: object) -> bytes:
        """Return a field's term in an index of some kind, given a record's two forms."""
        if self._model is not None:
            return field.term_of(record, kind)
        return field.definition._replace(kind=kind).term_in(parse(data) or {})

    def bound(self, key: object) -> bytes:
        """Prepend the prefix to a key, or to a part of one that limits a listing."""
        if not isinstance(key, str):
            raise InvalidArgument(
                f"the keys of a view must be str, not {type(key).__name__}; convert the key first"
            )
        try:
            return self.prefix + key.encode("utf-8", "surrogateescape")
        except UnicodeEncodeError:
            raise InvalidArgument(f"key {quoted(key)} is not valid Unicode") from None

    def listing(
        self, start: str | None, end: str | None, reverse: bool, after: str | None
    ) -> "ListArguments":
        """Return the arguments with which the store lists a range of the view, with its values."""
        low, high, last = (None if key is None else self.bound(key) for key in (start, end, after))
        return {"start": low, "end": high, "reverse": reverse, "after": last, "values": True}

    def watch_arguments(self, prefix: str, key: str | None) -> tuple[bytes, bytes | None]:
        """Return the `prefix` and `key` arguments of the store's `watch`."""
        if key is None:
            return self.bound(prefix), None
        if prefix != "":
            raise InvalidArgument("pass either prefix or key, not both")
        return b"", self.key(key)

    def key(self, key: object) -> bytes:
        """Return the stored key for a key of the view."""
        return encode_key(self.bound(key))

    def keys(self, keys: Iterable[str]) -> list[bytes]:
        return [self.key(key) for key in collection_items(keys)]

    def name(self, stored: bytes) -> str:
        """Return the view's key for a stored key."""
        return stored[len(self.prefix) :].decode("utf-8", "surrogateescape")

    def prefix_to_clear(self) -> bytes:
        if not self.prefix:
            raise InvalidArgument(
                "refusing to clear a view with an empty prefix, which contains every key in the "
                'store; use delete_prefix("", all_keys=True) on the store if you mean that'
            )
        return self.prefix

    def ttl(self, given: WriteTtl) -> Ttl:
        return self._ttl if isinstance(given, EllipsisType) else given

    def encode(self, stored: bytes, value: V, transaction: "BufferedWrites | None" = None) -> bytes:
        """Encode a value. If a transaction has read its record, keep what the model ignores."""
        model = self._model_codec
        row = transaction.notes.lookup(stored) if model and transaction is not None else None
        return self.encode_over(stored, value, None if row is None else row.value)

    def encode_over(self, stored: bytes, value: V, old: bytes | None) -> bytes:
        """Encode a value, and keep the members of an old record that the model ignores."""
        model = self._model_codec
        try:
            if model and old is not None:
                data = model.dumps_over(value, old)
            elif model:
                data = model.dumps(value)
            else:
                data = to_bytes(self._codec.dumps(value), "the result of dumps()")
            if len(data) > VALUE_BYTES_MAX:
                raise ValueTooLong(len(data))
        except Exception as error:
            if is_interrupt(error):
                raise
            raise EncodeError(stored, error) from error
        return data

    def encode_all(
        self, values: Mapping[str, V], transaction: "BufferedWrites | None"
    ) -> dict[bytes, bytes]:
        given = to_dict(values, "values", "{key: value}")
        return {
            (stored := self.key(key)): self.encode(stored, given[key], transaction) for key in given
        }

    def to_record(self, given: Any) -> tuple[V, bytes | None]:
        """Return a record and None or, for a `dict` in a model's place, its record and JSON."""
        if self._model is None or type(given) is not dict:
            return given, None
        data = json.dumps(given, allow_nan=False, default=load("msgspec").to_builtins).encode()
        return self._codec.loads(data), data

    def decode_untyped(self, stored: bytes, data: bytes) -> Any:
        """Decode a value without the model, even in an encoding that no model or index accepts."""
        check_readable(stored, data)
        is_json = self._model is not None or self._codec_name == "json"
        return json.loads(data) if is_json else self._codec.loads(data)

    def decode(self, stored: bytes, data: bytes) -> V:
        try:
            return self._codec.loads(data)
        except Exception as error:
            if is_interrupt(error):
                raise
            raise DecodeError(stored, error) from error

    def decode_all(self, found: Mapping[bytes, bytes | None]) -> dict[str, V]:
        """Decode the result of `get_many`, and omit the keys that do not exist."""
        return {
            self.name(stored): self.decode(stored, data)
            for stored, data in found.items()
            if data is not None
        }

    def item(self, row: ListEntry) -> tuple[str, V]:
        """Decode an entry of a listing with values."""
        key, _, value = row
        assert value is not None, "the listing must include values"
        if value.startswith(INNER_FORMS):  # This saves a call.
            check_readable(key, value)
        return self.name(key), self.decode(key, value)

    def page(self, page: ListPage) -> ViewPage[V]:
        return ViewPage(tuple(map(self.item, page.rows)), page.token)

    def change(self, change: Change) -> ViewChange[V]:
        key, data, version = change
        check_readable(key, data)
        return ViewChange(self.name(key), None if data is None else self.decode(key, data), version)


def or_default(key: str, found: Any, default: Any) -> Any:
    """Return `found`, or else `default`. Raise `KeyError` if both are `MISSING`."""
    if found is MISSING and default is MISSING:
        raise KeyError(key)
    return default if found is MISSING else found


def _with_module_codec(prefix: bytes, module: str, ttl: Ttl) -> Schema[Any]:
    return Schema(prefix, load(module), ttl)
