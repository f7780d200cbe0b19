"""Tests for creating and dropping indexes, and for the errors of queries."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from functools import partial

import pytest

import shardkv
from shardkv import IndexInfo, InvalidArgument, NoIndex, UniqueViolation
from shardkv.common.limits import INDEXES_MAX, MIB
from shardkv.protocol.indexes import INDEX_ROWS
from tests.support.one_node import in_virtual_time, one_node

RECORDS = {f"{n:04}": {"team": n % 10, "email": n} for n in range(1200)}


class Crash(Exception):
    pass


def crash_after(rows):
    def progress(examined):
        if examined >= rows:
            raise Crash

    return progress


@pytest.fixture
def kv():
    with shardkv.open(":memory:", shards=2) as store:
        yield store


@pytest.fixture
def users(kv):
    view = kv.view("user/")
    view.update(RECORDS)
    return view


def test_an_interrupted_build_continues_where_it_stopped(users):
    with pytest.raises(Crash):
        users.create_index("team", progress=crash_after(500))
    assert users.indexes() == [IndexInfo(("team",), unique=False, state="building")]
    with pytest.raises(NoIndex, match="still being built"):
        users.where(team=1).first()
    users.update({"0000": {"team": 1}, "1199": {"team": 1}})
    examined = []

    users.create_index("team", progress=examined.append)

    assert examined == sorted(examined)
    assert examined[-1] <= len(RECORDS) - 500
    assert len(list(users.where(team=1))) == 122
    assert users.indexes() == [IndexInfo(("team",), unique=False, state="ready")]


@pytest.mark.parametrize("later", ["drop_index", "create_index"])
def test_any_later_call_finishes_an_interrupted_drop(kv, users, later):
    users["large"] = {"email": "x" * 5000}
    users.create_index("email", unique=True)
    with pytest.raises(Crash):
        users.drop_index("email", unique=True, progress=crash_after(100))
    assert users.indexes() == []
    assert kv.count(INDEX_ROWS) > 1000

    getattr(users, later)("team")

    # The new index has an entry for each record, one reverse row and two copies of its catalog.
    assert kv.count(INDEX_ROWS) == (0 if later == "drop_index" else len(users) + 3)


def test_a_unique_index_over_duplicates_is_not_created(kv, users):
    users["copy"] = RECORDS["0700"]

    with pytest.raises(UniqueViolation, match="cannot create the unique index") as caught:
        users.create_index("email", unique=True)

    assert {caught.value.key, caught.value.holder} == {b"user/0700", b"user/copy"}
    assert kv.count(INDEX_ROWS) == 0
    del users["0700"]
    users.create_index("email", unique=True)
    for email in range(0, 1200, 100):
        with pytest.raises(UniqueViolation):
            users["new"] = {"email": email}


@in_virtual_time
async def test_workers_that_start_together_create_each_index_once():
    async with one_node(1, 2, 1, 2) as node:
        await node.kv.view("user/").put_many(RECORDS)

        async def start(users):
            await users.create_index("email", unique=True)
            await users.create_index("team", "email")
            return await users.where(team=3).order_by("-email").first()

        found = await asyncio.gather(
            *[start(node.cluster.client()[0].view("user/")) for _ in range(4)]
        )

        assert found == [("1193", RECORDS["1193"])] * 4
        assert await node.kv.view("user/").indexes() == [
            (("email",), True, "ready"),
            (("team", "email"), False, "ready"),
        ]


@in_virtual_time
async def test_a_query_follows_another_clients_changes_of_the_catalog():
    async with one_node(1, 2) as node:
        ours, theirs = node.kv.view("user/"), node.cluster.client()[0].view("user/")
        await ours.put("a", {"team": 1})

        async def in_transaction(t):
            return await ours.within(t).where(team=1).first()

        for query in (lambda: ours.where(team=1).first(), lambda: node.kv.transact(in_transaction)):
            await theirs.create_index("team")
            assert await query() == ("a", {"team": 1})
            await theirs.create_index("other")
            assert await query() == ("a", {"team": 1})
            await theirs.drop_index("team")
            await theirs.create_index("team", "age")
            assert await query() == ("a", {"team": 1})
            await theirs.drop_index("team", "age")
            await theirs.drop_index("other")
            with pytest.raises(NoIndex, match=r'create_index\("team"\)'):
                await query()


@in_virtual_time
async def test_every_call_keeps_its_timeout_if_the_cluster_is_gone():
    async with one_node(1, 2) as node:
        users, loop = node.kv.view("user/"), asyncio.get_running_loop()
        await users.create_index("team")
        await users.where(team=1).first()
        for each in node.cluster.nodes.values():
            each.crash()

        for call in (
            partial(users.create_index, "email"),
            partial(users.drop_index, "team"),
            users.indexes,
            users.where(team=1).first,
            users.where(team=1).list_page,
        ):
            started = loop.time()
            with pytest.raises(shardkv.Unavailable):
                await call(timeout=2)
            assert 1 < loop.time() - started < 2.5


def test_a_fenced_transaction_can_query_while_it_holds_the_lock(kv, users):
    users.create_index("email", unique=True)

    def rename(t):
        key, record = users.within(t).where(email=7).first()
        users.within(t)[key] = record | {"email": "seven"}

    with kv.lock("lock") as held:
        held.transact(rename)
    with pytest.raises(shardkv.LockLost):
        held.transact(lambda t: users.within(t).delete(users.within(t).where(email=8).first()[0]))

    assert [users.where(email=email).first()[0] for email in ("seven", 8)] == ["0007", "0008"]


def test_a_shard_has_a_limited_number_of_indexes(kv):
    for number in range(INDEXES_MAX):
        kv.view(f"{number}/").create_index("field")

    with pytest.raises(InvalidArgument, match=f"limited to {INDEXES_MAX} indexes"):
        kv.view("more/").create_index("field")

    assert kv.view("0/").drop_index("field")
    assert not kv.view("0/").drop_index("field")
    kv.view("more/").create_index("field")


def test_the_largest_records_are_returned_a_few_at_a_time(kv):
    view = kv.view("p" * 255 + "/")
    view.create_index("a", "b", "c", "d")
    record = dict.fromkeys("abcd", "{" * 300) | {"rest": "." * (MIB - 1300)}
    keys = ["{" * 3839 + str(number) for number in range(6)]
    view.put_many(dict.fromkeys(keys, record))

    assert dict(view.where(a=record["a"]).items()) == dict.fromkeys(keys, record)
    assert not view.where(a="{" * 301)
    assert len(view.where(a=record["a"]).list_page().items) == 1


def test_timestamps_are_ordered_by_their_instant(kv):
    @dataclass
    class Event:
        at: datetime

    events, noon = kv.view("event/", Event), datetime(2026, 1, 1, 12, tzinfo=UTC)
    events.create_index("at")
    kv.view("event/").update(
        b={"at": "2026-01-01T12:00:00Z"},
        a={"at": "2026-01-01T13:30:00+02:00"},
        c={"at": "2026-01-01T12:00:00.5Z"},
    )

    assert list(events.where().order_by("at").keys()) == ["a", "b", "c"]
    assert list(events.where(at__gt=noon).keys()) == ["c"]
    assert list(events.where(at=noon.astimezone(timezone(timedelta(hours=-5)))).keys()) == ["b"]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda view: view.create_index(), "1 to 4 different fields"),
        (lambda view: view.create_index("a", "a"), "1 to 4 different fields"),
        (lambda view: view.create_index(*"abcde"), "1 to 4 different fields"),
        (lambda view: view.create_index(["a", "b"]), "must be a name"),
        (lambda view: view.create_index("a..b"), "must be a name"),
        (lambda view: view.create_index("\ud800"), "must be a name"),
        (lambda view: view.create_index("a" * 257), "256 bytes"),
        (lambda view: view.create_index("a", unique="yes"), "True or False"),
        (lambda view: view.where().first(), "needs a condition"),
        (lambda view: view.where(a__gt=1, b__lt=2), "only one field"),
        (lambda view: view.where(a__gt=1).order_by("b"), "only one field"),
        (lambda view: view.where(a__gt=None), "cannot compare with None"),
        (lambda view: view.where(a__startswith=1).first(), "needs text"),
        (lambda view: view.where(a__lt="x" * 257).first(), "256 bytes"),
        (lambda view: view.where(a=[1]), "with a list"),
        (lambda view: view.where(a=10**400).first(), "finite number"),
        (lambda view: view.where(a=1).order_by("-"), "takes a field"),
        (lambda view: view.where(b=1, c__gt=1).first(), r'create_index\("b", "c"\)'),
        (lambda view: view.where(a=1).items(limit=-1), "limit"),
        (lambda view: view.where(a=1).list_page(token="other"), "token"),
    ],
)
def test_an_invalid_call_says_what_is_wrong(kv, call, message):
    view = kv.view("user/")
    view.create_index("a")

    with pytest.raises(InvalidArgument, match=message):
        call(view)

    assert len(view.indexes()) == 1


@pytest.mark.parametrize("prefix", ["", "p" * 257, b"\xff", b"\0\xffpub{a"])
def test_some_prefixes_cannot_be_indexed(kv, prefix):
    for call in (lambda view: view.create_index("a"), lambda view: view.where(a=1).first()):
        with pytest.raises(InvalidArgument, match="prefix"):
            call(kv.view(prefix))


def test_a_query_is_not_a_mapping(users):
    users.create_index("team")

    with pytest.raises(TypeError, match=r"dict\(query.items\(\)\)"):
        dict(users.where(team=1))
