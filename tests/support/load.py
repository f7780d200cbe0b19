"""Runs concurrent clients against a real cluster and records each response and its timing."""

import asyncio
from contextlib import AsyncExitStack, suppress
from random import Random
from typing import Self

from shardkv import aio
from shardkv.errors import OutcomeUnknown, Unavailable, VersionMismatch
from shardkv.store.async_store import AsyncStore
from tests.support.history_checker import Operation, check_history

DENSE_OPERATIONS = 20_000
DENSE_OPERATIONS_MIN = 5_000
DENSE_SECONDS = 45.0


class Load:
    """Clients that append to lists and put, read and delete registers until they are stopped.

    Each client has one operation in flight. One uses a short timeout, so that some operations
    have an unknown outcome.

    Args:
        endpoints: The cluster's client addresses.
        pause: The maximum seconds between a client's operations. By default, the clients send about
            300 per second in total, which leaves some of two cores for the nodes and other tests.
    """

    def __init__(
        self,
        endpoints: list[str],
        *,
        seed: int = 1,
        clients: int = 6,
        lists: int = 4,
        registers: int = 8,
        pause: float = 0.03,
        timeout: float = 15.0,
        impatience: float = 0.25,
    ) -> None:
        self.history: list[Operation] = []
        self._endpoints = endpoints
        self._seed, self._clients, self._pause = seed, clients, pause
        self._timeout, self._impatience = timeout, impatience
        self._lists = [b"list %d" % number for number in range(lists)]
        self._registers = [b"register %d" % number for number in range(registers)]
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self._stopping = False
        self._begun: set[bytes] = set()
        self._acknowledged = asyncio.Condition()
        self.acknowledged = 0

    async def __aenter__(self) -> Self:
        clerks = [
            await self._stack.enter_async_context(aio.connect(self._endpoints))
            for _ in range(self._clients)
        ]
        self._tasks = [
            asyncio.create_task(self._client(number, clerk)) for number, clerk in enumerate(clerks)
        ]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._stack.aclose()

    async def wait_for_operations(self, operations: int, seconds: float = 20) -> None:
        """Wait until this many more operations are acknowledged, to ensure real load."""
        goal = self.acknowledged + operations
        async with asyncio.timeout(seconds), self._acknowledged:
            while self.acknowledged < goal:
                for task in self._tasks:
                    if task.done():
                        task.result()
                await self._acknowledged.wait()

    async def fill_history(self) -> int:
        """Continue until the history has `DENSE_OPERATIONS`, or for `DENSE_SECONDS` at most.

        Return the number of operations. It is at least `DENSE_OPERATIONS_MIN`, because a shorter
        history says little about C1, C3 and C8.
        """
        missing = DENSE_OPERATIONS - len(self.history)
        if missing > 0:
            with suppress(TimeoutError):
                await self.wait_for_operations(missing, DENSE_SECONDS)
        assert len(self.history) >= DENSE_OPERATIONS_MIN
        return len(self.history)

    async def finish(self) -> None:
        """Let each client finish its operation, read every key once more, and check the history."""
        self._stopping = True
        await asyncio.gather(*self._tasks)
        async with aio.connect(self._endpoints) as clerk:
            for key in self._lists + self._registers:
                final = self._begin(-1, "get", key)
                await self._do(final, clerk, self._timeout)
                assert final.outcome == "ok", final
        check_history(self.history)

    def longest_gap(self, since: float, until: float) -> float:
        """Return the longest time between two responses from the store."""
        answered = (o.ret for o in self.history if o.outcome in ("ok", "refused"))
        answers = [since, *sorted(ret for ret in answered if since < ret <= until)]
        return max(b - a for a, b in zip(answers, [*answers[1:], until], strict=True))

    async def _client(self, number: int, clerk: AsyncStore) -> None:
        rng = Random(f"{self._seed}/{number}")
        versions: dict[bytes, int] = {}
        impatient = number == 0
        written = 0
        while not self._stopping:
            draw = rng.random()
            if draw < 0.45:
                key = rng.choice(self._lists)
                kind = "append" if rng.random() < 0.7 else "get"
            else:
                key = rng.choice(self._registers)
                kind = rng.choice(["put", "put", "get", "get", "get", "cas", "delete"])
                # A new key starts above every version deleted in its shard, but the checker needs
                # list versions to start at 1. Nothing is therefore deleted until all lists exist.
                if kind == "delete" and len(self._begun) < len(self._lists):
                    kind = "get"
            operation = self._begin(number, kind, key)
            if kind in ("put", "cas", "append"):
                written += 1
                operation.value = b"%d.%d" % (number, written)
            if kind == "append":
                operation.value = operation.value + b";"  # type: ignore[operator]
            operation.expected = versions.get(key, 0)
            await self._do(operation, clerk, self._impatience if impatient else self._timeout)
            if operation.outcome != "unknown":
                versions[key] = operation.version
            await asyncio.sleep(rng.uniform(0, self._pause))

    def _begin(self, client: int, kind: str, key: bytes) -> Operation:
        now = asyncio.get_running_loop().time()
        operation = Operation(client, kind, key, None, now)
        self.history.append(operation)
        return operation

    async def _do(self, operation: Operation, clerk: AsyncStore, timeout: float) -> None:
        key, value = operation.key, operation.value or b""
        operation.call = asyncio.get_running_loop().time()
        try:
            match operation.kind:
                case "get":
                    row = await clerk.get_row(key, timeout=timeout)
                    operation.result, operation.version = row
                case "put":
                    operation.version = await clerk.put(key, value, timeout=timeout)
                case "append":
                    operation.version = await clerk.append(key, value, timeout=timeout)
                    self._begun.add(key)
                case "delete":
                    await clerk.delete(key, timeout=timeout)
                case "cas":
                    operation.version = await clerk.put(
                        key, value, if_version=operation.expected, timeout=timeout
                    )
        except OutcomeUnknown:
            return  # the operation has no end time
        except VersionMismatch as mismatch:
            operation.outcome, operation.version = "refused", mismatch.version
        except Unavailable:
            operation.outcome = "failed"
        else:
            operation.outcome = "ok"
        operation.ret = asyncio.get_running_loop().time()
        if operation.outcome != "failed":
            async with self._acknowledged:
                self.acknowledged += 1
                self._acknowledged.notify_all()
