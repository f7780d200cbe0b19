"""Disk faults: slow, stalled, full and failing disks, torn writes, and silent corruption."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from labrpc.sim.disk import FLUSH_SECONDS, SYNC_SECONDS, DriveImage, Write
from raft.disk.promise import decode_promise
from raft.disk.records import (
    BOOT_KEY,
    ENTRY,
    HARD_STATE,
    REPLICA,
    START,
    TAIL,
    WRITE_NUMBER_KEY,
    decode_number,
)
from raft.disk.state_rows import PROGRESS, ROWS
from raft.host.snapshot_stream import SnapshotChunk
from raft.types import GroupId
from simulator.cluster import DATA, LOG, PROMISES, SimNode
from simulator.faults.arena import FaultContext, Injector
from simulator.faults.elections import Elections
from simulator.faults.survey import DamageTracker

STALL_SECONDS: Final = (1.0, 30.0)
FULL_AT_SNAPSHOT: Final = 0.35
"""The fraction of disk-full faults that are timed to an incoming snapshot."""
FULL_AT_VOTE: Final = 0.3
"""The fraction of disk-full faults that are timed to a vote request."""
SNAPSHOT_FREE_BYTES: Final = (150, 250, 400)
"""Free bytes that fit the record of a staged snapshot, but not its data."""
TORN_PROMISE: Final = "half a promise"
LOG_ROWS: Final = (ENTRY, HARD_STATE, REPLICA, START, TAIL)
CORRUPTIONS: Final = (
    "log row flipped", "log wiped", "log rolled back",
    "data row unreadable", "data progress flipped", "data wiped", "data rolled back",
    "promise flipped", "promises flipped", "promises wiped",
)  # fmt: skip
"""The ways to corrupt a stopped node's disk. One corrupted promise slot of two is repaired."""


class DiskFaults:
    """The disk faults of one run."""

    def __init__(self, ctx: FaultContext) -> None:
        self._ctx, self._rng, self._cluster = ctx, ctx.rng, ctx.cluster
        self._tracker, self._elections = DamageTracker(ctx.cluster), Elections(ctx)
        self._traps: dict[str, tuple[str, int]] = {}
        for node in ctx.cluster.nodes.values():
            node.drive.watch(self._crash_trigger(node))

    def injectors(self) -> dict[str, Injector]:
        """Return the fault injectors by fault type."""
        return {
            "slow-disk": self._slow_disk,
            "stall": self._stall,
            "disk-fails": lambda: self._fail_disk(lambda node: node.drive.fail_next()),
            "unreadable": lambda: self._fail_disk(lambda node: node.drive.fail_next_read()),
            "full": self._fill_disk,
            "torn": self._tear_write,
            "damage": lambda: self._corrupt_node(tolerable=True),
            "ruin": lambda: self._corrupt_node(tolerable=False),
        }

    def opening_injectors(self) -> dict[str, Injector]:
        """Return the fault injectors that a run may start with, by fault type."""
        return {"full": self._full_at_vote}

    def heal(self) -> None:
        self._traps.clear()
        for node in self._cluster.nodes.values():
            node.drive.heal()
            node.drive.sync_seconds, node.drive.flush_seconds = SYNC_SECONDS, FLUSH_SECONDS

    async def _slow_disk(self) -> None:
        drive = self._ctx.pick_victim().drive
        drive.sync_seconds = self._rng.choice([0.005, 0.05, 0.3])
        drive.flush_seconds = self._rng.choice([0.001, 0.05, 0.5])
        await asyncio.sleep(self._ctx.pick_duration())
        drive.sync_seconds, drive.flush_seconds = SYNC_SECONDS, FLUSH_SECONDS

    async def _stall(self) -> None:
        victim = self._ctx.pick_victim()
        if self._ctx.leads_any_group(victim):
            self._ctx.probe("disk of a leader stalled")
        victim.drive.stall()
        await asyncio.sleep(self._rng.uniform(*STALL_SECONDS))
        victim.drive.heal()

    async def _fail_disk(self, fail: Callable[[SimNode], None]) -> None:
        victim = self._ctx.pick_victim()
        lived, led = victim.alive, self._ctx.leads_any_group(victim)
        fail(victim)
        await asyncio.sleep(self._ctx.pick_duration())
        victim.drive.heal()
        if lived and not victim.alive:
            self._ctx.crashes += 1
            self._ctx.probe(f"disk of a {'leader' if led else 'follower'} failed")
        await self._ctx.start_nodes([victim])

    async def _fill_disk(self) -> None:
        """Fill a disk when a snapshot arrives, when a vote is requested, or at a random moment."""
        where = self._rng.random()
        if where < FULL_AT_SNAPSHOT:
            await self._keep_full(await self._fill_on_snapshot())
        elif where < FULL_AT_SNAPSHOT + FULL_AT_VOTE:
            await self._full_at_vote()
        else:
            victim = self._ctx.pick_victim()
            victim.drive.free_bytes = 0
            await self._keep_full(victim)

    async def _full_at_vote(self) -> None:
        await self._keep_full(await self._fill_on_vote_request())

    async def _keep_full(self, victim: SimNode | None) -> None:
        """Keep the disk full for a while.

        The process exits on its next write, and every restart fails until space is freed.
        """
        if victim is None:
            return
        await asyncio.sleep(self._ctx.pick_duration())
        if not victim.alive:
            self._ctx.crashes += 1
            self._ctx.probe(f"disk full at {_describe_write(*victim.drive.failed_on)}")
        await self._ctx.start_nodes([victim])
        await asyncio.sleep(self._rng.uniform(0.0, 0.2))
        victim.drive.heal()
        await self._ctx.start_nodes([victim])

    async def _fill_on_vote_request(self) -> SimNode | None:
        """Start a leadership transfer, and fill a voter's disk when the target requests votes."""
        transfer = self._elections.start_transfer()
        if transfer is None:
            return None
        victim = self._rng.choice([transfer.leader, *transfer.others])

        def is_full() -> None:
            victim.drive.free_bytes = 0

        asked = await self._elections.wait_for_campaign(transfer.to, transfer.gid, is_full)
        return victim if asked else None

    async def _fill_on_snapshot(self) -> SimNode | None:
        """Almost fill the disk of the next node to be sent a snapshot, and return that node.

        Return None if no snapshot is sent in time.
        """
        coming: asyncio.Future[SimNode] = asyncio.get_running_loop().create_future()
        free = self._rng.choice(SNAPSHOT_FREE_BYTES)
        watchers = self._cluster.watchers

        def comes(gid: GroupId, chunk: SnapshotChunk) -> None:
            for node in self._ctx.nodes():
                replica = node.host.replicas.get(gid) if node.host is not None else None
                if replica is not None and replica.id == chunk.target and not coming.done():
                    node.drive.free_bytes = free
                    coming.set_result(node)

        for gid, watcher in watchers.items():
            watcher.probes.on_chunk = partial(comes, gid)
        try:
            async with asyncio.timeout(2 * self._ctx.pick_duration()):
                return await coming
        except TimeoutError:
            return None
        finally:
            for watcher in watchers.values():
                watcher.probes.on_chunk = None

    async def _tear_write(self) -> None:
        """Cut the power right after a write becomes durable, before the node acts on it.

        Alternatively, cut it in the middle of the promise write for a new term, a vote or a
        startup.
        """
        victim = self._ctx.pick_victim()
        what = self._rng.choice([LOG, DATA, *PROMISES, *[TORN_PROMISE] * 3])
        self._traps[victim.name] = (what, self._rng.choice([1, 1, 2, 5]))
        await asyncio.sleep(self._ctx.pick_duration())
        if what == TORN_PROMISE and victim.name in self._traps:
            self._traps[victim.name] = (what, 1)
            self._ctx.stop_node(victim)
            await self._ctx.start_nodes([victim])
        self._traps.pop(victim.name, None)
        await self._ctx.start_nodes([victim])

    def _crash_trigger(self, node: SimNode) -> Callable[[str, Any], None]:
        def watch(name: str, batch: list[Write]) -> None:
            trap = self._traps.get(node.name)
            if trap is None:
                return
            if trap[0] == TORN_PROMISE and name == LOG and _writes_promise(batch):
                # The promise write starts in this loop iteration and takes one fsync.
                del self._traps[node.name]
                self._ctx.crash_soon(node, node.drive.sync_seconds / 2)
            if trap[0] != name:
                return
            self._traps[node.name] = (name, trap[1] - 1)
            if trap[1] <= 1:
                del self._traps[node.name]
                self._ctx.crash_soon(node)

        return watch

    # Corruption

    async def _corrupt_node(self, *, tolerable: bool) -> None:
        """Stop a node, corrupt its disk, and restart it.

        The node must refuse to start if it has lost data that it promised to keep. Either way, it
        is no longer trusted: it is retired, and a new node with a new name replaces it.
        """
        ctx = self._ctx
        victim = self._rng.choice(ctx.nodes())
        if tolerable and not self._tracker.can_lose(victim):
            return
        image = victim.drive.image()
        await asyncio.sleep(self._rng.uniform(0.0, 1.0))
        if victim.condemned or (tolerable and not self._tracker.can_lose(victim)):
            return
        victim.condemned = tolerable
        ctx.stop_node(victim)
        what = self._rng.choice(CORRUPTIONS)
        if not self._corrupt_disk(victim, what, image):
            what = "nothing"
        self._cluster.observer.trace(f"{victim.name} is damaged: {what}")
        if what.startswith("data"):
            for watcher in self._cluster.watchers.values():
                watcher.on_data_lost(victim.name, victim.drive.durable(DATA))
        try:
            await victim.start()
            if victim.start_error:
                ctx.probe(f"damage refused: {what}")
            await asyncio.sleep(self._rng.uniform(0.0, 1.0))
        finally:
            if tolerable:  # even if canceled by healing, or the node would never be replaced
                ctx.stop_node(victim)
                await self._cluster.add_node()
        if not tolerable and not victim.alive:
            victim.condemned = len(ctx.nodes()) > 1  # the last node stays a fault target

    def _corrupt_disk(self, node: SimNode, what: str, before: DriveImage) -> bool:
        """Corrupt the disk, and return whether there was anything to corrupt."""
        drive, rng = node.drive, self._rng
        match what:
            case "log row flipped":
                rows = [key for key in sorted(drive.durable(LOG)) if key[:1] in LOG_ROWS]
                if rows:
                    drive.flip_bit(LOG, rng.choice(rows))
                return bool(rows)
            case "data row unreadable":
                rows = sorted(drive.durable(DATA))
                if rows:
                    drive.corrupt_row(DATA, rng.choice(rows))
                return bool(rows)
            case "data progress flipped":
                rows = [key for key in sorted(drive.durable(DATA)) if key[:1] == PROGRESS]
                if rows:
                    drive.flip_bit(DATA, rng.choice(rows))
                return bool(rows)
            case "log wiped" | "data wiped":
                drive.wipe(LOG if what == "log wiped" else DATA)
            case "log rolled back":
                if not _is_rollback_detectable(node, before):
                    return False
                drive.roll_back(LOG, before)
            case "data rolled back":
                changed = drive.durable(DATA) != before.volumes.get(DATA, {})
                drive.roll_back(DATA, before)
                return changed
            case "promise flipped":
                return drive.flip_record(rng.choice(PROMISES))
            case "promises flipped":
                flipped = [drive.flip_record(name) for name in PROMISES]
                return all(flipped)
            case _:
                for name in PROMISES:
                    drive.wipe(name)
        return True


def _is_rollback_detectable(node: SimNode, before: DriveImage) -> bool:
    """Return whether the promise file refers to a write that an old image of the log lacks.

    The promise file lags the log by up to `PROMISE_LAG_SECONDS`. A loss within that window can be
    detected only by a leader that received the acknowledgment.
    """
    promises = [decode_promise(node.drive.record(name)) for name in PROMISES]
    promised = max((p.write_number for p in promises if p is not None), default=0)
    raw = before.volumes.get(LOG, {}).get(WRITE_NUMBER_KEY)
    return raw is not None and decode_number("an old log", WRITE_NUMBER_KEY, raw) < promised


def _writes_promise(batch: list[Write]) -> bool:
    """Return whether this log batch triggers a promise write: a term, a vote or a startup."""
    return any(key[:1] == HARD_STATE or key == BOOT_KEY for key, _ in batch)


def _describe_write(name: str, batch: Any) -> str:
    """Describe a failed write, for use in a probe name."""
    kinds = {key[:1] for key, _ in batch}
    if name == LOG:
        if HARD_STATE in kinds:
            return "a vote or term"
        return "an entry" if ENTRY in kinds else "the log"
    if name != DATA:
        return "a promise"
    # An apply batch includes the applied index, while staged snapshot data does not.
    return (
        "a snapshot"
        if kinds == {ROWS} and all(row is not None for _, row in batch)
        else "the state"
    )
