"""Tests that an older model keeps what a newer one has stored."""

import asyncio
import json
from dataclasses import dataclass, field, replace
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest

import shardkv
from shardkv import EncodeError


@dataclass(frozen=True)
class Line:
    sku: str
    count: int = 1


@dataclass
class Order:
    state: str = "new"
    first: Line | None = None
    lines: list[Line] = field(default_factory=list)
    by_name: dict[str, Line] = field(default_factory=dict)
    gifts: frozenset[Line] = frozenset()


@pytest.fixture
def kv():
    with shardkv.open(":memory:") as store:
        yield store


def line(sku, count=1, **more):
    return {"sku": sku, "count": count, **more}


def modified(kv, model, stored, function):
    kv.put("order/1", json.dumps(stored))
    kv.view("order/", model).modify("1", function)
    return json.loads(kv.get("order/1"))


def test_members_are_kept_at_any_depth_and_go_with_their_objects(kv):
    stored = {
        "plan": {"tier": 2},
        "first": line("a", tax=1),
        "by_name": {"x": line("x", tax=2), "y": line("y", tax=3)},
        "gifts": [line(f"g{number}", tax=number) for number in range(20)],
    }

    def change(order):
        del order.by_name["y"]
        return replace(order, state="paid", first=Line("a", 5))

    found = modified(kv, Order, stored, change)
    assert found == {
        "state": "paid",
        "plan": {"tier": 2},
        "first": line("a", 5, tax=1),
        "lines": [],
        "by_name": {"x": line("x", tax=2)},
        "gifts": stored["gifts"],
    }


def test_a_member_is_kept_byte_for_byte(kv):
    kv.put("order/1", '{"price":0.10000000000000000001,"big":1e999}')
    kv.view("order/", Order).modify("1", lambda order: order)
    assert kv.get("order/1").endswith(b',"price":0.10000000000000000001,"big":1e999}')


A, B, C = Line("a"), Line("b"), Line("c")
STORED_LINES = {"lines": [line("a", tax=1), line("b", tax=2), line("c", tax=3)]}


@pytest.mark.parametrize(
    ("lines", "taxes"),
    [
        ([C, A, B], [3, 1, 2]),
        ([B], [2]),
        ([Line("d"), A, B, C, A], [None, 1, 2, 3, None]),
        ([A, Line("b", 7), C], [1, 2, 3]),
        ([Line("c", 7), Line("a", 7)], [3, 1]),
        ([B, C, Line("d")], [2, 3, None]),
        ([Line("a", 7), Line("b", 7), Line("c", 7)], [1, 2, 3]),
    ],
)
def test_the_items_of_a_list_keep_their_members(kv, lines, taxes):
    found = modified(kv, Order, STORED_LINES, lambda order: replace(order, lines=lines))
    assert [each.get("tax") for each in found["lines"]] == taxes


@pytest.mark.parametrize("lines", [[A, B, Line("d")], [Line("d"), C]])
def test_items_that_cannot_be_matched_are_refused(kv, lines):
    with pytest.raises(
        EncodeError, match="'lines' has changed so much that it could lose the member 'tax'"
    ):
        modified(kv, Order, STORED_LINES, lambda order: replace(order, lines=lines))
    assert json.loads(kv.get("order/1")) == STORED_LINES
    known = {"plan": 1, "lines": [line("a"), line("b"), line("c")]}
    assert modified(kv, Order, known, lambda order: replace(order, lines=lines))["plan"] == 1


def test_an_item_is_recognized_by_its_id_or_its_text(kv):
    class Task(pydantic.BaseModel):
        position: int
        title: str
        token: UUID = pydantic.Field(default_factory=uuid4)

    class Numbered(Task):
        id: int

    def swap(name):
        def change(board):
            first, second = board.root
            values = getattr(first, name), getattr(second, name)
            setattr(first, name, values[1]), setattr(second, name, values[0])
            return board

        return change

    stored = [{"position": n, "title": f"t{n}", "id": n, "note": n} for n in (1, 2)]
    for item, name in [(Task, "position"), (Numbered, "title")]:
        found = modified(kv, pydantic.RootModel[list[item]], stored, swap(name))
        assert [each["note"] for each in found] == [1, 2]


def test_a_changed_set_is_refused_rather_than_losing_members(kv):
    stored = {"gifts": [line("a", tax=1), line("b", tax=2)]}
    with pytest.raises(EncodeError, match="'gifts' has changed"):
        modified(kv, Order, stored, lambda order: replace(order, gifts=frozenset({A})))


def test_members_follow_aliases_keys_and_positions_but_not_another_class(kv):
    class Card(pydantic.BaseModel):
        cents: int

        @pydantic.computed_field
        def doubled(self) -> int:
            return 2 * self.cents

    class Bank(pydantic.BaseModel):
        iban: str

    class Payer(pydantic.BaseModel):
        main_way: Card | Bank = pydantic.Field(alias="mainWay")
        by_id: dict[UUID, Card] = {}

    class Pair(msgspec.Struct, array_like=True, tag=True):
        first: Line

    card, key = {"cents": 1, "doubled": 2, "token": "t"}, UUID(int=1)
    stored = {"mainWay": card, "by_id": {key.hex: card}}
    kept = {"cents": 1, "token": "t"}
    assert modified(kv, Payer, stored, lambda same: same) == {
        "main_way": kept,
        "by_id": {str(key): kept},
    }
    found = modified(kv, Payer, stored, lambda _: Payer(mainWay=Bank(iban="x")))
    assert found == {"main_way": {"iban": "x"}, "by_id": {}}
    found = modified(kv, Pair, ["Pair", line("a", tax=1), 7, 8], lambda _: Pair(Line("a", 2)))
    assert found == ["Pair", line("a", 2, tax=1), 7, 8]


def test_members_that_the_model_has_read_are_not_kept(kv):
    class User(pydantic.BaseModel):
        email: str = pydantic.Field(validation_alias=pydantic.AliasChoices("email", "mail"))
        first: str

        @pydantic.model_validator(mode="before")
        @classmethod
        def split_name(cls, data):
            return {**data, "first": data["name"].split()[0]} if "name" in data else data

    class Sparse(msgspec.Struct, omit_defaults=True):
        count: int = 0

    stored = {"mail": "a@example.org", "name": "Ada L", "plan": 1}
    found = modified(kv, User, stored, lambda user: User(email="b@example.org", first="Bob"))
    assert found == {"email": "b@example.org", "first": "Bob", "plan": 1}
    assert modified(kv, Sparse, {"count": 5, "plan": 1}, lambda _: Sparse()) == {"plan": 1}


@pytest.mark.parametrize(
    "rewrite",
    [
        lambda orders, t: orders.put("1", orders["1"]),
        lambda orders, t: orders.put_many(dict(orders.items())),
        lambda orders, t: orders.update(orders.where(state="new").items()),
        lambda orders, t: orders.within(t).put("1", orders.within(t)["1"]),
    ],
)
def test_every_write_of_a_record_that_the_transaction_has_read_keeps_them(kv, rewrite):
    orders = kv.view("order/", Order)
    orders.create_index("state")
    kv.put("order/1", '{"plan":1}')
    kv.transact(lambda t: rewrite(orders, t))
    assert json.loads(kv.get("order/1")).items() >= {"plan": 1, "state": "new"}.items()


def test_a_record_is_replaced_if_it_was_not_read_is_deleted_or_cannot_be_read(kv):
    orders = kv.view("order/", Order)
    for stored, before in [
        ('{"plan":1}', lambda: None),
        ('{"plan":1}', lambda: orders.pop("1")),
        ('{"plan":1,"state":5}', lambda: "1" in orders),
    ]:
        kv.put("order/1", stored)
        kv.transact(lambda t, before=before: (before(), orders.put("1", Order())))
        assert b"plan" not in kv.get("order/1")


def test_an_asyncio_view_keeps_them_too():
    async def main():
        async with shardkv.aio.open(":memory:") as kv:
            orders = kv.view("order/", Order)

            async def rewrite(t):
                await orders.put("1", await orders.get("1"))

            await kv.put("order/1", '{"plan":1}')
            await orders.modify("1", lambda order: replace(order, state="paid"))
            await kv.transact(rewrite)
            return json.loads(await kv.get("order/1"))

    assert asyncio.run(main()).items() >= {"plan": 1, "state": "paid"}.items()
