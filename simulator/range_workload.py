"""Range workload (`--also ranges`): transactions list keys that other clients add and remove.

There are two shelves of a few keys each. One is spread over all shards, and the other has a hash
tag. Clients list all or part of a shelf in a transaction, and then insert, overwrite, delete or
rename a key. Others take snapshots, write keys without a transaction, let them expire, or delete a
prefix. Occasionally a client crashes during an operation and a new one replaces it.

Every transaction that writes also stores a receipt outside the shelves. At the end, the receipts
tell which ones committed, and `range_history.py` checks that one order explains all listings (X10).
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from shardkv.client.txn.optimistic import Transaction
from shardkv.common.limits import TRANSACTION_OPERATIONS_MAX
from shardkv.common.transactions import Range, Version
from shardkv.common.types import Put
from shardkv.errors import CheckFailed, OutcomeUnknown, Unavailable
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.observer import InvariantBroken
from simulator.range_history import Change, Listing, RangeStep, Removal, find_range_anomaly
from simulator.range_model import KeyRange
from simulator.transfers import BankClients

RANGES: Final = "ranges"
CLIENTS: Final = 4
SHELVES: Final = {b"shelf/": 3, b"{tagged} shelf/": 1}
"""The prefix of each shelf, and how often it is used."""
SHELF_KEYS: Final = 5
"""The number of keys at which transactions stop inserting."""
KINDS: Final = {
    "book": 12, "rename": 8, "page": 16, "look": 12, "snapshot": 8, "check": 4, "large": 1,
    "put": 6, "put with a TTL": 6, "delete": 4, "delete prefix": 4,
}  # fmt: skip
"""The relative frequency of each operation."""
TIMEOUT_SECONDS: Final = 3.0
CRASH_RATE: Final = 0.03
_BLIND: Final = ("put", "put with a TTL", "delete")


@dataclass(slots=True)
class _Call:
    """One operation. `actions` are those of its last attempt."""

    name: str
    kind: str
    shelf: bytes
    rng: Random
    began: float
    ended: float = inf
    happened: bool | None = None
    actions: list[Listing | Change] = field(default_factory=list)

    @property
    def receipt(self) -> bytes:
        return _receipts_of(self.shelf) + self.name.encode()

    @property
    def changes(self) -> list[Change]:
        return [action for action in self.actions if isinstance(action, Change)]

    def position(self) -> bytes:
        """Return the prefix of a random tenth of the shelf."""
        return b"%s%d" % (self.shelf, self.rng.randrange(10))

    def new_key(self) -> bytes:
        return b"%s by %s" % (self.position(), self.name.encode())

    def write(self, key: bytes, *, has_ttl: bool = False) -> bytes:
        """Record a put of the key, and return its value."""
        self.actions.append(Change(key, self.name.encode(), has_ttl))
        return self.name.encode()


class RangeWorkload:
    """Clients that run the range workload until they are stopped.

    Args:
        clerks: One clerk per client.
        pause_max: The maximum think time between two operations, in seconds.
        respawn: Crashes a client's process and returns the clerk of its replacement. If None,
            clients never crash.

    Attributes:
        succeeded: The number of operations of each kind that succeeded.
    """

    def __init__(
        self,
        clerks: Sequence[AsyncStore],
        rng: Random,
        *,
        pause_max: float = 0.1,
        respawn: Callable[[int], AsyncStore] | None = None,
    ) -> None:
        self._clerks = list(clerks)
        self._rngs = [Random(f"{rng.random()}/{client}") for client in range(len(clerks))]
        self._pause_max, self._respawn = pause_max, respawn
        self._now = asyncio.get_running_loop().time
        self._stopping = False
        self._calls: list[_Call] = []
        self._removals: list[Removal] = []
        self._seen = {shelf: [shelf + b"0"] for shelf in SHELVES}  # Targets for blind writes.
        self.succeeded: Counter[str] = Counter()

    async def run(self) -> None:
        await asyncio.gather(*[self._run_client(client) for client in range(len(self._clerks))])

    def stop(self) -> None:
        self._stopping = True

    async def _run_client(self, client: int) -> None:
        rng, made = self._rngs[client], 0
        while not self._stopping:
            made += 1
            kind = rng.choices(list(KINDS), list(KINDS.values()))[0]
            shelf = rng.choices(list(SHELVES), list(SHELVES.values()))[0]
            call = _Call(f"{client}.{made}", kind, shelf, Random(rng.random()), self._now())
            request = asyncio.ensure_future(self._run_call(self._clerks[client], call))
            if self._respawn is not None and rng.random() < CRASH_RATE:
                await asyncio.sleep(rng.uniform(0, 0.05))
                self._clerks[client] = self._respawn(client)
            await request
            await asyncio.sleep(rng.uniform(0, self._pause_max))

    async def _run_call(self, clerk: AsyncStore, call: _Call) -> None:
        self._calls.append(call)
        try:
            await self._send(clerk, call)
        except OutcomeUnknown:
            return
        except CheckFailed, Unavailable:
            call.happened = False
        else:
            call.happened, call.ended = True, self._now()
            self.succeeded[call.kind] += 1

    async def _send(self, clerk: AsyncStore, call: _Call) -> None:
        seconds, key = TIMEOUT_SECONDS, call.rng.choice(self._seen[call.shelf])
        match call.kind:
            case "snapshot":
                await self._snapshot(clerk, call, seconds)
            case "check" | "large":
                await self._check_and_insert(clerk, call)
            case "put":
                await clerk.put(key, call.write(key), timeout=seconds)
            case "put with a TTL":  # A new key, so that its expiry removes no other value.
                key, ttl = call.new_key(), call.rng.choice((0.1, 0.3, 1.0))
                await clerk.put(key, call.write(key, has_ttl=True), ttl=ttl, timeout=seconds)
            case "delete":
                call.actions.append(Change(key, None))
                await clerk.delete(key, timeout=seconds)
            case "delete prefix":
                removal = Removal(key[: len(call.shelf) + 1], call.began, inf)
                at = len(self._removals)
                self._removals.append(removal)  # Even a call that fails may have deleted keys.
                await clerk.delete_prefix(removal.prefix, timeout=seconds)
                self._removals[at] = removal._replace(ended=self._now())
            case _:
                await clerk.transact(lambda t: self._attempt(t, call), timeout=seconds)

    async def _snapshot(self, clerk: AsyncStore, call: _Call, seconds: float) -> None:
        rows = await clerk.snapshot(prefix=call.shelf, timeout=seconds)
        found = tuple([(key, row.value) for key, row in rows.items()])
        call.actions.append(Listing(KeyRange(call.shelf, b"", None), found))
        self._seen[call.shelf] = [*rows] or self._seen[call.shelf]

    async def _check_and_insert(self, clerk: AsyncStore, call: _Call) -> None:
        """List outside a transaction, and insert a key if a `Range` check confirms the listing."""
        prefix = call.position() if call.kind == "large" else call.shelf
        rows = [row async for row in clerk.list(prefix, values=True, timeout=TIMEOUT_SECONDS)]
        found = tuple([(row.key, row.value) for row in rows])
        call.actions.append(Listing(KeyRange(prefix, b"", None), found))
        # These checks push the writes into a later piece than the range that they are in.
        padding = range(TRANSACTION_OPERATIONS_MAX if call.kind == "large" else 0)
        key = b"%s by %s" % (prefix, call.name.encode())
        await clerk.txn(
            [
                Range(prefix, {row.key: row.version for row in rows}),
                *[Version(b"{tagged} absent/%d" % number, 0) for number in padding],
            ],
            [Put(key, call.write(key)), Put(call.receipt, b"")],
            timeout=TIMEOUT_SECONDS,
        )

    async def _attempt(self, t: Transaction, call: _Call) -> None:
        """Run a transaction function once."""
        rng, where = call.rng, KeyRange(call.shelf, b"", None)
        call.actions.clear()
        reverse, limit = rng.random() < 0.3, None
        if call.kind == "page":
            start, end = sorted((call.position(), call.position()))
            where = KeyRange(call.shelf, rng.choice((b"", start)), rng.choice((None, end)))
            limit = rng.choice((1, 2, 2 * SHELF_KEYS))

        async def listed() -> list[bytes]:
            prefix, start, end = where
            rows = await t.list(prefix, start=start or None, end=end, reverse=reverse, limit=limit)
            found = tuple([(row.key, row.value) for row in rows])
            call.actions.append(Listing(where, found, reverse, limit))
            return [row.key for row in rows]

        keys = await listed()
        if call.kind == "look":
            return
        if rng.random() < 0.3:
            await asyncio.sleep(rng.uniform(0, self._pause_max))
        is_full = len(keys) >= SHELF_KEYS
        if keys and (is_full or call.kind == "rename" or limit == len(keys)):
            call.actions.append(Change(old := rng.choice(keys), None))
            del t[old]
        if not is_full:
            key = call.new_key()
            t[key] = call.write(key)
        t[call.receipt] = b""
        if rng.random() < 0.2:
            await listed()  # It includes the transaction's own writes.

    async def check(self, clerk: AsyncStore, timeout: float = 10.0) -> None:
        """Check the history (X10), after the clients have stopped."""
        for shelf in SHELVES:
            call = _Call("final read", "snapshot", shelf, Random(0), self._now(), happened=True)
            await self._snapshot(clerk, call, timeout)
            call.ended = self._now()
            self._calls.append(call)
        for shelf in SHELVES:
            receipts = {row.key async for row in clerk.list(_receipts_of(shelf), timeout=timeout)}
            calls = [call for call in self._calls if call.shelf == shelf]
            if anomaly := _find_anomaly(calls, receipts, self._removals):
                raise InvariantBroken("X10", anomaly)


class SimulatedRangeClients:
    """The range workload and its client processes in a simulated cluster."""

    def __init__(self, cluster: SimCluster, chance: RngStreams) -> None:
        self._processes = BankClients(cluster, CLIENTS)
        self.workload = RangeWorkload(
            self._processes.clerks, chance.rng("ranges"), respawn=self._processes.respawn
        )

    async def run_for(self, seconds: float) -> None:
        asyncio.get_running_loop().call_later(seconds, self.workload.stop)
        await self.workload.run()
        await self._processes.close()


def _receipts_of(shelf: bytes) -> bytes:
    return b"receipt for " + shelf  # With the shelf's hash tag, if it has one.


def _find_anomaly(calls: Sequence[_Call], receipts: set[bytes], removals: Sequence[Removal]) -> str:
    """Decide which calls took effect, and check their history."""
    listings = [each for call in calls for each in call.actions if isinstance(each, Listing)]
    seen = {row for listing in listings for row in listing.rows}
    steps, removals = [], list(removals)
    for call in calls:
        took_effect = bool(call.happened)
        if call.changes and call.kind not in _BLIND:
            took_effect = call.receipt in receipts
            if call.happened not in (None, took_effect):
                return f"{call} {'left a' if took_effect else 'left no'} receipt"
        elif call.changes and call.happened is None:
            ((key, value, _),) = call.changes
            took_effect = (key, value) in seen  # A put that nobody saw explains no listing.
            if value is None:
                removals.append(Removal(key, call.began, inf))
        if took_effect and call.actions:
            steps.append(RangeStep(call.name, call.began, call.ended, tuple(call.actions)))
    return find_range_anomaly(steps, removals)
