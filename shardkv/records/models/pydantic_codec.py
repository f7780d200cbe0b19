"""The codec of pydantic's models and dataclasses.

Fields are stored under the names that `model_dump_json()` uses, and read by name or by alias. They
are described from the core schema, which is what pydantic writes and reads by.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from typing import Any, Final, NamedTuple, get_origin
from uuid import UUID

import pydantic
from pydantic_core import SchemaSerializer, SchemaValidator, core_schema, to_json

from shardkv.records.comparison import no_json_form
from shardkv.records.models.base import (
    COMPUTED,
    REQUIRED,
    Member,
    ModelCodec,
    Variant,
    default_from,
    enum_hook,
    reachable,
    unusable_model,
)

_IS_RECENT: Final = tuple(map(int, pydantic.VERSION.split(".")[:2])) >= (2, 11)
_READ_OPTIONS: Final[dict[str, Any]] = {"by_name": True} if _IS_RECENT else {}
_WRITE_OPTIONS: Final[dict[str, Any]] = {
    "round_trip": True,  # This omits computed fields, which `extra="forbid"` would reject.
    "warnings": False,  # The check of each write reports values of a wrong type.
    **({"fallback": no_json_form} if _IS_RECENT else {}),
}
_CLASSES: Final[Mapping[str, type]] = {
    **{
        cls.__name__: cls for cls in (bool, int, float, str, bytes, date, datetime, time, timedelta)
    },
    **dict.fromkeys(("deque", "generator", "call"), list),
    "any": object,
    "uuid": UUID,
    "decimal": Decimal,
}
_COLLECTIONS: Final = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}
_OPAQUE: Final = ("json", "url", "multi-host-url", "function-plain", "is-instance")
_NORMALIZING: Final = (
    "to_lower",
    "to_upper",
    "strip_whitespace",
    "coerce_numbers_to_str",
    "ser_json_temporal",
)


class _Shape(NamedTuple):
    """A node of a core schema, with what the enclosing nodes do to it."""

    schema: Any
    config: Any = None
    cls: Any = dict
    runs_code: bool = False
    reads_raw: bool = False
    """Whether a validator gets the JSON before pydantic does."""
    has_serializer: bool = False


class PydanticCodec(ModelCodec):
    def __init__(self, model: Any) -> None:
        try:
            _rebuild(get_origin(model) or model)
            adapter: pydantic.TypeAdapter[Any] = pydantic.TypeAdapter(model)
        except (NameError, TypeError) as error:
            raise unusable_model(model, error) from error
        self._serializer, self._validator = adapter.serializer, adapter.validator
        schema = adapter.core_schema
        nodes = _nodes(schema, {})
        self._definitions = {node["ref"]: node for node in nodes if type(node.get("ref")) is str}
        classes = {
            node["cls"]: _Shape(node) for node in nodes if node["type"] in ("model", "dataclass")
        }
        super().__init__(_Shape(schema), classes, [each for node in nodes for each in _code(node)])

    def encode(self, value: Any) -> bytes:
        return self._serializer.to_json(value, **_WRITE_OPTIONS)

    def loads(self, data: bytes) -> Any:
        return self._validator.validate_json(data, **_READ_OPTIONS)

    def _are_equal(self, value: Any, read: Any) -> object:
        """A model's `==` is written in Python, and would add a tenth to a bulk load."""
        if type(value) is not type(read) or not hasattr(value, "__pydantic_extra__"):
            return value == read
        return vars(value) == vars(read) and value.__pydantic_extra__ == read.__pydantic_extra__

    def variants(self, shape: _Shape) -> Iterator[Variant]:
        schema = shape.schema
        kind = schema["type"]
        if kind in ("model", "dataclass", "typed-dict"):
            shape = shape._replace(config=schema.get("config"), cls=schema.get("cls", dict))
        shape = shape._replace(
            runs_code=shape.runs_code or kind.startswith("function") or any(_hooks(schema)),
            reads_raw=shape.reads_raw or kind in ("function-before", "function-wrap"),
            has_serializer=shape.has_serializer or "serialization" in schema,
        )
        if kind in ("model-fields", "dataclass-args", "typed-dict"):
            members = [self._member(shape, name, field) for name, field in _fields(schema)]
            for field in schema.get("computed_fields", ()):
                name = field["property_name"]
                members.append(Member(name, None, None, aliases=(name, field.get("alias", name))))
            yield Variant(shape.cls, members, runs_code=shape.runs_code)
        elif kind == "dict":
            values = schema.get("values_schema", core_schema.any_schema())
            yield Variant(dict, values=_Shape(values, shape.config))
        elif kind in _COLLECTIONS:
            found = schema.get("items_schema", core_schema.any_schema())
            items = [_Shape(each, shape.config) for each in (found if kind == "tuple" else [found])]
            yield Variant(_COLLECTIONS[kind], items=items)
        elif kind == "literal":
            yield from [Variant(type(each)) for each in schema["expected"] if each is not None]
        elif kind in ("enum", "is-instance"):
            yield Variant(schema["cls"])
        elif inner := self._inner(schema):
            for each in inner:
                yield from self.variants(shape._replace(schema=each))
        elif kind not in ("none", "missing-sentinel"):
            yield Variant(_CLASSES.get(kind))

    def accepts_none(self, shape: _Shape) -> bool:
        schema = shape.schema
        if schema["type"] in ("none", "nullable", "any") or None in schema.get("expected", ()):
            return True
        return any(self.accepts_none(_Shape(each)) for each in self._inner(schema))

    def _inner(self, schema: Any) -> list[Any]:
        """Return the nodes that a node wraps or chooses from."""
        match schema:
            case {"type": "json"}:  # It is stored as text.
                return []
            case {"schema_ref": name}:
                return [self._definitions[name]]
            case {"choices": dict(choices)}:
                return [*choices.values()]
            case {"choices": choices}:
                return [each[0] if type(each) is tuple else each for each in choices]
            case (
                {"strict_schema": inner}
                | {"python_schema": {"type": "is-instance"} as inner}
                | {"json_schema": inner}
                | {"steps": [*_, inner]}
                | {"schema": inner}
                | {"type": "function-plain", "serialization": {"schema": inner}}
            ):
                return [inner]
        return []

    def _member(self, owner: _Shape, name: str, field: Any) -> Member:
        config, schema = owner.config or {}, field["schema"]
        stored = (
            field.get("serialization_alias", name) if config.get("serialize_by_alias") else name
        )
        default = schema.get("default", REQUIRED)
        if "default_factory" in schema:
            default = default_from(schema["default_factory"])
        if schema.get("validate_default", config.get("validate_default")) and any(
            each for node in _nodes(schema, self._definitions) for each in _code(node)
        ):
            default = COMPUTED
        may_be_omitted = "serialization_exclude_if" in field or (
            owner.has_serializer and not owner.reads_raw
        )
        if field.get("required") is False and schema["type"] != "default":
            default, may_be_omitted = None, True
        member = Member(
            name,
            None if field.get("serialization_exclude") else stored,
            _Shape(schema, config),
            default,
            may_be_omitted,
            tuple(sorted({name, *_aliases(field)} - {stored})),
        )
        is_custom = config.get("ser_json_temporal") or any(
            "serialization" in node or node["type"] in _OPAQUE
            for node in _nodes(schema, self._definitions)
        )
        return self._with_conversions(member, config) if is_custom else member

    def _with_conversions(self, member: Member, config: Any) -> Member:
        """Add functions that pass a single value through the field, as if it were the only one."""
        name = member.attribute

        @cache
        def build(tool: Any) -> Any:
            field = core_schema.typed_dict_field(member.shape.schema)
            alone = core_schema.typed_dict_schema({name: field}, config=config)
            return tool(
                core_schema.definitions_schema(alone, [*self._definitions.values()]), config
            )

        def serializer(value: Any) -> Any:
            write = build(SchemaSerializer).to_python
            return write({name: value}, mode="json", round_trip=True, warnings=False)[name]

        def validator(stored: Any) -> Any:
            return build(SchemaValidator).validate_json(to_json({name: stored}))[name]

        return member._replace(serializer=serializer, validator=validator)


def _rebuild(cls: Any) -> None:
    """Resolve the names that were not yet defined when the class was."""
    if issubclass(cls, pydantic.BaseModel):
        cls.model_rebuild()
    elif not getattr(cls, "__pydantic_complete__", True):
        pydantic.dataclasses.rebuild_dataclass(cls)


def _nodes(schema: Any, definitions: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return all nodes of a schema. A table of fields or choices is a `dict` too, but no node."""

    def children(node: Any) -> Iterable[Any]:
        if type(node) is not dict:
            return node if type(node) in (list, tuple) else ()
        if not is_node(node):
            return node.values()
        if node.get("schema_ref") in definitions:
            return [definitions[node["schema_ref"]]]
        return [each for key, each in node.items() if key not in ("metadata", "default")]

    def is_node(node: Any) -> bool:
        return type(node) is dict and type(node.get("type")) is str

    found = reachable(schema, children, lambda node: node.get("ref") if is_node(node) else None)
    return [*filter(is_node, found)]


def _fields(schema: Any) -> Iterable[tuple[str, Any]]:
    fields = schema["fields"]
    if type(fields) is dict:
        return fields.items()
    return [(field["name"], field) for field in fields if type(field) is dict]


def _aliases(field: Any) -> list[str]:
    """Return the members that a field's alias starts with. It may be a path or a list of paths."""
    match field.get("validation_alias"):
        case str(name) | [str(name), *_]:
            return [name]
        case list(paths):
            return [path[0] for path in paths]
    return []


def _hooks(node: Any) -> list[object]:
    """Return the methods of a class that pydantic calls when it reads an instance."""
    cls, post_init = node.get("cls"), node.get("post_init")
    names = [
        "__post_init__" if post_init is True else post_init,
        node.get("custom_init") and "__init__",
    ]
    hooks = [getattr(cls, name) for name in names if name]
    return [each for each in hooks if each.__name__ != "init_private_attributes"]


def _code(node: Any) -> list[object]:
    """Return the functions and options of a node that can change a value while it is read."""
    options = {key.removeprefix("str_") for key, is_set in node.get("config", {}).items() if is_set}
    found: list[object] = [name for name in _NORMALIZING if node.get(name) or name in options]
    found += [node["type"]] if node["type"] in _OPAQUE else []
    return [
        *found,
        *_hooks(node),
        *filter(
            callable, [node.get("function"), node["type"] == "enum" and enum_hook(node["cls"])]
        ),
    ]
