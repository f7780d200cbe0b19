"""Run one scenario, written as a coroutine, on the blocking client and on the asyncio client.

With the blocking client the coroutine never suspends, so it runs without an event loop.
"""

import asyncio
import inspect
from contextlib import asynccontextmanager, suppress
from functools import wraps
from typing import NamedTuple

import pytest

import shardkv
from labrpc.sim.loop import run as run_in_virtual_time
from shardkv import aio
from shardkv.protocol.files import HEAD
from tests.support.one_node import one_node

EMBEDDED = ("blocking", "asyncio")
CLUSTER = "cluster"
"""The asyncio client of a simulated cluster with three groups."""
SHARDS = 3
TTL_UNIT = 10_000
"""Tests use multiples of this TTL, which a dump can tell apart however slow the machine is."""


class Rollback(Exception):
    """Raised by a test to abort a transaction."""


def finish(coroutine):
    """Return the result of a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a scenario for the blocking client waited for an event loop")


def run(kind, coroutine):
    """Run a coroutine in the way that this kind of client needs."""
    if kind == "blocking":
        return finish(coroutine)
    return run_in_virtual_time(coroutine, seed=1) if kind == CLUSTER else asyncio.run(coroutine)


async def done(result):
    """Return the result of a call of either client, with an iterator read into a list."""
    if inspect.isawaitable(result):
        return await result
    if hasattr(result, "__anext__"):
        return [item async for item in result]
    return list(result) if hasattr(result, "__next__") else result


class _Entered:
    def __init__(self, manager):
        self.manager = manager

    async def __aenter__(self):
        return self.manager.__enter__()

    async def __aexit__(self, *exception):
        return self.manager.__exit__(*exception)


def entered(manager):
    """Adapt a context manager of either client to `async with`."""
    return manager if hasattr(manager, "__aenter__") else _Entered(manager)


def is_blocking(kv):
    return isinstance(kv, shardkv.Store)


def callback(kv, function):
    """Adapt a coroutine function for the client's `transact` or `modify`."""
    return (lambda argument: finish(function(argument))) if is_blocking(kv) else function


async def transact(kv, function):
    return await done(kv.transact(callback(kv, function)))


@asynccontextmanager
async def opened(kind, shards=SHARDS):
    """Yield the client of a new, empty store. `shards` applies to an embedded one."""
    if kind == CLUSTER:
        async with one_node(1, 2, 3) as node:
            yield node.kv
    else:
        module = shardkv if kind == "blocking" else aio
        async with entered(module.open(":memory:", shards=shards)) as kv:
            yield kv


def on_both_clients(test):
    """Run an async test once for each client, which it receives as `kv`."""

    @wraps(test)
    def run_test(kind, **arguments):
        async def scenario():
            async with opened(kind) as kv:
                await test(kv, **arguments)

        run(kind, scenario())

    kv, *others = inspect.signature(test).parameters.values()
    run_test.__signature__ = inspect.Signature([kv.replace(name="kind"), *others])
    return pytest.mark.parametrize("kind", EMBEDDED)(run_test)


@asynccontextmanager
async def locked(kv, name="lock"):
    """Hold a lock whose loss neither cancels the task nor raises at the end of the block."""
    finished = False
    try:
        async with entered(kv.lock(name, ttl=TTL_UNIT)) as held:
            if not is_blocking(kv):
                held.interrupts(None)
            yield held
            finished = True
    except shardkv.LockLost:
        if not finished:
            raise


async def break_lock(kv, name="lock"):
    """Delete a lock's claim, as an operator would. Its holder does not find out."""
    with shardkv.outside():
        (claim,) = await done(kv.list(f"{{{name}}}/lock/"))
        await done(kv.delete(claim.key))


async def write_file(kv, key, data):
    async with entered(kv.files.open(key, "wb")) as file:
        await done(file.write(data))


async def read_file(kv, key):
    async with entered(kv.files.open(key)) as file:
        return await done(file.read())


class Stored(NamedTuple):
    value: object
    ttl_units: int | None
    version: int


def ttl_units(seconds):
    return None if seconds is None else round(seconds / TTL_UNIT)


async def dump(kv):
    """Return every key except the claims of locks. A file appears with its contents."""
    state = {}
    for key, version, value in await done(kv.list(values=True)):
        if b"}/lock/" in key:
            continue
        if value.startswith(HEAD):
            value = "damaged file"
            with suppress(shardkv.FileDamaged, shardkv.NotAFile):
                value = "file", await read_file(kv, key)
        state[key] = Stored(value, ttl_units(await done(kv.remaining(key))), version)
    return state


def without_versions(state):
    return {key: stored._replace(version=0) for key, stored in state.items()}
