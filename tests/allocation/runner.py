"""Plays a scenario, and checks that the cluster recovers after each episode."""

import asyncio
import logging
import re
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.errors import DiskFull
from simulator.watchdog import run_with_watchdog
from tests.allocation import checks
from tests.allocation.checks import Violation
from tests.allocation.commands import advice_in
from tests.allocation.model import TICK_SECONDS, Node
from tests.allocation.problems import Problem, find_problems, is_healthy, lacks_space_to_grow
from tests.allocation.scenario import Event, NodeSpec, Scenario
from tests.allocation.world import POLICY, World

REST_SECONDS: Final = 8.0
"""A cluster is at rest once nothing has moved or been planned for this long."""
PATIENCE_SECONDS: Final = 80.0
"""The time at rest after which a problem counts as permanent. It exceeds the healer's backoffs."""
SETTLE_SECONDS_MAX: Final = 600.0
READY_SECONDS: Final = 5.0
RESCUE_SECONDS: Final = 6.0
"""How long a group lacks a leader, after the temporary faults, before the operator steps in."""
ROUNDS_MAX: Final = 20
HARMLESS_ROUNDS_MAX: Final = 2
"""The operator follows this much advice, at most, if the only problem is an imbalance."""
TRACE_LINES_MAX: Final = 60
_FULL_DISKS: Final = re.compile("short of disk space|not enough free disk space")


class Result(NamedTuple):
    scenario: Scenario
    violation: Violation | None
    trace: list[str]
    probes: set[str]

    def report(self, lines: int = TRACE_LINES_MAX, plan: Path | None = None) -> str:
        trace, seed = self.trace, self.scenario.seed
        if len(trace) > lines:
            trace = [*trace[: lines // 3], "   ...", *trace[-2 * lines // 3 :]]
        outcome = f"fails: {self.violation}" if self.violation else "passes"
        source = f"--plan {plan}" if plan else f"--seeds {seed}"
        replay = f"replay: python -m tests.allocation {source} --trace"
        return "\n".join([*trace, f"seed {seed} {outcome}", replay])


class _Attempt(NamedTuple):
    """Advice that was followed. It has not helped if it comes again for the same problems."""

    action: str
    nodes: list[str]
    problems: list[Problem]
    adds_space: bool  # It adds nodes because disks are full.


class _Failed(Exception):
    """Ends a run at its first violation."""


def simulate(scenario: Scenario) -> Result:
    trace: list[str] = []
    probes: set[str] = set()

    async def main() -> None:
        world = World(scenario, trace, probes)
        with _healer_log(world.say):
            await _Runner(world).run()

    try:
        run_with_watchdog(main(), virtual_seconds=20_000)
    except _Failed as failed:
        return Result(scenario, failed.args[0], trace, probes)
    except Exception:  # A crash or a hang is a finding too.
        violation = Violation(checks.CRASH, traceback.format_exc(limit=-8))
        return Result(scenario, violation, trace, probes)
    return Result(scenario, None, trace, probes)


def shrink(failed: Result) -> Result:
    """Remove events for as long as the scenario still breaks the same rule."""
    assert failed.violation is not None
    rule = failed.violation.rule
    for at, events in reversed(list(enumerate(failed.scenario.episodes))):
        for event in events:
            episodes = list(failed.scenario.episodes)
            episodes[at] = tuple(other for other in episodes[at] if other is not event)
            result = simulate(failed.scenario._replace(episodes=tuple(episodes)))
            if result.violation and result.violation.rule == rule:
                failed = result
    return failed


class _Runner:
    def __init__(self, world: World) -> None:
        self._world, self._cluster, self._checker = world, world.cluster, world.checker
        self._clock = asyncio.get_running_loop().time
        self._aimed: list[Event] = []
        self._unready_since: dict[str, float] = {}
        self._cluster.on_moment = self._on_moment

    async def run(self) -> None:
        for number, events in enumerate(self._world.scenario.episodes):
            self._world.say(f"episode {number}")
            began = self._clock()
            self._aimed = [event for event in events if isinstance(event.when, str)]
            timed = [event for event in events if event not in self._aimed]
            for event in sorted(timed, key=lambda event: event.when):
                while self._clock() < began + float(event.when):
                    await self._tick()
                self._world.perform(event)
            await self._settle(REST_SECONDS)
            self._aimed = []
            await self._recover()

    def _on_moment(self, moment: str, node: Node) -> None:
        for at, event in enumerate(self._aimed):
            if event.when == moment:
                self._aimed[at] = event._replace(skip=event.skip - 1)
                if event.skip == 0:
                    self._world.probes.add(f"a fault strikes {moment}")
                    self._world.say(f"{moment} on {node.name}:")
                    self._world.perform(event, node)

    async def _tick(self) -> None:
        await asyncio.sleep(TICK_SECONDS)
        self._cluster.tick(self._clock())
        self._world.supervise()
        if round(self._clock() / TICK_SECONDS) % 4 == 0:
            self._check_readiness()
        if self._checker.violations:
            self._fail(*self._checker.violations[0])

    def _fail(self, rule: str, details: str) -> None:
        world = self._world
        world.say(world.describe_groups())
        world.say("; ".join(map(world.describe, self._cluster.nodes.values())))
        for line in self._reports():
            world.say(f"status: {line}")
        raise _Failed(Violation(rule, details))

    def _check_readiness(self) -> None:
        cluster, now = self._cluster, self._clock()
        since, self._unready_since = self._unready_since, {}
        for name, process in self._world.processes.items():
            must_be_ready = cluster.controller.leader and is_healthy(cluster, cluster.nodes[name])
            if must_be_ready and (reasons := process.reasons_not_ready()):
                self._unready_since[name] = since.get(name, now)
                if now - self._unready_since[name] >= READY_SECONDS:
                    self._fail(checks.READY, f"{name}: {'; '.join(reasons)}")

    # Recovery

    def _reports(self) -> list[str]:
        """Return the lines that `status` and `ctl plan` print."""
        leader = self._cluster.controller.leader
        if leader is None or not leader.is_up:
            return []
        healer = self._world.processes[leader.name].healer
        report = healer.health_report()
        return list(dict.fromkeys([*report.why, *(report.balance.notes if report.balance else ())]))

    def _is_busy(self) -> bool:
        """Return whether a fault or command is in progress, or the healer announces a step."""
        world, leader = self._world, self._cluster.controller.leader
        world.tasks = [task for task in world.tasks if not task.done() or task.result()]
        if world.tasks or leader is None or not leader.is_up:
            return True
        report = world.processes[leader.name].healer.health_report()
        is_waiting = any(0 < node.silent_ms <= 1000 * POLICY.grace_seconds for node in report.nodes)
        return not report.leads or is_waiting or bool(report.planned_steps)

    async def _settle(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        """Run until the cluster has been at rest for `seconds`, or a condition holds at rest."""
        cluster, deadline = self._cluster, self._clock() + SETTLE_SECONDS_MAX
        while True:
            if self._is_busy():
                cluster.moved_at = self._clock()
            self._restore_quorums()
            rested = self._clock() - cluster.moved_at
            if rested >= seconds or (rested >= REST_SECONDS and until()):
                return
            if self._clock() > deadline:
                self._fail(checks.MOVEMENT, f"the cluster is busy after {SETTLE_SECONDS_MAX:g} s")
            await self._tick()
            await self._tick()

    def _restore_quorums(self) -> None:
        """Undo permanent faults that have cost a group its quorum, which is beyond self-healing."""
        world, cluster = self._world, self._cluster
        for group in [one for one in cluster.serving() if one.leader is None]:
            cluster.moved_at = self._clock()
            if self._clock() - group.led_at > RESCUE_SECONDS + 30 * bool(world.tasks):
                world.say(f"the operator restores the quorum of group {group.gid}")
                self._checker.has_lasting_reason = True
                for node in [cluster.nodes[name] for name in group.members]:
                    if node.awaits_space:
                        world.enlarge(node.disk)
                    world.unblock(node.name)
                    world.restart(node)

    def _problems(self) -> list[Problem]:
        return find_problems(self._cluster, is_uniform=self._world.is_uniform)

    async def _recover(self) -> None:
        """Wait until the cluster has no problems, following its advice if it needs an operator."""
        world, followed = self._world, list[_Attempt]()
        while True:
            await self._settle(REST_SECONDS)
            if self._complaint(followed):
                await self._settle(PATIENCE_SECONDS, until=lambda: not self._complaint(followed))
                if complaint := self._complaint(followed):
                    self._fail(*complaint)
                continue
            problems, advice = self._problems(), self._advice()
            is_harmless = all(problem.is_harmless for problem in problems)
            if not advice or (is_harmless and len(followed) >= HARMLESS_ROUNDS_MAX):
                break
            line, attempt = advice[0], self._attempt(advice[0])
            followed.append(attempt)
            world.say(f'{problems[0].text}; the operator follows "{attempt.action}" in "{line}"')
            await self._follow(attempt.action, line)
        if problems:
            world.probes.add("an imbalance remains and is explained")
        else:
            world.probes.add(f"the cluster recovers {'with advice' if followed else 'by itself'}")
        self._checker.has_lasting_reason = bool(problems) or lacks_space_to_grow(self._cluster)

    def _complaint(self, followed: list[_Attempt]) -> Violation | None:
        """Return the rule that the cluster breaks if it stays as it is."""
        problems, advice = self._problems(), self._advice()
        if stuck := [problem for problem in problems if not problem.has_obstacle]:
            return Violation(checks.STUCK, stuck[0].text)
        if advice and (self._attempt(advice[0]) in followed or len(followed) == ROUNDS_MAX):
            return Violation(checks.ADVICE, f'{problems[0].text} in spite of "{advice[0]}"')
        if followed and followed[-1].adds_space:
            full = [problem for problem in problems if problem.full_group]
            if full and full == [one for one in followed[-1].problems if one.full_group]:
                return Violation(checks.ADVICE, f"{full[0].text} although nodes were added")
        needs_advice = [p for p in problems if not (p.is_harmless and self._reports())]
        if needs_advice and not advice:
            return Violation(checks.ADVICE, f"there is none, although {needs_advice[0].text}")
        return None

    def _attempt(self, line: str) -> _Attempt:
        actions, problems = advice_in(line), self._problems()
        is_conditional = "if the estimate is too high" in line or "if it fits now" in line
        if is_conditional and not self._would_fit(line):
            actions = [action for action in actions if not action.startswith("ctl ")]
        action = actions[self._world.scenario.preference % len(actions)]
        harmful = [problem for problem in problems if not problem.is_harmless]
        adds_space = action.startswith("add ") and bool(_FULL_DISKS.search(line))
        return _Attempt(action, _nodes_named_in(line), harmful or problems, adds_space)

    def _would_fit(self, line: str) -> bool:
        """Return whether the replica in a line's override really fits on its target."""
        gid, name = re.findall(r"\(if [\w ]+, run `shardkv ctl \S+ (\d+)\S* (\w+)`", line)[0]
        cluster, disk = self._cluster, self._cluster.nodes[name].disk
        size = cluster.size_of(cluster.joined(int(gid))) if int(gid) else 0
        return disk.free - 1.25 * size > disk.total / 5

    def _advice(self) -> list[str]:
        """Return the lines with advice, if there are problems."""
        if not (problems := self._problems()):
            return []
        errors = [
            str(DiskFull(ShardId(0), GroupId(p.full_group))) for p in problems if p.full_group
        ]
        return [line for line in [*self._reports(), *errors] if advice_in(line)]

    async def _follow(self, action: str, line: str) -> None:
        """Do what a sensible operator would do who knows only this line and the disk usage."""
        world, cluster = self._world, self._cluster
        self._checker.has_lasting_reason, cluster.moved_at = True, self._clock()
        named = [cluster.nodes[name] for name in _nodes_named_in(line)]
        full = [node for node in cluster.nodes.values() if node.disk.is_low]
        if action.startswith("ctl "):
            world.probes.add("advice is followed: a command")
            if error := await world.ctl(action.removeprefix("ctl ")):
                self._fail(checks.ADVICE, f"`shardkv {action}` fails: {error}")
        elif action.startswith("add "):
            world.probes.add("advice is followed: add a node")
            for _ in range(int(next(iter(re.findall(r"\d+", action)), 1))):
                capacity = NodeSpec().capacity * max(1.0, cluster.estimate)
                world.join(NodeSpec(capacity, zone=self._neediest_zone(line)))
        elif action == "peer address":
            world.probes.add("advice is followed: check the peer address")
            for node in named:
                world.unblock(node.name)
        else:
            world.probes.add("advice is followed: free disk space")
            for disk in dict.fromkeys(node.disk for node in named or full):
                world.enlarge(disk)

    def _neediest_zone(self, line: str) -> str:
        """Return a new zone if the line asks for one, or else that with the fewest usable nodes."""
        nodes = list(self._cluster.nodes.values())
        usable = Counter(node.zone for node in nodes if node.is_up and not node.disk.is_low)
        zones = sorted({node.zone for node in nodes})
        if "another domain" in line and all(zones):
            return chr(ord(zones[-1]) + 1)
        return min(zones, key=usable.__getitem__)


def _nodes_named_in(line: str) -> list[str]:
    return sorted(set(re.findall(r"\bn\d+\b", line)))


@contextmanager
def _healer_log(say: Callable[[str], None]) -> Iterator[None]:
    """Add the healer's steps to the trace."""

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            say(record.getMessage())

    logger, handler = logging.getLogger("shardkv.healing"), Handler()
    level, propagate = logger.level, logger.propagate
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagate
