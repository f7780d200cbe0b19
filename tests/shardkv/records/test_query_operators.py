"""`__in`, chained conditions, filters and page tokens, on results that take many listings."""

import time
from dataclasses import dataclass
from random import Random

import pytest

import shardkv
from shardkv.records import cursor, inline
from tests.support.both_clients import Rollback, done, on_both_clients, transact

STATES = ["new", "open", "paid", None]


@dataclass
class Order:
    state: str | None
    due: int


def orders_for(seed, count=60):
    rng = Random(seed)
    return {f"{n:03}": Order(rng.choice(STATES), rng.randrange(20)) for n in range(count)}


async def filled(kv, records):
    view = kv.view("order/", Order)
    await done(view.create_index("state", "due"))
    await done(view.put_many(records))
    return view


async def paged(query, limit):
    items, token = [], None
    while True:
        page = await done(query.list_page(limit=limit, token=token))
        assert len(page.items) == limit or page.token is None
        items += page.items
        if (token := page.token) is None:
            return items


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(inline, "TAKEN_ROWS_MAX", 3)
    monkeypatch.setattr(cursor, "FIRST_ROWS", 4)
    monkeypatch.setattr(cursor, "RANGES_AT_ONCE", 2)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("order", ["due", "-due", "state", "-state"])
@on_both_clients
async def test_the_ranges_of_several_values_are_merged_in_order(kv, order):
    records = orders_for(order)
    view = await filled(kv, records)
    query = view.where(state__in=["paid", None, "new", "paid"], due__gte=3).order_by(order)
    query = query.filter(lambda each: each.due % 5)

    def rank(item):
        key, each = item
        return (each.due, key) if "due" in order else (each.state or "", each.due, key)

    matches = [(k, v) for k, v in records.items() if v.state != "open" and v.due >= 3 and v.due % 5]
    expected = sorted(matches, key=rank, reverse=order.startswith("-"))

    async def check(_=None):
        assert await done(query.items()) == expected
        assert await done(query.items(limit=7)) == expected[:7]
        assert await done(query.count()) == len(expected)

    await check()
    await transact(kv, check)
    assert await paged(query, 9) == expected


@on_both_clients
async def test_chained_conditions_all_hold_and_leave_the_first_query_as_it_was(kv):
    view = await filled(kv, {"a": Order("new", 1), "b": Order("open", 2), "c": Order("open", 3)})
    base = view.where(state__in=iter(["new", "open"]))

    assert await done(base.where(state="open").where(due__gt=2).keys()) == ["c"]
    assert await done(base.where(state="paid").keys()) == []
    assert await done(base.order_by("-due").where(due=2).keys()) == ["b"]
    assert await done(base.order_by("due").order_by("-state").keys()) == ["c", "b", "a"]
    assert await done(base.where(state__gt="new").keys()) == ["b", "c"]
    assert await done(base.where(due__lt=3).where(due__in=[2, 3]).keys()) == ["b"]
    assert await done(base.count()) == 3


@on_both_clients
async def test_no_values_match_nothing_but_still_need_an_index(kv):
    view = await filled(kv, {"a": Order(None, 1)})
    nothing = view.where(state__in=[])

    assert await done(nothing.keys()) == []
    assert await done(nothing.count()) == await done(nothing.delete()) == 0
    assert await transact(kv, lambda _: done(nothing.keys())) == []
    with pytest.raises(shardkv.NoIndex):
        await done(view.where(due__in=[]).keys())


@pytest.mark.parametrize("operand", ["new", b"new", 7, None])
def test_in_refuses_a_single_value(operand):
    with shardkv.open(":memory:", shards=1) as kv, pytest.raises(shardkv.InvalidArgument) as error:
        kv.view("order/", Order).where(state__in=operand)
    assert "needs a list of values" in str(error.value)


@on_both_clients
async def test_too_many_combinations_are_refused(kv):
    view = await filled(kv, {})
    query = view.where(state__in=map(str, range(101)), due__in=range(100))
    with pytest.raises(shardkv.InvalidArgument, match="limited to 10000"):
        await done(query.first())


@pytest.mark.parametrize("order", ["y", "-y"])
@on_both_clients
async def test_an_order_raises_if_values_of_different_ranges_are_incomparable(kv, order):
    view = kv.view("v/")
    await done(view.create_index("x", "y"))
    await done(view.put_many({"a": {"x": 1, "y": 5}, "b": {"x": 2, "y": "five"}}))
    with pytest.raises(shardkv.InvalidArgument, match="text with a number"):
        await done(view.where(x__in=[1, 2]).order_by(order).keys())


@on_both_clients
async def test_a_page_token_outlives_a_change_of_the_bounds_but_not_of_the_values(kv):
    view = await filled(kv, {str(due): Order("new", due) for due in range(6)})
    token = (await done(view.where(state="new", due__lte=3).list_page(limit=2))).token

    page = await done(view.where(state="new", due__lte=4).list_page(token=token))

    assert [key for key, _ in page.items] == ["2", "3", "4"]
    assert not await done(view.where(state="new", due__lte=0).list_page(token=token))
    others = [view.where(state="open"), view.where(state="new").order_by("-due"), view]
    for other in others:
        with pytest.raises(shardkv.InvalidArgument, match="page token"):
            await done(other.list_page(token=token))


@on_both_clients
async def test_a_transaction_runs_again_if_a_record_that_its_filter_rejected_changes(kv):
    view = await filled(kv, {"a": Order("new", 1), "b": Order("new", 2)})
    seen = []

    async def function(t):
        seen.append(await done(view.where(state="new").filter(lambda o: o.due % 2 == 0).first()))
        if len(seen) == 1:
            with shardkv.outside():
                await done(view.put("a", Order("new", 0)))
        t["marker"] = "written"

    await transact(kv, function)
    assert [key for key, _ in seen] == ["b", "a"]


@on_both_clients
async def test_a_delete_and_a_claim_are_part_of_a_transaction(kv):
    records = {"a": Order("new", 1), "b": Order("new", 2), "c": Order("paid", 3)}
    view = await filled(kv, records)

    async def function(t):
        claimed = await done(view.where(state="new").claim(lambda o: Order("paid", o.due)))
        assert claimed == [("a", Order("paid", 1))]
        assert await done(view.within(t).where(state="paid").delete()) == 2
        assert await done(view.scan()) == [("b", records["b"])]
        raise Rollback

    with pytest.raises(Rollback):
        await transact(kv, function)
    assert dict(await done(view.scan())) == records


def test_a_filtered_loop_continues_after_a_record_that_cannot_be_decoded():
    with shardkv.open(":memory:", shards=1) as kv:
        view = kv.view("order/", Order)
        view.create_index("state")
        kv.view("order/").update(a={"state": "new"}, b={"state": "new", "due": 1})
        keys = view.where(state="new").filter(lambda each: each.due).keys()
        with pytest.raises(shardkv.DecodeError, match="migrate"):
            next(keys)
        assert list(keys) == ["b"]


def test_a_count_raises_for_any_record_that_a_validator_changes():
    @dataclass
    class Account:
        email: str

        def __post_init__(self):
            self.email = self.email.lower()

    with shardkv.open(":memory:", shards=1) as kv:
        view = kv.view("account/", Account)
        view.create_index("email")
        kv.view("account/").update({str(n): {"email": "ada"} for n in range(20)}, x={"email": "B"})
        kv.view("account/")["first"] = {"email": "0"}

        assert view.where(email="ada").count() == 20
        with pytest.raises(shardkv.NotIndexable):
            view.where(email__lt="a").count()


@pytest.mark.shardkv_sim(seeds=1)
def test_many_values_take_few_round_trips_to_a_remote_store(shardkv_sim):
    view = shardkv_sim.kv.view("order/", Order)
    view.create_index("due")
    view.put_many({f"{due:02}": Order("new", due) for due in range(40)})

    def seconds(dues):
        started = time.monotonic()
        assert list(view.where(due__in=dues).keys()) == [f"{due:02}" for due in dues]
        return time.monotonic() - started

    assert seconds(range(40)) < 0.25 * sum(seconds([due]) for due in range(40))
