"""The requests of a spike, with a record of their outcomes for the safety checkers.

Every try is a request of its own, with a unique name. A put writes its name, padded to the load's
value size, and a transaction appends its name to two lists. The history omits the padding.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable
from itertools import count
from math import inf
from random import Random
from typing import Final

from shardctrler.types import ShardConfig
from shardkv.common.types import Append
from shardkv.errors import OutcomeUnknown, Overloaded, Unavailable
from shardkv.store.async_store import AsyncStore
from simulator.history import History, Kind, Operation
from simulator.linearizability import check_register
from simulator.observer import InvariantBroken
from simulator.outcome import reported_as_c1
from simulator.serializability import Step, find_anomaly
from simulator.spikes.loads import Load
from simulator.store_invariants import StoreInvariants

PREFILLED_REGISTERS: Final = 300
LISTS: Final = tuple(b"list %d" % number for number in range(2000))
"""There are so many that the CPU limits the transactions, and their conflicts do not."""
FINAL_READ_SECONDS: Final = 60.0


class Requests:
    """Sends single tries. Each method that sends one returns whether it succeeded."""

    def __init__(self, load: Load, rng: Random) -> None:
        self.errors: Counter[str] = Counter()
        self._load = load
        self._rng = rng
        self._registers = tuple(b"register %d" % number for number in range(load.registers))
        self._now = asyncio.get_running_loop().time
        self._numbers = count(1)
        self._history = History()
        self._steps: list[Step] = []
        self._rejected: set[bytes] = set()  # the values of the writes that definitely failed
        self._lists_by_group: list[list[bytes]] = []
        self._latest_lists = LISTS[:2]

    async def prepare(self, clerk: AsyncStore, config: ShardConfig) -> None:
        """Find the group of each list, and give the first registers a value."""
        owners = [config.shards[shard] for shard in await clerk.shards_of(LISTS)]
        self._lists_by_group = [
            [key for key, owner in zip(LISTS, owners, strict=True) if owner == gid]
            for gid in sorted(set(owners))
        ]
        keys = self._registers[:PREFILLED_REGISTERS]
        await asyncio.gather(*[self._put(clerk, key, FINAL_READ_SECONDS) for key in keys])

    async def send_busy(self, clerk: AsyncStore, timeout: float) -> bool:
        """Send the load's kind of request."""
        load = self._load
        if load.request == "transaction":
            return await self._transact(clerk, timeout)
        key = self._rng.choice(self._registers)
        if load.request == "get":
            return await self._get(clerk, key, timeout)
        return await self._put(clerk, key, timeout, load.value_bytes, load.ttl)

    async def send_light(self, clerk: AsyncStore, timeout: float) -> bool:
        """Read or write one of the registers that the busy clients use."""
        key = self._rng.choice(self._registers)
        if self._rng.random() < 0.5:
            return await self._get(clerk, key, timeout)
        return await self._put(clerk, key, timeout)

    async def send_snapshot(self, clerk: AsyncStore, timeout: float) -> bool:
        """Read both lists of the latest transaction, which is probably still in flight."""

        async def send() -> None:
            began = self._now()
            rows = await clerk.snapshot(self._latest_lists, timeout=timeout)
            read = tuple((key, len((row.value or b"").split())) for key, row in rows.items())
            self._steps.append(Step(str(next(self._numbers)), began, self._now(), read=read))

        return bool(await self._outcome(send()))

    async def _put(
        self, clerk: AsyncStore, key: bytes, timeout: float, size: int = 0, ttl: float | None = None
    ) -> bool:
        name = b"%d" % next(self._numbers)
        operation = self._history.begin(0, Kind.PUT, key, name, self._now())

        async def send() -> None:
            operation.version = await clerk.put(key, name.ljust(size), ttl=ttl, timeout=timeout)

        await self._record(operation, send())
        if operation.happened is False:
            self._rejected.add(name)
        return bool(operation.happened)

    async def _get(self, clerk: AsyncStore, key: bytes, timeout: float) -> bool:
        operation = self._history.begin(0, Kind.GET, key, None, self._now())

        async def send() -> None:
            value, operation.version = await clerk.get_row(key, timeout=timeout)
            operation.value = None if value is None else value.rstrip()

        await self._record(operation, send())
        return bool(operation.happened)

    async def _transact(self, clerk: AsyncStore, timeout: float) -> bool:
        name, began = b"%d" % next(self._numbers), self._now()
        if len(self._lists_by_group) == 1:
            keys = tuple(self._rng.sample(LISTS, 2))
        else:
            keys = tuple(map(self._rng.choice, self._rng.sample(self._lists_by_group, 2)))
        self._latest_lists = keys
        writes = [Append(key, name + b" ") for key in keys]
        happened = await self._outcome(clerk.txn([], writes, timeout=timeout))
        if happened is False:
            self._rejected.add(name)
        else:
            self._steps.append(Step(name.decode(), began, self._now() if happened else inf, keys))
        return bool(happened)

    async def _record(self, operation: Operation, request: Awaitable[object]) -> None:
        operation.happened = await self._outcome(request)
        if operation.happened is not None:
            operation.ended = self._now()

    async def _outcome(self, request: Awaitable[object]) -> bool | None:
        """Return whether a request took effect, or None if its client cannot know."""
        try:
            await request
        except (OutcomeUnknown, Overloaded, Unavailable) as error:
            self.errors[type(error).__name__] += 1
            return None if isinstance(error, OutcomeUnknown) else False
        return True

    async def check(self, clerk: AsyncStore, oracle: StoreInvariants) -> None:
        """Read every key and check the history, after all requests have ended.

        Raises:
            InvariantBroken: C1, C4, L2 or X8 was violated.
        """
        reads = [self._get(clerk, key, FINAL_READ_SECONDS) for key in self._registers]
        if not all(await asyncio.gather(*reads)):
            raise InvariantBroken("L2", "the cluster does not respond after the spike")
        values = await clerk.get_many(LISTS if self._steps else (), timeout=FINAL_READ_SECONDS)
        self._check_effects(oracle)
        with reported_as_c1():
            for operations in self._history.by_key().values():
                check_register(operations)
        lists = {key: (value or b"").decode().split() for key, value in values.items()}
        if anomaly := find_anomaly(self._steps, lists):
            raise InvariantBroken("X8", anomaly)

    def _check_effects(self, oracle: StoreInvariants) -> None:
        """Check C4 against every state of every key, including those that no client read."""
        applied = {
            name
            for key in self._registers + LISTS
            for state in oracle.states(key)
            for name in (state.value or b"").split()
        }
        if wrong := sorted(applied & self._rejected):
            raise InvariantBroken(
                "C4", f"{len(wrong)} writes were reported as failed but took effect: {wrong[:5]}"
            )
        for operation in self._history.operations:
            if operation.is_write and operation.happened and operation.value not in applied:
                raise InvariantBroken(
                    "C4", f"the write was acknowledged but did not take effect: {operation}"
                )
