"""Queries without a model find what the model's own queries find, from conditions in text."""

import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID

import pydantic
import pytest

import shardkv
from shardkv.records.async_view import Query
from shardkv.records.lookups import Lookup
from shardkv.records.tables import Table, to_json
from tests.support.simulated_cli import simulated_cli

pytestmark = pytest.mark.long

NOON = datetime(2030, 5, 1, 12, tzinfo=UTC)


class Tier(Enum):
    FREE = "free"
    GOLD = "gold"


@dataclass
class Address:
    city: str


@dataclass
class Order:
    id: UUID
    due: datetime
    day: date
    opens: time
    price: Decimal
    size: int
    zip: str
    email: str
    is_paid: bool
    address: Address
    region__c: str
    worker: str | None
    tier: Tier = Tier.FREE
    seats: list[int] = field(default_factory=list)


ORDERS = {
    f"{n}": Order(
        UUID(int=0xA0 + n), NOON + timedelta(hours=n), date(2030, 5, 1 + n), time(9 + n),
        Decimal("9.50") * n, 2**63 - n, f"0123{n}", f"User{n}@example.org", n == 1,
        Address(f"city{n}"), f"r{n}", [None, "null", "bob"][n], Tier.GOLD, [n, 7],
    )
    for n in range(3)
}  # fmt: skip
PLAIN = {
    "number": {"id": 36, "tags": [36, "a"], "at": 3},
    "text": {"id": "36", "tags": ["36"], "at": 2},
    "both": {"id": 36.0, "tags": [36, "36"], "at": 1},
    "zip": {"id": "01234", "tags": ["5"]},
    "short": {"id": 1234, "tags": [6]},
    "comma": {"id": "a,b=c"},
    "flag": {"id": False},
    "null": {"id": None},
    "empty": {"id": ""},
}


class Account(pydantic.BaseModel):
    email: str = pydantic.Field(alias="eMail")

    @pydantic.field_validator("email")
    @classmethod
    def lower(cls, email: str) -> str:
        return email.lower()


class Store:
    def __init__(self, cli) -> None:
        self.kv, self.wait = cli.kv, cli.wait

    def find(self, prefix: str, *where: str, order: str | None = None) -> list[str]:
        """Return the keys of all pages, after comparing their number with the count."""
        lookup, keys, token = Lookup(prefix.encode(), where, order), [], None
        while token is not None or not keys:
            rows, token = self.wait(lookup.page(self.kv, 2, token))
            keys += [key.decode().removeprefix(prefix) for key, _ in rows]
            if not rows:
                break
        assert self.wait(lookup.count(self.kv)) == len(keys)
        return keys


@pytest.fixture(scope="module")
def store():
    async def fill(kv):
        orders, plain = kv.view("order/", Order), kv.view("plain/")
        await orders.put_many(ORDERS)
        old = json.loads(await kv.get("order/2"))
        del old["tier"]
        await kv.put("order/2", json.dumps(old))
        for name in ("id", "due", "day", "opens", "price", "size", "zip", "is_paid", "seats"):
            await orders.create_index(name)
        for name in ("address.city", "region__c", "tier"):
            await orders.create_index(name)
        await orders.create_index("worker", "due")
        await orders.create_index("email", unique=True, ignore_case=True)
        await plain.put_many(PLAIN)
        await plain.create_index("id", "at")
        await plain.create_index("tags[]")
        accounts = kv.view("account/", Account)
        await accounts.put("ada", Account(eMail="Ada@example.org"))
        await accounts.create_index("email")

    with simulated_cli(None) as cli:
        cli.wait(fill(cli.kv))
        yield Store(cli)


@pytest.mark.parametrize(
    ("where", "keys"),
    [
        ("id=00000000-0000-0000-0000-0000000000A1", "1"),
        ("due=2030-05-01T15:00+02:00", "1"),
        ("due=2030-05-01 13:00", "1"),
        ("due__gt=2030-05-01T12:00Z", "12"),
        ("day__lte=2030-05-02", "01"),
        ("opens=10:00", "1"),
        ("opens__lt=10:30", "01"),
        ("price=9.5", "1"),
        ("price__gte=9.5", "12"),
        ("price__lt=10", "01"),
        ("size=9223372036854775807", "1"),
        ("size__lt=9223372036854775808", "21"),
        ("zip=01231", "1"),
        ("zip__startswith=0123", "012"),
        ("zip__in=01232,01230,none", "02"),
        ("email=USER1@EXAMPLE.ORG", "1"),
        ("email__startswith=uSer2", "2"),
        ("is_paid=True", "1"),
        ("is_paid=no", "02"),
        ("address.city=city1", "1"),
        ("address__city__gt=city0", "12"),
        ("region__c=r1", "1"),
        ("worker=null", "01"),
        ("worker:=null", "0"),
        ('worker:="null"', "1"),
        ("tier=free", "2"),
        ("seats__contains=1", "1"),
        ("seats__contains=7", "012"),
    ],
)
def test_text_is_read_as_the_kind_of_the_indexed_field(store, where, keys):
    assert store.find("order/", where) == [*keys]


@pytest.mark.parametrize(
    ("where", "keys"),
    [
        ("id=36", "both number text"),
        ("id:=36", "both number"),
        ('id:="36"', "text"),
        ("id=01234", "zip"),
        ("id__in=1234,false", "flag short"),
        ("id=a,b=c", "comma"),
        ('id__in:=["a,b=c", null]', "comma null"),
        ("id=null", "null"),
        ("id=", "empty"),
        ("tags__contains=5", "zip"),
        ("tags__contains=6", "short"),
        ("tags__contains=7", ""),
        ("tags__contains:=36", "both number"),
    ],
)
def test_text_matches_every_value_that_it_spells_in_plain_json(store, where, keys):
    assert sorted(store.find("plain/", where)) == keys.split()


def test_an_order_covers_all_readings_of_a_condition(store):
    assert store.find("plain/", "id=36", order="at") == ["both", "text", "number"]
    assert store.find("plain/", "id=36", "at__gte=2", "at__lt=9", order="-at") == ["number", "text"]
    assert store.find("plain/", "id__in=1234,0", order="-id") == ["short", "flag"]
    assert store.find("order/", order="-price") == ["2", "1", "0"]


def test_repeated_conditions_do_not_multiply_the_queries(store, monkeypatch):
    first, asked = Query.first, []

    def counted(query, **options):
        asked.append(query)
        return first(query, **options)

    monkeypatch.setattr(Query, "first", counted)
    lookup = Lookup(b"plain/", ["id=1234"] * 8, "id")

    assert store.wait(lookup.count(store.kv)) == 1
    assert len(asked) == 2, "one for numbers, and one for text"


def test_conditions_with_one_and_two_readings_combine(store):
    assert store.find("plain/", "id__in=01234,7", "id=01234", order="id") == ["zip"]
    assert store.find("plain/", "id__in=1234,36", "id:=1234", order="id") == ["short"]
    assert store.find("plain/", "id=36", 'id:="36"', order="id") == ["text"]


def test_the_number_of_conditions_is_checked_before_they_are_parsed(store):
    assert store.find("plain/", *["id=1234"] * 16) == ["short"]
    with pytest.raises(shardkv.InvalidArgument, match="limited to 16 conditions"):
        Lookup(b"plain/", ["malformed"] * 17, None)


@pytest.mark.parametrize("separator", [".", "__"])
def test_the_length_of_a_name_is_checked_before_it_is_resolved(store, separator):
    longest = f"a{separator}" * 127 + "bb"
    Lookup(b"plain/", [f"{longest}=1"], longest)

    for name in (f"{longest}b", longest * 100):
        for where, order in [([f"{name}=1"], None), ([], name)]:
            with pytest.raises(shardkv.InvalidArgument, match="limited to 256 bytes"):
                Lookup(b"plain/", where, order)
        with pytest.raises(shardkv.InvalidArgument, match="limited to 256 bytes"):
            store.kv.view("order/", Order).where(**{name: 1})


def test_the_index_of_a_model_with_validators_is_queried_by_the_stored_values(store):
    assert store.find("account/", "email=ada@example.org") == ["ada"]


@pytest.mark.parametrize(
    ("prefix", "where", "message"),
    [
        ("order/", "size=big", "'size' with 'big'.* a finite number"),
        ("order/", "day=2030-02-30", "a date such as"),
        ("order/", "price=cheap", "19.99"),
        ("order/", "due__lt=2030-05-02", "naive time with an aware one.*offset"),
        ("plain/", "id__gt=5", "text with a number.*:="),
        ("order/", "emial=a", r"by emial.*\(worker, due\), \(email\)"),
        ("order/", "seats=1", r"__contains"),
        ("order/", "zip__contains=01231", "no index"),
        ("plain/", "tags__contains=36", "both as numbers and as text.*:="),
        ("none/", "a=1", "no indexes"),
        ("order", "a=1", "must end with a separator"),
        ("order/", "size>=1", "FIELD=VALUE.*__gte"),
        ("order/", "size:=[1]", "needs JSON"),
        ("order/", "size__in:=1", "needs JSON"),
    ],
)
def test_a_condition_that_cannot_be_answered_raises(store, prefix, where, message):
    with pytest.raises(shardkv.InvalidArgument, match=message):
        store.find(prefix, where)


def test_the_advised_index_has_the_equal_fields_first(store):
    with pytest.raises(shardkv.NoIndex, match=r'create_index\("zip", "size"\)'):
        store.find("order/", "size__gt=1", "zip=1", order="size")


def test_a_table_keeps_the_digits_of_numbers_and_prints_valid_json():
    value = rb'{"a": 18446744073709551615, "b": [0.10, 1E400, NaN], "c": "\ud800\u009b", "d": true}'

    row = Table(None).row(b"\xff", value)

    assert to_json(row.document) == (
        '{"key_base64":"/w==","record":'
        r'{"a":18446744073709551615,"b":[0.10,1E400,"NaN"],"c":"\ud800\u009b","d":true}}'
    )


@pytest.mark.parametrize(
    "value", [b"", b"text", b"[1]", b"\xff", b'{"a":' * 999 + b"1" + b"}" * 999]
)
def test_a_value_that_no_index_would_hold_is_not_a_record(value):
    assert Table(None).row(b"key", value).record is None
