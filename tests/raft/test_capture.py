"""Tests for capturing a replica's state at an exact log index while entries are being applied."""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.disk.state_snapshots import Capture
from raft.errors import StopReplica
from raft.host.rsm import NO_COMMANDS
from raft.ports import Reader
from raft.types import EntryId
from tests.support import hosts
from tests.support.hosts import GID, Ledger, World, ledger

LAST = b"\xff" * 9


async def three(seed: int) -> World:
    world = World(seed)
    await world.found("n1")
    for name in ("n2", "n3"):
        await world.join(name)
    return world


def test_replicas_capture_the_same_index_under_writes() -> None:
    """Entries are applied in batches of hundreds, which must stop at the marker entry."""

    async def main() -> None:
        world = await three(7)
        held: dict[str, tuple[EntryId, list[bytes]]] = {}
        for name, node in world.nodes.items():

            def take(capture: Capture, name: str = name) -> None:
                rows = [row for _, row in capture.reader.range(b"", LAST)]
                held[name] = (capture.meta.last, rows)
                capture.close()

            node.replica.capture_after(NO_COMMANDS, take)
        leader = await world.leader()
        writes = []
        for number in range(300):
            writes.append(leader.rsm.submit(b"%d" % number))
            if number == 150:
                await asyncio.sleep(0)  # the commands so far form one entry
                mark = leader.replica.propose(NO_COMMANDS)
            if number % 10 == 0:
                await asyncio.sleep(0)
        await asyncio.gather(*writes)
        await world.until(lambda: len(held) == 3)

        (state,) = {(at, tuple(rows)) for at, rows in held.values()}
        assert state[0] == mark
        assert 0 < len(state[1]) < 300 == len(ledger(leader.replica))
        leader.replica.propose(NO_COMMANDS)
        await world.until(lambda: leader.replica.applied > state[0].index)
        assert len(held) == 3, "each capture must be delivered once"

    run(main())


def test_cancelled_capture_is_not_delivered() -> None:
    async def main() -> None:
        world = await three(8)
        leader = await world.leader()
        held: list[Capture] = []
        end = leader.replica.capture_after(NO_COMMANDS, held.append)

        end()
        end()
        placed = leader.replica.propose(NO_COMMANDS)
        assert placed is not None
        await world.until(lambda: leader.replica.applied >= placed.index)

        assert not held

    run(main())


def test_reload_failure_stops_the_replica_but_not_the_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node must still start, so that its other replicas can run."""

    class Strange(Ledger):
        def reload(self, rows: Reader) -> None:
            raise StopReplica("rows of another kind")

    async def main() -> None:
        world = await three(9)
        follower = next(node for node in world.nodes.values() if not node.replica.is_leader)
        follower.crash()
        monkeypatch.setattr(hosts, "Ledger", Strange)

        await follower.start()

        assert follower.host is not None
        replica = follower.host.replicas[GID]
        assert replica.stop_reason == "StopReplica: rows of another kind"
        assert (await world.leader()) is not follower

    run(main())
