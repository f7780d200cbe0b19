"""Runs `shardkv backup --follow` under a supervisor, and checks what it does and says."""

import asyncio
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from shardctrler.settings import last_point_time
from shardkv.protocol.backup import DONE, HOLD, POINT
from tests.drills.model import (
    BAD_STOP,
    CRASH,
    SILENT_FOLLOWER,
    STUCK_FOLLOWER,
    WRONG_METRIC,
    Point,
    Violation,
    timestamp,
)
from tests.drills.processes import Process
from tests.drills.world import World
from tests.support.following import EPOCH

SILENCE_SECONDS: Final = 45.0
"""A follower whose point is overdue by this much must have said so."""
RESUME_SECONDS: Final = 90.0
"""After the faults have ended, there must be a new point within this time."""
STOP_SECONDS: Final = 30.0
METRIC_SECONDS: Final = 75.0
"""While there are points, the metric may lag by this much."""
RESTART_SECONDS: Final = 3.0
_COMPLAINT: Final = re.compile(r"no new point")


class Follower(Process):
    def __init__(self, world: World) -> None:
        scenario, self._world = world.scenario, world
        line = f"backup {world.place} --follow --every {scenario.every}"
        super().__init__(
            world.new_name("follower"), line + " --keep-days 1" * scenario.prunes, world.trace
        )
        world.processes.append(self)
        self.history = world.history
        self.points: list[Point] = []
        self._credentials = world.credentials
        self._progress = world.now(), 0  # the time of the last point, and the output's length then
        self._hold = 0.0, b""  # when it last asked to pause writes, and in which cluster
        self._reported: list[Point | None] = []

    async def blocking_call(self, function: Callable[..., Any], *arguments: object) -> Any:
        if (remaining := self._world.hung_until - self._world.now()) > 0:
            self._world.probes.add("a call to the target hangs")
            await asyncio.sleep(remaining)
        return await super().blocking_call(function, *arguments)

    def on_call(self, cluster: bytes, method: str) -> None:
        if method in (HOLD, POINT):
            self._hold = self._world.now(), cluster
        elif method == DONE:
            self._reported.append(self.points[-1] if self.points else None)

    def on_file(self, path: Path) -> None:
        world, file = self._world, (f"{path.parent.name}/{path.name}", path.read_bytes())
        if label := world.model.on_file(self.history, self.name, file):
            world.trace(f"{self.name} writes {self.history}/{file[0]}")
            self.points.append(Point(file, label, *self._hold))
            world.model.points.append(self.points[-1])
            self._progress = world.now(), len(self.output)

    def has_point_since(self, instant: float) -> bool:
        return any(
            point.instant >= instant and self._world.model.is_complete(self.history, point)
            for point in self.points[-2:]  # While a series begins, a point goes to the old one too.
        )

    def check(self) -> None:
        world, (since, printed) = self._world, self._progress
        if "bug in shardkv" in self.output:
            raise Violation(CRASH, self.output)
        if _COMPLAINT.search(self.output, printed):
            world.probes.add("a follower says that it makes no points")
        elif not self.exit.done() and world.now() > since + world.scenario.every + SILENCE_SECONDS:
            raise Violation(SILENT_FOLLOWER, f"{self.name} has made no point since {since:.2f}")
        while self._reported:
            point = self._reported.pop()
            if point is None or not world.model.is_complete(self.history, point):
                raise Violation(WRONG_METRIC, f"{self.name} reported a point that lacks files")

    async def stop(self) -> None:
        """Send SIGTERM, and require a last point unless something prevents it."""
        world, began, printed = self._world, self._world.now(), len(self.output)
        if self.exit.done():
            return
        is_working = bool(self.points)
        is_able = (
            is_working
            and world.is_target_healthy
            and self._credentials == world.credentials
            and self.points[-1].cluster == world.cluster.id
            and world.cluster.running
        )
        world.trace(f"{self.name} gets SIGTERM")
        self.terminate()
        await asyncio.wait([self.exit], timeout=STOP_SECONDS)
        self.check()
        if not self.exit.done():
            raise Violation(BAD_STOP, f"{self.name} is still running {STOP_SECONDS:g} s later")
        said, status = self.output[printed:], self.exit.result()
        if self.has_point_since(began):
            if status or timestamp(self.points[-1].label) not in said:
                raise Violation(BAD_STOP, f"{self.name} did not report its last point")
            world.probes.add("SIGTERM makes a last point")
        elif is_able or (is_working and not (status or _COMPLAINT.search(said))):
            raise Violation(BAD_STOP, f"{self.name} made no last point")
        elif is_working:
            world.probes.add("SIGTERM reports that there is no last point")


class Supervisor:
    """Restarts the current follower when it fails, as systemd does with `Restart=on-failure`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.follower = Follower(world)
        self._restart_at: float | None = None

    def start(self) -> None:
        self.follower, self._restart_at = Follower(self._world), None

    def restart_after(self, seconds: float) -> None:
        self._restart_at = self._world.now() + seconds

    async def run(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            self.follower.check()
            if not self.follower.exit.done():
                continue
            if self._restart_at is None:
                if self.follower.exit.result():
                    self._world.probes.add("a follower fails and is restarted")
                    self.restart_after(RESTART_SECONDS)
            elif self._world.now() >= self._restart_at:
                self.start()

    async def next_point(self) -> None:
        """Wait for the faults to end, and require a new point."""
        world, began = self._world, self._world.now()
        deadline = max(began, world.full_until, world.hung_until) + RESUME_SECONDS
        while not self.follower.has_point_since(began):
            if world.now() > deadline:
                raise Violation(STUCK_FOLLOWER, f"no usable point since {began:.2f}")
            await asyncio.sleep(0.5)

    async def check_metric(self) -> None:
        world = self._world
        for _ in range(int(METRIC_SECONDS)):
            recorded = last_point_time((await world.cluster.admin.newest()).directory)
            if recorded >= EPOCH + world.now() - METRIC_SECONDS:
                return
            await asyncio.sleep(1)
        raise Violation(WRONG_METRIC, f"there are points, but the metric is {timestamp(recorded)}")
