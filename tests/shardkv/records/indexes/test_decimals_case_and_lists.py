"""Tests for indexes of `Decimal`s and lists, and for `ignore_case`.

`laws/` compares their queries with Python's. These tests cover what it cannot generate.
"""

import json
import pickle
import subprocess
import sys
from dataclasses import dataclass, field, replace
from decimal import Decimal
from ipaddress import IPv4Address
from typing import Annotated

import pydantic
import pytest

import shardkv
from shardkv import InvalidArgument, NoIndex, NotIndexable, UniqueViolation
from shardkv.common.limits import INDEX_LIST_ITEMS_MAX
from shardkv.protocol.indexes import ENTRY, INDEX_ROWS


@dataclass
class Item:
    tenant: str = "acme"
    email: str = "Nobody@x"
    price: Decimal = Decimal("0.00")
    tags: list[str] = field(default_factory=list)
    ids: tuple[int, ...] = (7, 8)
    note: str = ""


@pytest.fixture
def kv():
    with shardkv.open(":memory:", shards=2) as store:
        yield store


@pytest.fixture
def items(kv):
    return kv.view("item/", Item)


def keys(query):
    return [*query.keys()]


def folding(view):
    return [(each.fields, each.ignore_case) for each in view.indexes()]


# Decimals


def test_equal_decimals_collide_in_a_unique_index(kv, items):
    items.create_index("price", unique=True)
    items["a"] = Item(price=Decimal("1.0"))

    with pytest.raises(UniqueViolation):
        items["b"] = Item(price=Decimal("1.00"))
    with pytest.raises(UniqueViolation):
        kv.put("item/b", '{"price": 1}')


@pytest.mark.parametrize("price", ["19.99", '"NaN"', '"cheap"', f'"{"1" * 257}"', "true"])
def test_a_price_that_could_be_read_differently_is_rejected(kv, items, price):
    items.create_index("price")

    with pytest.raises(NotIndexable, match=r'text such as "19\.99"'):
        kv.put("item/a", f'{{"price": {price}}}')


@pytest.mark.parametrize(
    "operand", [1.5, "1.5", Decimal("NaN"), Decimal("sNaN"), 10**5000], ids=type
)
def test_a_decimal_is_not_compared_with(items, operand):
    items.create_index("price")

    for condition in ("price", "price__gt", "price__startswith"):
        with pytest.raises(InvalidArgument):
            items.where(**{condition: operand}).first()


def test_plain_json_does_not_use_an_index_of_decimals(kv, items):
    items.create_index("price")

    with pytest.raises(NoIndex, match="reads these fields differently"):
        kv.view("item/").where(price="1.0").first()


# Case


def test_only_the_named_fields_ignore_case(items):
    items.create_index("tenant", "email", unique=True, ignore_case="email")
    items.update(a=Item("acme", "Straße@x"), b=Item("ACME", "strasse@x"))

    with pytest.raises(UniqueViolation, match="ignoring the case of email") as caught:
        items["c"] = Item("acme", "STRASSE@X")

    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.fields, error.holder) == (("tenant", "email"), b"item/a")
    assert keys(items.where(tenant="acme", email__startswith="STRAß")) == ["a"]
    assert items["a"].email == "Straße@x"


def test_a_default_ignores_case_too(kv, items):
    items.create_index("email", "price", ignore_case=True)
    kv.put("item/a", "{}")

    assert folding(items) == [(("email", "price"), ("email",))]
    assert keys(items.where(email="NOBODY@X", price=0)) == ["a"]


def test_a_query_on_all_fields_of_an_index_ignores_case_whatever_other_indexes_exist(items):
    def crash(_):
        raise ZeroDivisionError

    items.update(a=Item("acme", "ada"), b=Item("ACME", "bob"))
    items.create_index("email", "tenant")
    with pytest.raises(ZeroDivisionError):
        items.create_index("email", unique=True, ignore_case=True, progress=crash)
    assert keys(items.where(email="ada")) == ["a"]

    items.create_index("email", unique=True, ignore_case=True)
    items.create_index("email")

    assert keys(items.where(email="ADA")) == ["a"]


def test_a_query_on_the_first_fields_of_indexes_prefers_the_exact_one(items):
    items.update(a=Item("acme", "ada"), b=Item("ACME", "bob"))
    items.create_index("tenant", "email", ignore_case=True)
    items.create_index("tenant", "price", "email")

    assert keys(items.where(tenant="acme")) == ["a"]


@pytest.mark.parametrize("codec", [Item, "json"])
def test_ignore_case_can_be_added_but_only_a_drop_removes_it(kv, items, codec):
    view = kv.view("item/", codec)
    items.create_index("email", unique=True)
    items.update(a=Item(email="ada@x"), b=Item(email="ADA@x"))
    with pytest.raises(UniqueViolation, match="ignoring case"):
        view.create_index("email", unique=True, ignore_case=True)
    assert folding(view) == [(("email",), ())]
    del items["b"]

    view.create_index("email", unique=True, ignore_case=True)
    with pytest.raises(InvalidArgument, match=r"'email', unique=True, ignore_case=True\)"):
        view.create_index("email", unique=True)
    assert not view.drop_index("email", unique=True)

    assert folding(view) == [(("email",), ("email",))]
    assert view.drop_index("email", unique=True, ignore_case=["email"])
    view.create_index("email", unique=True)
    assert not view.drop_index("email", unique=True, ignore_case=True)


@pytest.mark.parametrize(
    ("fields", "options", "message"),
    [
        (["price"], {"ignore_case": True}, "has none"),
        (["email", "price"], {"ignore_case": "price"}, "not a text field"),
        (["email"], {"ignore_case": "tenant"}, "not a text field of the index"),
        (["email"], {"ignore_case": 1}, "must be True, False or"),
        (["email"], {"ignore_case": None}, "must be True, False or"),
        (["tags"], {"unique": True}, "unique index can have none"),
        (["tags", "ids"], {}, "only one list"),
        (["tags", "tags[]"], {}, "different fields"),
        (["email[]"], {}, "always a list"),
    ],
)
def test_an_impossible_index_is_refused(items, fields, options, message):
    with pytest.raises(InvalidArgument, match=message):
        items.create_index(*fields, **options)
    assert items.indexes() == []


# Lists


@pytest.mark.parametrize("note", ["", "." * 3000], ids=["small", "large"])
def test_a_record_has_an_entry_for_each_distinct_item(kv, items, note):
    items["a"] = Item(tags=["vip", "new", "vip"], note=note)
    items.create_index("tenant", "tags", "price")
    assert len([*kv.list(ENTRY)]) == 2

    items.modify("a", lambda item: replace(item, tags=["old", "vip", "{z}"]))

    assert len([*kv.list(ENTRY)]) == 3
    assert keys(items.where(tenant="acme", tags__contains="new")) == []
    assert items.where(tenant="acme", tags__contains="vip", price__lt=1).count() == 1
    items.clear()
    assert [*kv.list(ENTRY)] == []
    assert items.drop_index("tenant", "tags", "price") and [*kv.list(INDEX_ROWS)] == []


def test_a_missing_list_has_the_items_of_its_default(kv, items):
    kv.put("item/a", "{}")
    items.create_index("tags")
    items.create_index("ids")

    assert keys(items.where(ids__contains=8)) == ["a"]
    assert keys(items.where(tags__contains="")) == []


def test_a_list_is_limited(items):
    items.create_index("ids")
    items["a"] = Item(ids=tuple(range(INDEX_LIST_ITEMS_MAX)))

    with pytest.raises(NotIndexable, match=f"at most {INDEX_LIST_ITEMS_MAX} items"):
        items["a"] = Item(ids=tuple(range(INDEX_LIST_ITEMS_MAX + 1)))
    assert keys(items.where(ids__contains=INDEX_LIST_ITEMS_MAX - 1)) == ["a"]


@pytest.mark.parametrize(
    ("ask", "message"),
    [
        (lambda view: view.where(tenant="acme"), r'create_index\("tenant"\)'),
        (lambda view: view.where(tags=["vip"]), "tags__contains"),
        (lambda view: view.where(tags__in=["vip"]), "tags__contains"),
        (lambda view: view.where(tags__gt="vip"), "tags__contains"),
        (lambda view: view.where(tenant="acme").order_by("tags"), "tags__contains"),
        (lambda view: view.where(tags__contains="a").where(tags__contains="b"), "filter"),
        (lambda view: view.where(tags__contains=None), "filter"),
        (lambda view: view.where(email__contains="a"), "filter"),
    ],
)
def test_the_index_of_a_list_serves_only_one_contains(items, ask, message):
    items.create_index("tenant", "tags")

    with pytest.raises(InvalidArgument, match=message):
        ask(items).first()


def test_the_errors_of_plain_json_name_the_spelling_of_a_list(kv):
    view = kv.view("item/")
    view["a"] = {"tags": ["VIP", 7]}

    with pytest.raises(NotIndexable, match=r"'tags\[\]'"):
        view.create_index("tags")
    with pytest.raises(NoIndex, match=r'create_index\("tags\[\]"\)'):
        view.where(tags__contains=7).first()
    view.create_index("tags[]", ignore_case="tags")

    assert keys(view.where(tags__contains=7.0)) == keys(view.where(tags__contains="vip")) == ["a"]
    with pytest.raises(NotIndexable, match="must be a list"):
        view["b"] = {"tags": "vip"}


def test_items_pass_through_their_serializer(kv):
    class Host(pydantic.BaseModel):
        addresses: set[IPv4Address]
        ports: frozenset[Annotated[int, pydantic.PlainSerializer(str)]]
        names: Annotated[list[str], pydantic.PlainSerializer(lambda names: ",".join(names))] = []

    hosts = kv.view("host/", Host)
    hosts.create_index("addresses")
    hosts.create_index("ports")
    kv.put("host/a", '{"addresses": ["127.0.0.1"], "ports": ["80"]}')

    assert keys(hosts.where(addresses__contains=IPv4Address("127.0.0.1"))) == ["a"]
    assert keys(hosts.where(ports__contains=80)) == ["a"]
    with pytest.raises(InvalidArgument, match="does not store a JSON array"):
        hosts.create_index("names")


def test_a_build_notices_an_item_that_a_validator_adds(kv):
    class Post(pydantic.BaseModel):
        tags: Annotated[set[str], pydantic.AfterValidator(lambda tags: tags | {"z"})]

    kv.put("post/a", '{"tags": ["a"]}')

    with pytest.raises(NotIndexable, match="not stored as this view reads it"):
        kv.view("post/", Post).create_index("tags")


# Exports and backups


def test_an_import_creates_the_definitions_and_keeps_a_stronger_index(kv, items, tmp_path):
    items.create_index("tags", "price", ignore_case=True)
    items.create_index("email", unique=True)
    items["a"] = Item(tags=["VIP", "new"], price=Decimal("1.50"))
    kv.export_file(tmp_path / "items.export", format="shardkv")

    with shardkv.open(":memory:", shards=3) as other:
        copies = other.view("item/", Item)
        copies.create_index("email", unique=True, ignore_case=True)
        other.import_file(tmp_path / "items.export")

        assert folding(copies) == [(("email",), ("email",)), (("tags[]", "price"), ("tags[]",))]
        assert keys(copies.where(tags__contains="vip", price=Decimal("1.5"))) == ["a"]
        assert json.loads(other.get("item/a"))["price"] == "1.50"


@pytest.mark.long
def test_a_restored_backup_has_the_entries_and_the_rules(tmp_path):
    def run(*words):
        subprocess.run([sys.executable, "-m", "shardkv", *words], cwd=tmp_path, check=True)

    with shardkv.open(tmp_path / "store", shared=True) as kv:
        items = kv.view("item/", Item)
        items.create_index("tags", "price")
        items.create_index("email", unique=True, ignore_case=True)
        items["a"] = Item(email="Ada@x", tags=["vip", "new"], price=Decimal("10.00"))
        items["b"] = Item(email="Bob@x", tags=["vip"], price=Decimal("9.5"))
        run("backup", "./backup", "--endpoints", "./store")
    shardkv.wait_until_closed(tmp_path / "store")
    run("restore", "./backup", "--data", "./restored")

    with shardkv.open(tmp_path / "restored" / "embedded") as kv:
        items = kv.view("item/", Item)
        assert keys(items.where(tags__contains="vip").order_by("price")) == ["b", "a"]
        assert keys(items.where(email="ADA@X")) == ["a"]
        with pytest.raises(UniqueViolation):
            items["c"] = Item(email="bob@X")
