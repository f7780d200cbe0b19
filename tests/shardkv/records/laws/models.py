"""Descriptions of models, the classes that they stand for, and strategies that generate them."""

import dataclasses
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cache, cached_property
from typing import Any

import msgspec
import pydantic
from hypothesis import strategies as st

from tests.shardkv.records.laws.field_types import FieldType, field_types

NAMES = ("alpha", "beta", "gamma")
PART = "part"
"""The field that holds a model's nested fields."""
OPTIONS = {
    "dataclass": ({}, {"slots": True}),
    "pydantic": ({}, {"serialize_by_alias": True}, {"extra": "allow"}),
    "msgspec": ({}, {"omit_defaults": True}, {"tag": True}),
    "json": ({},),
}


class Clock:
    """Default factories depend on this clock, as `datetime.now` does on the real one."""

    ticks = 0


@dataclass(frozen=True)
class Field:
    name: str
    type: FieldType
    is_nested: bool = False
    is_optional: bool = False
    default: tuple = ()
    """The constant default, if there is one."""
    has_factory: bool = False
    alias: str | None = None
    former_name: str | None = None
    """A second name from which pydantic reads the field."""
    validator: Any = None

    @property
    def path(self):
        return (PART, self.name) if self.is_nested else (self.name,)

    @property
    def values(self):
        return (*self.type.values, None) if self.is_optional else self.type.values

    def factory(self):
        return self.values[Clock.ticks % len(self.values)]

    def of(self, record):
        """Return the field's value in a decoded record. A missing member is None."""
        for name in self.path:
            record = record.get(name) if isinstance(record, dict) else getattr(record, name, None)
        return record

    def compared(self, value):
        """Return a value of this field, or an operand for it, as Python must compare it."""
        if not self.type.ignores_case:
            return value
        if isinstance(value, list):
            return [*map(self.compared, value)]
        return value.casefold() if isinstance(value, str) else value

    def assign(self, record, value):
        """Set the field without validation, unless the record lacks the part that holds it."""
        is_dict = isinstance(record, dict)
        if self.is_nested:
            record = record.get(PART) if is_dict else record.part
        if isinstance(record, dict):
            record[self.name] = value
        elif record is not None and not is_dict:
            setattr(record, self.name, value)


@dataclass(frozen=True)
class Record:
    values: dict
    """The constructor's arguments, for nested fields too."""
    has_part: bool = True
    assigned: tuple = ()
    """Pairs of a field and a value that is assigned afterward."""


@dataclass(frozen=True)
class Model:
    library: str
    fields: tuple[Field, ...]
    options: dict

    @cached_property
    def _part(self):
        return self._define("Part", [field for field in self.fields if field.is_nested])

    @cached_property
    def codec(self):
        if self.library == "json":
            return "json"
        part = Field(PART, FieldType(PART, self._part, ()), is_optional=True, default=(None,))
        return self._define("Record", [*(f for f in self.fields if not f.is_nested), part])

    def _define(self, name, fields):
        def normalize(record):
            for field in fields:
                if field.validator and (value := getattr(record, field.name)) is not None:
                    setattr(record, field.name, field.validator(value))
            return record

        def after_init(record):
            normalize(record)

        has_validators = any(field.validator for field in fields)
        declared = [self._declare(field) for field in fields]
        if self.library == "pydantic":
            validators = {"normalize": pydantic.model_validator(mode="after")(normalize)}
            return pydantic.create_model(
                name,
                __config__=self.options,
                __validators__=validators if has_validators else {},
                **{name: (annotation, info) for name, annotation, info in declared},
            )
        make = dataclasses.make_dataclass if self.library == "dataclass" else msgspec.defstruct
        namespace = {"__post_init__": after_init} if has_validators else {}
        return make(name, declared, kw_only=True, namespace=namespace, **self.options)

    def _declare(self, field):
        arguments = {}
        if field.has_factory:
            arguments["default_factory"] = lambda: field.factory()
        elif field.default:
            (arguments["default"],) = field.default
        if field.alias:
            arguments["alias" if self.library == "pydantic" else "name"] = field.alias
        if field.former_name:
            arguments["validation_alias"] = pydantic.AliasChoices(field.name, field.former_name)
        declare = {"dataclass": dataclasses.field, "pydantic": pydantic.Field}
        annotation = field.type.annotation | None if field.is_optional else field.type.annotation
        return field.name, annotation, declare.get(self.library, msgspec.field)(**arguments)

    @property
    def stores_aliases(self):
        return self.library == "msgspec" or "serialize_by_alias" in self.options

    def stored_path(self, field):
        name = field.alias if field.alias and self.stores_aliases else field.name
        return (*field.path[:-1], name)

    def make(self, record):
        """Return the object that a `Record` describes."""
        top, nested = {}, {}
        for field in self.fields:
            if field.name in record.values:
                name = (self.library == "pydantic" and field.alias) or field.name
                (nested if field.is_nested else top)[name] = record.values[field.name]
        is_json = self.library == "json"
        if record.has_part:
            top[PART] = nested if is_json else self._part(**nested)
        made = top if is_json else self.codec(**top)
        for field, value in record.assigned:
            field.assign(made, value)
        return made


def contents(value, *, tuples_are_lists=False):
    """Return plain data that is equal for equal records, whatever their classes' `==` ignores."""

    def convert(value):
        if isinstance(value, pydantic.BaseModel):
            names = type(value).model_fields
        elif isinstance(value, msgspec.Struct):
            names = value.__struct_fields__
        elif dataclasses.is_dataclass(value):
            names = [field.name for field in dataclasses.fields(value)]
        elif isinstance(value, dict):
            return {key: convert(item) for key, item in value.items()}
        elif isinstance(value, list | tuple):
            items = [convert(item) for item in value]
            return items if isinstance(value, list) or tuples_are_lists else tuple(items)
        elif isinstance(value, datetime) and value.tzinfo:
            return value.astimezone(UTC)  # In a repeated hour, `==` is false across zones.
        else:
            return value
        return type(value).__name__, {name: convert(getattr(value, name)) for name in names}

    return convert(value)


@cache
def one_in(count):
    """Return a strategy for a rare choice, which shrinks to False."""
    return st.sampled_from([False] * (count - 1) + [True])


def constants(field):
    """Return the values that every library accepts as a default."""
    hashable = [value for value in field.values if type(value).__hash__]
    return [value for value in hashable if not isinstance(value, msgspec.Struct)]


@st.composite
def fields(draw, library, name, field_type, ordinary):
    field = Field(name, field_type, draw(one_in(4)), draw(one_in(3)))
    if library == "json":
        return field
    if constants(field) and draw(one_in(3)):
        field = replace(field, default=(draw(st.sampled_from(constants(field))),))
    if library != "dataclass" and draw(one_in(4)):
        field = replace(field, alias=name.upper())
    if not ordinary and field.type.validators and draw(one_in(3)):
        field = replace(field, validator=draw(st.sampled_from(field.type.validators)))
    return field


@st.composite
def models(draw, subject, ordinary):
    """Generate a model whose first field has the type that one of the `subjects` names."""
    library, first = draw(st.sampled_from(subject))
    others = st.sampled_from([each for each in field_types(library) if each.supports])
    types = zip(NAMES, [first, *draw(st.lists(others, max_size=2))], strict=False)
    drawn = tuple(draw(fields(library, name, each, ordinary)) for name, each in types)
    return Model(library, drawn, draw(st.sampled_from(OPTIONS[library])))


def successors(model, field, ordinary):
    """Return, for each kind of change, what a field can become in the model's next version."""
    renamed = replace(field, name="renamed", alias=None)
    changes = {"none": [field]}
    if model.library == "json":
        return changes
    changes["default"] = [replace(field, default=(value,)) for value in constants(field)]
    stored_name = model.stored_path(field)[-1]
    is_pydantic = model.library == "pydantic"
    if model.stores_aliases or (is_pydantic and not ordinary):
        changes["alias"] = [replace(renamed, alias=stored_name)]
    if is_pydantic and not ordinary:  # An index needs the records to be rewritten first.
        changes["former name"] = [replace(renamed, former_name=stored_name)]
    if not ordinary:
        changes["factory"] = [replace(field, default=(), has_factory=True)]
        changes["validator"] = [replace(field, validator=each) for each in field.type.validators]
        changes["type"] = [
            replace(field, type=other, default=(), validator=None)
            for other in field_types(model.library)
            if other.supports
            and other != field.type
            and other.ignores_case == field.type.ignores_case
        ]
    return {kind: results for kind, results in changes.items() if results}


@st.composite
def versions(draw, subject, ordinary):
    """Generate an older and a newer model. The newer one's first field may be new or changed."""
    model = draw(models(subject, ordinary))
    first, *others = model.fields
    changes = successors(model, first, ordinary)
    kind = draw(st.sampled_from([*changes, "added"]))
    if kind != "added":
        return model, replace(model, fields=(draw(st.sampled_from(changes[kind])), *others))
    with_defaults = changes.get("default", []) + changes.get("factory", []) * 3
    added = draw(
        st.sampled_from(with_defaults or [replace(first, is_optional=True, default=(None,))])
    )
    return replace(model, fields=tuple(others)), replace(model, fields=(added, *others))


@st.composite
def records(draw, model, ordinary):
    values = {}
    for field in model.fields:
        may_be_omitted = field.default or field.has_factory or model.library == "json"
        if not (may_be_omitted and draw(one_in(5))):
            values[field.name] = draw(st.sampled_from(field.values))
    assigned = tuple(
        (field, draw(st.sampled_from(field.type.odd)))
        for field in model.fields
        if not ordinary and field.type.odd and draw(one_in(4))
    )
    return Record(values, not draw(one_in(8)), assigned)
