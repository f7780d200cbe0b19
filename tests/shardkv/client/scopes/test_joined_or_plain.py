"""A sequence of calls does the same in a transaction, or through a lock, as it does plainly."""

from collections import defaultdict
from copy import deepcopy
from itertools import product

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

import shardkv
from shardkv import KEEP, Add, Append, AtLeast, Delete, Put, Range, ShardKVError, Value, Version
from shardkv.common.limits import INTEGER_MAX
from shardkv.protocol.files import HEAD
from tests.support.both_clients import (
    EMBEDDED,
    TTL_UNIT,
    Rollback,
    callback,
    done,
    dump,
    locked,
    on_both_clients,
    opened,
    run,
    transact,
    ttl_units,
    without_versions,
    write_file,
)

KEYS = ["k/a", "k/b", "k/c", "k/file", "k/{t}1", "k/{t}2"]
NAMES = ["a", "b", "c"]
COLORS = ["red", "blue"]

keys = st.sampled_from(KEYS)
key_lists = st.lists(keys, max_size=3)
values = st.sampled_from(["", "1", "-3", "007", " 1", "text", str(2**63 - 1)])
numbers = st.sampled_from([1, -2, 0, 2**63 - 1])
ttls = st.sampled_from([None, KEEP, 2 * TTL_UNIT])
conditions = st.sampled_from([None, None, None, "absent", "latest", "latest", "oldest"])
"""Which of the versions that earlier calls returned for the key a condition names."""
names = st.sampled_from(NAMES)
colors = st.sampled_from(COLORS)
records = st.fixed_dictionaries({"color": colors, "size": st.integers(0, 2)})


def step(name, *arguments):
    return st.tuples(st.just(name), *arguments)


def listing_options(bounds):
    bound = st.sampled_from(bounds)
    optional = {"start": bound, "end": bound, "after": bound}
    optional |= {"reverse": st.booleans(), "limit": st.integers(0, 3)}
    return st.fixed_dictionaries({}, optional=optional)


batch_writes = st.one_of(
    step("Put", keys, conditions, values, ttls),
    step("Append", keys, conditions, values, ttls),
    step("Delete", keys, conditions),
)
txn_writes = batch_writes | step("Add", keys, conditions, numbers, ttls)
checks = st.one_of(
    step("Version", keys, conditions),
    step("Value", keys, values),
    step("AtLeast", keys, numbers),
    step("Range", st.sampled_from(["k/", "k/a", "k/{t}"]), conditions),
)
simple_steps = st.one_of(
    step("put", keys, values, conditions, ttls),
    step("append", keys, values, ttls),
    step("add", keys, numbers, ttls),
    step("delete", keys, conditions),
    step("merge", keys, st.none() | values, conditions),
    step("put_many", st.dictionaries(keys, values, max_size=3), ttls),
    step("batch", st.lists(batch_writes, max_size=3)),
    step("txn", st.lists(checks, max_size=2), st.lists(txn_writes, max_size=3)),
    step("set_ttl", keys, st.sampled_from([None, 3 * TTL_UNIT])),
    step("get_row", keys),
    step("snapshot", st.none() | key_lists),
    step("list", st.booleans(), listing_options(KEYS)),
    step("store", st.just("get"), keys),
    step("store", st.sampled_from(["get_many", "delete_many"]), key_lists),
    step("store", st.just("count"), st.sampled_from(["k/", "k/{t}", "v/"])),
    step("files", st.sampled_from(["stat", "delete"]), st.sampled_from(["k/file", "k/a"])),
    step("view", st.sampled_from(["get", "delete", "pop"]), names),
    step("view", st.sampled_from(["put", "put_if_absent", "setdefault"]), names, records),
    step("scan", listing_options(NAMES)),
    step("query", colors, st.none() | st.integers(1, 2)),
)


def or_nested(inner):
    body = st.lists(inner, min_size=1, max_size=3)
    nested = step("transact", body, st.booleans()) | step("modify", names, body, st.booleans())
    return st.integers(0, 5).flatmap(lambda number: nested if number == 5 else simple_steps)


sequences = st.lists(or_nested(or_nested(simple_steps)), min_size=6, max_size=20)


class Interpreter:
    """Make the calls, and describe their results without the numbers of the versions.

    A version is described by its position among those that were returned for its key.
    """

    def __init__(self, kv, initial):
        self.kv, self.records = kv, kv.view("v/")
        self.seen = defaultdict(list, {key.decode(): [row.version] for key, row in initial.items()})
        self.rewritten = set()
        self.log = []

    def note(self, key, version):
        if not version:
            return "absent"
        seen = self.seen[key]
        if version not in seen:
            seen.append(version)
        return seen.index(version)

    def note_writes(self, writes, versions):
        """Note only each key's last version; writes that commit together may share one."""
        last = {write.key: version for write, version in zip(writes, versions, strict=True)}
        return [bool(v) for v in versions], [self.note(*item) for item in last.items()]

    def version(self, key, condition):
        if condition is None:
            return None
        seen = self.seen[key]
        return 0 if condition == "absent" or not seen else seen[-1 if condition == "latest" else 0]

    def write(self, kind, key, condition, argument=None, ttl=None):
        version = self.version(key, condition)
        if kind == "Delete":
            return Delete(key, version)
        return {"Put": Put, "Append": Append, "Add": Add}[kind](key, argument, version, ttl)

    def check(self, kind, key, argument):
        if kind == "Version":
            return Version(key, self.version(key, argument))
        if kind == "Range":
            versions = {k: self.version(k, argument) for k in KEYS if k.startswith(key)}
            return Range(key, {k: version for k, version in versions.items() if version} or None)
        return (Value if kind == "Value" else AtLeast)(key, argument)

    async def run(self, sequence):
        for name, *arguments in sequence:
            try:
                result = await getattr(self, name)(*arguments)
            except (ShardKVError, KeyError, Rollback) as error:
                details = [
                    getattr(error, name, None) for name in ("operation", "check", "is_range")
                ]
                result = type(error), details, bool(getattr(error, "version", 0))
            self.log.append((name, arguments, result))

    async def put(self, key, value, condition, ttl):
        version = self.version(key, condition)
        return self.note(key, await done(self.kv.put(key, value, if_version=version, ttl=ttl)))

    async def append(self, key, value, ttl):
        return self.note(key, await done(self.kv.append(key, value, ttl=ttl)))

    async def add(self, key, number, ttl):
        return await done(self.kv.add(key, number, ttl=ttl))

    async def delete(self, key, condition):
        return await done(self.kv.delete(key, if_version=self.version(key, condition)))

    async def merge(self, key, value, condition):
        version = self.version(key, condition)
        return self.note(key, await done(self.kv.merge(key, value, [], if_version=version)))

    async def put_many(self, items, ttl):
        versions = await done(self.kv.put_many(items, ttl=ttl))
        return {key: self.note(key, version) for key, version in versions.items()}

    async def batch(self, writes):
        writes = [self.write(*write) for write in writes]
        return self.note_writes(writes, await done(self.kv.batch(writes)))

    async def txn(self, checks, writes):
        writes = [self.write(*write) for write in writes]
        result = await done(self.kv.txn([self.check(*check) for check in checks], writes))
        return self.note_writes(writes, result.versions), result.numbers

    async def set_ttl(self, key, ttl):
        self.rewritten.add(key)  # Only a joined call changes the version.
        self.seen[key].clear()
        return await done(self.kv.persist(key) if ttl is None else self.kv.expire(key, ttl))

    def row(self, key, value, version):
        key = key if isinstance(key, str) else key.decode()
        return key, "file" if value and value.startswith(HEAD) else value, self.note(key, version)

    async def get_row(self, key):
        return self.row(key, *await done(self.kv.get_row(key)))

    async def snapshot(self, keys):
        rows = await done(self.kv.snapshot(prefix="k/") if keys is None else self.kv.snapshot(keys))
        return [self.row(key, *row) for key, row in rows.items()]

    async def list(self, values, options):
        entries = await done(self.kv.list("k/", values=values, **options))
        return [self.row(key, value, version) for key, version, value in entries]

    async def store(self, method, argument):
        return await done(getattr(self.kv, method)(argument))

    async def files(self, method, key):
        info = await done(getattr(self.kv.files, method)(key))
        return info and info.size

    async def view(self, method, *arguments):
        result = await done(getattr(self.records, method)(*arguments))
        return bool(result) if method == "put" else result  # A joined put's version is provisional.

    async def scan(self, options):
        return await done(self.records.scan(**options))

    async def query(self, color, limit):
        return await done(self.records.where(color=color).items(limit=limit))

    async def nested(self, sequence, fails):
        seen = deepcopy(self.seen)
        await self.run(sequence)
        # A provisional version is useless after the outermost transaction, so forget the new ones.
        self.seen = defaultdict(list, {k: v for k, v in seen.items() if k not in self.rewritten})
        if fails:
            raise Rollback

    async def transact(self, sequence, fails):
        return await transact(self.kv, lambda t: self.nested(sequence, fails))

    async def modify(self, name, sequence, fails):
        async def grow(record):
            await self.nested(sequence, fails)
            return record | {"size": record["size"] + 1}

        return await done(self.records.modify(name, callback(self.kv, grow)))


async def play(kind, sequence, is_joined):
    """Return the results of the calls, the final state, and the keys with a new version."""
    # If operations in several shards fail, the shards' order would decide which one is reported.
    async with opened(kind, shards=1) as kv:
        await done(kv.put_many({"k/a": "5", "k/{t}1": "text"}))
        await done(kv.put("k/b", "1", ttl=TTL_UNIT))
        await write_file(kv, "k/file", b"contents")
        view = kv.view("v/")
        await done(view.create_index("color"))
        await done(view.put("a", {"color": "red", "size": 0}, ttl=TTL_UNIT))
        initial = await dump(kv)
        interpreter = Interpreter(kv, initial)

        async def function(t):
            await interpreter.run(sequence)
            with shardkv.outside():
                assert await dump(kv) == initial, "a write did not wait for the commit"

        if is_joined:
            await transact(kv, function)
        else:
            await interpreter.run(sequence)
        final = await dump(kv)
        unchanged = {key.decode() for key, row in final.items() if row == initial.get(key)}
        entries = [await interpreter.query(color, None) for color in COLORS]
        return interpreter.log, without_versions(final), unchanged - interpreter.rewritten, entries


def compare(kind, sequence):
    plain, joined = (run(kind, play(kind, sequence, is_joined)) for is_joined in (False, True))
    for expected, found in zip(plain[0], joined[0], strict=False):
        assert found == expected
    assert joined == plain


def combinations(**choices):
    """Return a dictionary of options for each combination of their values."""
    return [dict(zip(choices, each, strict=True)) for each in product(*choices.values())]


def test_every_combination_of_bounds_lists_the_same_keys():
    """The bounds are a stored key, a key that the transaction adds, and one that it deletes."""
    writes = [("put", "k/c", "new", None, None), ("delete", "k/file", None)]
    bounds = [None, "k/b", "k/c", "k/file"]
    table = combinations(
        start=bounds,
        end=bounds,
        after=[*bounds, "before the prefix", "past the prefix"],
        reverse=[False, True],
        limit=[None, 1, 2],
    )

    compare("blocking", writes + [("list", False, options) for options in table])


@pytest.mark.parametrize("kind", EMBEDDED)
def test_every_combination_of_bounds_scans_the_same_records(kind):
    writes = [("view", "put", name, {"color": "blue", "size": 1}) for name in "bcd"]
    bounds = [None, "b", "d"]
    table = combinations(start=bounds, end=bounds, after=[None, "a", "c"], reverse=[False, True])

    compare(kind, writes + [("scan", options) for options in table])


def test_numbers_are_compared_and_added_alike_at_every_boundary():
    boundaries = [-INTEGER_MAX, -1, 0, 1, INTEGER_MAX]
    sequence = []
    for stored, number in product(boundaries, repeat=2):
        sequence += [
            ("put", "k/a", str(stored), None, None),
            ("txn", [("AtLeast", "k/a", number)], []),
            ("add", "k/a", number, None),
        ]

    compare("blocking", sequence)


@pytest.mark.parametrize("fails", [False, True])
def test_every_read_sees_the_innermost_write_of_a_key(fails):
    def writes(value):
        return [("put", "k/a", value, None, None), ("delete", "k/a", None)]

    reads = [
        ("get_row", "k/a"),
        ("list", True, {}),
        ("snapshot", None),
        ("store", "count", "k/"),
    ]
    sequence = []
    for outer, inner in product(writes("outer"), writes("inner")):
        sequence += [outer, ("transact", [inner, *reads], fails), *reads]

    compare("blocking", sequence)


def writes_with_each_option(key):
    conditions = [None, "absent", "latest"]
    ttls = [None, KEEP, 2 * TTL_UNIT]
    steps = [("delete", key, condition) for condition in conditions]
    for ttl in ttls:
        steps += [("append", key, "0", ttl), ("add", key, 2, ttl)]
    for condition, ttl in product(conditions, ttls):
        put = ("Put", key, condition, "7", ttl)
        steps += [("put", key, "7", condition, ttl), ("batch", [put])]
    steps += [("txn", [("Value", key, value)], [("Delete", key, None)]) for value in "12"]
    return steps


@on_both_clients
async def test_a_lock_passes_on_every_option_of_its_own_writes(kv):
    async def outcome(writer, write):
        version = await done(kv.put("k/a", "1", ttl=TTL_UNIT))
        interpreter = Interpreter(kv, {})
        interpreter.kv = writer
        interpreter.note("k/a", version)
        await interpreter.run([write])
        value, _, remaining = await done(kv.get_with_ttl("k/a"))
        return interpreter.log, value, ttl_units(remaining)

    async with locked(kv) as held:
        for write in writes_with_each_option("k/a"):
            assert await outcome(held, write) == await outcome(kv, write), write


def examples(number):
    return settings(max_examples=number, deadline=None, suppress_health_check=list(HealthCheck))


@pytest.mark.parametrize("kind", EMBEDDED)
@examples(6)
@given(sequences)
@example([("transact", [("put", "k/c", "1", None, None)], True), ("get_row", "k/c")])
@example([("put", "k/a", "1", "latest", KEEP), ("put", "k/a", "2", "latest", None)])
def test_joined_calls_do_what_plain_calls_do(kind, sequence):
    compare(kind, sequence)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", EMBEDDED)
@examples(400)
@given(sequences)
def test_joined_calls_do_what_plain_calls_do_in_many_sequences(kind, sequence):
    compare(kind, sequence)
