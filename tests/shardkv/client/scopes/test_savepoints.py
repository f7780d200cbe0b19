"""What a joined call returns, what a failure undoes, and which locks a write checks."""

import asyncio
import logging
from contextlib import contextmanager

import pytest

import shardkv
from shardkv import (
    Add,
    AtLeast,
    CheckFailed,
    DecodeError,
    InvalidArgument,
    LockLost,
    NotANumber,
    Put,
    UniqueViolation,
    Version,
    VersionMismatch,
    VersionOutOfRange,
)
from shardkv.common.limits import LARGE_TRANSACTION_OPERATIONS_MAX
from tests.support.both_clients import (
    TTL_UNIT,
    Rollback,
    break_lock,
    callback,
    done,
    entered,
    is_blocking,
    locked,
    on_both_clients,
    opened,
    read_file,
    transact,
    write_file,
)
from tests.support.one_node import in_virtual_time, one_node


async def contents(kv):
    return {key.decode(): value.decode() for key, _, value in await done(kv.list(values=True))}


async def as_rival(kv, **values):
    with shardkv.outside():
        await done(kv.put_many(values))


# Versions and options


@on_both_clients
async def test_a_provisional_version_is_valid_only_in_its_transaction(kv):
    async def function(t):
        first = await done(kv.put("a", "1"))
        second = await done(kv.put("a", "2", if_version=first))
        with pytest.raises(VersionMismatch):
            await done(kv.put("a", "3", if_version=first))
        with pytest.raises(CheckFailed):
            await done(kv.txn([Version("a", first)]))
        await done(kv.txn([Version("a", second)], [Put("b", "1")]))
        assert await done(t.list("a")) == [(b"a", 0, b"2")]
        return second

    version = await transact(kv, function)
    assert isinstance(version, int) and version < 0
    with pytest.raises(VersionOutOfRange):
        await done(kv.put("a", "4", if_version=version))
    with pytest.raises(VersionOutOfRange):
        await done(kv.txn([Version("a", version)]))
    assert await contents(kv) == {"a": "2", "b": "1"}


@pytest.mark.parametrize("scope", ["transaction", "lock"])
@pytest.mark.parametrize("ttl", [None, 2 * TTL_UNIT])
@on_both_clients
async def test_changing_a_ttl_in_a_scope_rewrites_the_key(kv, scope, ttl):
    async def change(t=None):
        assert await done(kv.persist("a") if ttl is None else kv.expire("a", ttl))

    before = await done(kv.put("a", "1", ttl=TTL_UNIT))
    if scope == "transaction":
        await transact(kv, change)
    else:
        async with locked(kv):
            await change()
    value, version, remaining = await done(kv.get_with_ttl("a"))
    assert (value, remaining) == (b"1", ttl and pytest.approx(ttl, rel=0.1))
    assert version > before


@in_virtual_time
async def test_the_timeout_of_a_joined_call_is_ignored():
    async def function(t):
        (server,) = node.cluster.nodes.values()
        server.pause()
        asyncio.get_running_loop().call_later(2, server.resume)
        await kv.put("b", await kv.get("a", timeout=0.1), timeout=0.1)

    async with one_node(1, 2, 3) as node:
        kv = node.kv
        await kv.put("a", "1")
        await kv.transact(function)
        assert await kv.get("b") == b"1"


@on_both_clients
async def test_a_transaction_takes_one_session(kv):
    first, second = kv.session(), kv.session()
    token = str(first)

    async def function(t):
        await done(kv.put("a", "1", session=first))
        await done(kv.put("b", "1", session=first))
        with pytest.raises(InvalidArgument, match="session"):
            await done(kv.put("c", "1", session=second))

    await transact(kv, function)
    assert str(first) != token
    assert await contents(kv) == {"a": "1", "b": "1"}


@on_both_clients
async def test_a_listing_shows_a_claim_only_if_its_prefix_names_the_lock(kv):
    async with locked(kv):
        assert len(await transact(kv, lambda t: done(kv.list("{lock}/lock/")))) == 1
        assert await transact(kv, lambda t: done(kv.list("{lock}"))) == []


@on_both_clients
async def test_lock_and_lease_objects_can_be_created_in_a_transaction(kv):
    async def function(t):
        return kv.lock("lock"), kv.lease()

    lock, lease = await transact(kv, function)
    async with entered(lock), entered(lease) as lease:
        await done(lease.put("a", "1"))
        assert await done(kv.get("a")) == b"1"


# Savepoints


async def failing_batch(kv):
    await done(kv.batch([Put("undone", "1"), Put("read", "1", if_version=0)]))


async def failing_txn(kv):
    await done(kv.txn([], [Put("undone", "1"), Add("read", 1)]))


async def failing_function(kv):
    async def function(t):
        t["undone"] = "1"
        await done(kv.put("kept", "overwritten"))
        await done(kv.get("read"))
        raise Rollback

    await transact(kv, function)


@pytest.mark.parametrize("fail", [failing_batch, failing_txn, failing_function])
@on_both_clients
async def test_a_failed_step_leaves_no_write_but_its_reads_are_validated(kv, fail):
    runs = []

    async def function(t):
        runs.append(t)
        t["kept"] = "1"
        with pytest.raises((VersionMismatch, NotANumber, Rollback)):
            await fail(kv)
        assert await done(t.get("undone")) is None
        if len(runs) == 1:
            await as_rival(kv, read="other text")

    await done(kv.put("read", "text"))
    await transact(kv, function)
    assert len(runs) == 2
    assert await contents(kv) == {"kept": "1", "read": "other text"}


@on_both_clients
async def test_a_finished_savepoint_is_undone_with_the_one_around_it(kv):
    async def middle(t):
        await transact(kv, lambda t: done(kv.put("inner", "1")))
        raise Rollback

    async def outer(t):
        with pytest.raises(Rollback):
            await transact(kv, middle)
        t["outer"] = "1"

    await transact(kv, outer)
    assert await contents(kv) == {"outer": "1"}


@pytest.mark.parametrize("through", ["modify", "held"])
@on_both_clients
async def test_the_functions_of_modify_and_of_a_held_lock_are_transactions(kv, through):
    async def function(_):
        await done(kv.put("undone", "1"))
        raise Rollback

    async with locked(kv) as held:
        with pytest.raises(Rollback):
            if through == "held":
                await done(held.transact(callback(kv, function)))
            else:
                await done(kv.view("v/").modify("a", callback(kv, function), default=0))
    assert await contents(kv) == {}


@in_virtual_time
async def test_concurrent_calls_in_one_transaction_are_serializable():
    async def increment(number):
        await asyncio.sleep(0.01)
        return number + 1

    async def function(t):
        adds = [kv.add("added") for _ in range(10)]
        modifications = [kv.view("v/").modify("n", increment, default=0) for _ in range(10)]
        results = await asyncio.gather(*adds, *modifications)
        assert sorted(results[:10]) == sorted(results[10:]) == list(range(1, 11))

    async with one_node(1, 2, 3) as node:
        kv = node.kv
        await kv.transact(function)
        assert await contents(kv) == {"added": "10", "v/n": "10"}


@pytest.mark.parametrize("through", ["transaction", "store"])
@in_virtual_time
async def test_a_failing_nested_function_does_not_undo_a_siblings_write(through):
    async def nested(t):
        t["undone"] = "1"
        await asyncio.sleep(0.2)
        raise Rollback

    async def sibling(t):
        await asyncio.sleep(0.1)
        if through == "store":
            await kv.put("kept", "1")
        else:
            t["kept"] = "1"

    async def function(t):
        failure, _ = await asyncio.gather(kv.transact(nested), sibling(t), return_exceptions=True)
        assert isinstance(failure, Rollback)

    async with one_node(1) as node:
        kv = node.kv
        await kv.transact(function)
        assert await contents(kv) == {"kept": "1"}


# Errors


ERRORS = {
    VersionMismatch: lambda kv: kv.put("absent", "1", if_version=0),
    CheckFailed: lambda kv: kv.txn([AtLeast("absent", 1)]),
    NotANumber: lambda kv: kv.add("absent"),
    DecodeError: lambda kv: kv.view("").get("absent"),
}


@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.parametrize("is_consistent", [True, False])
@on_both_clients
async def test_an_error_propagates_only_if_the_reads_were_consistent(kv, error, is_consistent):
    runs = []

    async def function(t):
        runs.append(t)
        if await done(kv.get("flag")) is None:
            if not is_consistent:
                await as_rival(kv, flag="set")
            await done(ERRORS[error](kv))

    await done(kv.put("absent", "neither a number nor JSON"))
    if is_consistent:
        with pytest.raises(error):
            await transact(kv, function)
    else:
        await transact(kv, function)
    assert len(runs) == (1 if is_consistent else 2)


@on_both_clients
async def test_a_unique_violation_comes_from_the_commit(kv):
    users, written = kv.view("user/"), []
    await done(users.create_index("email", unique=True))
    await done(users.put("ada", {"email": "taken"}))

    async def function(t):
        t["other"] = "1"
        written.append(await done(users.put("bob", {"email": "taken"})))

    with pytest.raises(UniqueViolation):
        await transact(kv, function)
    assert written
    assert list(await contents(kv)) == ["user/ada"]


@on_both_clients
async def test_a_generator_function_is_refused(kv):
    def generator(t):
        yield

    async def async_generator(t):
        yield

    for function in (generator, async_generator):
        with pytest.raises(InvalidArgument, match="generator"):
            await done(kv.transact(function))


@pytest.mark.parametrize("lazily", [map, lambda call, keys: (call(key) for key in keys)])
def test_a_returned_lazy_expression_runs_in_the_transaction(lazily):
    with shardkv.open(":memory:") as kv:
        sums = kv.transact(lambda t: lazily(kv.add, "aab"))

        assert (kv.get("a"), kv.get("b")) == (b"2", b"1")
        assert list(sums) == [1, 2, 1]


ITERATORS = {
    "list": lambda kv: kv.list("job/"),
    "scan": lambda kv: kv.view("job/").scan(),
    "query": lambda kv: kv.view("job/").where(worker=None).items(),
}


@pytest.mark.parametrize("name", ITERATORS)
@on_both_clients
async def test_an_iterator_from_before_the_transaction_is_refused(kv, name):
    await done(kv.view("job/").create_index("worker"))
    await done(kv.put("job/1", '{"worker": null}'))
    rows = ITERATORS[name](kv)

    async def unchecked(t):
        with shardkv.unchecked_reads():
            rows = ITERATORS[name](kv)
        return await done(rows)

    with pytest.raises(InvalidArgument, match="created before the transaction"):
        await transact(kv, lambda t: done(rows))
    assert len(await transact(kv, unchecked)) == 1


# Leaving a scope


@pytest.mark.parametrize("block", [shardkv.outside, shardkv.unchecked_reads])
@on_both_clients
async def test_a_generator_cannot_take_its_consumer_out_of_a_scope(kv, block):
    def rows():
        with block():
            yield "row"

    async def async_rows():
        with block():
            yield "row"

    async def function(t):
        with pytest.raises(InvalidArgument, match="generator"):
            next(rows())
        with pytest.raises(InvalidArgument, match="generator"):
            await anext(async_rows())
        await done(kv.put("a", "1"))
        with contextmanager(rows)():
            assert await done(kv.get("a")) is None

    await transact(kv, function)
    assert list(rows()) == ["row"]


@on_both_clients
async def test_a_generator_that_ends_in_a_later_transaction_leaves_it_in_place(kv):
    def rows():
        with shardkv.outside():
            yield "row"

    async def function(t):
        assert list(started) == []
        await done(kv.put("a", "1"))
        raise Rollback

    started = rows()
    next(started)
    with pytest.raises(Rollback):
        await transact(kv, function)
    assert await contents(kv) == {}


@on_both_clients
async def test_outside_leaves_all_transactions_and_locks(kv):
    async def inner(t):
        await done(kv.put("undone", "1"))
        with shardkv.outside():
            assert await done(kv.get("undone")) is None
            assert await done(kv.put("kept", "1")) > 0
        await done(kv.put("undone too", "1"))
        raise Rollback

    async with locked(kv), locked(kv, "inner"):
        await break_lock(kv)
        await break_lock(kv, "inner")
        with pytest.raises((Rollback, LockLost)):
            await transact(kv, lambda t: transact(kv, inner))
    assert await contents(kv) == {"kept": "1"}


@on_both_clients
async def test_unchecked_reads_bypass_the_transaction_but_writes_join_it(kv):
    runs = []

    async def function(t):
        runs.append(t)
        with shardkv.unchecked_reads():
            await done(kv.put("joined", "1"))
            assert await done(kv.get("joined")) is None
            assert await done(kv.get("setting")) is None
            assert await done(kv.remaining("setting")) is None
        await as_rival(kv, setting="1")

    await transact(kv, function)
    assert len(runs) == 1
    assert await contents(kv) == {"joined": "1", "setting": "1"}


@on_both_clients
async def test_a_joined_read_sees_the_transactions_writes_and_logs_nothing(kv, caplog):
    async def function(t):
        t["a"] = "new"
        assert await done(kv.get("a")) == await done(cache.get("a")) == b"new"

    await done(kv.put("a", "old"))
    async with entered(kv.cache("a")) as cache:
        assert await done(cache.get("a")) == b"old"
        await transact(kv, function)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@on_both_clients
async def test_another_client_is_outside_the_scope(kv):
    async def function(t):
        await done(other.put("a", "1"))
        raise Rollback

    async with opened("blocking" if is_blocking(kv) else "asyncio") as other:
        with pytest.raises(Rollback):
            await transact(kv, function)
        async with locked(kv):
            await break_lock(kv)
            await done(other.put("b", "1"))
        assert await contents(other) == {"a": "1", "b": "1"}


# Views and files


@on_both_clients
async def test_within_accepts_only_a_transaction_of_the_views_store(kv):
    async def function(t):
        with pytest.raises(InvalidArgument):
            kv.view("v/").within(t)

    async with opened("blocking" if is_blocking(kv) else "asyncio") as other:
        await transact(other, function)
    async with locked(kv) as held:
        for wrong in (held, kv, None):
            with pytest.raises(InvalidArgument):
                kv.view("v/").within(wrong)


def test_a_blocking_view_in_a_transaction_is_true_if_it_has_a_key():
    def function(t):
        assert not view.within(t) and not view
        view["a"] = 1
        assert view.within(t) and view

    with shardkv.open(":memory:", shards=1) as kv:
        view = kv.view("v/")
        kv.transact(function)


@in_virtual_time
async def test_an_asyncio_view_has_no_truth_value():
    async def function(t):
        for view in (node.kv.view("v/"), node.kv.view("v/").within(t)):
            with pytest.raises(TypeError):
                bool(view)

    async with one_node(1) as node:
        await node.kv.transact(function)


def test_a_file_counts_as_a_key_in_a_scope():
    with shardkv.open(":memory:", shards=1) as kv:
        with kv.files.open("file", "wb") as file:
            file.write(b"contents")
        assert kv.transact(lambda t: "file" in kv)
        with kv.lock("lock"):
            assert kv.delete_many(["file"]) == {"file": True}
        assert "file" not in kv


@on_both_clients
async def test_a_file_cannot_be_published_from_a_transaction(kv):
    await write_file(kv, "file", b"old")
    writer = kv.files.open("file", "wb") if is_blocking(kv) else await kv.files.open("file", "wb")
    await done(writer.write(b"new"))

    async def function(t):
        await done(writer.close())

    with pytest.raises(InvalidArgument):
        await transact(kv, function)
    await done(writer.discard())
    assert await read_file(kv, "file") == b"old"


@in_virtual_time
async def test_a_joined_get_many_reads_its_keys_together():
    """Virtual time passes only for messages and disks, so it counts the round trips."""
    keys, now = [f"k{n}" for n in range(120)], asyncio.get_running_loop().time

    async def duration(t=None):
        start = now()
        await node.kv.get_many(keys)
        return now() - start

    async with one_node(1, 2, 3) as node:
        await node.kv.put_many(dict.fromkeys(keys, "1"))
        assert 0 < await node.kv.transact(duration) < 5 * await duration()


# Locks


@pytest.mark.long_except("blocking-store-outer")
@pytest.mark.parametrize("lost", ["outer", "middle", "inner"])
@pytest.mark.parametrize("through", ["store", "outer", "inner"])
@on_both_clients
async def test_a_write_checks_every_enclosing_lock(kv, lost, through):
    async with locked(kv, "outer") as outer, locked(kv, "middle"), locked(kv, "inner") as inner:
        writer = {"store": kv, "outer": outer, "inner": inner}[through]
        await done(writer.put("a", "1"))
        await break_lock(kv, lost)
        with pytest.raises(LockLost):
            await done(writer.put("a", "2"))
        assert await done(kv.get("a")) == b"1"


@on_both_clients
async def test_a_lock_that_is_lost_during_a_transaction_stops_its_commit(kv):
    async def function(t):
        t["a"] = "1"
        await break_lock(kv)

    async with locked(kv):
        with pytest.raises(LockLost):
            await transact(kv, function)
    assert await contents(kv) == {}


@on_both_clients
async def test_a_joined_write_through_a_lock_makes_the_commit_check_it(kv):
    async def function(t):
        t["a"] = "1"
        await done(held.put("b", "1"))
        await break_lock(kv)

    async with locked(kv) as held:
        with shardkv.outside(), pytest.raises(LockLost):
            await transact(kv, function)
    assert await contents(kv) == {}


@on_both_clients
async def test_writes_are_plain_again_after_a_release(kv):
    async with entered(kv.lock("lock")) as held:
        await done(held.release())
        await done(kv.put("a", "1"))
    async with locked(kv):
        await break_lock(kv)
    await done(kv.put("b", "1"))
    assert await contents(kv) == {"a": "1", "b": "1"}


@on_both_clients
async def test_a_file_that_is_closed_after_its_locks_block_is_not_published(kv):
    async with locked(kv):
        file = await entered(kv.files.open("report", "wb")).__aenter__()
        await done(file.write(b"text"))

    with pytest.raises(LockLost):
        await done(file.close())
    assert await contents(kv) == {}


@on_both_clients
async def test_renew_confirms_the_lock_first(kv):
    versions = {"a": await done(kv.put("a", "1", ttl=TTL_UNIT))}
    async with locked(kv):
        assert not await done(kv.renew(versions))
        await break_lock(kv)
        with pytest.raises(LockLost):
            await done(kv.renew(versions))


@pytest.mark.long
@on_both_clients
async def test_bulk_writes_under_a_lock_may_exceed_a_transaction(kv):
    keys = [f"k{n}" for n in range(LARGE_TRANSACTION_OPERATIONS_MAX + 1)]
    async with locked(kv):
        assert len(await done(kv.put_many(dict.fromkeys(keys, "1")))) == len(keys)
        assert await done(kv.count("k")) == len(keys)
        assert await done(kv.delete_many(keys)) == dict.fromkeys(keys, True)
        assert await done(kv.count("k")) == 0


@in_virtual_time
async def test_a_lock_and_a_lease_are_renewed_during_a_long_transaction():
    async def function(t):
        t["a"] = "1"
        await asyncio.sleep(20)

    async with one_node(1, 2, 3) as node:
        kv = node.kv
        async with kv.lock("lock", ttl=5) as held, kv.lease(5) as lease:
            await lease.put("leased", "1")
            await kv.transact(function, timeout=60)
            assert held.sure
            assert await contents(kv) == {"a": "1", "leased": "1"}


@in_virtual_time
async def test_a_lease_that_began_under_a_lock_is_renewed_after_it():
    async with one_node(1) as node:
        kv, lease = node.kv, node.kv.lease(5)
        async with kv.lock("lock"):
            await lease.__aenter__()
            await lease.put("leased", "1")
        await asyncio.sleep(20)
        assert await contents(kv) == {"leased": "1"}
        await lease.__aexit__(None, None, None)
        assert await contents(kv) == {}
