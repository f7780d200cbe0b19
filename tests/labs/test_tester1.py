"""Ports of the 2025 tester's two self-tests: RPC delivery and server shutdown."""

import asyncio
from collections.abc import Sequence
from random import Random

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabNetwork, LabServer
from labs.harness.clerks import ClerkEnds
from labs.harness.edition import Edition, run_lab, seed_of
from labs.harness.servers import ServerGroup
from labs.server.compaction import NEVER
from labs.server.node import Watcher

EDITION = Edition.E2025
METHOD = "Counter.Get"


class CountingServer:
    """A server that counts the calls that it handles, and records when it is killed."""

    def __init__(self) -> None:
        self.count = 0
        self.killed = False

    @property
    def server(self) -> LabServer:
        return LabServer({METHOD: self._get})

    def _get(self, body: bytes) -> bytes:
        self.count += 1
        return b"%d" % self.count

    def get_state(self) -> tuple[int, bool]:
        return 0, False

    def persist_bytes(self) -> int:
        return 0

    def snapshot_bytes(self) -> int:
        return 0

    def kill(self) -> None:
        self.killed = True


async def make_counting(
    peers: Sequence[LabEnd],
    me: int,
    drive: SimDrive,
    rng: Random,
    *,
    maxraftstate: int,
    watcher: Watcher | None,
) -> CountingServer:
    return CountingServer()


async def one_server(seed: str) -> tuple[ServerGroup[CountingServer], LabEnd]:
    """Start a group of one server, and return it with a clerk's endpoint to it."""
    chance = RngStreams(seed)
    network = LabNetwork(chance.rng("network"))
    group = ServerGroup(make_counting, 1, network, chance, maxraftstate=NEVER)
    await group.start_all()
    ends = ClerkEnds(network, 1, group.names)
    ends.connect(group.names)
    (end,) = ends.ends.values()
    return group, end


def test_basic() -> None:
    seed = seed_of("test_basic", EDITION)

    async def main() -> None:
        group, end = await one_server(seed)

        assert await end.call(METHOD, b"") == b"1"
        assert group.server(0).count == 1

    run_lab(main(), seed=seed, test=f"{__file__}::test_basic")


def test_shutdown_server() -> None:
    """A shutdown kills the service, and no call reaches that instance, even after a restart."""
    seed = seed_of("test_shutdown_server", EDITION)

    async def main() -> None:
        group, end = await one_server(seed)
        assert await end.call(METHOD, b"") == b"1"
        before = group.server(0)

        group.shutdown_all()

        assert before.killed
        assert await end.call(METHOD, b"") is None
        assert before.count == 1
        await group.start_all()
        assert await end.call(METHOD, b"") == b"1", "another life"
        assert (before.count, group.server(0).count) == (1, 1)

    run_lab(main(), seed=seed, test=f"{__file__}::test_shutdown_server")


def test_partition_is_symmetric_and_connect_all_heals_it() -> None:
    seed = seed_of("test_partition", EDITION)

    async def main() -> None:
        chance = RngStreams(seed)
        network = LabNetwork(chance.rng("network"))
        ends: dict[int, Sequence[LabEnd]] = {}

        async def make(
            peers: Sequence[LabEnd],
            me: int,
            drive: SimDrive,
            rng: Random,
            *,
            maxraftstate: int,
            watcher: Watcher | None,
        ) -> CountingServer:
            ends[me] = peers
            return CountingServer()

        group = ServerGroup(make, 5, network, chance, maxraftstate=NEVER)
        await group.start_all()
        majority, minority = group.make_partition(leader=1)
        assert (majority, minority) == ([0, 2, 3], [4, 1])

        async def reach() -> set[tuple[int, int]]:
            pairs = [(i, j) for i in range(5) for j in range(5)]
            answers = await asyncio.gather(*[ends[i][j].call(METHOD, b"") for i, j in pairs])
            return {pair for pair, answer in zip(pairs, answers, strict=True) if answer}

        sides = {(i, j) for side in (majority, minority) for i in side for j in side}
        assert len(await reach()) == 25
        group.partition(majority, minority)
        assert await reach() == sides
        group.isolate(0)
        assert await reach() == {(i, j) for i, j in sides if 0 not in (i, j)}
        group.connect_all()
        assert len(await reach()) == 25

    run_lab(main(), seed=seed, test=f"{__file__}::test_partition")
