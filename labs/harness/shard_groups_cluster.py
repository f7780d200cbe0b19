"""The tester for the 2025 sharded store: groups that join and leave, controllers and clerks.

Group 0 is the single `kvsrv` that stores the controllers' state. It never crashes.
"""

import asyncio
import string
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabNetwork
from labrpc.transport import Address
from labs.harness.clerks import RecordedVersionedClerk, Recorder
from labs.harness.edition import Edition, LabFailure, Tester
from labs.harness.kv_tests import Clients, one_client_put
from labs.harness.run_stats import note_operations
from labs.harness.shard_group import Ends, Group, StartServer
from labs.harness.shard_oracle import ShardInvariantChecker
from labs.kv import Err
from labs.kvsrv import VersionedClerk, VersionedServer
from labs.server.compaction import NEVER
from labs.server.node import Watcher
from labs.shardcfg import GID1, NSHARDS, ShardConfig
from labs.shardgrp import ShardGrp
from labs.shardkv1 import Clerk, ShardCtrler
from raft.types import GroupId

STORE: Final = Address("server-0-0")
SERVERS: Final = 3
GROUPS: Final = 8
KEYS: Final = 5 * NSHARDS
VALUE_BYTES: Final = 20
BETWEEN_CHANGES_SECONDS: Final = 0.2
QUIET_SECONDS: Final = 2.0
"""If no Get completes for this long, no further completions are expected."""


class Controller:
    """A controller and its endpoints, which the tester can disconnect."""

    def __init__(self, ctrler: ShardCtrler, ends: Ends) -> None:
        self.ctrler, self._ends = ctrler, ends

    def cut_off(self) -> None:
        self._ends.disconnect()

    def reconnect(self) -> None:
        self._ends.connect()


class ShardGroupsCluster(Tester):
    """The Go tester's `Test`: an async context manager that starts the kvsrv and group 1.

    Args:
        maxraftstate: See `ShardGrp.start`.
        with_group1: Whether to start group 1 and store the first configuration.
    """

    def __init__(
        self,
        *,
        seed: str,
        reliable: bool = True,
        maxraftstate: int = NEVER,
        with_group1: bool = True,
    ) -> None:
        self._chance = RngStreams(seed)
        self.rng = self._chance.rng("tester")
        self.network = LabNetwork(self._chance.rng("network"))
        self.network.reliable = reliable
        self.maxraftstate = maxraftstate
        self.watch = ShardInvariantChecker(NSHARDS)
        self.recorder = Recorder()
        self.groups: dict[GroupId, Group[ShardGrp]] = {}
        self.gone: list[Group[ShardGrp]] = []
        self._with_group1 = with_group1
        super().__init__()
        self._gid = GID1
        self._births = 0
        self._names: dict[str, int] = {}
        self._clerks: list[Clerk] = []
        self._background: list[asyncio.Task[None]] = []
        self.network.add_server(STORE, VersionedServer().server)
        self.controller = self.make_controller()

    async def __aenter__(self) -> "ShardGroupsCluster":
        if self._with_group1:
            group = await self.start_group(GID1)
            config = ShardConfig()
            config.join_balance({GID1: group.names})
            await self.controller.ctrler.init_config(config)
        return self

    async def _end(self) -> None:
        note_operations(len(self.recorder.calls))
        for task in self._background:
            task.cancel()
        ended = await asyncio.gather(*self._background, return_exceptions=True)
        for clerk in self._clerks:
            await clerk.close()
        for group in (*self.groups.values(), *self.gone):
            group.shutdown()
            group.invariants.finish()
        self.network.cleanup()
        self.watch.finish()
        for outcome in ended:
            if isinstance(outcome, Exception):
                raise outcome

    # Groups

    def new_gid(self) -> GroupId:
        self._gid = GroupId(self._gid + 1)
        return self._gid

    async def start_group(self, gid: GroupId) -> Group[ShardGrp]:
        """Create a group and start its servers."""
        names = [Address(f"server-{gid}-{i}") for i in range(SERVERS)]
        assert gid not in self.groups, f"group {gid} already exists"
        self._births += 1
        start = self._starter(gid, names)
        group = Group(self.network, self._chance, gid, names, start, birth=self._births)
        self.groups[gid] = group
        await group.start()
        return group

    def _starter(self, gid: GroupId, names: Sequence[Address]) -> StartServer[ShardGrp]:
        async def start(
            ends: Ends, me: int, drive: SimDrive, rng: Random, watcher: Watcher
        ) -> ShardGrp:
            return await ShardGrp.start(
                ends,
                names,
                me,
                gid,
                drive,
                rng,
                maxraftstate=self.maxraftstate,
                watcher=watcher,
                new_machine=self.watch.new_machine,
            )

        return start

    def exit_group(self, gid: GroupId) -> None:
        """Shut down a group permanently."""
        group = self.groups.pop(gid)
        group.shutdown()
        self.gone.append(group)
        self.watch.forget(gid)

    # Controllers and configuration changes

    def make_ends(self) -> Ends:
        """Create the endpoints for a new process."""
        return Ends(self.network, self._owner("process"))

    def make_controller(self) -> Controller:
        ends = Ends(self.network, self._owner("ctrler"))
        return Controller(ShardCtrler(VersionedClerk(ends[STORE]), ends), ends)

    async def join(self, ctrler: ShardCtrler, gid: GroupId) -> None:
        config = await ctrler.query()
        if not config.join_balance({gid: self.groups[gid].names}):
            raise LabFailure(f"group {gid} is already in configuration {config}")
        await ctrler.change_config_to(config)

    async def leave(self, ctrler: ShardCtrler, gid: GroupId) -> None:
        config = await ctrler.query()
        if not config.leave_balance([gid]):
            raise LabFailure(f"group {gid} is not in configuration {config}")
        await ctrler.change_config_to(config)

    async def is_member(self, ctrler: ShardCtrler, gid: GroupId) -> bool:
        return (await ctrler.query()).is_member(gid)

    async def join_groups(self, ctrler: ShardCtrler, gids: Sequence[GroupId]) -> bool:
        """Start and join each group. Return False as soon as one is not a member afterward."""
        for gid in gids:
            await self.start_group(gid)
            await self.join(ctrler, gid)
            if not await self.is_member(ctrler, gid):
                return False
            await asyncio.sleep(BETWEEN_CHANGES_SECONDS)
        return True

    async def leave_groups(self, ctrler: ShardCtrler, gids: Sequence[GroupId]) -> bool:
        """Remove and shut down each group. Return False as soon as one is still a member."""
        for gid in gids:
            await self.leave(ctrler, gid)
            if await self.is_member(ctrler, gid):
                return False
            self.exit_group(gid)
            await asyncio.sleep(BETWEEN_CHANGES_SECONDS)
        return True

    async def partition_controller(self, values: "Values | None", *, reconnect: bool) -> None:
        """Partition a controller in the middle of a change, and check that a new one finishes it.

        Group 1 is down at that moment, so the change is stuck in a shard move.

        Args:
            reconnect: Whether the old controller reconnects (5C), in which case it must do no harm.
        """
        old = self.make_controller()
        await old.ctrler.init_controller()
        number = (await old.ctrler.query()).num
        changing = _JoinLeaveLoop(self, old.ctrler)
        task = self.in_background(changing.run())

        await asyncio.sleep((1000 + self.rng.randrange(400)) / 1000)
        self.groups[GID1].shutdown()
        await asyncio.sleep(1)
        old.cut_off()
        if reconnect:
            await asyncio.sleep(1)
        await self.groups[GID1].start()

        new = self.make_controller().ctrler
        await new.init_controller()
        config = await new.query()
        if config.num <= number:
            raise LabFailure(
                f"the new controller did not finish the change: configuration {config.num} is "
                f"not newer than {number}"
            )
        member = config.is_member(changing.gid)
        if member != changing.joining:
            raise LabFailure(
                f"group {changing.gid} has the wrong membership after recovery: {member=}, "
                f"{changing.joining=}"
            )
        if member and not await self.leave_groups(new, [changing.gid]):
            raise LabFailure(f"group {changing.gid} failed to leave")

        if reconnect:
            old.reconnect()
            await asyncio.sleep(0.1)
        if values is not None:
            await values.check()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        old.cut_off()
        await new.init_controller()  # the old controller may have started another change
        left = [gid for gid in self.groups if gid not in (await new.query()).groups]
        for gid in left:
            if gid != GID1:
                self.exit_group(gid)

    # Clerks

    def make_clerk(self) -> RecordedVersionedClerk:
        """Create a clerk whose calls are recorded."""
        owner = self._owner("clerk")
        ends = Ends(self.network, owner)
        ctrler = ShardCtrler(VersionedClerk(ends[STORE]), ends)
        clerk = Clerk(ends, ctrler, self._chance.rng(owner))
        self._clerks.append(clerk)
        return RecordedVersionedClerk(clerk, self.recorder)

    def _owner(self, kind: str) -> str:
        number = self._names[kind] = self._names.get(kind, 0) + 1
        return f"{kind}{number}"

    async def spread_puts(
        self, clerk: RecordedVersionedClerk, length: int = VALUE_BYTES
    ) -> "Values":
        """Put every key once and read it back."""
        values = Values(clerk)
        for key in (f"k{number}" for number in range(KEYS)):
            values.of[key] = "".join(self.rng.choices(string.ascii_letters, k=length))
            err = await clerk.put(key, values.of[key], 0)
            if err is not Err.OK:
                raise LabFailure(f"the first Put to {key} failed with {err.value}")
        await values.check()
        return values

    async def check_shutdown_sharding(self, down: GroupId, values: "Values") -> None:
        """Check that with one group down, some keys are unavailable and the others are served."""
        self.groups[down].shutdown()
        last, done = self._loop.time(), 0

        async def get(key: str) -> None:
            nonlocal last, done
            await values.check([key], self.make_clerk())
            last, done = self._loop.time(), done + 1

        gets = [self._loop.create_task(get(key)) for key in values.of]
        while self._loop.time() < last + QUIET_SECONDS:  # noqa: ASYNC110 - silence is awaited
            await asyncio.sleep(0.05)
        for task in gets:
            if task.done():
                task.result()
            else:
                task.cancel()
        await asyncio.gather(*gets, return_exceptions=True)
        if done in (0, len(gets)):
            raise LabFailure(
                f"{done} of {len(gets)} Gets completed with group {down} down; expected some "
                "but not all"
            )
        await self.groups[down].start()

    async def put_meanwhile[T](
        self, clients: int, meanwhile: Callable[[], Awaitable[T]], *, leisure: int = 1
    ) -> T:
        """Run OneClientPut on k0 from `clients` clients during `meanwhile`, then check the history.

        Args:
            leisure: A multiplier for the clients' think time.
        """
        putting = Clients(clients * leisure)
        bodies = [
            one_client_put(number, self.make_clerk(), ["k0"], Random(self.rng.random()), putting)
            for number in range(clients)
        ]
        running = asyncio.gather(*bodies)
        result = await meanwhile()
        putting.stopped = True
        puts = await running
        if not sum(put.ok for put in puts):
            raise LabFailure("no Put succeeded")
        self.recorder.judge(Edition.E2025)
        return result

    def in_background(self, work: Awaitable[None]) -> "asyncio.Task[None]":
        """Run `work` in a task that is canceled at the end of the test."""

        async def run() -> None:
            await work

        task = self._loop.create_task(run())
        self._background.append(task)
        return task


class _JoinLeaveLoop:
    """Joins and removes one group after another, until the controller is deposed."""

    def __init__(self, cluster: ShardGroupsCluster, ctrler: ShardCtrler) -> None:
        self.gid = GID1
        self.joining = False  # whether the last change started was a join or a leave
        self._cluster, self._ctrler = cluster, ctrler

    async def run(self) -> None:
        while True:
            self.gid, self.joining = self._cluster.new_gid(), True
            if not await self._cluster.join_groups(self._ctrler, [self.gid]):
                return
            self.joining = False
            if not await self._cluster.leave_groups(self._ctrler, [self.gid]):
                return


class Values:
    """The expected value of every key. Each is written once, so its version is 1."""

    def __init__(self, clerk: RecordedVersionedClerk) -> None:
        self.of: dict[str, str] = {}
        self._clerk = clerk

    async def check(
        self, keys: Sequence[str] | None = None, clerk: RecordedVersionedClerk | None = None
    ) -> None:
        for key in self.of if keys is None else keys:
            await (clerk or self._clerk).check_get(key, self.of[key], 1)
