"""Tests for the codec of standard dataclasses."""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, InitVar, dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum
from pathlib import Path
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    Generic,
    Literal,
    NamedTuple,
    NewType,
    NotRequired,
    Optional,
    TypedDict,
    TypeVar,
)
from uuid import UUID

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv import DecodeError, EncodeError, InvalidArgument
from shardkv.client.views.schema import Schema

T = TypeVar("T")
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
class Box(Generic[T]):
    items: list[T]


@dataclass
class DateBox(Box[date]):
    pass


@dataclass
class Tree:
    children: list[Tree | Point]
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
    (Literal[1, True, "a", None, Color.RED], [1, True, "a", None, Color.RED]),
    (Literal["never"] | datetime | date | time | UUID, ["never", NOON, NOON.date(), time(1)]),
    (Annotated[UserId | None, {"unhashable": []}], [7, None]),
    (Final[int], [1]),
    (Color | Level, [Color.RED, Level.HIGH]),
    (Access, [Access.READ | Access.WRITE, Access(0)]),
    (datetime, [NOON, datetime.min, NOON.astimezone(timezone(timedelta(hours=-3.5)))]),
    (timedelta | int, [timedelta(0), timedelta(-1, 1, 1), 5]),
    (bytes, [b"", b"\xff\x00"]),
    (Path, [Path("/a/b")]),
    (Email, [Email("a@b")]),
    (Cat | Dog | Point3 | Point | None, [Cat("a"), Dog("a"), Point(1), Point3(1), None]),
    (list[int] | list[str] | str, [[1], ["a"], "a"]),
    (Box[Color], [Box([Color.RED])]),
    (DateBox, [DateBox([date.min])]),
    (Tree, [Tree([Tree([Point(1)]), Point(2)], Tree([]))]),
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
def test_the_stored_form_is_that_of_msgspec(value):
    assert Schema("", Standard, None).encode(b"k", value) == msgspec.json.encode(value)
    assert round_trip(Standard, value) == value


@dataclass(frozen=True, slots=True)
class Account:
    table: ClassVar[str] = "accounts"
    name: str
    _: KW_ONLY
    scale: InitVar[int] = 1
    tags: list[str] = field(default_factory=list)
    serial: int = field(init=False)

    def __post_init__(self, scale):
        object.__setattr__(self, "serial", scale * 10)


def test_every_kind_of_field_is_restored():
    account = Account("a", scale=2, tags=["x"])
    assert json.loads(Schema("", Account, None).encode(b"k", account)) == {
        "name": "a",
        "tags": ["x"],
        "serial": 20,
    }
    assert round_trip(Account, account) == account


def test_a_read_fills_in_defaults_and_ignores_unknown_fields():
    assert load(Account, '{"name":"a","scale":5,"other":[]}') == Account("a")
    assert load(holder(Point | Cat), '{"value":{"name":"a","x2":1}}').value == Cat("a")
    assert repr(load(holder(float), '{"value":1}').value) == "1.0"


def test_a_local_class_can_refer_to_itself_and_to_its_inner_classes():
    @dataclass
    class Node:
        class State(Enum):
            ON = 1

        state: State
        next: Node | None = None
        date: date | None = None

    node = Node(Node.State.ON, Node(Node.State.ON), date.min)
    assert round_trip(Node, node) == node
    node.next = node
    with pytest.raises(EncodeError, match="RecursionError"):
        round_trip(Node, node)


@pytest.mark.parametrize(
    ("hint", "reason"),
    [
        (str | UUID, "cannot be told apart"),
        (Color | str, "cannot be told apart"),
        (Level | float, "cannot be told apart"),
        (Decimal | date, "cannot be told apart"),
        (list[int] | set[int], "cannot be told apart"),
        (Point | dict[str, int], "cannot be told apart"),
        (Point | Pixel, "cannot be told apart"),
        (Enum("Maybe", {"NO": None}) | None, "cannot be told apart"),
        (Literal["red", Color.RED], "the same stored form"),
        (Enum("Pairs", {"A": (1, 2)}), "is not a str"),
        (dict[tuple[int, int], int], "the keys of a dict"),
        (dict[int | str, int], "the keys of a dict"),
        (list[complex], "complex has no JSON form"),
        (deque[int], "has no JSON form"),
        (Callable[[], int], "has no JSON form"),
        (make_dataclass("Salted", [("salt", InitVar[int])]), "give every InitVar a default"),
        (make_dataclass("Lost", [("a", "Undefined")]), "'Undefined' is not defined"),
    ],
    ids=str,
)
def test_a_type_that_cannot_round_trip_is_refused_at_once(hint, reason):
    with pytest.raises(InvalidArgument, match=rf"cannot use Holder .*Holder\.value: .*{reason}"):
        Schema("", holder(hint), None)


@pytest.mark.parametrize(
    ("hint", "value", "reason"),
    [
        (int, "1", "value: expected int, not str"),
        (int, True, "expected int, not bool"),
        (str, None, "expected str, not None"),
        (date, NOON, "expected date, not datetime"),
        (float | None, math.nan, "cannot represent nan"),
        (Any, [math.inf], "cannot represent inf"),
        (Any, {1: 2}, "str keys"),
        (Decimal, Decimal("NaN"), "finite"),
        (Point, Point3(1), "expected Point, not Point3"),
        (Cat | Point, Point("1"), "value.x: expected int"),
        (Options, {"since": date.min, "other": 1}, "no field 'other'"),
    ],
)
def test_a_wrong_value_is_not_written(hint, value, reason):
    model = holder(hint)
    with pytest.raises(EncodeError, match=reason):
        round_trip(model, model(value))


@pytest.mark.parametrize(
    ("hint", "text", "reason"),
    [
        (int, "1.5", "value: expected int, not float"),
        (float, "NaN", "not valid JSON"),
        (float, "1e999", "cannot represent inf"),
        (Level, "true", "expected a value of Level"),
        (Color, '"green"', "not a value of Color"),
        (Decimal, '"much"', "not a valid Decimal"),
        (list[str], '"abc"', "expected a JSON array"),
        (tuple[int, int], "[1]", "exactly 2 items"),
        (dict[int, int], '{"a":1}', "integer keys"),
        (Point, "{}", "'x' is missing"),
        (Cat | Dog, '{"name":"a","kind":"cow"}', "value.kind: expected one of"),
    ],
)
def test_a_stored_value_that_does_not_fit_is_reported(hint, text, reason):
    with pytest.raises(DecodeError, match=reason):
        load(holder(hint), f'{{"value":{text}}}')
