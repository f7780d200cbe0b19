"""The codec of msgspec structs."""

from collections.abc import Mapping
from typing import Any

import msgspec

from shardkv.client.views.models.base import (
    ModelCodec,
    StoredField,
    check_finite,
    unusable_model,
    wrong_class,
)
from shardkv.client.views.models.hints import class_of, is_subclass


class MsgspecCodec(ModelCodec):
    def __init__(self, model: Any) -> None:
        super().__init__(model)
        self._class = class_of(model)
        try:
            self._decoder = msgspec.json.Decoder(model)
        except (NameError, TypeError) as error:
            raise unusable_model(model, error) from error

    def dumps(self, value: Any) -> bytes:
        if type(value) is not self._class:  # A subclass would lose its own fields when it is read.
            raise wrong_class(self.model, value)
        data = msgspec.json.encode(value)
        if b"null" in data:
            check_finite(msgspec.to_builtins(value, enc_hook=bytes))  # The hook is for `Raw`.
        self._decoder.decode(data)  # msgspec checks the types of fields only when it decodes.
        return data

    def loads(self, data: bytes) -> Any:
        return self._decoder.decode(data)

    def is_array(self, hint: Any) -> bool:
        if is_subclass(hint, msgspec.Struct):
            return bool(class_of(hint).__struct_config__.array_like)
        return super().is_array(hint)

    def stored_fields(self, hint: Any) -> Mapping[str, StoredField] | None:
        if not is_subclass(hint, msgspec.Struct):
            return super().stored_fields(hint)
        config = class_of(hint).__struct_config__
        if config.array_like:
            return None
        fields = {}
        if config.tag_field is not None:
            fields[config.tag_field] = StoredField(config.tag_field, type(config.tag))
        for field in msgspec.structs.fields(hint):
            # An index treats a missing field as null, which is right for these defaults.
            is_harmless = field.default in (None, msgspec.NODEFAULT, msgspec.UNSET)
            omitted_by = "omit_defaults" if config.omit_defaults and not is_harmless else None
            fields[field.encode_name] = StoredField(field.name, field.type, omitted_by)
        return fields
