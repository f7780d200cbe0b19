"""Tests for `t.list`, `Range` and `snapshot(prefix=...)` through the Python API."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import combinations, permutations
from random import Random
from typing import Any

import pytest

import shardkv
from shardkv import CheckFailed, InvalidArgument, ListEntry, Put, Range, Row, aio
from shardkv.client.txn.ranges import RangeListing
from shardkv.common.limits import MIB, RANGE_KEYS_MAX
from shardkv.protocol.indexes import shard_tags
from tests.support.one_node import in_virtual_time, one_node
from tests.support.shared_stores import without_leftovers

CLAIM = b"{a}/lock/" + b"0" * 32
"""A user's key that has the form of an internal row."""
SIBLING = b"{a}/copy/" + b"1" * 32
KEYS = [b"\0", b"a", b"a\0", b"a/", b"a/1", b"a/2", b"a/3", b"a0", b"a\xff", b"b", b"\xff\xff"]
KEYS += [b"{a}", b"{a}x", b"{a}y", CLAIM, SIBLING]
PREFIXES = [b"", b"", b"a", b"a/", b"{", b"{a}", b"{a}/lock/", b"\0", b"\xff", b"none"]


@pytest.fixture(scope="module", params=["memory", pytest.param("shared", marks=pytest.mark.long)])
def store(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[shardkv.Store]:
    directory, is_shared = tmp_path_factory.mktemp("ranges"), request.param == "shared"
    path = directory / "store" if is_shared else ":memory:"
    with without_leftovers(directory), shardkv.open(path, shared=is_shared, shards=4) as opened:
        yield opened


@pytest.fixture
def kv(store: shardkv.Store) -> shardkv.Store:
    store.delete_prefix("", all_keys=True)
    store.delete_many([CLAIM, SIBLING])
    return store


@pytest.fixture
def memory() -> Iterator[shardkv.Store]:
    with shardkv.open(":memory:", timeout=60) as opened:
        yield opened


class Model:
    """A random transaction, the listings that it must see, and a write that races with it."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.stored = {key: b"old" for key in KEYS if rng.random() < 0.6}
        self.writes = {key: rng.choice([b"", b"own", None]) for key in rng.sample(KEYS, seed % 6)}
        self.listings = [self._arguments() for _ in range(rng.choice([1, 1, 2, 3]))]
        if rng.random() < 0.5:  # The checks of listings with the same prefix may be merged.
            self.listings.append(self._arguments() | {"prefix": self.listings[-1]["prefix"]})
        self.raced, self.raced_value = rng.choice(KEYS), rng.choice([b"old", b"raced", None])

    def _arguments(self) -> dict[str, Any]:
        choose = self.rng.choice
        return {
            "prefix": choose(PREFIXES),
            "start": choose([None, None, choose([b"", *KEYS])]),
            "end": choose([None, None, choose([b"", *KEYS])]),
            "reverse": choose([False, True]),
            "limit": choose([None, None, 1, 2, 3]),
        }

    def write(self, t: shardkv.Transaction | aio.Transaction) -> None:
        for key, value in self.writes.items():
            if value is None:
                del t[key]
            else:
                t[key] = value

    def state(self) -> dict[bytes, bytes]:
        merged = {**self.stored, **self.writes}
        return {key: value for key, value in merged.items() if value is not None}

    def expected(self, arguments: dict[str, Any]) -> list[tuple[bytes, bytes]]:
        rows = sorted(self.state().items(), reverse=arguments["reverse"])
        return [row for row in rows if selects(arguments, row[0])][: arguments["limit"]]

    def check(self, arguments: dict[str, Any], rows: list[ListEntry]) -> None:
        assert [(row.key, row.value) for row in rows] == self.expected(arguments), arguments
        assert all((row.version == 0) == (row.key in self.writes) for row in rows)
        assert not any(row.is_prefix for row in rows)

    def race(self) -> tuple[shardkv.TxnWrite, int]:
        """Apply the other client's write. Return it, and how often the function must run."""
        key, value = self.raced, self.raced_value
        is_change = key in self.stored or (value is not None and key != CLAIM)
        runs = 2 if is_change and any(map(self._depends_on_raced, self.listings)) else 1
        if value is None:
            self.stored.pop(key, None)
            return shardkv.Delete(key), runs
        self.stored[key] = value
        return Put(key, value), runs

    def _depends_on_raced(self, arguments: dict[str, Any]) -> bool:
        rows = self.expected(arguments)
        if len(rows) == arguments["limit"]:
            last = rows[-1][0]
            if self.raced < last if arguments["reverse"] else self.raced > last:
                return False
        return selects(arguments, self.raced)

    def setup(self) -> list[shardkv.TxnWrite]:
        stored = self.stored
        return [Put(key, stored[key]) if key in stored else shardkv.Delete(key) for key in KEYS]


def selects(arguments: dict[str, Any], key: bytes) -> bool:
    start, end = arguments["start"] or b"", arguments["end"]
    is_within = start <= key and (end is None or key < end)
    return key.startswith(arguments["prefix"]) and is_within


def play(kv: shardkv.Store, transact: Callable[..., None], model: Model) -> None:
    wanted: list[int] = []

    def function(t: shardkv.Transaction) -> None:
        model.write(t)
        for arguments in model.listings:
            model.check(arguments, t.list(**arguments))
        if wanted:
            wanted.append(wanted[0])
        else:
            write, runs = model.race()
            with shardkv.outside():
                kv.txn([], [write])
            wanted.append(runs)

    kv.txn([], model.setup())
    transact(function)
    assert len(wanted) == wanted[0]
    assert {key: row.value for key, row in kv.snapshot(prefix="").items()} == model.state()


@pytest.mark.long
@pytest.mark.parametrize("is_fenced", [False, True])
def test_blocking_listings_and_reruns_match_a_model(kv: shardkv.Store, is_fenced: bool) -> None:
    with ExitStack() as stack:
        transact = stack.enter_context(kv.lock("{a}x")).transact if is_fenced else kv.transact
        for seed in range(40 if is_fenced else 150):
            try:
                play(kv, transact, Model(seed))
            except Exception as error:
                error.add_note(f"Model({seed})")
                raise


async def play_async(kv: aio.Store, model: Model) -> None:
    wanted: list[int] = []

    async def function(t: aio.Transaction) -> None:
        model.write(t)
        found = await asyncio.gather(*[t.list(**arguments) for arguments in model.listings])
        for arguments, rows in zip(model.listings, found, strict=True):
            model.check(arguments, rows)
        if wanted:
            wanted.append(wanted[0])
        else:
            write, runs = model.race()
            with shardkv.outside():
                await kv.txn([], [write])
            wanted.append(runs)

    await kv.txn([], model.setup())
    await kv.transact(function)
    assert len(wanted) == wanted[0]
    assert await kv.get_many(KEYS) == dict.fromkeys(KEYS) | model.state()


@pytest.mark.long
@in_virtual_time
async def test_concurrent_listings_across_groups_match_a_model() -> None:
    async with one_node(1, 2, 1) as node:
        for seed in range(1000, 1060):
            try:
                await play_async(node.kv, Model(seed))
            except Exception as error:
                error.add_note(f"Model({seed})")
                raise


def test_listings_that_disagree_are_both_checked(kv: shardkv.Store) -> None:
    counts: list[tuple[int, int]] = []

    def function(t: shardkv.Transaction) -> None:
        before = len(t.list("a/"))
        if not counts:
            with shardkv.outside():
                kv.put("a/1", "")
        counts.append((before, len(t.list("a/"))))

    kv.transact(function)
    assert counts == [(0, 1), (1, 1)]


READS = {
    "all": lambda t: [row.key for row in t.list("a/")],
    "from": lambda t: [row.key for row in t.list("a/", start="a/2")],
    "until": lambda t: [row.key for row in t.list("a/", end="a/3")],
    "last": lambda t: [row.key for row in t.list("a/", reverse=True, limit=2)],
    "wider": lambda t: [row.key for row in t.list("a")],
    "key": lambda t: [b"a/2"] if t["a/2"] is not None else [],
}


@pytest.mark.parametrize(("first", "second"), [("all", "all"), *permutations(READS, 2)])
def test_a_write_between_two_reads_is_noticed_even_if_it_is_undone(
    memory: shardkv.Store, first: str, second: str
) -> None:
    memory.put_many({"a/1": "", "a/3": ""})
    runs: list[bool] = []

    def function(t: shardkv.Transaction) -> None:
        READS[first](t)
        if not runs:
            with shardkv.outside():
                memory.put("a/2", "")
        runs.append(b"a/2" in READS[second](t))
        if len(runs) == 1:
            with shardkv.outside():
                memory.delete("a/2")

    memory.transact(function)
    assert runs == [True, False]


@pytest.mark.parametrize("owners", [(1, 1, 1), (1, 2, 2)], ids=["one group", "two groups"])
@in_virtual_time
async def test_each_tagged_range_is_checked_with_its_own_bounds(owners: tuple[int, ...]) -> None:
    tags = shard_tags(len(owners))
    prefixes = [tag + b"a/" for tag in tags] + [tags[0] + b"b/"]
    async with one_node(*owners) as node:
        kv = node.kv
        for chosen in combinations(prefixes, 3):
            checks = [Range(prefix) for prefix in chosen]
            for at, prefix in enumerate(chosen):
                version = await kv.put(prefix + b"new", "")
                with pytest.raises(CheckFailed) as raised:
                    await kv.txn(checks)
                assert raised.value.check == at, chosen
                await kv.txn(
                    [*checks[:at], Range(prefix, {prefix + b"new": version}), *checks[at + 1 :]],
                    [shardkv.Delete(prefix + b"new")],
                )


def test_an_error_from_an_outdated_listing_is_retried(kv: shardkv.Store) -> None:
    def function(t: shardkv.Transaction) -> bytes:
        rows = t.list("a/")
        if not rows:
            with shardkv.outside():
                kv.put("a/1", "")
        return rows[0].key

    assert kv.transact(function) == b"a/1"


def test_a_file_is_listed_but_cannot_be_read_as_a_value(kv: shardkv.Store) -> None:
    with kv.files.open("a/file", "wb") as file:
        file.write(b"x" * (MIB + 1))

    def function(t: shardkv.Transaction) -> None:
        assert [row.key for row in t.list()] == [b"a/file"]
        with pytest.raises(shardkv.IsAFile):
            t["a/file"]
        t["done"] = ""

    kv.transact(function)
    with pytest.raises(shardkv.IsAFile):
        kv.snapshot(prefix="a/")
    with pytest.raises(shardkv.IsAFile):
        kv.transact(lambda t: kv.view("a/").within(t).scan())


def test_a_view_scans_within_a_transaction_as_it_does_outside(kv: shardkv.Store) -> None:
    view = kv.view("a/")
    view.update(ab=1, ac=None, b=[2], c=3)
    kv.put_many({"a": "outside", "a0": "outside"})
    cases: list[dict[str, Any]] = [{}, {"prefix": "a"}, {"start": "ac"}, {"end": "b"}, {"end": ""}]
    cases += [{"reverse": True, "limit": 2}, {"start": "c", "end": "b"}]

    def function(t: shardkv.Transaction) -> list[list[tuple[str, Any]]]:
        view.within(t)["aa"] = {"own": True}
        del view.within(t)["c"]
        return [view.within(t).scan(**case) for case in cases]

    assert kv.transact(function) == [list(view.scan(**case)) for case in cases]


def test_common_prefixes_differ_from_own_writes_even_with_values(kv: shardkv.Store) -> None:
    kv.put_many({"a/1": "", "b": ""})
    assert [row.is_prefix for row in kv.list(delimiter="/", values=True)] == [True, False]


def test_a_range_check_accepts_exactly_the_rows_of_a_snapshot(kv: shardkv.Store) -> None:
    kv.put_many({"a/1": "", "a/2": ""})
    seen = {key: row.version for key, row in kv.snapshot(prefix="a/").items()}
    kv.txn([Range("a/", seen), Range("b/"), Range("a/", start="a/3")], [Put("b", "")])
    kv.delete("a/1")
    with pytest.raises(CheckFailed) as raised:
        kv.txn([Range("b/"), Range("a/", seen)], [Put("c", "")])
    assert raised.value.check == 1 and "c" not in kv


def test_invalid_arguments_are_refused(kv: shardkv.Store) -> None:
    listings: list[dict[str, Any]] = [{"prefix": 1}, {"prefix": None}, {"prefix": "x" * 4097}]
    listings += [{"start": 1}, {"end": "x" * 5000}, {"reverse": "yes"}]
    listings += [{"limit": limit} for limit in (0, -1, 1.5, True, "1")]
    for arguments in listings:
        with pytest.raises(InvalidArgument):
            kv.transact(lambda t, given=arguments: t.list(**given))
    snapshots: list[dict[str, Any]] = [{}, {"keys": ["a"], "prefix": "a"}, {"prefix": ["a"]}]
    snapshots += [{"start": 1}, {"end": 1}, {"prefix": "a", "timeout": "1"}]
    for arguments in snapshots:
        with pytest.raises(InvalidArgument):
            kv.snapshot(**arguments)
    versions: list[Any] = [["a/1"], {"b": 1}, {"a/1": 0}, {"a/1": None}, {"a/1": Row(b"", 1)}]
    for given in versions:
        with pytest.raises(InvalidArgument):
            kv.txn([Range("a/", given)])
    with pytest.raises(InvalidArgument, match="has finished"):
        kv.transact(lambda t: t).list()


def test_the_longest_key_can_end_a_limited_listing(kv: shardkv.Store) -> None:
    key = b"\xff" * 4096
    kv.put(key, "")
    for options in ({"prefix": key}, {}, {"reverse": True}, {"start": key}):
        rows = kv.transact(lambda t, given=options: t.list(limit=1, **given))
        assert [row.key for row in rows] == [key]


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_an_interrupted_listing_writes_nothing_and_is_not_retried(
    kv: shardkv.Store, error: type[BaseException], monkeypatch: pytest.MonkeyPatch
) -> None:
    runs: list[None] = []

    def interrupt(listing: RangeListing, row: ListEntry) -> None:
        raise error

    def function(t: shardkv.Transaction) -> None:
        runs.append(None)
        t["b"] = str(len(t.list("a/")))
        with shardkv.outside():
            kv.put("a/1", "")  # The second run reserves the range.
        monkeypatch.setattr(RangeListing, "add", interrupt)

    with pytest.raises(error):
        kv.transact(function)
    kv.put("a/2", "")
    assert len(runs) == 2 and "b" not in kv


def test_many_listings_make_a_large_transaction(memory: shardkv.Store) -> None:
    def function(t: shardkv.Transaction) -> int:
        total = sum(len(t.list(f"{at}/")) for at in range(20))  # 20 checks in each of 64 shards
        if not total:
            with shardkv.outside():
                memory.put("17/x", "")
        t["total"] = str(total)
        return total

    assert memory.transact(function) == 1
    with pytest.raises(shardkv.TransactionCount, match="range"):
        memory.transact(lambda t: [t.list(f"{at}/") for at in range(513)])


@pytest.mark.long
def test_taking_keys_one_at_a_time_counts_each_once(memory: shardkv.Store) -> None:
    memory.put_many({f"job/{at:03}": "" for at in range(200)})

    def drain(t: shardkv.Transaction) -> None:
        while rows := t.list("job/", limit=1):
            del t[rows[0].key]

    memory.transact(drain)
    assert memory.count() == 0


@pytest.mark.long
def test_pages_share_one_check(memory: shardkv.Store) -> None:
    memory.put_many({f"{{tag}}{at:03}": "" for at in range(600)})  # A key allows 512 checks.
    counts: list[int] = []

    def count(t: shardkv.Transaction) -> None:
        total, start = 0, b""
        while rows := t.list("{tag}", start=start, limit=1):
            total, start = total + 1, rows[0].key + b"\0"
        counts.append(total)
        with shardkv.outside():
            memory.delete("{tag}300")

    memory.transact(count)
    assert counts == [600, 599]


@pytest.mark.long
@pytest.mark.parametrize(("keys", "size"), [(RANGE_KEYS_MAX, 0), (16, MIB)])
def test_a_transaction_lists_up_to_the_limits(memory: shardkv.Store, keys: int, size: int) -> None:
    memory.put_many({f"a/{at:05}": bytes(size) for at in range(keys)})
    memory.put("a/over", "x")

    def function(t: shardkv.Transaction) -> None:
        with pytest.raises(InvalidArgument, match="limited to"):
            t.list("a/")
        assert len(t.list("a/", limit=keys)) == keys  # The refused listing does not count.
        with pytest.raises(InvalidArgument, match="limited to"):
            t.list("a/over")
        t["done"] = ""

    memory.transact(function)
    assert "done" in memory
    with pytest.raises(InvalidArgument, match="limited to"):
        memory.snapshot(prefix="a/")
