"""Tests for what all kinds of model share, and for the options of pydantic and msgspec."""

import json
import math
import pickle
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, ConfigDict, Field
from pydantic.alias_generators import to_camel

from shardkv import DecodeError, EncodeError, InvalidArgument
from shardkv.protocol.index_fields import MISFIT, term_for
from shardkv.records.schema import Schema

T = TypeVar("T")
Color = Enum("Color", {"RED": "red"})
Level = IntEnum("Level", "LOW")

KINDS = {
    "dataclass": lambda name, **hints: make_dataclass(name, hints.items()),
    "pydantic": lambda name, **hints: pydantic.create_model(
        name, **{key: (hint, ...) for key, hint in hints.items()}
    ),
    "pydantic dataclass": lambda name, **hints: pydantic.dataclasses.dataclass(
        type(name, (), {"__annotations__": hints})
    ),
    "msgspec": lambda name, **hints: msgspec.defstruct(name, hints.items()),
}


@pytest.fixture(params=KINDS)
def define(request):
    return KINDS[request.param]


def stored(value, model=None):
    """Return the stored JSON of a value, after checking that it is read back unchanged."""
    schema = Schema("", model or type(value), None)
    data = schema.encode(b"k", value)
    assert schema.decode(b"k", data) == value
    return json.loads(data)


def check_indexable(model, field):
    return Schema("", model, None).field(field).name


@pytest.mark.parametrize(
    "value",
    [
        datetime(2030, 1, 2, 3, 4, 5, 500_000, UTC),
        datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=2))),
        datetime(2030, 1, 2),
        date(2030, 1, 2),
        time(1, 2, tzinfo=UTC),
        UUID(int=10),
        Color.RED,
        Level.LOW,
        1.5,
        True,
    ],
    ids=str,
)
def test_a_query_looks_up_what_the_model_stores(define, value):
    model = define("Model", value=type(value))
    field = Schema("", model, None).field("value")
    term = field.definition.term_in(stored(model(value=value)))
    assert term == term_for(field.definition.kind, field.values.to_json(value)) != MISFIT


def test_a_query_looks_up_urls_and_subclasses_of_str():
    class Masked(str):
        def __str__(self):
            return "***"

    model = KINDS["pydantic"]("Link", url=pydantic.HttpUrl, title=str)
    link, schema = model(url="https://example.org", title="a"), Schema("", model, None)
    assert stored(link)["url"] == schema.field("url").values.to_json(link.url)
    assert repr(schema.field("title").values.to_json(Masked("a"))) == "'a'"


def test_wrong_values_are_neither_written_nor_read(define):
    model = define("User", age=int)
    schema = Schema("", model, None)
    changed = model(age=1)
    changed.age = "2"
    for value in ({"age": 1}, None, define("Other", age=int)(age=1), changed):
        with pytest.raises(EncodeError):
            schema.encode(b"k", value)
    for data in (b"{}", b"[]", b'{"age":"old"}', b"\xff", b""):
        with pytest.raises(DecodeError):
            schema.decode(b"k", data)
    assert schema.decode(b"k", b'{"age":1,"new":2}') == model(age=1)


@pytest.mark.parametrize("number", [math.nan, math.inf])
def test_nan_and_infinity_are_not_stored_as_null(define, number):
    inner = define("Inner", value=float | None)
    model = define("Model", inner=list[inner], extra=dict[str, Any])
    assert stored(model(inner=[inner(value=None)], extra={"NaN": None}))
    for value in (
        model(inner=[inner(value=number)], extra={}),
        model(inner=[], extra={"a": [number]}),
    ):
        with pytest.raises(
            EncodeError, match=r"'(inner.0.value|extra.a.0)' is (nan|inf), which JSON"
        ):
            stored(value)


def test_which_fields_can_be_indexed(define):
    address = define("Address", city=str)
    refused = {
        "photo": bytes,
        "wait": Annotated[timedelta, "note"],
        "rows": list[list[int]],
        "homes": list[address],
        "labels": dict[str, str],
        "address": address | None,
    }
    allowed = {"email": str | None, "role": Literal["a"], "extra": Any, "price": Decimal | None}
    allowed |= {"tags": list[str], "ids": set[int] | None, "pair": tuple[int, int]}
    model = define("User", **allowed, **refused)
    for path in (*allowed, "address.city", "labels.a", "extra.a.b", "extra[]", "tags[]"):
        check_indexable(model, path)
    for path in refused:
        with pytest.raises(InvalidArgument, match=f"cannot index '{path}': .* stored as"):
            check_indexable(model, path)
    for path, reason in {
        "emial": "User has no field 'emial'; did you mean 'email'",
        "address.cty": "Address has no field 'cty'; did you mean 'city'",
        "email.host": "str has no field 'host'",
        "tags.0": "JSON array",
    }.items():
        with pytest.raises(InvalidArgument, match=reason):
            check_indexable(model, path)


@dataclass
class Plain:
    number: int


class Validated(BaseModel):
    number: int


class Packed(msgspec.Struct, array_like=True):
    number: int


@pytest.mark.parametrize("model", [Plain, Validated, Packed])
def test_a_schema_with_a_model_can_be_pickled(model):
    schema = Schema("a/", model, 5)
    copy = pickle.loads(pickle.dumps(schema))
    assert str(copy) == str(schema) == f"'a/', codec={model.__name__}, ttl=5"
    assert copy.decode(b"k", schema.encode(b"k", model(number=1))) == model(number=1)


def test_a_subclass_with_more_fields_is_not_written():
    for base, subclass in [
        (Plain, make_dataclass("More", [("more", int)], bases=(Plain,))),
        (Validated, pydantic.create_model("More", more=(int, ...), __base__=Validated)),
        (Packed, msgspec.defstruct("More", [("more", int)], bases=(Packed,))),
    ]:
        with pytest.raises(EncodeError, match=r"More|Expected"):
            stored(subclass(number=1, more=2), base)


def test_a_model_that_has_dumps_and_loads_is_its_own_codec():
    @dataclass
    class Own:
        number: int

        def dumps(self):
            return str(self.number)

        @classmethod
        def loads(cls, data):
            return cls(int(data))

    assert stored(Own(7)) == 7


@pytest.mark.long
def test_a_library_is_imported_only_for_the_models_that_need_it():
    program = """
import dataclasses, sys
from shardkv.records.schema import Schema
Schema("", "json", None).field("a").values.to_json(1)
Schema("", "json", None).encode(b"k", {"1": (2,)})
assert "msgspec" not in sys.modules
Schema("", dataclasses.make_dataclass("A", [("a", int)]), None).field("a").values.to_json(1)
assert not {"pydantic", "pydantic_core"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_pydantic_aliases_are_read_back():
    class Aliased(BaseModel):
        model_config = ConfigDict(extra="forbid", strict=True)
        both: date = Field(date.min, alias="Both")
        read: int = Field(0, validation_alias="Read")
        written: int = Field(0, serialization_alias="Written")

        @pydantic.computed_field
        def total(self) -> int:
            return self.read + self.written

    value = Aliased(Both=date.max, Read=2, written=3)
    assert stored(value) == {"both": "9999-12-31", "read": 2, "written": 3}
    assert Schema("", Aliased, None).decode(b"k", b'{"Read":5}').read == 5


@pytest.mark.parametrize("mode", ["before", "wrap"])
def test_pydantic_aliases_are_read_back_through_a_validator(mode):
    def validate(cls, data, handler):
        return handler(data)

    class Aliased(BaseModel):
        number: int = Field(0, alias="Number")
        _validate = pydantic.model_validator(mode=mode)(
            classmethod(validate if mode == "wrap" else lambda cls, data: data)
        )

    if mode == "wrap" and pydantic.VERSION.startswith(("2.11.", "2.12.", "2.13.")):
        with pytest.raises(EncodeError, match="'number'"):
            stored(Aliased(Number=1))
    else:
        assert stored(Aliased(Number=1)) == {"number": 1}


def test_pydantic_stores_aliases_if_the_model_says_so():
    class Camel(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel, serialize_by_alias=True)
        first_name: str
        cache: int = Field(0, exclude=True)

    assert stored(Camel(firstName="Ada")) == {"firstName": "Ada"}
    assert (
        check_indexable(Camel, "firstName") == check_indexable(Camel, "first_name") == "firstName"
    )
    with pytest.raises(InvalidArgument, match="'cache' is not stored"):
        check_indexable(Camel, "cache")


def test_a_pydantic_value_that_would_be_lost_is_refused():
    class OneWay(BaseModel, serialize_by_alias=True):
        a: int = Field(0, serialization_alias="A")

    class Swapped(BaseModel):
        a: int = Field(alias="b")
        b: int = Field(alias="a")

    class OwnInit(BaseModel):
        a: int = Field(0, alias="A")

        def __init__(self, **fields):
            super().__init__(**fields)

    class Excluded(BaseModel):
        a: int = Field(exclude=True)

    class Secret(BaseModel):
        a: list[pydantic.SecretStr] | None

    class Unfinished(BaseModel):
        a: "Undefined"  # noqa: F821

    for value in (OneWay(a=1), Swapped(a=1, b=2), OwnInit(A=1), Excluded(a=1), Secret(a=["x"])):
        outer = KINDS["pydantic"]("Outer", inner=list[type(value)] | None)
        with pytest.raises(EncodeError, match=r"inner\.0\.a"):
            stored(outer(inner=[value]))
    with pytest.raises(InvalidArgument, match="'Undefined' is not defined"):
        Schema("", Unfinished, None)

    class Revealed(Secret):
        @pydantic.field_serializer("a")
        def reveal(self, value):
            return [each.get_secret_value() for each in value]

    assert stored(Revealed(a=["x"])) == {"a": ["x"]}


def test_a_field_that_pydantic_does_not_read_must_be_derived_from_the_others():
    @pydantic.dataclasses.dataclass
    class Square:
        side: int
        area: int = field(default=0, init=False)

        def __post_init__(self):
            self.area = self.side**2

    square = Square(2)
    assert stored(square) == {"side": 2, "area": 4}
    square.area = 5
    with pytest.raises(EncodeError, match="'area' would come back with another value"):
        stored(square)


def test_generic_recursive_and_root_models_of_pydantic():
    class Box(BaseModel, Generic[T]):
        item: T

    class Node(BaseModel):
        name: pydantic.RootModel[str]
        next: "Node | None" = None

    assert stored(Box(item=date.min), Box[date]) == {"item": "0001-01-01"}
    assert stored(Node(name="a", next=Node(name="b")))["next"]["name"] == "b"
    check_indexable(Node, "next.next.name")


def test_the_options_of_msgspec():
    class Event(msgspec.Struct, rename="camel", omit_defaults=True, tag=True):
        user_id: int
        note: str | None = None
        state: str = "new"
        packed: Packed | None = None

    assert stored(Event(1)) == {"type": "Event", "userId": 1}
    assert stored(Packed(1)) == [1]
    assert stored(KINDS["msgspec"]("Lazy", a=msgspec.Raw)(msgspec.Raw(b"null"))) == {"a": None}
    for path in ("type", "userId", "user_id", "note", "state"):
        check_indexable(Event, path)
    for model, path, reason in [
        (Event, "packed", "JSON array"),
        (Packed, "number", "JSON array"),
    ]:
        with pytest.raises(InvalidArgument, match=reason):
            check_indexable(model, path)
    with pytest.raises(InvalidArgument, match="cannot use Either"):
        Schema("", msgspec.defstruct("Either", [("a", str | UUID)]), None)


def test_a_models_own_equality_hides_no_difference():
    @dataclass
    class Login:
        name: str
        password: str = field(compare=False)

        def __post_init__(self):
            self.password += "#"

    class Entity(BaseModel):
        id: int
        token: pydantic.SecretStr

        def __eq__(self, other):
            return self.id == other.id

    class Order(msgspec.Struct):
        item: Plain

        def __eq__(self, other):
            return True

    special = make_dataclass("Special", [], bases=(Plain,))
    for value, name in [
        (Login("a", "hunter2"), "password"),
        (Entity(id=1, token="hunter2"), "token"),
        (Order(special(1)), "item"),
    ]:
        with pytest.raises(EncodeError, match=f"'{name}' would come back") as raised:
            stored(value)
        assert "hunter2" not in str(raised.value)


def test_differences_that_are_not_part_of_the_value_are_allowed(define):
    class Handle:  # It has no `==`.
        def __init__(self, number):
            self.number = number

    class Session(BaseModel):
        handle: Annotated[
            Any, pydantic.AfterValidator(Handle), pydantic.PlainSerializer(lambda each: each.number)
        ]
        _cache: object = pydantic.PrivateAttr(default_factory=object)

    assert Schema("", Session, None).encode(b"k", Session(handle=1)) == b'{"handle":1}'
    by_identity = make_dataclass("Row", [("a", int)], eq=False)
    assert Schema("", by_identity, None).encode(b"k", by_identity(1)) == b'{"a":1}'
    model = define("Shift", start=datetime)
    repeated = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    data = Schema("", model, None).encode(b"k", model(start=repeated))
    assert data == b'{"start":"2030-10-27T02:30:00+01:00"}'


@pytest.mark.parametrize("key", [7, -1.5, 1e100, True, None, Level.LOW])
def test_plain_json_refuses_a_key_that_would_come_back_as_text(key):
    schema = Schema("", "json", None)
    with pytest.raises(EncodeError, match=r"'carts\.0\..*' would come back as a key of another"):
        schema.encode(b"k", {"carts": [{key: 1, json.dumps(key): 2}]})
    assert json.loads(schema.encode(b"k", {json.dumps(key): (1, 2)})) == {json.dumps(key): [1, 2]}


@pytest.mark.parametrize(
    ("hint", "value", "reason"),
    [
        (str, "\ud800", "is not valid UTF-8"),
        (Any, object(), "has the type object, which has no JSON"),
    ],
    ids=["surrogate", "object"],
)
def test_a_value_that_cannot_be_encoded_is_named(define, hint, value, reason):
    record = define("Model", items=list[hint])(items=[])
    record.items.append(value)
    with pytest.raises(EncodeError, match=rf"'items\.0' {reason}"):
        stored(record)


def test_a_value_that_is_compared_item_by_item_comes_back():
    class Vector:  # It behaves like a NumPy array.
        def __init__(self, items):
            self.items = items

        def __eq__(self, other):
            return self

        def __bool__(self):
            raise ValueError("ambiguous")

    class Point(BaseModel):
        at: Annotated[
            Any,
            pydantic.AfterValidator(Vector),
            pydantic.PlainSerializer(lambda each: each.items[:2]),
        ]

    assert Schema("", Point, None).encode(b"k", Point(at=[1, 2])) == b'{"at":[1,2]}'
    with pytest.raises(EncodeError, match=r"'at\."):
        Schema("", Point, None).encode(b"k", Point(at=[1, 2, 3]))
