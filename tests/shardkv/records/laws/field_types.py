"""The types that generated fields have, each with values that are close to one another."""

import math
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from functools import cache
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from pydantic import PlainSerializer, SecretStr

MODEL_LIBRARIES = ("dataclass", "pydantic", "msgspec")
LIBRARIES = (*MODEL_LIBRARIES, "json")

EQUALITY = frozenset({"eq"})
ORDER = EQUALITY | {"gt", "gte", "lt", "lte", "order_by"}
TEXT = ORDER | {"startswith"}
CONTAINS = frozenset({"contains"})


@dataclass(frozen=True, repr=False)
class FieldType:
    name: str
    annotation: Any
    values: tuple
    """Values that a model's constructor accepts."""
    supports: frozenset = frozenset()
    """What a query must be able to do with these values. It may refuse anything else."""
    odd: tuple = ()
    """Values that a program might assign, and whose write or query may be refused."""
    foreign: tuple = ()
    """JSON that another program might store for the field."""
    wrong: tuple = ()
    """Values that a condition must refuse."""
    validators: tuple = ()
    """Functions with which a model might normalize the field."""
    is_storable: bool = True
    """Whether a view must accept the type and its `values`."""
    has_other_forms: bool = False
    """Whether the model reads stored forms that it does not write, and a shard cannot tell."""
    is_found_by_text: bool = False
    """Whether a condition may give a value's stored text instead."""
    ignores_case: bool = False
    """Whether indexes of the field are created with `ignore_case`."""
    items: tuple = ()
    """For an indexed list, the values that a query looks for."""

    def __repr__(self):
        return self.name


def define(library, name, annotations, base=None):
    """Return a model whose fields are all required."""
    if library == "pydantic":
        required = {name: (annotation, ...) for name, annotation in annotations.items()}
        return pydantic.create_model(name, __base__=base, **required)
    if library == "msgspec":
        return msgspec.defstruct(name, list(annotations.items()), bases=(base or msgspec.Struct,))
    return make_dataclass(name, list(annotations.items()), bases=(base or object,))


def salted(text):
    return f"#{text}"


Color = Enum("Color", {"RED": "red", "BLUE": "blue"})
State = StrEnum("State", "OPEN CLOSED OPENING")
Level = IntEnum("Level", {"LOW": 2, "HIGH": 10})

NAIVE = datetime(2030, 5, 1, 9)
AWARE = NAIVE.replace(tzinfo=UTC)
EAST = timezone(timedelta(hours=2))
INSTANTS = (
    AWARE,
    AWARE.astimezone(EAST),
    NAIVE.replace(hour=10, tzinfo=EAST),
    AWARE.replace(microsecond=500_000),
    AWARE.replace(year=1969),
)
REPEATED_HOUR = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
TIMESTAMPS = ("2030-05-01T09:00:00Z", "2030-05-01T11:00:00+02:00", "2030-05-01 10:00:00")
UUIDS = (UUID(int=7), UUID(int=10), UUID(int=0xAB << 120))
ADDRESSES = tuple(IPv4Address(number) for number in (2, 9, 10, 100))
LONG_TEXTS = tuple("a" * 256 + end for end in ("", "a", "b", "c", "d"))
WORDS = ("ada", "Ada", "", "a", "ad\0", "36", "é", "\uffff", "😀")
INTEGERS = (36, 0, 1, -1, 9, 2**53, 2**53 + 1)
FLOATS = (1.5, 0.0, -0.0, 36.0, -1e300, 0.1)
CASED = ("ada", "Ada", "ADA", "B", "_", "Straße", "STRASSE", "ΣΟΦΟΣ", "σοφος", "İ", "i", "")
DECIMALS = (*map(Decimal, ("1.10", "1.1", "10", "1E+1", "9", "0.00", "-0", "-1", "-1.5", "-10")),)
DECIMALS += (Decimal("1E+999999999999999999"), Decimal("-1E-999999"), Decimal(f"1.1{'0' * 40}1"))
NOT_JSON = (Decimal("1.10"), b"ab", AWARE, UUIDS[0], {7: 1}, {1}, math.nan, SecretStr("key"))


def list_of(name, annotation, items, collection=list, **options):
    """Return the type of an indexed list. Its values share items, and one has an item twice."""
    values = ((), items[:1], items[:2], (*items[1:], items[1]), items[::-2])
    foreign = (["36", 36], [None], [[]], "ada", *options.pop("foreign", ()))
    values = tuple(map(collection, values))
    return FieldType(name, annotation, values, CONTAINS, foreign=foreign, items=items, **options)


UNTYPED = (
    FieldType("any folded text", Any, CASED, TEXT, odd=(36, *LONG_TEXTS), ignores_case=True),
    list_of("any list", Any, (1, "1", True, 1.5, "ada", "Ada"), odd=("ada", {"ada": 1}, [[1]])),
    FieldType("any text", Any, (*WORDS, *TIMESTAMPS), TEXT, odd=(36, *LONG_TEXTS)),
    FieldType("any number", Any, (*INTEGERS, *FLOATS, True, False), ORDER, odd=("36", 2**70)),
    FieldType("any scalar", Any, (1, "1", True, 1.0, "", 0), EQUALITY, odd=([1], {"a": 1})),
    FieldType("any", Any, ([], [1, [None]], {"a": {"7": 1.5}}), odd=((1, 2), *NOT_JSON)),
)
TYPED = (
    FieldType(
        "str",
        str,
        (*WORDS, *TIMESTAMPS),
        TEXT,
        odd=("ADA", 36, "\ud800", State.OPEN),
        wrong=(36, AWARE),
        validators=(str.lower, salted),
    ),
    FieldType(
        "folded str",
        str,
        CASED,
        TEXT,
        odd=("ΐ" * 100,),
        wrong=(36,),
        validators=(str.lower, salted),
        ignores_case=True,
    ),
    FieldType("long str", str, (*LONG_TEXTS, "a", "b"), EQUALITY),
    FieldType(
        "int",
        int,
        INTEGERS,
        ORDER,
        odd=(-9, "36", 1.5, True, 2**70),
        foreign=("36", 36.0, True),
        wrong=("36",),
        validators=(abs,),
    ),
    FieldType(
        "float",
        float,
        FLOATS,
        ORDER,
        odd=(36, 2**53 + 1, math.nan, math.inf),
        foreign=("1.5", 36, 2**53 + 1, math.nan),
        wrong=("1.5",),
    ),
    FieldType("bool", bool, (True, False), EQUALITY, odd=(1,), foreign=(1, "yes"), wrong=("true",)),
    FieldType("int or str", int | str, (36, "36", 1, "a"), EQUALITY),
    FieldType(
        "date",
        date,
        (NAIVE.date(), date(2030, 12, 1), date(999, 1, 1)),
        ORDER,
        odd=(NAIVE, "2030-05-01"),
        foreign=("2030-05-01T00:00:00", "20300501", 0),
        wrong=(datetime(2030, 5, 1),),
        is_found_by_text=True,
    ),
    FieldType(
        "aware datetime",
        datetime,
        INSTANTS,
        ORDER,
        odd=(NAIVE, REPEATED_HOUR),
        foreign=(*TIMESTAMPS, "2030-05-01t09:00:00z", "2030-05-01T09:00:00.0000009Z", 0),
        wrong=(NAIVE.date(),),
        is_found_by_text=True,
    ),
    FieldType(
        "naive datetime",
        datetime,
        (NAIVE, NAIVE.replace(microsecond=1), NAIVE.replace(hour=10)),
        ORDER,
        odd=(AWARE,),
        foreign=(*TIMESTAMPS, "2030-05-01", "2030-05-01T09:00"),
        is_found_by_text=True,
    ),
    FieldType(
        "time",
        time,
        (time(9), time(9, 0, 0, 500_000), time(10)),
        EQUALITY,
        odd=(time(9, tzinfo=UTC),),
        foreign=("09:00", "09:00:00.000"),
    ),
    FieldType("aware time", time, tuple(instant.timetz() for instant in INSTANTS)),
    FieldType(
        "UUID",
        UUID,
        UUIDS,
        EQUALITY,
        odd=(str(UUIDS[0]),),
        foreign=(UUIDS[0].hex, str(UUIDS[1]).upper()),
        wrong=(7,),
        is_found_by_text=True,
    ),
    FieldType("Enum", Color, tuple(Color), EQUALITY, odd=("red",), is_found_by_text=True),
    FieldType("StrEnum", State, tuple(State), EQUALITY, odd=("open", "ajar")),
    FieldType("IntEnum", Level, tuple(Level), EQUALITY, odd=(2, 3), foreign=("2",)),
    FieldType(
        "Decimal",
        Decimal,
        DECIMALS,
        ORDER,
        odd=(10, -1, Decimal("Infinity"), Decimal("-Infinity"), Decimal("NaN")),
        foreign=(10, 1.1, 10**30, "1_0", " 9", "+.11e1", "NaN", "Infinity"),
        wrong=("1.1", 1.1),
    ),
    FieldType("timedelta", timedelta, (timedelta(9), timedelta(10), timedelta(seconds=-0.5))),
    FieldType("bytes", bytes, (b"ab", b"", b"z"), odd=(b"\x89PNG", "ab")),
    list_of("list", list[int], INTEGERS, odd=((1, 2), ["1"]), wrong=("36",), validators=(sorted,)),
    list_of("tuple", tuple[Decimal, ...], DECIMALS, tuple, odd=([1, 2],), foreign=([1.1],)),
    list_of("set", set[str], WORDS, set, odd=(["a", "a"],), foreign=(["a", "a"],)),
    list_of("frozenset", frozenset[datetime], INSTANTS, frozenset, foreign=([*TIMESTAMPS],)),
    list_of("folded list", list[str | None], CASED, odd=([None, "Ada"],), ignores_case=True),
    FieldType("pair", tuple[int, str], ((1, "a"), (2, "1")), CONTAINS, items=(1, 2, "a", "1")),
    FieldType("dict", dict[int, str], ({}, {7: "a"}), odd=({"7": "a"}, {7: "a", "7": "b"})),
    FieldType("untyped dict", dict[str, Any], ({"a": [1]},), odd=tuple({"a": v} for v in NOT_JSON)),
)
PATHS = (Path("a/b"), Path("a-b"), Path("a"))
PATH = FieldType("Path", Path, PATHS, EQUALITY, odd=("a",), foreign=("a//b",), has_other_forms=True)


class Login(TypedDict):
    token: SecretStr


class Draft(pydantic.BaseModel):
    note: str = pydantic.Field("", exclude=True)


class Thumbnail(pydantic.BaseModel, ser_json_bytes="base64"):
    image: bytes


@dataclass
class Cached:
    """Its `==` ignores the field that does not survive a write."""

    value: Any = field(compare=False)


def serialized(name, annotation, values, serializer):
    annotation = Annotated[annotation, PlainSerializer(serializer)]
    return FieldType(name, annotation, values, EQUALITY, has_other_forms=True)


def lossy(name, annotation, *values):
    return FieldType(name, annotation, values, is_storable=False)


PYDANTIC_ONLY = (
    FieldType("IP", IPv4Address, ADDRESSES, EQUALITY, has_other_forms=True),
    serialized("seconds", datetime, INSTANTS, lambda when: when.timestamp()),
    serialized("spaced", datetime, (NAIVE, NAIVE.replace(hour=18)), lambda when: str(when)),
    serialized("hex UUID", UUID, UUIDS, lambda number: number.hex),
    serialized("int as text", int, INTEGERS, lambda number: str(number)),
    lossy("rounded", Annotated[float, PlainSerializer(lambda number: round(number))], 1.5, 2.0),
    lossy("excluded", Draft, Draft(), Draft(note="ada")),
    lossy("secret", SecretStr, SecretStr("key")),
    lossy("secret in a TypedDict", Login, {"token": SecretStr("key")}),
    lossy("base64", Thumbnail, Thumbnail(image=b"\x89PNG")),
)


def nested_types(library):
    charge = define(library, "Charge", {"cents": int})
    refund = define(library, "Refund", {"cents": int})
    tipped = define(library, "Tipped", {"tip": int}, base=charge)(cents=1, tip=2)
    return (
        FieldType("model", charge, (charge(cents=1),), odd=(tipped, refund(cents=1), {"cents": 1})),
        FieldType("models", list[charge], ([], [charge(cents=1)]), odd=([tipped],)),
        lossy("union of models", charge | refund, charge(cents=1), refund(cents=1)),
        lossy("uncompared", Cached, Cached(1), Cached(Decimal(1))),
    )


@cache
def field_types(library):
    if library == "json":
        return UNTYPED
    own = {"dataclass": (PATH,), "pydantic": (PATH, *PYDANTIC_ONLY), "msgspec": ()}
    return (*TYPED, *UNTYPED, *own[library], *nested_types(library))


def subjects(is_wanted=lambda field_type: True):
    """Map the ID of a test case to its field type in each library, so that no type is left out."""
    found = {}
    for library in LIBRARIES:
        for each in filter(is_wanted, field_types(library)):
            name = f"{each.name} in plain JSON" if library == "json" else each.name
            found.setdefault(name, []).append((library, each))
    return found
