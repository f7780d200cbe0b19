"""Generated queries, compared with filtering and sorting all records in Python."""

import asyncio
import operator
from dataclasses import dataclass
from itertools import islice
from random import Random

import pytest

import shardkv
from shardkv import aio
from tests.support.both_clients import done, is_blocking, on_both_clients

NUMBERS = [False, True, -1, 0, 0.5, 1, 1.0, 2**63, 2**63 + 1]
TEXTS = ["", "a", "a\0", "a{", "az", "b"]
VALUES = [None, *NUMBERS, *TEXTS]
KEYS = ["", "a", "a\0", "b", "c", "z", "{", "{t}", "é", *"defghij"]
OPERATORS = {"gt": operator.gt, "gte": operator.ge, "lt": operator.lt, "lte": operator.le}
PREFIXES = ["plain/", "{tagged}/"]


def rank(value):
    """Return a sort key whose first item is the type."""
    if isinstance(value, int | float):
        return 2, value
    return (3, value.encode()) if isinstance(value, str) else (0, 0)


def fields_of(record):
    nested = record.get("in")
    return rank(record.get("x")), rank(nested.get("y") if isinstance(nested, dict) else None)


class Model:
    """Random records, writes and queries for an index on `x` and `in.y`."""

    def __init__(self, seed):
        self.seed, self.rng = seed, Random(seed)
        self.xs = self.rng.sample(VALUES, 2)
        self.records = {key: self.record() for key in KEYS if self.rng.random() < 0.8}

    def ys(self, x):
        """Return the values of `in.y` that go with an `x`. Python cannot compare a mixture."""
        equal = next(at for at, each in enumerate(VALUES) if each == x)
        return Random(f"{self.seed} {equal}").choice([NUMBERS, TEXTS])

    def record(self):
        rng = self.rng
        if rng.random() < 0.1:
            return rng.choice(["text", 7, [{"x": self.xs[0]}]])
        record = {"x": rng.choice(self.xs)} if rng.random() < 0.92 else {}
        if rng.random() < 0.92:
            nested = {"y": rng.choice([None, *self.ys(record.get("x"))])}
            record["in"] = nested if rng.random() < 0.9 else [nested]
        if rng.random() < 0.2:
            record["large"] = "." * 3000
        return record

    def write(self, view):
        for key in self.rng.sample(KEYS, 4):
            if self.rng.random() < 0.3:
                self.records.pop(key, None)
                view.delete(key)
            else:
                self.records[key] = self.record()
                view.put(key, self.records[key])

    def query(self, view):
        """Return a random query, and its result."""
        rng, x = self.rng, self.rng.choice(self.xs)
        conditions, tests = {"x": x}, [lambda fields: fields[0] == rank(x)]
        ys = self.ys(x)
        names = [*OPERATORS, "startswith"] if ys is TEXTS else [*OPERATORS]
        for name in rng.sample(names, rng.choice([0, 1, 1, 2])):
            bound = rng.choice(["", "a", "az"] if name == "startswith" else ys)
            conditions[f"in__y__{name}"] = bound
            compare = OPERATORS.get(name, bytes.startswith)
            tests.append(
                lambda fields, ranked=rank(bound), compare=compare: (  # noqa: B008
                    fields[1][0] == ranked[0] and compare(fields[1][1], ranked[1])
                )
            )
        matching = [
            (fields_of(record), key.encode(), key)
            for key, record in self.records.items()
            if isinstance(record, dict) and all(test(fields_of(record)) for test in tests)
        ]
        reverse = rng.random() < 0.5
        query = view.where(**conditions).order_by("-in.y" if reverse else "in.y")
        return query, [(key, self.records[key]) for *_, key in sorted(matching, reverse=reverse)]


@pytest.fixture(scope="module")
def store():
    with shardkv.open(":memory:", shards=4) as opened:
        yield opened


@pytest.mark.parametrize("prefix", PREFIXES)
@pytest.mark.parametrize("seed", range(20))
def test_queries_return_the_matching_records_in_order(store, prefix, seed):
    model, view = Model(seed), store.view(f"{prefix}{seed}/")
    view.update(model.records)
    view.create_index("x", "in.y")

    for _ in range(3):
        for _ in range(6):
            query, expected = model.query(view)
            assert list(query) == expected
            assert list(query.keys(limit=2)) == [key for key, _ in expected[:2]]
            assert list(query.values()) == [record for _, record in expected]
            assert query.first() == next(iter(expected), None)
            assert bool(query) == bool(expected)
            assert query.count() == len(expected)
            pages = [query.list_page(limit=2)]
            while pages[-1].token is not None:
                pages.append(query.list_page(limit=2, token=pages[-1].token))
            assert [item for page in pages for item in page.items] == expected
        model.write(view)

    assert view.drop_index("x", "in.y")


@pytest.mark.parametrize("prefix", PREFIXES)
@pytest.mark.parametrize("seed", range(20))
def test_a_query_in_a_transaction_sees_its_writes(store, prefix, seed):
    model, view = Model(seed), store.view(f"{prefix}own/{seed}/")
    view.create_index("x", "in.y")
    view.update(model.records)
    runs = []

    def function(t):
        runs.append(t)
        for _ in range(3):
            model.write(view.within(t))
            for limit in (None, 1, 2):
                query, expected = model.query(view.within(t))
                assert list(query.items(limit=limit)) == expected[:limit]
                assert query.count() == len(expected)

    store.transact(function)

    assert len(runs) == 1
    assert dict(view) == model.records
    assert view.drop_index("x", "in.y")


@pytest.mark.parametrize("order", ["x", "-x"])
@pytest.mark.parametrize("name", OPERATORS)
@pytest.mark.parametrize(("stored", "bound"), [("a", 1), (1, "a"), (True, "")])
def test_a_comparison_of_text_with_a_number_raises_as_in_python(store, stored, bound, name, order):
    view = store.view("mixed/")
    view.create_index("x")
    view.update(comparable={"x": bound}, other={"x": stored})

    with pytest.raises(shardkv.InvalidArgument, match="text with a number"):
        view.where(**{f"x__{name}": bound}).order_by(order).first()
    with pytest.raises(shardkv.InvalidArgument, match="text with a number"):
        view.where().order_by(order).first()
    with pytest.raises(shardkv.InvalidArgument, match="text with a number"):
        view.where(**{f"x__{name}": bound}).count()

    assert view.drop_index("x")


def test_a_count_raises_once_another_client_has_dropped_the_index(tmp_path):
    with shardkv.open(tmp_path, shared=True) as one, shardkv.open(tmp_path, shared=True) as other:
        view = one.view("dropped/")
        view.create_index("x")
        view.update({str(number): {"x": number % 2} for number in range(5000)})
        assert view.where(x=1).count() == 2500

        other.view("dropped/").drop_index("x")

        with pytest.raises(shardkv.NoIndex):
            view.where(x=1).count()


@pytest.mark.parametrize("seed", range(60))
def test_a_transaction_runs_again_if_a_write_changes_its_result(store, seed):
    model, view = Model(seed), store.view(f"raced/{seed}/")
    view.create_index("x", "in.y")
    view.update(model.records)
    limit, results = model.rng.choice([None, 1, 2]), []
    query_seed = model.rng.random()

    def query(source):
        model.rng.seed(query_seed)
        return model.query(source)

    def function(t):
        results.append(list(query(view.within(t))[0].items(limit=limit)))
        if len(results) == 1:
            with shardkv.outside():
                model.write(view)
        t["result"] = "written"

    store.transact(function)

    assert results[-1] == query(view)[1][:limit]
    assert view.drop_index("x", "in.y")


@pytest.mark.parametrize("seed", range(5))
def test_the_asyncio_client_returns_the_same(seed):
    model = Model(seed)

    async def compare(view):
        for limit in (None, 1, 2) * 3:
            query, expected = model.query(view)
            assert [item async for item in query] == expected
            assert [key async for key in query.keys(limit=limit)] == [
                key for key, _ in islice(expected, limit)
            ]
            assert [value async for value in query.values()] == [value for _, value in expected]
            assert await query.first() == next(iter(expected), None)

    async def main():
        async with aio.open(":memory:", shards=4) as kv:
            view = kv.view("plain/")
            await view.put_many(model.records)
            await view.create_index("x", "in.y")
            await compare(view)
            query, expected = model.query(view)
            assert (await query.list_page(limit=2)).items == tuple(expected[:2])

            async def function(t):
                model.write(view.within(t))
                await compare(view.within(t))

            await kv.transact(function)
            await compare(view)
            assert await view.indexes() == [(("x", "in.y"), False, "ready")]
            assert await view.drop_index("x", "in.y")

    asyncio.run(main())


def test_in_is_refused_because_a_key_would_never_equal_a_pair(store):
    view = store.view("loan/")
    view.create_index("member")
    view["dune"] = {"member": "ada"}
    query = view.where(member="ada")

    with pytest.raises(TypeError, match=r"key in query\.keys\(\)"):
        assert "dune" in query

    keys = query.keys()
    assert "dune" in keys
    assert view.drop_index("member")


def test_an_unknown_comparison_is_answered_with_the_known_ones(store):
    @dataclass
    class Book:
        year: int

    with pytest.raises(shardkv.InvalidArgument, match="__gt, __gte, __lt, __lte, __startswith"):
        store.view("book/", Book).where(year__ge=1960).first()


def test_a_plain_loop_over_an_asyncio_query_is_answered_with_async_for():
    async def main():
        async with aio.open(":memory:", shards=4) as kv:
            with pytest.raises(TypeError, match="async for"):
                list(kv.view("loan/").where(member="ada"))

    asyncio.run(main())


@pytest.mark.parametrize(("limit", "step"), [(None, 10_000), (3999, 2500.5)])
@on_both_clients
async def test_a_loop_that_moves_each_record_ahead_meets_it_once(kv, limit, step):
    """The records fill several pages, so the later ones include the loop's writes."""
    jobs, count = kv.view("job/"), 4000
    await done(jobs.create_index("due"))
    await done(jobs.put_many({str(due): {"due": due} for due in range(count)}))
    visited, items = [], jobs.where(due__gte=0).items(limit=limit)
    while item := await done(next(items, None) if is_blocking(kv) else anext(items, None)):
        key, job = item
        visited.append(key)
        await done(jobs.put(key, job | {"due": job["due"] + step}))
        assert len(visited) <= count
    assert visited == [str(due) for due in range(count)][:limit]


@on_both_clients
async def test_an_empty_page_is_false(kv):
    jobs = kv.view("job/")
    assert not await done(jobs.list_page()) and not await done(kv.list_page())
    await done(jobs.put("1", 1))
    assert await done(jobs.list_page()) and await done(kv.list_page())
