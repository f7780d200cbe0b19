"""The wall clock time on which a majority of nodes agree.

Only wall clocks know how long a cluster was down, and one of them may be wrong by any amount. A
leader therefore asks the voters of its group, and derives two bounds from the readings:

- A majority of the clocks has reached `earliest`. Keys expire by this bound (`key_expiry.py`).
- A majority has not passed `latest`. It is recorded with each TTL.

Invariant: if the wrong clocks are a minority, `earliest` is not ahead of every correct clock, and
`latest` is not behind every correct clock. That holds whichever nodes respond, because each
majority has a correct clock. A wrong clock can thus make a key expire late, but never early.

A group with fewer than three voters also asks other nodes. It must stay available without them, so
it relies on its voters alone if no others respond in time.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_background_task
from raft.host.replica import Replica
from shardkv.diagnosis.ask_nodes import CALL_SECONDS, try_call
from shardkv.group.server.cluster_level import node_addresses
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.admin import CLOCK, Empty, NodeClock, rpc_handler

log = logging.getLogger("shardkv.clocks")

CLOCKS_MIN: Final = 3
"""The fewest clocks among which a wrong one is outvoted."""
SPREAD_SECONDS_MAX: Final = 1.0
"""Once a majority's bounds are this close, the other nodes are not awaited."""
ASK_SECONDS: Final = 2.0
"""How long the other nodes are awaited if those that have responded are too few, or disagree."""
START_SECONDS: Final = 30.0
"""How much later than this node the others may start."""
RETRY_SECONDS: Final = 0.05


class Bounds(NamedTuple):
    """An interval that contains a time, in seconds."""

    earliest: float
    latest: float

    def shifted(self, seconds: float) -> "Bounds":
        return Bounds(self.earliest + seconds, self.latest + seconds)


def agreed_bounds(readings: Collection[Bounds], quorum: int) -> Bounds:
    """Return the time that `quorum` clocks have reached, and the one that they have not passed."""
    earliest = sorted(reading.earliest for reading in readings)
    latest = sorted(reading.latest for reading in readings)
    return Bounds(earliest[-quorum], latest[quorum - 1])


def _agree(readings: Collection[Bounds], quorum: int) -> bool:
    """Return whether further readings could hardly narrow the bounds."""
    if len(readings) < quorum:
        return False
    earliest, latest = agreed_bounds(readings, quorum)
    return latest - earliest <= SPREAD_SECONDS_MAX


def serve_clock(transport: Transport, wall: Callable[[], float]) -> None:
    """Register the handler of `admin.clock`."""

    async def read(_: Empty) -> NodeClock:
        return NodeClock(int(max(wall(), 0) * 1e6))

    transport.serve(CLOCK, rpc_handler(Empty, read))


class WallClocks:
    """Reads the wall clocks of the nodes that decide the time for one replica's group.

    Args:
        node: The name of this node.
        wall: Returns this node's wall clock in seconds.
        is_embedded: Whether this node is an embedded store, which has no other nodes.
        is_starting: Whether this node is just starting, so that the others may be too.
    """

    def __init__(
        self,
        node: str,
        replica: Replica,
        machine: StoreMachine,
        feed: ConfigFeed,
        transport: Transport,
        wall: Callable[[], float],
        *,
        is_embedded: bool,
        is_starting: bool,
    ) -> None:
        self.wall = wall
        self.is_embedded = is_embedded
        self._node = node
        self._replica = replica
        self._machine = machine
        self._feed = feed
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._others_start_by = self._loop.time() + (START_SECONDS if is_starting else 0)

    async def ask(self, *, is_patient: bool = False) -> Bounds | None:
        """Return the current time, or None if no majority of the voters responds.

        Args:
            is_patient: Whether to wait for nodes that may be starting, if too few respond.
        """
        deadline = self._loop.time() + ASK_SECONDS
        while True:
            voters = [str(voter.node) for voter in self._replica.core.membership.voters]
            addresses, count = self._choose_nodes(voters)
            quorum = count // 2 + 1
            readings = await self._read(addresses, quorum)
            until = self._others_start_by if is_patient and len(readings) < quorum else deadline
            is_late = self._loop.time() >= max(deadline, until)
            if len(readings) == count or _agree(readings, quorum) or is_late:
                break
            await asyncio.sleep(RETRY_SECONDS)
        if len(readings) < count and not _agree(readings, quorum):
            log.warning(
                "group %d: %d of %d nodes told the time, and no majority agrees. Keys may expire "
                "late until they do; check the nodes' clocks and client ports",
                self._machine.gid, len(readings), count,
            )  # fmt: skip
        if len(readings) <= len(voters) // 2:
            return None
        return agreed_bounds(readings, min(quorum, len(readings))).shifted(self._loop.time())

    def _choose_nodes(self, voters: Sequence[str]) -> tuple[list[str], int]:
        """Return the addresses of the other nodes to ask, and the number of clocks that count."""
        if self.is_embedded:
            return [], 1
        config, view = self._machine.config, self._feed.view
        groups = () if config is None else config.groups.values()
        known = {str(member.node): member.address for group in groups for member in group.members}
        if view is not None:
            known |= node_addresses(view)
        wanted = max(len(voters), CLOCKS_MIN)
        own = self._node
        nodes = list(dict.fromkeys([own, *voters, *sorted(known)]))[:wanted]
        addresses = dict.fromkeys(known[node] for node in nodes if node in known)
        addresses.pop(known.get(own, ""), None)
        return list(addresses), wanted if view is None else len(nodes)

    async def _read(self, addresses: Sequence[str], quorum: int) -> list[Bounds]:
        """Return by how much the clocks of this node and of these are ahead of the loop's clock."""
        own = self.wall() - self._loop.time()
        readings = [Bounds(own, own)]
        replies: asyncio.Queue[Bounds | None] = asyncio.Queue()

        async def read(address: str) -> None:
            replies.put_nowait(await self._read_node(address))

        calls = [start_background_task(read(each), "failed to read a clock") for each in addresses]
        try:
            for _ in calls:
                if (reading := await replies.get()) is not None:
                    readings.append(reading)
                if _agree(readings, quorum):
                    break
        finally:
            await cancel_and_wait(*calls)
        return readings

    async def _read_node(self, address: str) -> Bounds | None:
        sent = self._loop.time()
        reply = await try_call(self._transport, address, CLOCK, NodeClock, seconds=CALL_SECONDS)
        if reply is None:
            return None
        return Bounds(-self._loop.time(), -sent).shifted(reply.microseconds / 1e6)
