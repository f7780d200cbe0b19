"""Test drivers shared by the key/value labs: concurrent clients under faults, and their checks.

`many_strings` and `many_versioned` are the official GenericTest of each edition. The official
clients send requests as fast as their shared machine allows, about 100 to 300 operations per second
in total regardless of their number. In virtual time, a request costs a few milliseconds and nothing
else limits the rate, so these clients add think time between calls.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

from labs.harness.clerks import RecordedStringsClerk, RecordedVersionedClerk
from labs.harness.edition import LabFailure
from labs.harness.kv_cluster import ELECTION_SECONDS, KvCluster
from labs.kv import Err

ITERATIONS: Final = 3
STRINGS_SECONDS: Final = 5.0
VERSIONED_SECONDS: Final = 1.0
PARTITIONS_SECONDS: Final = 2.0
"""Extra client running time in tests with partitions.

Partitions start after 1 s, when the official 2025 clients have already been told to stop, so only
stuck ones see any. These clients keep running for this long.
"""
STRINGS_WORK_SECONDS_MAX: Final = 0.08
VERSIONED_WORK_SECONDS_MAX: Final = 0.05
"""The maximum think time between calls. It scales up with more than `CLIENTS_ALIKE` clients."""
CLIENTS_ALIKE: Final = 5
RANDOM_KEYS: Final = 100
SPEED_CALLS: Final = 1000
CALL_SECONDS_MAX: Final = 0.1 / 3
"""The speed test requires three calls per heartbeat interval."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultOptions:
    """The number of clients, the faults to inject, and how the clients choose keys."""

    clients: int
    crash: bool = False
    partitions: bool = False
    random_keys: bool = False


class Clients:
    """Concurrent clients that check for a stop signal between calls."""

    def __init__(self, count: int, work_seconds_max: float = VERSIONED_WORK_SECONDS_MAX) -> None:
        self.stopped = False
        self._work_seconds_max = work_seconds_max * max(1.0, count / CLIENTS_ALIKE)

    async def run[T](self, bodies: Sequence[Awaitable[T]], seconds: float) -> list[T]:
        """Run the clients for `seconds`, then wait for each to finish its last call."""
        running = asyncio.gather(*bodies)
        await asyncio.sleep(seconds)
        self.stopped = True
        return await running

    async def work(self, rng: Random) -> None:
        """Sleep for a random think time between two calls."""
        await asyncio.sleep(rng.uniform(0, self._work_seconds_max))


class Partitioner:
    """Randomly repartitions the servers into two sides about once per second, until stopped."""

    def __init__(self, cluster: KvCluster) -> None:
        self._cluster = cluster
        self._running = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        group, rng = self._cluster.group, self._cluster.rng
        await asyncio.sleep(1.0)
        while True:
            sides: tuple[list[int], list[int]] = ([], [])
            for i in range(group.count):
                sides[rng.randrange(2)].append(i)
            group.partition(*sides)
            await asyncio.sleep(ELECTION_SECONDS + rng.randrange(200) / 1000)

    async def stop(self) -> None:
        """Restore all links and give the servers 1 s to elect a leader."""
        self._running.cancel()
        await asyncio.gather(self._running, return_exceptions=True)
        self._cluster.group.connect_all()
        await asyncio.sleep(ELECTION_SECONDS)


async def _under[T](cluster: KvCluster, partitions: bool, clients: Awaitable[T]) -> T:
    """Run the clients to completion, optionally under partitions."""
    partitioner = Partitioner(cluster) if partitions else None
    results = await clients
    if partitioner is not None:
        await partitioner.stop()
    return results


async def restart_all(cluster: KvCluster) -> None:
    cluster.group.shutdown_all()
    await asyncio.sleep(ELECTION_SECONDS)
    await cluster.group.start_all()


# 2024: strings


def element(client: int, number: int) -> str:
    return f"x {client} {number} y"


def check_elements(client: int, value: str, count: int) -> None:
    """Check that a client's elements 0 to `count - 1` each appear exactly once, in order."""
    last = -1
    for number in range(count):
        wanted = element(client, number)
        at = value.find(wanted)
        if at < 0:
            raise LabFailure(f"client {client}: element {wanted!r} is missing from {value!r:.200}")
        if value.rfind(wanted) != at:
            raise LabFailure(f"client {client}: {wanted!r} appears twice")
        if at <= last:
            raise LabFailure(f"client {client}: {wanted!r} is out of order")
        last = at


class StringsClient:
    """One client of the 2024 test, which counts the elements that it has written.

    Args:
        keys: The number of random keys, or 0 if the client has its own key and knows its value.
        old_values: Whether Append returns the previous value.
    """

    def __init__(
        self, number: int, clerk: RecordedStringsClerk, rng: Random, *, keys: int, old_values: bool
    ) -> None:
        self.elements = 0
        self._number, self._clerk, self._rng = number, clerk, rng
        self._keys, self._old_values = keys, old_values
        self._last = ""

    async def run(self, clients: Clients) -> int:
        """Send requests until stopped, and return the number of elements written."""
        if not self._keys:
            await self._clerk.put(str(self._number), "")
        while not clients.stopped:
            await (self._on_random_key() if self._keys else self._on_own_key(str(self._number)))
            await clients.work(self._rng)
        return self.elements

    async def _on_own_key(self, key: str) -> None:
        if self._rng.random() < 0.5:
            added = element(self._number, self.elements)
            before = await self._clerk.append(key, added)
            if self._old_values and before != self._last:
                raise LabFailure(
                    f"Append returned the old value {before!r:.60}, expected {self._last!r:.60}"
                )
            self._last += added
            self.elements += 1
        else:
            await self._clerk.check_get(key, self._last)

    async def _on_random_key(self) -> None:
        rng = self._rng
        key, written = str(rng.randrange(self._keys)), element(self._number, self.elements)
        if rng.random() < 0.5:
            await self._clerk.append(key, written)
            self.elements += 1
        elif rng.random() < 0.1:
            await self._clerk.put(key, written)
            self.elements += 1
        else:
            await self._clerk.get(key)


async def many_strings(cluster: KvCluster, plan: FaultOptions) -> None:
    """Run the 2024 GenericTest."""
    checker = cluster.strings()
    for _ in range(ITERATIONS):
        clients = Clients(plan.clients, STRINGS_WORK_SECONDS_MAX)
        clerks = [cluster.strings() for _ in range(plan.clients)]
        bodies = [
            StringsClient(
                number,
                clerk,
                Random(cluster.rng.random()),
                keys=plan.clients if plan.random_keys else 0,
                old_values=False,
            ).run(clients)
            for number, clerk in enumerate(clerks)
        ]
        running = asyncio.gather(*bodies)
        partitioner = Partitioner(cluster) if plan.partitions else None
        await asyncio.sleep(STRINGS_SECONDS)
        clients.stopped = True
        # The clients' last calls are in flight while the network heals and while all servers are
        # down. A call that was cut off must complete after healing, and a call that started before
        # the restart must be applied only once.
        if partitioner is not None:
            await partitioner.stop()
        if plan.crash:
            await restart_all(cluster)
        written = await running
        for clerk in clerks:
            await cluster.delete(clerk)
        for number, count in enumerate(written):
            value = await checker.get(str(number))
            if not plan.random_keys:
                check_elements(number, value, count)
        cluster.check_sizes()


async def strings_speed(cluster: KvCluster) -> None:
    """Run the 2024 GenericTestSpeed: sequential appends, at least three per heartbeat interval."""
    clerk = cluster.strings()
    await clerk.get("x")  # wait for a leader
    async with _in_time("appends"):
        for number in range(SPEED_CALLS):
            await clerk.append("x", element(0, number))
    value = await clerk.get("x")
    if value != "".join(element(0, number) for number in range(SPEED_CALLS)):
        raise LabFailure("the appended values are missing, duplicated or out of order")


async def strings_one_partition(cluster: KvCluster) -> None:
    """Check that calls to a minority partition complete only after it heals."""
    clerk = cluster.strings()
    await clerk.put("1", "13")

    leader = cluster.group.leader()
    if leader is None:
        raise LabFailure("no leader immediately after a successful Put")
    p1, p2 = cluster.group.make_partition(leader)
    cluster.group.partition(p1, p2)
    ckp1, ckp2a, ckp2b = cluster.strings(p1), cluster.strings(p2), cluster.strings(p2)
    await ckp1.put("1", "14")
    await ckp1.check_get("1", "14")

    putting = asyncio.ensure_future(ckp2a.put("1", "15"))
    getting = asyncio.ensure_future(ckp2b.get("1"))
    await asyncio.sleep(1.0)
    if putting.done() or getting.done():
        raise LabFailure("a Put or Get completed in the minority partition")
    await ckp1.check_get("1", "14")
    await ckp1.put("1", "16")
    await ckp1.check_get("1", "16")

    cluster.group.connect_all()
    cluster.connect_clerk(ckp2a)
    cluster.connect_clerk(ckp2b)
    await asyncio.sleep(ELECTION_SECONDS)
    async with asyncio.timeout(3.0):
        await putting
    async with asyncio.timeout(3.0):
        read = await getting
    if read not in ("15", "16"):
        raise LabFailure(f"the Get sent to the minority partition returned {read!r}")
    await clerk.check_get("1", "15")


class _in_time:
    """Checks that `SPEED_CALLS` calls take at most `CALL_SECONDS_MAX` each, on average."""

    def __init__(self, what: str) -> None:
        self._what, self._loop = what, asyncio.get_running_loop()

    async def __aenter__(self) -> None:
        self._began = self._loop.time()

    async def __aexit__(self, kind: object, *_: object) -> None:
        took, most = self._loop.time() - self._began, SPEED_CALLS * CALL_SECONDS_MAX
        if kind is None and took > most:
            raise LabFailure(
                f"{SPEED_CALLS} {self._what} took {took:.1f} s; the limit is {most:.1f} s"
            )


# 2025: versions


class PutCounts(NamedTuple):
    """The number of a client's puts that returned OK and ErrMaybe."""

    ok: int = 0
    maybe: int = 0

    def plus(self, other: "PutCounts") -> "PutCounts":
        return PutCounts(self.ok + other.ok, self.maybe + other.maybe)


async def one_put(
    client: int,
    clerk: RecordedVersionedClerk,
    key: str,
    version: int,
    work: Callable[[], Awaitable[None]],
) -> tuple[int, bool]:
    """Put until the result is OK or ErrMaybe. Return the current version and whether it was OK."""
    while True:
        err = await clerk.put(key, json.dumps({"Id": client, "V": version}), version)
        if err not in (Err.OK, Err.VERSION, Err.MAYBE):
            raise LabFailure(f"Put({key!r}, v{version}) failed with {err.value}")
        found = await clerk.get(key)
        if found.err is not Err.OK:
            raise LabFailure(f"Get({key!r}) after a Put failed with {found.err.value}")
        value: dict[str, Any] = json.loads(found.value)
        ours = value["Id"] == client and value["V"] == version
        if err is Err.OK and found.version == version + 1 and not ours:
            raise LabFailure(
                f"client {client}'s Put at version {version} returned OK, but the value is {value}"
            )
        version = found.version
        if err in (Err.OK, Err.MAYBE):
            return version, err is Err.OK
        await work()


async def one_client_put(
    client: int, clerk: RecordedVersionedClerk, keys: Sequence[str], rng: Random, clients: Clients
) -> PutCounts:
    """Put to the only key, or to random keys, until the clients are stopped."""
    versions = dict.fromkeys(keys, 0)
    puts = PutCounts()
    work = partial(clients.work, rng)
    while not clients.stopped:
        key = keys[0] if len(keys) == 1 else keys[rng.randrange(len(keys))]
        versions[key], ok = await one_put(client, clerk, key, versions[key], work)
        puts = puts.plus(PutCounts(ok=1) if ok else PutCounts(maybe=1))
        await work()
    return puts


async def spawn_putters(
    make_clerk: Callable[[], RecordedVersionedClerk],
    delete: Callable[[RecordedVersionedClerk], Awaitable[None]],
    count: int,
    keys: Sequence[str],
    rng: Random,
    seconds: float,
) -> PutCounts:
    """Run `count` new clerks for `seconds`, like SpawnClientsAndWait with OneClientPut."""
    clients = Clients(count, VERSIONED_WORK_SECONDS_MAX)
    clerks = [make_clerk() for _ in range(count)]
    bodies = [
        one_client_put(number, clerk, keys, Random(rng.random()), clients)
        for number, clerk in enumerate(clerks)
    ]
    total = PutCounts()
    for puts in await clients.run(bodies, seconds):
        total = total.plus(puts)
    for clerk in clerks:
        await delete(clerk)
    return total


async def check_puts(
    clerk: RecordedVersionedClerk, key: str, puts: PutCounts, *, reliable: bool
) -> None:
    """Check that the key's version matches the number of puts, like CheckPutConcurrent."""
    found = await clerk.get(key)
    if reliable and found.version != puts.ok:
        raise LabFailure(f"{puts.ok} Puts returned OK, but {key!r} is at version {found.version}")
    if not puts.ok <= found.version <= puts.ok + puts.maybe:
        raise LabFailure(f"clients counted {puts}, but {key!r} is at version {found.version}")


async def many_versioned(cluster: KvCluster, plan: FaultOptions) -> None:
    """Run the 2025 GenericTest."""
    keys = [f"k{number}" for number in range(RANDOM_KEYS)] if plan.random_keys else ["k"]
    checker = cluster.versioned()
    total = PutCounts()
    reliable = cluster.network.reliable and not plan.crash and not plan.partitions
    for _ in range(ITERATIONS):
        asking = spawn_putters(
            cluster.versioned,
            cluster.delete,
            plan.clients,
            keys,
            cluster.rng,
            VERSIONED_SECONDS + (PARTITIONS_SECONDS if plan.partitions else 0.0),
        )
        total = total.plus(await _under(cluster, plan.partitions, asking))
        if not plan.random_keys:
            await check_puts(checker, "k", total, reliable=reliable)
        cluster.check_linearizable()
        if plan.crash:
            await restart_all(cluster)
        cluster.check_sizes()


async def versioned_speed(cluster: KvCluster) -> None:
    """Run the 2025 GenericTestSpeed: sequential puts, each of which must return OK."""
    clerk = cluster.versioned()
    await clerk.get("x")  # wait for a leader
    async with _in_time("puts"):
        for number in range(SPEED_CALLS):
            if (err := await clerk.put("k", str(number), number)) is not Err.OK:
                raise LabFailure(f"Put {number} failed with {err.value}")
    await clerk.check_get("k", str(SPEED_CALLS - 1), SPEED_CALLS)


async def versioned_one_partition(cluster: KvCluster) -> None:
    """Run the test of `strings_one_partition`, also checking the version after each step."""
    clerk = cluster.versioned()
    ver0 = await clerk.put_at_least_once("1", "13", 0)

    leader = cluster.group.leader()
    if leader is None:
        raise LabFailure("no leader immediately after a successful Put")
    p1, p2 = cluster.group.make_partition(leader)
    cluster.group.partition(p1, p2)
    ckp1, ckp2a, ckp2b = cluster.versioned(p1), cluster.versioned(p2), cluster.versioned(p2)
    ver1 = await ckp1.put_at_least_once("1", "14", ver0)
    await ckp1.check_get("1", "14", ver1)

    putting = asyncio.ensure_future(ckp2a.put_at_least_once("1", "15", ver1))
    getting = asyncio.ensure_future(ckp2b.get("1"))
    await asyncio.sleep(1.0)
    if putting.done() or getting.done():
        raise LabFailure("a Put or Get completed in the minority partition")
    await ckp1.check_get("1", "14", ver1)
    ver2 = await ckp1.put_at_least_once("1", "16", ver1)
    await ckp1.check_get("1", "16", ver2)

    cluster.group.connect_all()
    cluster.connect_clerk(ckp2a)
    cluster.connect_clerk(ckp2b)
    await asyncio.sleep(ELECTION_SECONDS)
    async with asyncio.timeout(3.0):
        ver15 = await putting
    async with asyncio.timeout(3.0):
        read = await getting
    # the version is not checked, since the put may have been applied twice
    if read.value not in ("15", "16"):
        raise LabFailure(f"the Get sent to the minority partition returned {read}")
    await clerk.check_get("1", "15", ver15)
