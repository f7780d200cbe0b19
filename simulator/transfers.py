"""Bank workload: clients transfer money in transactions and read several accounts at once.

Each account has a balance and a list. A transfer checks the balance, moves an amount, and appends
its name to both lists, all in one transaction. Other operations append to several lists atomically,
append to one list with a plain write, or read lists. Accounts may be in any shard of any group. At
the end, `check` checks the total balance and the order recorded in the lists
(`serializability.py`).

Occasionally a client crashes during an operation and a new one replaces it.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from random import Random
from typing import Final

from shardkv.common.transactions import Add, AtLeast, Version
from shardkv.common.types import Append
from shardkv.errors import CheckFailed, NotOneShard, OutcomeUnknown, Unavailable, ValueTooLong
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.elle import RecordedTransaction
from simulator.observer import InvariantBroken
from simulator.serializability import Step
from simulator.serializability import find_anomaly as judge_order

OPENING_BALANCE: Final = 100
TIMEOUT_SECONDS: Final = 3.0
DEFINITE_FAILURES: Final = (CheckFailed, NotOneShard, Unavailable, ValueTooLong)
FINAL_READER: Final = -1
"""The client number for the final reads of all lists."""
KINDS: Final = {"transfer": 9, "several": 3, "snapshot": 3, "alone": 3, "look": 2}
"""The relative frequency of each operation."""
CRASH_RATE: Final = 0.01
"""The fraction of operations during which the client crashes, if crashes are enabled."""
Read = Mapping[bytes, bytes]
"""The contents of several lists at one instant."""
DeadlineCheck = Callable[[float, object], AbstractContextManager[None]]


class BankWorkload:
    """Clients that run the bank workload until they are stopped.

    Args:
        clerks: One clerk per client.
        accounts: The number of accounts.
        pause_max: The maximum think time between two operations, in seconds.
        respawn: Crashes a client's process and returns the clerk of its replacement. If None,
            clients never crash.
        in_time: Checks that an operation completes by a deadline, plus an election timeout.
    """

    def __init__(
        self,
        clerks: Sequence[AsyncStore],
        rng: Random,
        accounts: int = 8,
        *,
        pause_max: float = 0.1,
        respawn: Callable[[int], AsyncStore] | None = None,
        in_time: DeadlineCheck = lambda deadline, asked: nullcontext(),
    ) -> None:
        self._clerks = list(clerks)
        self._rngs = [Random(f"{rng.random()}/{client}") for client in range(len(clerks))]
        self._pause_max, self._respawn, self._check_deadline = pause_max, respawn, in_time
        self._stopping = False
        self.accounts = [b"account %d" % number for number in range(accounts)]
        self.steps: list[Step] = []
        self.transactions: list[RecordedTransaction] = []
        """All transactions, including failed ones, for external checkers."""
        self.refused: dict[str, int] = {}

    async def open_accounts(self) -> None:
        for account in self.accounts:
            await self._clerks[0].put(account, b"%d" % OPENING_BALANCE)

    async def run(self) -> None:
        await asyncio.gather(*[self._run_client(client) for client in range(len(self._clerks))])

    def stop(self) -> None:
        self._stopping = True

    async def _run_client(self, client: int) -> None:
        rng, made = self._rngs[client], 0
        while not self._stopping:
            made += 1
            kind = rng.choices(list(KINDS), list(KINDS.values()))[0]
            lists = [list_of(account) for account in rng.sample(self.accounts, rng.choice((2, 3)))]
            request = self._run_operation(client, kind, f"{client}.{made}", lists, rng)
            if self._respawn is not None and rng.random() < CRASH_RATE:
                await self._crash_client(
                    client, asyncio.ensure_future(request), rng.uniform(0, 0.05)
                )
            else:
                await request
            await asyncio.sleep(rng.uniform(0, self._pause_max))

    async def _crash_client(
        self, client: int, request: "asyncio.Future[None]", seconds: float
    ) -> None:
        """Crash the client during an operation, which may still take effect."""
        assert self._respawn is not None
        await asyncio.sleep(seconds)
        self._clerks[client] = self._respawn(client)
        await request

    async def _run_operation(
        self, client: int, kind: str, name: str, lists: Sequence[bytes], rng: Random
    ) -> None:
        clerk, loop = self._clerks[client], asyncio.get_running_loop()
        began = loop.time()
        appended: tuple[bytes, ...] = ()
        read: Read = {}
        happened: bool | None = True
        element = f"{name} ".encode()
        # Some operations send several requests, each with its own timeout.
        deadline = began + (len(lists) + 1) * TIMEOUT_SECONDS
        try:
            with self._check_deadline(deadline, f"{kind} {name}"):
                match kind:
                    case "transfer":
                        appended = tuple(lists[:2])
                        await self._transfer(clerk, lists[0], lists[1], rng.randint(1, 40), element)
                    case "several":
                        appended = tuple(lists)
                        writes = [Append(key, element) for key in lists]
                        await clerk.txn([], writes, timeout=TIMEOUT_SECONDS)
                    case "snapshot" if rng.random() < 0.5:
                        rows = await clerk.snapshot(lists, timeout=TIMEOUT_SECONDS)
                        read = {key: rows[key].value or b"" for key in lists}
                    case "snapshot":
                        read = await self._validated_read(clerk, lists)
                    case "alone":
                        appended = (lists[0],)
                        await clerk.append(lists[0], element, timeout=TIMEOUT_SECONDS)
                    case _:
                        value = await clerk.get(lists[0], timeout=TIMEOUT_SECONDS)
                        read = {lists[0]: value or b""}
        except OutcomeUnknown:
            happened = None
            if appended:
                self.steps.append(Step(name, began, appended=appended))
        except DEFINITE_FAILURES as error:
            happened = False
            known = type(error).__name__
            self.refused[known] = self.refused.get(known, 0) + 1
        else:
            lengths = tuple([(key, len(value.split())) for key, value in read.items()])
            self.steps.append(Step(name, began, loop.time(), appended, lengths))
        if appended or read:
            self.transactions.append(
                RecordedTransaction(client, began, loop.time(), happened, name, appended, read)
            )

    async def _transfer(
        self, clerk: AsyncStore, source: bytes, target: bytes, amount: int, element: bytes
    ) -> None:
        payer, payee = account_of(source), account_of(target)
        done = await clerk.txn(
            [AtLeast(payer, amount)],
            [
                Append(source, element),
                Add(payer, -amount),
                Add(payee, amount),
                Append(target, element),
            ],
            timeout=TIMEOUT_SECONDS,
        )
        assert done.numbers[1] is not None and done.numbers[1] >= 0, done

    async def _validated_read(self, clerk: AsyncStore, lists: Sequence[bytes]) -> Read:
        """Read the lists one by one, then validate all their versions in one transaction."""
        rows = [await clerk.get_row(key, timeout=TIMEOUT_SECONDS) for key in lists]
        await clerk.txn(
            [Version(key, row.version) for key, row in zip(lists, rows, strict=True)],
            timeout=TIMEOUT_SECONDS,
        )
        return {key: row.value or b"" for key, row in zip(lists, rows, strict=True)}

    async def check(self, clerk: AsyncStore, timeout: float = 10.0) -> None:
        """Check the balances and strict serializability, after all writes have stopped (X8)."""
        balances = [
            int(await clerk.get(account, timeout=timeout) or b"0") for account in self.accounts
        ]
        if sum(balances) != OPENING_BALANCE * len(balances) or min(balances) < 0:
            raise InvariantBroken(
                "X8", f"the balances are negative or have the wrong total: {balances}"
            )
        loop, lists = asyncio.get_running_loop(), {}
        for account in self.accounts:
            began, key = loop.time(), list_of(account)
            value = await clerk.get(key, timeout=timeout) or b""
            self.transactions.append(
                RecordedTransaction(FINAL_READER, began, loop.time(), True, read={key: value})
            )
            lists[key] = value.decode().split()
        if anomaly := judge_order(self.steps, lists):
            raise InvariantBroken("X8", anomaly)


class BankClients:
    """The processes of the bank clients in a simulated cluster. A crashed one is replaced."""

    def __init__(self, cluster: SimCluster, clients: int) -> None:
        self._cluster = cluster
        self._made = [cluster.client() for _ in range(clients)]
        self._addresses = cluster.client_addresses[-clients:] if clients else []
        self.clerks = [clerk for clerk, _ in self._made]

    def respawn(self, client: int) -> AsyncStore:
        """Crash a client's process, start a replacement, and return its clerk."""
        self._cluster.network.crash(self._addresses[client])
        self._cluster.observer.probe("client died in a transfer")
        self._made.append(self._cluster.client())
        self._addresses[client] = self._cluster.client_addresses[-1]
        return self._made[-1][0]

    async def close(self) -> None:
        for clerk, controller in self._made:
            await clerk.close()
            await controller.close()


def list_of(account: bytes) -> bytes:
    """Return the key of an account's list, which is usually in a different shard."""
    return b"list of " + account


def account_of(its_list: bytes) -> bytes:
    return its_list.removeprefix(b"list of ")
