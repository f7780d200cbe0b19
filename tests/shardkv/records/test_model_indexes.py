"""Tests that indexes follow a model, and its changes."""

import json
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, PlainSerializer
from pydantic.alias_generators import to_camel

import shardkv
from shardkv import InvalidArgument, NoIndex, NotIndexable, UniqueViolation

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)
EAST = timezone(timedelta(hours=2))
Color = Enum("Color", {"RED": "red", "BLUE": "blue"})
Level = IntEnum("Level", "LOW HIGH")
Seconds = Annotated[datetime, PlainSerializer(datetime.timestamp)]


@pytest.fixture
def kv():
    with shardkv.open(":memory:") as store:
        yield store


def indexed(kv, hint, values):
    model = pydantic.create_model("Record", value=(hint, ...))
    view = kv.view("record/", model)
    view.create_index("value")
    view.put_many({str(at): model(value=value) for at, value in enumerate(values)})
    return view


def keys(query):
    return "".join(query.keys())


@pytest.mark.parametrize(
    ("hint", "values"),
    [
        (
            datetime,
            [NOON - timedelta(microseconds=1), NOON.astimezone(EAST), NOON.replace(hour=13)],
        ),
        (Annotated[datetime, PlainSerializer(str)], [NOON.replace(hour=h) for h in (1, 2, 3)]),
        (time, [time(0, 30, tzinfo=EAST), time(9, tzinfo=UTC), time(9, 0, 0, 500, UTC)]),
        (time, [time(9), time(9, 0, 0, 500), time(10)]),
        (str, ["2030-05-01T11:00:00Z", "2030-05-01T12:00:00+02:00", "2030-05-01T12:00:00Z"]),
        (Any, [False, 0.5, True]),
        (UUID, [UUID(int=9), UUID(int=10), UUID(int=16)]),
        (pydantic.RootModel[int], [1, pydantic.RootModel[int](2), 10]),
    ],
)
def test_values_are_compared_as_in_python(kv, hint, values):
    view = indexed(kv, hint, values)
    assert keys(view.where().order_by("value")) == "012"
    assert keys(view.where(value=values[1])) == "1"
    assert keys(view.where(value__gt=values[0], value__lte=values[2])) == "12"
    assert keys(view.where(value__lt=values[2]).order_by("-value")) == "10"


@pytest.mark.parametrize(
    ("hint", "values"),
    [
        (IPv4Address, [IPv4Address("192.0.2.9"), IPv4Address("192.0.2.10")]),
        (Path, [Path("a/b"), Path("a-b")]),
        (Color, [Color.RED, Color.BLUE]),
        (Seconds, [NOON, NOON.replace(hour=13)]),
        (Annotated[int, PlainSerializer(str)], [9, 10]),
        (Annotated[UUID, PlainSerializer(lambda each: each.hex)], [UUID(int=1), UUID(int=2)]),
    ],
)
def test_a_field_that_is_not_stored_in_order_supports_only_equality(kv, hint, values):
    view = indexed(kv, hint, values)
    assert keys(view.where(value=values[1])) == "1"
    with pytest.raises(InvalidArgument, match="'value' can only be compared for equality"):
        view.where(value__gt=values[0])


@pytest.mark.parametrize(
    ("hint", "condition"),
    [
        (int, {"value": "1960"}),
        (int, {"value__gt": "1960"}),
        (int, {"value": 10**400}),
        (int, {"value__startswith": "1"}),
        (float, {"value": float("nan")}),
        (str, {"value": 1960}),
        (str, {"value": Color.RED}),
        (str, {"value": UUID(int=1)}),
        (date, {"value__gte": NOON}),
        (datetime, {"value__gte": NOON.date()}),
        (datetime, {"value__startswith": "2030"}),
        (Any, {"value__gte": NOON}),
        (Any, {"value__gte": 1, "value__lt": "a"}),
        (Annotated[datetime, PlainSerializer(lambda each: f"{each:%Y-%m-%d}")], {"value": NOON}),
    ],
)
def test_a_condition_that_the_field_cannot_hold_is_refused(kv, hint, condition):
    with pytest.raises(InvalidArgument, match="'value'"):
        keys(indexed(kv, hint, []).where(**condition))


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (Color.RED, "red"),
        (Level.LOW, 1),
        (UUID(int=1), str(UUID(int=1))),
        (NOON, "2030-05-01T12:00:00Z"),
    ],
)
def test_a_condition_may_have_the_stored_form(kv, value, stored):
    assert keys(indexed(kv, type(value), [value]).where(value=stored)) == "0"


@pytest.mark.parametrize("operator", ["lt", "gt"])
@pytest.mark.parametrize("order", ["value", "-value"])
@pytest.mark.parametrize(
    ("hint", "values"),
    [
        (datetime, [NOON, NOON.replace(tzinfo=None)]),
        (time, [time(1), time(1, tzinfo=UTC)]),
        (Any, [1, "1"]),
    ],
)
def test_a_range_raises_if_python_could_not_compare_a_record(kv, hint, values, operator, order):
    view = indexed(kv, hint, values)
    for bound in values:
        query = view.where(**{f"value__{operator}": bound}).order_by(order)
        for read in (
            query.first,
            query.list_page,
            lambda q=query: kv.transact(lambda t: q.first()),
        ):
            with pytest.raises(InvalidArgument, match="which Python does not allow"):
                read()
        assert len(keys(view.where(value=bound))) == 1
    with pytest.raises(InvalidArgument, match="which Python does not allow"):
        view.where().order_by(order).first()


@pytest.mark.parametrize("own", ["1", [1]])
@pytest.mark.parametrize("conditions", [{}, {"value__gt": 0}])
def test_a_query_raises_for_an_incomparable_write_of_its_transaction(kv, own, conditions):
    view = indexed(kv, Any, [1])

    def function(t):
        kv.view("record/")["own"] = {"value": own}
        with pytest.raises(InvalidArgument, match="'value'"):
            view.where(**conditions).order_by("value").first()
        view.delete("own")

    kv.transact(function)


def test_a_field_that_stores_none_as_text_is_found(kv):
    hint = Annotated[
        str | None,
        PlainSerializer(lambda text: text or ""),
        AfterValidator(lambda text: text or None),
    ]
    view = indexed(kv, hint, [None, "a"])
    assert (keys(view.where(value=None)), keys(view.where(value="a"))) == ("0", "1")


def test_a_field_whose_stored_form_does_not_decide_its_value_is_refused(kv):
    class Cat(msgspec.Struct, tag=True, omit_defaults=True):
        age: int = 1

    class Dog(Cat):
        age: int = 2

    class Fish(msgspec.Struct, tag=True):
        pass

    for pets in (Cat | Dog, Cat | Fish):
        with pytest.raises(InvalidArgument, match="read a record without it differently"):
            kv.view("home/", msgspec.defstruct("Home", [("pet", pets)])).create_index("pet.age")
    with_offset = Annotated[datetime, PlainSerializer(lambda each: f"{each:%Y-%m-%dT%H:%M:%S%z}")]
    with pytest.raises(InvalidArgument, match="one instant several forms"):
        indexed(kv, with_offset, [])
    price = Annotated[Decimal, pydantic.PlainValidator(Decimal), PlainSerializer(str)]
    with pytest.raises(InvalidArgument, match="Decimal"):
        indexed(kv, price, []).where(value=Decimal(1))


@pytest.mark.parametrize("letter", ["a", "z", "\0", "\1"])
def test_an_order_never_depends_on_a_hash(kv, letter):
    view = indexed(kv, str, [letter * 255, letter * 256, letter * 257, "~" * 300, letter * 257])
    query = view.where().order_by("value")
    assert keys(query) == "01243"
    view["5"] = type(view["0"])(value=letter * 258)
    assert sorted(keys(view.where(value__startswith=letter))) == [*"01245"]
    for read in (lambda: [*query.keys(limit=3)], lambda: query.list_page(limit=3)):
        with pytest.raises(InvalidArgument, match="differ only after 256 bytes"):
            read()


def test_each_spelling_of_a_field_works_in_both_places(kv):
    @dataclass
    class Address:
        zip_code: str
        region__c: str

    class User(BaseModel, alias_generator=to_camel, serialize_by_alias=True):
        home_address: Address

    users, plain = kv.view("user/", User), kv.view("plain/")
    users.create_index("home_address__zip_code", unique=True)
    users.create_index("homeAddress.zipCode", unique=True)
    users.create_index("home_address__region__c")
    user = User(homeAddress=Address("1", "north"))
    users["a"] = user
    assert len(users.indexes()) == 2 and users.indexes()[0].fields == ("homeAddress.zipCode",)
    assert keys(users.where(home_address__zip_code="1")) == "a"
    assert keys(users.where(home_address__region__c="north")) == "a"
    with pytest.raises(UniqueViolation):
        users["b"] = user
    assert users.drop_index("home_address.zip_code", unique=True)

    plain.create_index("region__c")
    plain.update(a={"region__c": 1}, b={"region": {"c": 1}}, c={"region": 2, "region__c": 1})
    assert keys(plain.where(region__c=1)) == keys(plain.where(**{"region.c": 1})) == "abc"


@pytest.mark.parametrize("codec", ["json", make_dataclass("Job", [("state", str)])])
def test_an_unknown_operator_is_named(kv, codec):
    with pytest.raises(InvalidArgument, match="'__ne' is not an operator; use one of"):
        keys(kv.view("job/", codec).where(state__ne="done"))
    with pytest.raises(InvalidArgument) as raised:
        keys(kv.view("job/", codec).where(**{"a\nb": 1}))
    assert "\n" not in str(raised.value)


def user_model(**defaults):
    fields = [(name, type(value), field(default=value)) for name, value in defaults.items()]
    return make_dataclass("User", [("email", str), *fields])


def test_records_that_lack_a_field_are_found_by_its_default(kv):
    class Sparse(msgspec.Struct, omit_defaults=True):
        email: str
        plan: str = "free"

    old, new = user_model(), user_model(plan="free")
    kv.view("user/", old)["a"] = old("a")
    users = kv.view("user/", new)
    users.create_index("plan")
    kv.view("user/", old)["b"] = old("b")
    kv.view("user/", Sparse)["c"] = Sparse("c")
    assert (keys(users.where(plan="free")), keys(users.where(plan=None))) == ("abc", "")


def test_a_changed_default_replaces_the_index(kv):
    old, new = (kv.view("user/", user_model(plan=plan)) for plan in ("free", "basic"))
    old.create_index("plan")
    kv.view("user/").update(a={"email": "a"}, b={"email": "b", "plan": "paid"})
    for stale, default, current in [(new, "basic", old), (old, "free", new)]:
        current.create_index("plan")
        assert keys(stale.where(plan="paid")) == "b"
        with pytest.raises(NoIndex, match="reads these fields differently"):
            keys(stale.where(plan=default))
    assert keys(new.where(plan="basic")) == "a" and len(new.indexes()) == 1
    with pytest.raises(NotIndexable, match="'user/a'"):
        keys(old.where(plan="basic"))


def test_a_view_without_a_model_uses_a_models_index_and_leaves_it(kv):
    users, plain = kv.view("user/", user_model(is_active=True)), kv.view("user/")
    plain.create_index("is_active")
    with pytest.raises(NoIndex):
        keys(users.where(is_active=False))
    users.create_index("is_active")
    plain.create_index("is_active")
    plain["a"] = {"email": "a", "is_active": False}
    assert keys(plain.where(is_active=False)) == keys(users.where(is_active=False)) == "a"


class Renamed(BaseModel):
    email: str = pydantic.Field("", validation_alias=pydantic.AliasChoices("email", "mail"))


class Random(BaseModel):
    email: str = pydantic.Field(default_factory=lambda: uuid4().hex)


@dataclass
class Derived:
    email: str | None = None
    mail: str = ""

    def __post_init__(self):
        self.email = self.email or self.mail


@pytest.mark.parametrize("model", [Renamed, Random, Derived])
def test_a_record_whose_value_a_shard_cannot_know_must_be_rewritten(kv, model):
    users, old = kv.view("user/", model), json.dumps({"mail": "a@example.org"})
    kv.put("user/a", old)
    with pytest.raises(NotIndexable, match=r"'user/a'.*view\.migrate"):
        users.create_index("email", unique=True)
    assert users.indexes() == []
    assert users.migrate(lambda stored: users["a"]) == 1
    user = users["a"]
    users.create_index("email", unique=True)
    assert keys(users.where(email=user.email)) == "a"
    with pytest.raises(UniqueViolation):
        users["b"] = user
    with pytest.raises(NotIndexable, match="'user/b', because its 'email' must"):
        kv.put("user/b", old)


class Lenient(Enum):
    RED = "red"

    @classmethod
    def _missing_(cls, value):
        return cls(value.lower())


@pytest.mark.parametrize("decorate", [lambda cls: cls, pydantic.dataclasses.dataclass])
@pytest.mark.parametrize(("hint", "stored"), [(Lenient, "RED"), (Path, "a//b")])
def test_a_build_finds_a_value_in_another_spelling(kv, decorate, hint, stored):
    kv.view("record/")["a"] = {"value": stored}
    model = decorate(make_dataclass("Record", [("value", hint)]))
    with pytest.raises(NotIndexable, match="'record/a'"):
        kv.view("record/", model).create_index("value")


@pytest.mark.skipif(pydantic.VERSION.startswith("2.11."), reason="the option is newer")
def test_a_build_finds_a_time_that_the_model_now_stores_as_a_number(kv):
    class Event(BaseModel, ser_json_temporal="seconds"):
        at: datetime

    events = kv.view("event/", Event)
    kv.view("event/")["a"] = {"at": NOON.isoformat()}
    with pytest.raises(NotIndexable, match="'event/a'"):
        events.create_index("at")
    events.modify("a", lambda event: event)
    events.create_index("at")
    assert keys(events.where(at=NOON.astimezone(EAST))) == "a"


def test_a_new_validator_is_checked_against_the_records(kv):
    class Lowered(BaseModel):
        email: Annotated[str, AfterValidator(str.lower)]

    plain, lowered = kv.view("user/", user_model()), kv.view("user/", Lowered)
    plain.create_index("email", unique=True)
    kv.put("user/a", '{"email":"Ada"}')
    with pytest.raises(NoIndex, match=r"'user/a'.*kv.view\('user/', Lowered\).create_index"):
        keys(lowered.where(email="ada"))
    with pytest.raises(NotIndexable, match="'user/a'"):
        lowered.create_index("email", unique=True)
    assert keys(plain.where(email="Ada")) == "a"
    lowered.modify("a", lambda record: record)
    lowered.create_index("email", unique=True)
    assert keys(lowered.where(email="ada")) == "a"
    kv.put("user/b", '{"email":"Bob"}')
    with pytest.raises(NotIndexable, match="'user/b'"):
        keys(lowered.where(email="Bob"))
