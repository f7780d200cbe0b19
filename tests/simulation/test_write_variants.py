"""Tests that every variant of a write has the same result on every path through the store.

Plain writes, batches, transactions and two-phase commit each have their own encoding and their own
code in the state machine. Every case has a key of its own, so a path runs all cases concurrently.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from itertools import product
from typing import Any, NamedTuple

import pytest

import shardkv
from shardkv import KEEP, Add, Append, Delete, Put
from shardkv.client.txn import large, transaction
from shardkv.errors import NotANumber, VersionMismatch
from shardkv.store.async_store import AsyncStore
from tests.support.one_node import OneNode, in_virtual_time, one_node

OLD_TTL, NEW_TTL, AGE = 12, 6, 3
"""In seconds. A key is `AGE` old when it is written, so a TTL that starts again is noticed."""
SAME_SHARD, SAME_GROUP, OTHER_GROUP = range(3)
"""The shards, relative to the key under test."""


class State(NamedTuple):
    """A key's value, and the seconds from the write under test until it expires."""

    value: bytes | None = None
    ttl: int | None = None


EXPIRING = Put(b"", b"1", ttl=OLD_TTL)
HISTORIES = {
    "absent": ([], State()),
    "permanent": ([Put(b"", b"1")], State(b"1")),
    "expiring": ([EXPIRING], State(b"1", OLD_TTL - AGE)),
    "expired": ([Put(b"", b"1", ttl=1)], State()),
    "deleted": ([EXPIRING, Delete(b"")], State()),
    "overwritten with text": ([EXPIRING, Put(b"", b"text")], State(b"text")),
}
"""The earlier writes to a key, and the state that they leave."""
WRITES = [
    Delete(b""),
    *[
        write._replace(ttl=ttl)
        for write in (Put(b"", b"2"), Append(b"", b"3"), Add(b"", -5))
        for ttl in (None, NEW_TTL, KEEP)
    ],
]
CONDITIONS = ("none", "absent", "last version", "other version")


class Case(NamedTuple):
    """Writes to one key in one request. The condition belongs to the first of them."""

    history: str
    condition: str
    writes: tuple[Any, ...]

    def expected(self) -> tuple[type[Exception] | None, State]:
        """Return the request's error, and the state of the key after it."""
        earlier, before = HISTORIES[self.history]
        exists = before.value is not None
        holds = {"none": True, "absent": not exists, "last version": exists or not earlier}
        if not holds.get(self.condition):
            return VersionMismatch, before
        value, ttl = before
        for write in self.writes:
            match write:
                case Delete():
                    value, ttl = State()
                    continue
                case Put():
                    value = write.value
                case Append():
                    value = (value or b"") + write.value
                case Add() if value == b"text":
                    return NotANumber, before
                case Add():
                    value = b"%d" % (int(value or 0) + write.number)
            ttl = ttl if write.ttl is KEEP else write.ttl
        return None, State(value, ttl)


CASES = [
    *[Case(*each, (write,)) for each in product(HISTORIES, CONDITIONS) for write in WRITES],
    *[Case("expiring", "none", pair) for pair in product(WRITES, repeat=2)],
]


class Path(NamedTuple):
    """A way to send writes.

    Attributes:
        call: `plain` for `put` and its relatives, or `batch`, `txn` or `transact`.
        witness: The shard of another key that the request writes, if any.
        lock: The shard of the lock that fences the request, if any.
    """

    call: str
    witness: int | None = None
    lock: int | None = None
    is_idempotent: bool = False
    is_large: bool = False

    def accepts(self, case: Case) -> bool:
        kinds, is_conditional = {*map(type, case.writes)}, case.condition != "none"
        if Add in kinds and (self.call == "batch" or self.is_idempotent):
            return False
        if self.call == "transact":
            return kinds <= {Put, Delete} and not is_conditional
        if self.call == "plain":
            return len(case.writes) == 1 and (kinds <= {Put, Delete} or not is_conditional)
        return True

    async def send(self, kv: Any, writes: Sequence[Any]) -> None:
        async def buffer_writes(attempt: Any) -> None:
            for write in writes:
                if isinstance(write, Delete):
                    del attempt[write.key]
                else:
                    call_method(attempt, write)

        options = {"idempotency_key": writes[0].key} if self.is_idempotent else {}
        match self.call:
            case "plain":
                await call_method(kv, *writes, **options)
            case "batch":
                await kv.batch(writes, **options)
            case "txn":
                await kv.txn([], writes)
            case "transact":
                await kv.transact(buffer_writes)


PATHS = {
    "plain": Path("plain"),
    "plain with an idempotency key": Path("plain", is_idempotent=True),
    "batch": Path("batch", SAME_SHARD),
    "batch with an idempotency key": Path("batch", SAME_SHARD, is_idempotent=True),
    "batch across groups": Path("batch", OTHER_GROUP),
    "transaction in one shard": Path("txn", SAME_SHARD),
    "transaction in one group": Path("txn", SAME_GROUP),
    "transaction across groups": Path("txn", OTHER_GROUP),
    "large transaction": Path("txn", SAME_SHARD, is_large=True),
    "optimistic transaction": Path("transact", OTHER_GROUP),
    "fenced in one group": Path("plain", lock=SAME_GROUP),
    "fenced across groups": Path("plain", lock=OTHER_GROUP),
}


def call_method(target: Any, write: Any, **options: Any) -> Any:
    fields = {name: v for name, v in write._asdict().items() if v is not None or name == "ttl"}
    return getattr(target, type(write).__name__.lower())(**fields, **options)


async def write_history(kv: AsyncStore, key: bytes, case: Case) -> int:
    """Return the last version that the key had, or 0."""
    version = 0
    for write in HISTORIES[case.history][0]:
        version = await call_method(kv, write._replace(key=key)) or version
    return version


async def check_case(
    kv: AsyncStore, send: Callable[[list[Any]], Awaitable[None]], key: bytes, case: Case
) -> None:
    now = asyncio.get_running_loop().time
    version = await write_history(kv, key, case)
    await asyncio.sleep(AGE)
    wanted = {"absent": 0, "last version": version, "other version": version + 1}
    first, *rest = [write._replace(key=key) for write in case.writes]

    began, error = now(), None
    try:
        await send([first._replace(if_version=wanted.get(case.condition)), *rest])
    except (VersionMismatch, NotANumber) as rejection:
        error = type(rejection)

    value, new_version, remaining = await kv.get_with_ttl(key)
    ttl = None if remaining is None else round(now() + remaining - began)
    assert (error, State(value, ttl)) == case.expected(), case
    if value is not None:
        assert new_version == version if error else new_version > version, case
    if ttl is not None and not error:  # A renewal restores the full TTL, even one that was kept.
        assert not await kv.renew({key: new_version}), case
        full = NEW_TTL if ttl == NEW_TTL else OLD_TTL
        assert (await kv.get_with_ttl(key)).remaining == pytest.approx(full, abs=0.5), case


def tag_of(node: OneNode, shard: int) -> bytes:
    return b"{%b}" % node.keys(shard, 1)[0]


@pytest.mark.long_except("transaction in one shard", "optimistic transaction")
@pytest.mark.parametrize("path", PATHS.values(), ids=PATHS)
@in_virtual_time
async def test_every_write_variant_agrees_with_the_model(path: Path) -> None:
    async with one_node(1, 1, 2) as node:
        kv, tag, witness = node.kv, tag_of(node, SAME_SHARD), tag_of(node, path.witness or 0)
        cases = {b"%b%d" % (tag, at): case for at, case in enumerate(filter(path.accepts, CASES))}

        async def send(writes: list[Any]) -> None:
            if path.witness is not None:
                writes.append(Put(witness + writes[0].key, b""))
            await path.send(kv if path.lock is None else held, writes)

        async with kv.lock(tag_of(node, path.lock or 0)) as held:
            with pytest.MonkeyPatch.context() as patch:
                if path.is_large:
                    patch.setattr(transaction, "TRANSACTION_OPERATIONS_MAX", 1)
                    patch.setattr(large, "PIECE_OPERATIONS", 1)
                with shardkv.outside():  # Only the paths through `held` are fenced.
                    await asyncio.gather(*[check_case(kv, send, *each) for each in cases.items()])

        is_two_phase = path.is_large or OTHER_GROUP in (path.witness, path.lock)
        assert bool(node.server(1).machine.parts_prepared) == is_two_phase
        await asyncio.sleep(OLD_TTL + 2)
        survivors = set()
        for key, case in cases.items():
            error, state = case.expected()
            if state.value is not None and state.ttl is None:
                survivors.add(key)
            if path.witness is not None and not error:
                survivors.add(witness + key)
        assert {row.key async for row in kv.list()} == survivors
