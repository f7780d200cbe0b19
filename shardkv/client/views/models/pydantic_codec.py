"""The codec of pydantic's models and dataclasses.

Fields are stored under the names that `model_dump_json()` uses, and read by name or by alias.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, Final, get_args

import pydantic
from pydantic.fields import FieldInfo

from shardkv.client.views.models.base import (
    ModelCodec,
    StoredField,
    check_finite,
    unusable_model,
    wrong_class,
)
from shardkv.client.views.models.hints import class_of, is_subclass, name_of

_VERSION: Final = tuple(map(int, pydantic.VERSION.split(".")[:2]))
_READ_OPTIONS: Final[dict[str, Any]] = {"by_name": True} if _VERSION >= (2, 11) else {}
_WRITE_OPTIONS: Final[dict[str, Any]] = {
    "round_trip": True,  # This omits computed fields, which `extra="forbid"` would reject.
    "warnings": "error" if _VERSION >= (2, 7) else False,  # They report values of a wrong type.
}
_SERIALIZERS: Final = (pydantic.PlainSerializer, pydantic.WrapSerializer)


class PydanticCodec(ModelCodec):
    def __init__(self, model: Any) -> None:
        super().__init__(model)
        self._class = class_of(model)
        try:
            if not getattr(self._class, "__pydantic_complete__", True):
                _rebuild(self._class)
            self._adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(model)
            reachable = self.reachable_types()
            for hint in reachable:
                if _is_pydantic(hint):
                    self._check_readable(class_of(hint), self._can_read_by_name())
        except (NameError, TypeError) as error:
            raise unusable_model(model, error) from error
        self._has_unread_fields = any(map(_has_unread_fields, reachable))

    def dumps(self, value: Any) -> bytes:
        if type(value) is not self._class and not self._has_the_same_fields(type(value)):
            raise wrong_class(self.model, value)
        data = self._adapter.dump_json(value, **_WRITE_OPTIONS)
        if b"null" in data or b"NaN" in data or b"Infinity" in data:
            check_finite(self._adapter.dump_python(value, **_WRITE_OPTIONS))
        loaded = self.loads(data)  # By default, pydantic does not validate assignments to fields.
        if self._has_unread_fields and loaded != value:
            raise ValueError(
                "the value would come back changed, because pydantic does not read fields with "
                "init=False"
            )
        return data

    def loads(self, data: bytes) -> Any:
        return self._adapter.validate_json(data, **_READ_OPTIONS)

    def _has_the_same_fields(self, cls: type) -> bool:
        """Accept `Box(...)` for the model `Box[int]`, but no subclass that adds fields."""
        generic = getattr(self._class, "__pydantic_generic_metadata__", {}).get("origin")
        is_related = issubclass(cls, generic or self._class)
        return is_related and _fields(cls).keys() == _fields(self._class).keys()

    def stored_types(self, hint: Any) -> list[Any]:
        found = []
        for each in super().stored_types(hint):
            is_root = is_subclass(each, pydantic.RootModel)
            found += self.stored_types(_fields(each)["root"].annotation) if is_root else [each]
        return found

    def stored_fields(self, hint: Any) -> Mapping[str, StoredField] | None:
        if not _is_pydantic(hint):
            return super().stored_fields(hint)
        cls = class_of(hint)
        return {
            _stored_name(cls, name): StoredField(name, field.annotation, _omitted_by(field))
            for name, field in _fields(cls).items()
        }

    def _can_read_by_name(self) -> bool:
        """Before pydantic 2.14, `by_name` has no effect inside a wrap validator."""
        if _VERSION >= (2, 14):
            return True
        return bool(_READ_OPTIONS) and "function-wrap" not in repr(self._adapter.core_schema)

    def _check_readable(self, cls: Any, by_name: bool) -> None:
        """Raise `TypeError` if a field would come back with another value than was written."""
        stored = {_stored_name(cls, name): name for name in _fields(cls)}
        for name, field in _fields(cls).items():
            where = f"{name_of(cls)}.{name}"
            if field.exclude:
                if field.is_required():
                    raise TypeError(f"{where} is required but excluded; give it a default")
                continue
            candidates = _names_read(cls, name, by_name)
            read_from = next((key for key in candidates if key in stored), None)
            if read_from != _stored_name(cls, name):
                raise TypeError(
                    f"{where} is stored as {_stored_name(cls, name)!r} but not read from that "
                    "name; give it one alias for both directions, and set populate_by_name=True"
                )
            if _is_masked(cls, name):
                raise TypeError(
                    f"{where} would be stored as asterisks; use str, or add a field_serializer"
                )


def _is_pydantic(hint: Any) -> bool:
    return isinstance(class_of(hint), type) and "__pydantic_validator__" in vars(class_of(hint))


def _has_unread_fields(hint: Any) -> bool:
    cls = class_of(hint)
    return dataclasses.is_dataclass(cls) and not all(each.init for each in dataclasses.fields(cls))


def _rebuild(cls: Any) -> None:
    """Resolve the names that were not yet defined when the class was."""
    if issubclass(cls, pydantic.BaseModel):
        cls.model_rebuild()
    else:
        pydantic.dataclasses.rebuild_dataclass(cls)


def _fields(cls: Any) -> dict[str, FieldInfo]:
    is_model = issubclass(cls, pydantic.BaseModel)
    fields: dict[str, FieldInfo] = cls.model_fields if is_model else cls.__pydantic_fields__
    return fields


def _config(cls: Any) -> Mapping[str, Any]:
    return getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})


def _stored_name(cls: Any, name: str) -> str:
    alias = _fields(cls)[name].serialization_alias
    return alias if alias and _config(cls).get("serialize_by_alias") else name


def _names_read(cls: Any, name: str, by_name: bool) -> list[str]:
    """Return the stored names in which validation looks for a field, in that order."""
    alias, config = _fields(cls)[name].validation_alias, _config(cls)
    if alias is None or config.get("validate_by_alias") is False:
        return [name]
    choices = alias.choices if isinstance(alias, pydantic.AliasChoices) else [alias]
    names = [each for each in choices if isinstance(each, str)]
    # The options of a call do not reach the validation that a custom `__init__` starts.
    is_by_name = by_name and not getattr(cls, "__pydantic_custom_init__", False)
    if is_by_name or config.get("populate_by_name") or config.get("validate_by_name"):
        names.append(name)
    return names


def _omitted_by(field: FieldInfo) -> str | None:
    if field.exclude:
        return "exclude"
    return "exclude_if" if getattr(field, "exclude_if", None) else None


def _holds_secret(hint: Any) -> bool:
    return hasattr(hint, "get_secret_value") or any(map(_holds_secret, get_args(hint)))


def _has_serializer(hints: Sequence[Any]) -> bool:
    return any(isinstance(each, _SERIALIZERS) or _has_serializer(get_args(each)) for each in hints)


def _is_masked(cls: Any, name: str) -> bool:
    """Return whether a field is a secret for which the model has no serializer of its own."""
    field, decorators = _fields(cls)[name], cls.__pydantic_decorators__
    if not _holds_secret(field.annotation):
        return False
    serialized = {key for each in decorators.field_serializers.values() for key in each.info.fields}
    return not (
        serialized & {name, "*"}
        or decorators.model_serializers
        or _config(cls).get("json_encoders")
        or _has_serializer([*field.metadata, field.annotation])
    )
