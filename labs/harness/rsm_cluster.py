"""The tester for the replicated state machine lab: three servers that replicate a counter.

The service supports increment, no-op and decrement. No test lets a decrement commit, so a server
that executes one stops and fails the run.
"""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabNetwork
from labs.harness.edition import LabFailure, Tester
from labs.harness.run_stats import note_operations
from labs.harness.servers import ServerGroup
from labs.rsm import RSM, Err, Request
from labs.server.compaction import NEVER
from labs.server.node import Watcher

SERVERS: Final = 3
AGREE_SECONDS_MAX: Final = 10.0
"""How long a command is retried (NSEC in Go)."""
INC, NULL, DEC = "inc", "null", "dec"


class Counter:
    """The replicated service."""

    def __init__(self) -> None:
        self.count = 0

    def do_op(self, request: Request) -> object:
        if request == INC:
            self.count += 1
            return self.count
        if request == NULL:
            return None
        raise LabFailure(f"executed {request!r}, which must never be committed")

    def snapshot(self) -> bytes:
        return self.count.to_bytes(8, "big")

    def restore(self, snapshot: bytes) -> None:
        self.count = int.from_bytes(snapshot, "big")


class RsmCluster(Tester):
    """The tester: an async context manager that starts the servers."""

    def __init__(self, *, seed: str, maxraftstate: int = NEVER) -> None:
        super().__init__()
        chance = RngStreams(seed)
        self._network = LabNetwork(chance.rng("network"))
        self.group: ServerGroup[RSM] = ServerGroup(
            self._make, SERVERS, self._network, chance, maxraftstate=maxraftstate
        )
        self.connected = [True] * SERVERS
        self.counters = [Counter() for _ in range(SERVERS)]  # one per server, replaced on restart
        self._leader = 0
        self._submitted = 0

    async def __aenter__(self) -> "RsmCluster":
        await self.group.start_all()
        return self

    async def _end(self) -> None:
        self.group.end()
        self._network.cleanup()
        note_operations(self._submitted)
        self.group.invariants.finish()

    async def _make(
        self,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        rng: Random,
        *,
        maxraftstate: int,
        watcher: Watcher | None,
    ) -> RSM:
        counter = self.counters[me] = Counter()
        return await RSM.make(
            peers, me, drive, counter, rng, maxraftstate=maxraftstate, watcher=watcher
        )

    @property
    def leader(self) -> int:
        """The server that executed the last request."""
        return self._leader

    def disconnect(self, i: int) -> None:
        self.connected[i] = False
        self.group.isolate(i)

    def connect(self, i: int) -> None:
        self.connected[i] = True
        self.group.reconnect(i)

    async def restart(self) -> None:
        """Restart and reconnect every server."""
        await self.group.start_all()

    async def one(self, request: Request, among: Sequence[int] | None = None) -> object:
        """Submit a request until a server executes it, and return the reply, or None after 10 s.

        Args:
            among: The servers to try, or None for all.
        """
        until = self._loop.time() + AGREE_SECONDS_MAX
        while self._loop.time() < until:
            for step in range(SERVERS):
                i = (self._leader + step) % SERVERS
                server = self.group.servers[i]
                if server is None or not self.connected[i] or (among and i not in among):
                    continue
                err, reply = await server.submit(request)
                self._submitted += 1
                if err is Err.OK:
                    self._leader = i
                    return reply
            await asyncio.sleep(0.05)
        return None

    async def inc(self, among: Sequence[int] | None = None) -> int:
        """Increment the counter and return its new value."""
        reply = await self.one(INC, among)
        if not isinstance(reply, int):
            raise LabFailure(f"no server completed an increment within {AGREE_SECONDS_MAX} s")
        return reply

    async def check_counter(self, value: int, servers: int) -> None:
        """Wait up to about 30 s for `servers` servers to reach `value`, or fail."""
        pause = 0.01
        for _ in range(30):
            if self._counted(value) >= servers:
                return
            await asyncio.sleep(pause)
            pause = min(2 * pause, 1.28)
        counts = [counter.count for counter in self.counters]
        raise LabFailure(
            f"expected {servers} servers to reach {value}, but the counters are {counts}"
        )

    def _counted(self, value: int) -> int:
        return sum(
            server is not None and counter.count == value
            for server, counter in zip(self.group.servers, self.counters, strict=True)
        )
