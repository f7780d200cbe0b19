"""Tests for the codec of standard dataclasses."""

from __future__ import annotations

import itertools
import json
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, InitVar, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from pathlib import Path
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    Optional,
    TypedDict,
)
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv import DecodeError, EncodeError, InvalidArgument
from shardkv.records.schema import Schema

UserId = NewType("UserId", int)
Color = Enum("Color", {"RED": "red", "BLUE": "blue"})
Level = IntEnum("Level", "LOW HIGH")
Access = Flag("Access", "READ WRITE")
NOON = datetime(2030, 1, 2, 12, 0, 0, 500, UTC)


class Email(str):
    pass


@dataclass(frozen=True, slots=True)
class Point:
    x: int
    y: int = 0


@dataclass(frozen=True)
class Point3(Point):
    z: int = 0


@dataclass
class Cat:
    name: str
    kind: Literal["cat"] = "cat"


@dataclass
class Dog:
    name: str
    kind: Literal["dog"] = "dog"


@dataclass
class Pixel:
    x: int
    y: int


@dataclass
class Box[T]:
    items: list[T]


@dataclass
class DateBox(Box[date]):
    pass


@dataclass
class Tree:
    children: list[Tree]
    parent: Tree | None = None


class Span(NamedTuple):
    start: date
    days: int


class Options(TypedDict):
    since: date
    note: NotRequired[str]


def holder(hint):
    return make_dataclass("Holder", [("value", hint)])


def round_trip(model, value):
    schema = Schema("", model, None)
    return schema.decode(b"k", schema.encode(b"k", value))


def load(model, text):
    return Schema("", model, None).decode(b"k", text.encode())


ROUND_TRIPS = [
    (str, ["", "é\n"]),
    (int | float | bool | str | None, [1, 1.0, True, "1", None, 2**70]),
    (float | int, [1, 1.0]),
    (Optional[Point], [None, Point(1)]),  # noqa: UP045
    (list[Point], [[], [Point(1), Point(2, 3)]]),
    (tuple[int, date], [(1, date.max)]),
    (tuple[Color, ...], [(), (Color.RED, Color.BLUE)]),
    (tuple, [(1, "a")]),
    (tuple[()], [()]),
    (set[UUID], [{UUID(int=1)}]),
    (frozenset[tuple[int, int]], [frozenset({(1, 2)})]),
    (dict[int, Decimal], [{-1: Decimal("1.10")}]),
    (dict[Level, set[int]], [{Level.LOW: {1}}]),
    (Mapping[date, Sequence[Color]], [{date.min: [Color.RED]}]),
    (dict, [{"a": [1, None, {"b": 1.5}]}]),
    (Any, [None, {"a": [True]}]),
    (Literal[1, True, "a", None], [1, True, "a", None]),
    (Annotated[UserId | None, {"unhashable": []}], [7, None]),
    (Final[int], [1]),
    (Color | Level, [Color.RED, Level.HIGH]),
    (Access, [Access.READ | Access.WRITE, Access(0)]),
    (datetime, [NOON, datetime.min, NOON.astimezone(timezone(timedelta(hours=-3.5)))]),
    (timedelta | int, [timedelta(0), timedelta(-1, 1, 1), 5]),
    (bytes, [b"", b"\xff\x00"]),
    (Path, [Path("/a/b")]),
    (Email, [Email("a@b")]),
    (dict[Path, Email | None], [{Path("a"): Email("a@b"), Path("b"): None}]),
    (object, [1, ["a"]]),
    (Box[Color], [Box([Color.RED])]),
    (DateBox, [DateBox([date.min])]),
    (Tree, [Tree([Tree([Tree([])])], Tree([]))]),
    (Span, [Span(date.min, 1)]),
    (Options, [{"since": date.min}, {"since": date.min, "note": "a"}]),
]


@pytest.mark.parametrize(("hint", "values"), ROUND_TRIPS, ids=lambda each: str(each)[:40])
def test_a_value_comes_back_with_its_type(hint, values):
    model = holder(hint)
    for value in values:
        assert repr(round_trip(model, model(value))) == repr(model(value))


def test_a_value_of_any_other_type_is_refused_or_comes_back_equal():
    everything = [value for _, values in ROUND_TRIPS for value in values]
    for hint, _ in ROUND_TRIPS:
        model = holder(hint)
        for value in everything:
            try:
                assert round_trip(model, model(value)) == model(value)
            except EncodeError:
                continue


@dataclass
class Standard:
    moment: datetime
    day: date
    clock: time
    duration: timedelta
    id: UUID
    data: bytes
    price: Decimal


@settings(max_examples=30)
@given(
    st.builds(
        Standard,
        moment=st.datetimes(timezones=st.sampled_from([None, UTC, timezone(timedelta(hours=2))])),
        clock=st.times(timezones=st.sampled_from([None, UTC])),
        price=st.decimals(allow_nan=False, allow_infinity=False),
    )
)
def test_the_standard_types_come_back(value):
    assert round_trip(Standard, value) == value


def test_the_stored_form_of_each_type():
    value = Standard(
        NOON, date.min, time(1), timedelta(-1, 1), UUID(int=1), b"\xff", Decimal("1.10")
    )
    assert json.loads(Schema("", Standard, None).encode(b"k", value)) == {
        "moment": "2030-01-02T12:00:00.000500Z",
        "day": "0001-01-01",
        "clock": "01:00:00",
        "duration": "-PT86399S",
        "id": "00000000-0000-0000-0000-000000000001",
        "data": "/w==",
        "price": "1.10",
    }


SERIALS = itertools.count()


@dataclass(frozen=True, slots=True)
class Account:
    table: ClassVar[str] = "accounts"
    name: str
    _: KW_ONLY
    tags: list[str] = field(default_factory=list)
    serial: UUID = field(init=False, default=UUID(int=0))

    def __post_init__(self):
        object.__setattr__(self, "serial", UUID(int=next(SERIALS)))


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (Account, lambda each: each),
        (list[Account | None], lambda each: [None, each]),
        (dict[int, tuple[Account, int]], lambda each: {7: (each, 1), 3: (Account("b"), 2)}),
        (Box[Account], lambda each: Box([each])),
    ],
)
def test_a_field_that_post_init_assigns_keeps_its_stored_value(hint, wrap):
    model = holder(hint)
    value = model(wrap(Account("a", tags=["x"])))
    assert round_trip(model, value) == value


def test_a_read_fills_in_defaults_and_ignores_unknown_fields():
    assert load(Point, '{"x":1,"other":[]}') == Point(1, 0)
    assert repr(load(holder(float), '{"value":1}').value) == "1.0"


def test_a_default_is_written_although_the_record_was_read_without_it():
    model = holder(dict[str, Box[Cat]])
    record = load(model, '{"value":{"a":{"items":[{"name":"Tom"}]}}}')
    assert vars(record.value["a"].items[0]) == {"name": "Tom", "kind": "cat"}
    fixed = make_dataclass("Fixed", [("a", int, field(default=1, init=False))])
    assert Schema("", fixed, None).encode(b"k", fixed()) == b'{"a":1}'


def test_a_field_may_be_a_property():
    @dataclass
    class Wheel:
        size: int

    def set_size(self, size):
        self._size = size

    Wheel.size = property(lambda self: self._size, set_size)
    wheel = round_trip(Wheel, Wheel(1))
    wheel.size = 2
    assert round_trip(Wheel, wheel).size == 2


def test_a_cycle_is_refused():
    tree = Tree([])
    tree.parent = tree
    with pytest.raises(EncodeError, match="RecursionError"):
        round_trip(Tree, tree)


@dataclass
class Scaled:
    size: int
    scale: InitVar[int] = 1


class Moment(datetime):
    pass


Ratio = Enum("Ratio", {"HALF": 0.5})
Suit = StrEnum("Suit", "CLUBS HEARTS")


@pytest.mark.parametrize(
    ("hint", "stored", "value"),
    [
        (Cat | Dog, '{"name":"a","kind":"dog"}', Dog("a")),
        (Point | Point3, '{"x":1,"y":0}', Point(1)),
        (Point | Point3, '{"x":1,"y":0,"z":0}', Point3(1)),
        (list[int] | list[str], '["1"]', ["1"]),
        (datetime | date, '"2030-01-02"', NOON.date()),
        (datetime | date, '"2030-01-02T12:00:00.000500Z"', NOON),
        (Scaled, '{"size":2}', Scaled(2)),
        (Ratio, "0.5", Ratio.HALF),
        (Literal[Suit.HEARTS], '"hearts"', Suit.HEARTS),
        (tuple[bytes, Cat | Dog], '["+/8=",{"name":"a","kind":"cat"}]', (b"\xfb\xff", Cat("a"))),
    ],
)
def test_pydantic_reads_the_records_of_0_9_0_whose_types_msgspec_lacks(hint, stored, value):
    """This is the step in docs/upgrading.md."""
    with pytest.raises(InvalidArgument, match=r"cannot use Holder .*pydantic\.dataclasses"):
        Schema("", holder(hint), None)
    config = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")
    model = pydantic.dataclasses.dataclass(holder(hint), config=config)
    assert load(model, f'{{"value":{stored}}}').value == value
    assert round_trip(model, model(value)).value == value


def test_a_subclass_of_datetime_reads_an_offset_with_seconds():
    text = "1890-01-01T00:00:00+00:53:28"
    record = load(holder(Moment), f'{{"value":"{text}"}}')
    assert round_trip(type(record), record).value.isoformat() == text


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, "1"),
        (int, True),
        (str, None),
        (str, Color.RED),
        (date, NOON),
        (datetime, NOON.astimezone(timezone(timedelta(seconds=3208)))),
        (float | None, math.nan),
        (float, 2**53 + 1),
        (Any, [math.inf]),
        (Any, {1: 2}),
        (Any, NOON),
        (Decimal, Decimal("NaN")),
        (Point, Point3(1)),
        (Point, Pixel(1, 2)),
        (Point, {"x": 1}),
        (list[int], (1,)),
        (list[int], {1}),
        (complex, 1j),
        (deque[int], deque([1])),
        (Callable[[], int] | None, int),
        (Options, {"since": date.min, "other": 1}),
    ],
)
def test_a_wrong_value_is_refused_with_the_name_of_its_field(hint, value):
    model = holder(hint)
    with pytest.raises(EncodeError, match=r"'value[.']|`\$\.value"):
        round_trip(model, model(value))


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (int, "1.5"),
        (float, "1e999"),
        (Level, "true"),
        (Color, '"green"'),
        (Decimal, '"much"'),
        (Path, "1"),
        (Email, "[]"),
        (Moment, "1"),
        (list[str], '"abc"'),
        (tuple[int, int], "[1]"),
        (dict[int, int], '{"a":1}'),
        (Point, "{}"),
    ],
)
def test_a_stored_value_that_does_not_fit_is_reported(hint, text):
    with pytest.raises(DecodeError, match=r"`\$\.value"):
        load(holder(hint), f'{{"value":{text}}}')


MODELS_WITH_FIELD = {
    "dataclass": lambda name: make_dataclass("Box", [(name, int, 0)]),
    "slots": lambda name: make_dataclass("Box", [(name, int, 0)], slots=True),
    "required": lambda name: make_dataclass("Box", [(name, int)]),
    "dictionary": lambda name: TypedDict("Box", {name: int}, total=False),
    "struct": lambda name: msgspec.defstruct("Box", [(name, int, 0)]),
}


@pytest.mark.parametrize("kind", MODELS_WITH_FIELD)
def test_a_name_that_is_not_ascii_is_read_before_anything_is_written(kind):
    name = f"größe_{kind}"  # Python caches a string's UTF-8 form, so no other test may use it.
    model = holder(list[MODELS_WITH_FIELD[kind](name)])

    record = load(model, f'{{"value":[{{"{name}":5}}]}}')

    assert msgspec.to_builtins(record) == {"value": [{name: 5}]}
