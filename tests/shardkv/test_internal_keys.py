"""Runs every bulk operation on every internal key form, with every kind of selection."""

import asyncio
from itertools import count

import pytest

from shardkv.client.engine.inner_forms import allow_collection
from shardkv.client.scope import Fence, LockScope
from shardkv.common.transactions import Range
from shardkv.common.types import Delete, Put
from shardkv.errors import CheckFailed, InvalidArgument, IsARedisCollection, LockLost, Unavailable
from shardkv.protocol import indexes
from shardkv.protocol import internal_keys as table
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.commands import ReservedRange
from shardkv.protocol.hinted_handoff import original_of
from shardkv.protocol.internal_keys import FORMS, form_of
from shardkv.protocol.list_pages import COUNT_ROWS_MAX, LIST
from shardkv.protocol.redis_segments import MARK
from shardkv.redis import segment_gc
from shardkv.transfer.formats.rows import ImportOptions
from shardkv.transfer.formats.writers import WRITERS
from shardkv.transfer.import_export import import_file
from tests.support.bulk_operations import (
    DuringUpgrade,
    Fenced,
    Grpc,
    Http,
    Python,
    export,
    filled,
    key_range,
    no_threads,  # noqa: F401
)
from tests.support.internal_rows import (
    ALL_KEYS,
    COLLECTIONS,
    EXAMPLES,
    ID,
    Selected,
    collection,
    restore,
    selections,
    selections_for,
    stored,
)
from tests.support.one_node import in_virtual_time
from tests.support.redis_cluster import World, run_with_gateways
from tests.support.redis_large import fill, tiny  # noqa: F401

USER_KEYS = sorted(each.key for each in EXAMPLES if not each.is_internal)
HEAD_ROWS = {each.key: each for each in EXAMPLES}
each_form = pytest.mark.parametrize("form", FORMS, ids=lambda form: form.name)


# The table


@each_form
def test_every_form_has_examples(form):
    examples = [each for each in EXAMPLES if each.form is form]

    assert examples, "add an example of this form to tests/support/internal_rows.py"
    assert form.level <= NEWEST_FORMAT


def test_every_example_has_its_form():
    assert [form_of(each.key) for each in EXAMPLES] == [each.form for each in EXAMPLES]


@pytest.mark.parametrize("prefix", [b"", b"\0", b"\0\xff", b"{", b"{cart}", b"{cart}/", b"{job}/l"])
def test_a_short_prefix_names_no_namespace(prefix):
    assert not table.names_a_namespace(prefix)


@pytest.mark.long
@pytest.mark.usefixtures("tiny")
def test_the_features_store_no_row_that_the_table_lacks(monkeypatch):
    monkeypatch.setattr(segment_gc, "RECHECK_SECONDS", 1.0)

    async def scenario(world: World) -> None:
        kv, client = world.kv, world.client()
        await fill(client, "hash", "hash")
        await world.client().ask("SUBSCRIBE news")
        await world.client().ask("PSUBSCRIBE n*")
        await client.ask("PUBLISH news text")
        async with kv.files.open("file", "wb") as file:
            await file.write(bytes(20_000))
        async with kv.lock("job"):
            await asyncio.sleep(2)

            assert [row.key async for row in kv.list()] == [b"file", b"hash"]
            forms = {form_of(key) for key in await stored(kv)}
            assert forms == {None, *(each.form for each in EXAMPLES if each.is_internal)}

    run_with_gateways(scenario, gateways=1)


# Listings, counts and deletes


def _marks(interface, form):
    """The selections of the segments include most of those of their home key."""
    return [pytest.mark.long] if interface is not Python or form is table.HOME else []


@pytest.mark.long
@pytest.mark.parametrize(
    ("interface", "form"),
    [
        pytest.param(each, form, marks=_marks(each, form), id=f"{each.__name__}-{form.name}")
        for each in (Python, Fenced, DuringUpgrade, Http, Grpc)
        for form in FORMS
    ],
)
@in_virtual_time
async def test_bulk_operations_select_only_the_keys_that_users_named(interface, form, tmp_path):
    await check(interface, selections_for(form), tmp_path)


@pytest.mark.long_except("Fenced", "Http")
@pytest.mark.parametrize("interface", [Fenced, DuringUpgrade, Http, Grpc])
@in_virtual_time
async def test_every_interface_spares_rows_that_sort_into_a_range(interface, tmp_path):
    await check(interface, [*selections([]), Selected(b"{"), Selected(b"cart")], tmp_path)


@pytest.mark.long_except("lock claims")
@each_form
@in_virtual_time
async def test_transactions_and_snapshots_list_the_same_keys_as_a_plain_listing(form):
    async with filled() as world:
        kv, stored = world.kv, {each.key: each.value for each in EXAMPLES}

        async def list_both_ways(t):
            joined = [row.key async for row in kv.list(**arguments)]
            return joined, [row.key for row in await t.list(**arguments)]

        for keys in selections_for(form):
            if not keys.scope.startswith(table.HIDDEN):
                arguments = keys._asdict() | {"prefix": keys.prefix or b""}
                assert await kv.transact(list_both_ways) == (keys.listed(),) * 2, keys
                if any(stored[key].startswith(MARK) for key in keys.listed()):
                    with pytest.raises(IsARedisCollection):
                        await kv.snapshot(**arguments)
                else:
                    assert [*await kv.snapshot(**arguments)] == keys.listed(), keys


@pytest.mark.parametrize(
    "key", [each.key for each in EXAMPLES if each.form and not each.is_internal]
)
@in_virtual_time
async def test_a_range_check_fails_if_a_key_that_looks_internal_has_changed(key):
    async with filled() as world:
        kv = world.kv
        for change in (lambda: kv.put(key, "changed"), lambda: kv.delete(key)):
            seen = {row.key: row.version async for row in kv.list("{")}
            checks = [Range("none/"), Range("{", seen)]
            await kv.txn(checks)
            await change()
            with pytest.raises(CheckFailed) as failed:
                await kv.txn(checks)
            assert failed.value.check == 1


async def check(interface, chosen, directory):
    async with filled(interface.level) as world:
        api = interface(world, directory)
        for keys in chosen:
            assert await api.list(keys) == keys.listed(), keys
            assert await api.count(keys) == len(keys.listed()), keys
            assert await api.dry_run(keys) == len(keys.deleted()), keys
            assert await api.delete(keys) == len(keys.deleted()), keys
            assert await stored(world.kv) == keys.remaining(), keys
            await restore(world.kv, keys.remaining())
        await api.close()


@pytest.mark.long_except("False-7-/-", "False-6-/-\\x00")
@pytest.mark.parametrize("prefix", [b"", b"\0", b"{", b"{cart}"])
@pytest.mark.parametrize("delimiter", [None, b"/"])
@pytest.mark.parametrize(("reverse", "level"), [(False, 7), (True, 7), (False, 6)])
@in_virtual_time
async def test_pages_and_levels_have_no_internal_entries(prefix, delimiter, reverse, level):
    def entry(key):
        at = key.find(delimiter, len(prefix)) if delimiter else -1
        return key if at < 0 else key[: at + 1]

    expected = sorted({entry(key) for key in Selected(prefix).listed()}, reverse=reverse)
    async with filled(level) as world:
        for limit, values in ((1, False), (3, True), (1000, False)):
            how = {"delimiter": delimiter, "reverse": reverse, "limit": limit, "values": values}
            pages = [await world.kv.list_page(prefix, **how)]
            while pages[-1].token:
                assert len(pages[-1].rows) == limit
                pages.append(await world.kv.list_page(prefix, token=pages[-1].token, **how))
            assert [row.key for page in pages for row in page.rows] == expected
            assert {row.value for page in pages for row in page.rows if row.is_prefix} <= {None}


@in_virtual_time
async def test_common_prefixes_of_ordinary_keys_need_no_further_requests():
    prefixes = [b"{user:%02d}/" % number for number in range(50)]
    async with filled(is_empty=True) as world:
        await world.kv.put_many({prefix + b"name": "v" for prefix in prefixes})
        calls = world.cluster.network.counts.calls_by_method
        before = calls[LIST]

        page = await world.kv.list_page(delimiter="/")

        assert page.rows == tuple((prefix, 0, None) for prefix in prefixes)
        assert calls[LIST] - before == 4, "each group is asked before and after the hidden keys"


@in_virtual_time
async def test_more_lookalikes_than_fit_in_a_response_are_counted_and_listed():
    keys = [b"{mine}/list/%b/%03d" % (ID, number) for number in range(2 * COUNT_ROWS_MAX + 1)]
    async with filled(is_empty=True) as world:
        await world.kv.put_many(dict.fromkeys(keys, "v"))

        assert await world.kv.count() == len(keys)
        assert [row.key async for row in world.kv.list()] == keys


@in_virtual_time
async def test_a_fenced_delete_removes_nothing_once_the_lock_is_lost():
    async with filled() as world:
        with pytest.raises(LockLost), LockScope(world.kv._internals, Fence(b"{gone}/lock/0", 7)):
            await key_range(Selected(b"")).delete_in(world.kv, lambda total: None, None)

        assert await stored(world.kv) == ALL_KEYS


# The segments of deleted heads


@in_virtual_time
async def test_segments_of_a_head_that_is_gone_follow_the_next_delete_that_selects_its_key():
    async with filled() as world:
        kv = world.kv
        await kv.delete_many(COLLECTIONS)
        before = await stored(kv)

        await kv.delete_prefix("{before}")
        assert await stored(kv) == before, "a writer may be about to commit this head"
        await kv.delete_prefix("", all_keys=True)
        assert await stored(kv) == Selected(b"").remaining()


@in_virtual_time
async def test_a_home_that_another_program_overwrote_does_not_release_the_segments():
    async with filled() as world:
        await world.kv.put(b"{old}/list/" + ID, "{other}")

        assert await world.kv.delete_prefix("{o") == 0
        assert await stored(world.kv) == ALL_KEYS


@in_virtual_time
async def test_deleting_a_copy_of_a_head_leaves_the_collection_whole():
    async with filled() as world:
        await world.kv.put("cart-copy", HEAD_ROWS[b"cart"].value)

        assert await world.kv.delete_prefix("cart-") == 1
        assert await stored(world.kv) == ALL_KEYS


@pytest.mark.parametrize("change", ["commit", "rename"])
@in_virtual_time
async def test_a_collection_that_appears_during_the_cleanup_keeps_its_segments(change):
    """The delete has seen no head at the key that the home names, and is about to delete."""
    home, *segments, head = collection(b"{a", b"{{a}/list/" + ID)
    async with filled(is_empty=True) as world:
        kv, txn = world.kv, world.kv.txn
        await kv.put_many({each.key: each.value for each in (home, *segments)})
        writes = [Put(head.key, head.value)] if change == "commit" else [Put(home.key, b"b")]

        async def lose_the_race(*args, **kwargs):
            await txn([], writes)
            return await txn(*args, **kwargs)

        kv.txn = lose_the_race
        await kv.delete_range("{", "{{b")

        assert await stored(kv) >= {each.key for each in (home, *segments)}
        assert (await kv._internals.read_row(writes[0].key)).value == writes[0].value


@in_virtual_time
async def test_a_delete_of_all_keys_spares_the_segments_of_an_unfinished_import():
    home, *segments, _ = collection(b"a", b"{a}/list/" + ID)
    async with filled(is_empty=True) as world:
        await world.kv.put_many({home.key: b""} | {each.key: each.value for each in segments})

        assert await world.kv.delete_prefix("", all_keys=True) == 0
        assert len(await stored(world.kv)) == 3


# Watches


@pytest.mark.long_except("file chunks and records-False")
@pytest.mark.parametrize("existing", [False, True])
@each_form
@in_virtual_time
async def test_a_watch_reports_what_a_listing_shows(form, existing):
    prefixes = [keys for keys in selections_for(form) if keys.prefix is not None]
    prefixes = [keys for keys in prefixes if not keys.prefix.startswith(table.HIDDEN)]
    async with filled(is_empty=not existing) as world:
        kv = world.kv
        watches = [await kv.watch(keys.prefix, existing=existing) for keys in prefixes]

        async def reported():
            await asyncio.sleep(2)
            for keys, watch in zip(prefixes, watches, strict=True):
                changes = []
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.1):
                        while True:
                            changes += await watch.next_batch(1000)
                assert sorted(change.key for change in changes) == keys.listed(), keys

        if not existing:  # In the order of their writers: a home never precedes its proof.
            await kv.txn(
                [], [Put(each.key, allow_collection(each.value), ttl=each.ttl) for each in EXAMPLES]
            )
        await reported()
        await kv.delete_many(ALL_KEYS)
        await reported()


@in_virtual_time
async def test_a_cache_does_not_keep_a_key_that_its_watch_omits():
    claim = b"{job}/lock/" + ID * 2
    async with filled(is_empty=True) as world, world.kv.cache("{") as cache:
        assert await cache.get(claim) is None
        other, controller = world.cluster.client()  # A client's own writes invalidate its cache.
        await other.put(claim, "holder", ttl=60)
        await asyncio.gather(other.close(), controller.close(), asyncio.sleep(1))

        assert await cache.get(claim) == b"holder"


# The rows of indexes, which only shards write

RECORDS = {b"user/1": b'{"email": 1}', b"user/2": b'{"email": 2, "text": "%b"}' % (b"." * 3000)}
AROUND_INDEXES = {b"\xff": b"v", b"\xff\xff/": b"v", b"\xff\xff\xff": b"v"}
INDEXED_KEYS = sorted(RECORDS | AROUND_INDEXES)


async def add_index(kv) -> None:
    """Store every kind of row that a ready index has."""
    await kv.view("user/").create_index("email", unique=True)
    await kv.put_many(RECORDS | AROUND_INDEXES)
    kinds = {key[: len(indexes.ENTRY)] for key in await stored(kv)}
    assert kinds >= {indexes.CATALOG, indexes.ENTRY, indexes.GUARD, indexes.REVERSE}


@pytest.mark.long
@pytest.mark.parametrize("interface", [Python, Http, Grpc])
@in_virtual_time
async def test_bulk_operations_select_no_row_of_an_index(interface, tmp_path):
    chosen = [Selected(prefix) for prefix in (b"", b"\xff", table.HIDDEN[:-1])]
    for bound in (b"\xff", table.HIDDEN, indexes.INDEX_ROWS, indexes.ENTRY, indexes.REVERSE):
        chosen += [Selected(None, bound), Selected(None, b"", bound)]
    async with filled(is_empty=True) as world:
        api = interface(world, tmp_path)
        for keys in chosen:
            await add_index(world.kv)
            expected = [key for key in INDEXED_KEYS if keys.contains(key)]
            assert await api.list(keys) == expected, keys
            assert await api.count(keys) == await api.dry_run(keys) == len(expected), keys
            assert await api.delete(keys) == len(expected), keys
            found = [key async for key, _ in world.kv.view("user/").where(email__gte=0)]
            assert len(found) == len(RECORDS.keys() - expected), keys
        await api.close()


@pytest.mark.long
@in_virtual_time
async def test_no_listing_report_or_watch_shows_a_row_of_an_index(tmp_path):
    async with filled(is_empty=True) as world, await world.kv.watch("") as watch:
        kv = world.kv
        for _ in range(5):  # `hot` reports a key after a few operations.
            await kv.delete_many(RECORDS)
            await add_index(kv)

        for delimiter in (None, b"/", b"shardkv", b"{"):
            expected = {b"".join(key.partition(delimiter or b"\0")[:2]) for key in INDEXED_KEYS}
            for reverse in (False, True):
                how = {"delimiter": delimiter, "reverse": reverse, "limit": 1}
                pages = [await kv.list_page("", **how)]
                while pages[-1].token:
                    pages.append(await kv.list_page("", token=pages[-1].token, **how))
                listed = [row.key for page in pages for row in page.rows]
                assert listed == sorted(expected, reverse=reverse), how
        assert [row.key async for row in kv.list(after=indexes.CATALOG)] == INDEXED_KEYS[-1:]
        assert [*await kv.snapshot(prefix=b"\xff")] == sorted(AROUND_INDEXES)
        usage, hot = await kv.usage(), await kv.hot()
        assert sorted(key for key, _ in usage.largest) == INDEXED_KEYS
        assert usage.keys == len(INDEXED_KEYS)
        assert {key for key, _ in hot.read_keys + hot.written_keys} <= {*INDEXED_KEYS}
        assert hot.written_keys
        await asyncio.sleep(2)
        assert {change.key for change in await watch.next_batch(1000)} == {*INDEXED_KEYS}
        async with await kv.watch("", existing=True) as existing:
            await asyncio.sleep(2)
            assert sorted(change.key for change in await existing.next_batch(1000)) == INDEXED_KEYS
        async with kv.cache(b"\xff") as cache:
            assert await cache.get(b"\xff") == b"v"
        lines = (await export(kv, b"", tmp_path / "export", None)).read_text().splitlines()
        assert len(lines[1:-1]) == len(INDEXED_KEYS)


async def fenced(kv, key, value):
    async with kv.lock("job"):
        await kv.put(key, value, idempotency_key="once")


async def after_a_listing(kv, key, value):
    async def function(t):
        await t.list("none/")
        t[key] = value

    await kv.transact(function)


async def after_a_query(kv, key, value):
    async def function(t):
        await kv.view("user/").where(email=1).first()
        await kv.put(key, value)

    await kv.transact(function)


async def beside_a_reservation(kv, key, value):
    """A transaction that a leader has deferred gets a ticket for its next attempt."""
    reservations = kv._internals.retry_policy(5).reservations_for(kv._internals)
    await reservations.reserve(ReservedRange(b"none/", b"", None))
    await kv.txn([], [Put(key, value), *[Put(f"none/{number}", "") for number in range(8)]])


NEW_RECORD = Put("user/3", '{"email": 3}')
TICKETED_WRITES = {
    "range": lambda kv, key, value: kv.txn([Range("none/")], [Put(key, value)]),
    "delete": lambda kv, key, value: kv.txn([Range("none/")], [Delete(key)]),
    "unique txn": lambda kv, key, value: kv.txn([], [NEW_RECORD, Put(key, value)]),
    "unique batch": lambda kv, key, value: kv.batch([NEW_RECORD, Put(key, value)]),
    **{each.__name__: each for each in (fenced, after_a_listing, after_a_query)},
    "beside_a_reservation": beside_a_reservation,
}
"""The public calls whose commands can have a ticket, like those that maintain an index."""


async def index_rows(kv):
    return [row async for row in kv.list(indexes.INDEX_ROWS, values=True)]


@pytest.mark.parametrize("write", TICKETED_WRITES.values(), ids=TICKETED_WRITES)
@in_virtual_time
async def test_no_public_write_changes_a_guard_or_a_catalog(write):
    async with filled(is_empty=True) as world:
        kv = world.kv
        await add_index(kv)
        before = await index_rows(kv)
        forged = {row.key: b"" for row in before if row.key.startswith(indexes.GUARD)}
        for row in before:
            if row.key.startswith(indexes.CATALOG):
                forged[row.key] = indexes.encode_catalog([])
                forged[row.key.replace(b"user/".hex().encode(), b"61")] = forged[row.key]

        for key, value in forged.items():
            with pytest.raises(InvalidArgument, match="reserved for indexes"):
                await write(kv, key, value)

        assert await index_rows(kv) == before
        assert [row.key async for row in kv.list()] == INDEXED_KEYS


@in_virtual_time
async def test_a_timeout_behind_a_locked_row_of_an_index_names_the_prefix_and_no_row():
    async with filled(is_empty=True) as world:
        kv, errors = world.kv, []
        await add_index(kv)
        await kv.delete_many(RECORDS)

        async def write_records():
            writes = [Put(key, value) for key, value in RECORDS.items()]
            with pytest.raises(Unavailable) as caught:
                await kv.txn([], writes, timeout=0.3)
            errors.append(str(caught.value))

        rows = await index_rows(kv)
        await kv._internals.read_locked({row.key: True for row in rows}, write_records)

        assert "an index of 'user/'" in errors[0] and "shardkv" not in errors[0]


@pytest.mark.long
def test_the_gateway_shows_and_flushes_no_row_of_an_index():
    async def scenario(world: World) -> None:
        await add_index(world.kv)
        client, shown = world.client(), [key.decode("latin-1") for key in INDEXED_KEYS]

        assert await client.ask("KEYS *") == shown
        assert await client.ask("SCAN 0 COUNT 1000") == ["0", shown]
        assert await client.ask("DBSIZE") == len(shown)
        assert {await client.ask("RANDOMKEY") for _ in range(10)} <= {*shown}
        assert await client.ask(["DEL", *shown]) == len(shown)
        assert await client.ask("RANDOMKEY") is None
        assert not [key for key in await stored(world.kv) if key.startswith(indexes.ENTRY)]
        assert "has indexes" in await client.ask("FLUSHALL")
        assert await world.kv.view("user/").indexes() == [(("email",), True, "ready")]

    run_with_gateways(scenario, gateways=1)


# Exports, imports and the Redis gateway

PLACES = count()


@each_form
@pytest.mark.long
@in_virtual_time
async def test_an_export_and_import_gives_the_users_keys_and_whole_collections(form, tmp_path):
    async with filled() as source, filled(is_empty=True) as target:
        for keys in [each for each in selections_for(form) if each.prefix is not None]:
            users = [
                key
                for key in USER_KEYS
                if keys.contains(original_of(key) or key) or keys.contains(key)
            ]
            heads = [key for key in users if key in COLLECTIONS]
            for kind in (None, "jsonl") if keys.prefix else (None, "jsonl", "csv"):
                path = await export(source.kv, keys.prefix, tmp_path / str(next(PLACES)), kind)
                if path.stat().st_size:
                    await import_file(target.kv, path, b"", ImportOptions(format=kind))

                assert [row.key async for row in target.kv.list()] == users, (keys, kind)
                internal = len(await stored(target.kv)) - len(users)
                assert internal == 3 * len(heads), (keys, kind)
                await target.kv.delete_prefix("", all_keys=True)


@in_virtual_time
async def test_an_import_writes_no_internal_row_that_a_file_has_by_itself(tmp_path):
    writer = WRITERS["jsonl"]()
    rows = [each for each in EXAMPLES if each.is_internal]
    lines = [writer.row(each.key, each.value, each.ttl) for each in rows]
    (tmp_path / "rows.jsonl").write_bytes(b"".join([writer.begin(), *lines, writer.end()]))
    async with filled(is_empty=True) as world:
        await import_file(world.kv, tmp_path / "rows.jsonl", b"", ImportOptions())

        assert await stored(world.kv) == set()


@pytest.mark.long
def test_the_gateway_reads_the_examples_and_flushes_only_users_keys():
    async def scenario(world: World) -> None:
        await restore(world.kv)
        client = world.client()
        for key in COLLECTIONS:
            db, name = (1, key[2:]) if key[:1] == b"\0" else (0, key)
            items = await client.ask(f"SELECT {db}", f"LRANGE {name.decode()} 0 -1")
            assert items == ["a", "b"], key
        # Redis clients cannot address these keys, so they do not see them either.
        reserved = {
            each.key
            for each in EXAMPLES
            if not each.is_internal
            and (each.form in (table.SEGMENT, table.HOME) or each.key.startswith(b"\0\xff"))
        }
        shown = [key for key in USER_KEYS if key not in reserved and key[:1] != b"\0"]

        assert await client.ask("KEYS *") == [key.decode("latin-1") for key in shown]
        assert await client.ask("DBSIZE") == len(shown)
        assert await client.ask("FLUSHALL") == "OK"
        assert await stored(world.kv) == Selected(b"").remaining() | reserved

    run_with_gateways(scenario, gateways=1)
