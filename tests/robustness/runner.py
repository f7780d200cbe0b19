"""Runs a plan on a deployment, and checks every outcome against the model."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Mapping
from typing import Any, Final, NamedTuple, Protocol

import pytest

from shardkv.errors import LockLost, OutcomeUnknown, ShardKVError
from shardkv.frontend.error_types import error_row
from shardkv.store.async_store import AsyncStore
from shardkv.transfer.formats import native, writers
from simulator.watchdog import RunHung, task_stacks
from tests.robustness import probes
from tests.robustness.calls import COLLECTIONS
from tests.robustness.checker import Checker, Violation
from tests.robustness.frontends.python_client import ClientState
from tests.robustness.frontends.replies import Versioned, encode, visible
from tests.robustness.gates import Gate
from tests.robustness.model import MISMATCH, Error
from tests.robustness.redis_model import RESERVED, read_all
from tests.robustness.steps import BYSTANDERS, UNKNOWN, Call, Event, Outcome, Plan, Stall, Step

STEP_SECONDS_MAX: Final = 200.0
STALL_SECONDS_MAX: Final = 7.0
"""How long a call is stalled at most. This is less than the timeouts of all clients."""
DISRUPTIONS: Final = {
    **dict.fromkeys(("move_shard", "failover", "jump_clock", "hinted_put", "lose_messages"), 1.0),
    **dict.fromkeys(("backup_and_restore", "restart_cluster", "install_snapshot"), 65.0),
    "restore_to_point": 1.0,
}
"""Actions that postpone expiry, and how much they may add to a TTL beyond their own duration."""
_POSTPONING_JOBS: Final = frozenset({"move_shard", "expire_keys"})
_REPLACING_CLUSTER: Final = frozenset({"backup_and_restore", "restore_to_point"})
_IMPORTS: Final = ("import_", "restore_prefix")
_COLLECTED: Final = frozenset({"write_file", "read_file", "export", *_IMPORTS})
"""The calls that fail if a collector deletes their chunks or segments while they are stalled."""


class Deployment(Protocol):
    """A running cluster with two gateways. It also has a coroutine method for each event."""

    admin: AsyncStore
    clients: ClientState
    gates: Mapping[str, Gate]
    """The gate of each process and background job that can be stalled."""

    def frontend(self, call: Call) -> Any:
        """Return the object from `frontends/` that makes this call through its interface.

        It has a method for each of the model's operations that the interface offers. A method
        returns the result, in a `Versioned` if the reply has a version, or raises `model.Error`.
        """

    async def sweep(self) -> None:
        """Collect the segments that no collection refers to."""


class _Performed(NamedTuple):
    """A step that has run.

    Attributes:
        delays: How much each disruption may have added to a TTL.
        held: The jobs and processes that were stalled when the step began.
        still_held: Those of them that were still stalled when it ended.
    """

    outcomes: list[Outcome]
    names: set[str]
    began: float
    ended: float
    delays: list[float]
    held: set[str]
    still_held: set[str]


class Runner:
    """Runs one plan.

    Args:
        is_real_time: Whether the machine may stall at any time, which postpones expiry.

    Attributes:
        position: The number of steps that have been checked.
        probes: How often each of the situations in `probes.py` was reached.
        calls: How often each operation has run.
    """

    def __init__(
        self, deployment: Deployment, checker: Checker, *, is_real_time: bool = False
    ) -> None:
        self._deployment, self._checker, self._is_real_time = deployment, checker, is_real_time
        self._watcher = ""  # The gateway whose connection has sent the last `WATCH`.
        self._time = asyncio.get_running_loop().time
        self._seen: dict[str, int] = {}
        self._stalled_jobs: dict[str, str] = {}  # The key that each job was started for.
        self._has_segments = False
        self._restorable: set[int] = set()  # The points of the current cluster.
        self.position = 0
        self.probes: Counter[str] = Counter()
        self.calls: Counter[str] = Counter()

    async def run(self, plan: Plan) -> None:
        # The model cannot tell which keys an import would find expired, so no time passes in files.
        with pytest.MonkeyPatch.context() as patch:
            for module in (native, writers):
                patch.setattr(module, "wall_ms", lambda: 1)
            await self._run(plan)

    async def _run(self, plan: Plan) -> None:
        """Raise `Violation` at the first outcome that the model does not allow, or `RunHung`."""
        self._has_segments = "tiny_segments" in plan.features
        for step in plan.steps:
            if isinstance(step, Step) and _REPLACING_CLUSTER & {*_names(step.actions[0][1])}:
                await self._finish_open_tasks()  # Their clients use the old cluster.
            await _in_time(
                self._run_stall(step) if isinstance(step, Stall) else self._run_step(step)
            )
            self.position += 1
        await _in_time(self._finish_open_tasks())
        await _in_time(self._audit())

    async def _finish_open_tasks(self) -> None:
        for job in list(self._stalled_jobs):
            await self._run_step(Step.of(Event("resume", (job,))))
        clients = self._deployment.clients
        calls = [("release", lock) for lock in clients.locks]
        calls += [("end_lease", (key,)) for purpose, key in clients.pending if purpose == "lease"]
        for op, args in calls:
            await self._run_step(Step.of(Call("python", "admin", op, args)))

    async def _run_step(self, step: Step) -> None:
        self._check(await self._perform_step(step))

    async def _run_stall(self, stall: Stall) -> None:
        """Run the steps first, because the model needs the stalled call's result to check them."""
        call, gate = stall.call, self._deployment.gates[stall.call.process]
        if not self._is_possible(call):
            return
        task = asyncio.create_task(self._perform_step(Step.of(call)))
        await gate.hold(task, stall.point, STALL_SECONDS_MAX)
        meanwhile, rest = [], list(stall.meanwhile)
        # A transaction returns before it releases its locks, so later steps can still meet them.
        while rest and (gate.is_holding or not task.done()):
            meanwhile.append(await self._perform_step(rest.pop(0)))
        gate.open()
        opened, stalled = self._time(), await task
        (outcome,) = stalled.outcomes
        if outcome.result == UNKNOWN:
            await asyncio.sleep(1)  # Its last requests are still in flight.
        if was_collected := _was_collected(outcome, meanwhile):
            self.probes[probes.collected(call)] += 1
        if outcome.result == UNKNOWN or (was_collected and call.op in _IMPORTS):
            outcome = outcome._replace(result=UNKNOWN, ended=self._time())
        elif was_collected:
            outcome = None  # It had no effect.

        overlapping = [each for each in meanwhile if outcome and each.began <= outcome.ended]
        if outcome is not None:
            self._check_stalled(outcome, overlapping)
            # A transaction's TTLs start when it releases its locks.
            self._checker.shift_deadlines(0, max(opened - outcome.ended, 0))
        for each in meanwhile[len(overlapping) :]:
            self._check(each)
        if outcome is not None and outcome.result == UNKNOWN and call.keys is None:
            await self._run_step(Step.of(call))
            if call.op == "restore_prefix":  # The first attempt may have started some TTLs.
                self._checker.shift_deadlines(outcome.began - self._time(), 0)
        for step in rest:
            await self._run_step(step)

    def _check_stalled(self, outcome: Outcome, meanwhile: list[_Performed]) -> None:
        self._checker.begin_stalled(outcome)
        for each in meanwhile:
            self._check(each, outcome.call if outcome.call.process in each.held else None)
        self._checker.end_stalled()
        if delays := [seconds for each in meanwhile for seconds in each.delays]:
            self._checker.delay_expiry(outcome.ended, sum(delays))  # For the call's own TTLs.

    async def _perform_step(self, step: Step) -> _Performed:
        actions = [(delay, action) for delay, action in step.actions if self._is_possible(action)]
        began, held, jobs = self._time(), self._held(), {*self._stalled_jobs}
        done = await asyncio.gather(*[self._perform(*each) for each in actions])
        names = {name for _, action in actions for name in _names(action)}
        seconds = self._time() - began
        delays = [DISRUPTIONS[name] + seconds for name in names & DISRUPTIONS.keys()]
        delays += [seconds] * (self._is_real_time or bool(jobs & _POSTPONING_JOBS))
        outcomes = [outcome for outcome in done if outcome is not None]
        return _Performed(outcomes, names, began, self._time(), delays, held, held & self._held())

    def _held(self) -> set[str]:
        return {name for name, gate in self._deployment.gates.items() if gate.is_holding}

    def _check(self, step: _Performed, stalled: Call | None = None) -> None:
        checker = self._checker
        context = probes.Context(
            checker.states[0], self._has_segments, stalled, step.held, step.still_held,
            self._stalled_jobs.get("move_shard"),
        )  # fmt: skip
        self.probes.update(name for each in step.outcomes for name in probes.hit(each, context))
        for seconds in step.delays:  # For TTLs from before the step.
            checker.delay_expiry(step.ended, seconds, clock_jumped="jump_clock" in step.names)
        checker.check(step.outcomes)
        for seconds in step.delays if step.outcomes else ():  # For those from the step itself.
            checker.delay_expiry(step.ended, seconds)

    def _is_possible(self, action: Call | Event) -> bool:
        """Return False for an action that makes no sense now, or that is documented as harmful."""
        if isinstance(action, Event):
            return True
        states, (key, *rest) = self._checker.states, action.args
        clients = self._deployment.clients
        for part in action.parts:  # Appending bytes damages a Redis collection.
            if part.op in ("append", "modify") and self._kinds(part.args[0]) - {"string", "file"}:
                return False
        match action.op:
            case "acquire" | "release" | "revoke" | "fenced":
                return ((key, rest[0]) in clients.locks) != (action.op == "acquire")
            case "end_upload" | "end_lease" | "end_merge":
                return (action.op.removeprefix("end_"), key) in clients.pending
            case "renew":  # The model does not know the full TTL of a copied or imported key.
                entries = [store.entries.get(key) for store in states]
                return all(not e or not e.deadline or e.duration for e in entries)
            case "import_":  # With a prefix, repeated imports would multiply the keys.
                export = states[0].exported
                return export is not None and not (
                    key and any(not name.startswith("app/") for name, _ in export.entries)
                )
            case "restore_to_point":
                return key in self._restorable
            case "restore_prefix":
                return key in states[0].points
            case "delete_many":  # The Python client deletes each key on its own, so some may go.
                user = states[0].users[action.user]
                permitted = {user.covers(key, write=True) for key in action.args}
                return action.via in ("http", "grpc") or len(permitted) < 2
            case "exec_watched":
                return bool(states[0].watched) and self._watcher == action.via
            case "hinted_put":  # An expiry would be a conflict too.
                entries = [store.entries.get(key) for store in states]
                return all(
                    not e or not e.deadline or e.deadline[0] > self._time() + 99 for e in entries
                )
        return True

    def _kinds(self, key: str) -> set[str]:
        return {store.entries[key].kind for store in self._checker.states if key in store.entries}

    async def _perform(self, delay: float, action: Call | Event) -> Outcome | None:
        await asyncio.sleep(delay)
        if _REPLACING_CLUSTER & {*_names(action)}:
            self._watcher, self._restorable = "", set()
        if isinstance(action, Event):
            if action.name == "restart_gateway":
                self._watcher = ""
            if action.name == "stall":
                self._stalled_jobs[action.args[0]] = action.args[2]
            elif action.name == "resume":
                self._stalled_jobs.pop(action.args[0], None)
            await getattr(self._deployment, action.name)(*action.args)
            return None
        call, began = action.with_versions(self._seen), self._time()
        if call.op == "watch":
            self._watcher = call.via
        elif call.op == "point":
            self._restorable.add(call.args[0])
        self.calls[call.op] += 1
        result, version = await self._call(call), None
        if isinstance(result, Versioned):
            result, version = result
            self._seen[call.args[0]] = version
        return Outcome(call, began, self._time(), result, version)

    async def _call(self, call: Call) -> Any:
        try:
            return await getattr(self._deployment.frontend(call), call.op)(*call.args)
        except Error as error:
            name = error.name
        except OutcomeUnknown:
            return UNKNOWN
        except ShardKVError as error:
            name = "lock-lost" if isinstance(error, LockLost) else error_row(error).name
        return MISMATCH if name == "check-failed" else Error(name)

    async def _audit(self) -> None:
        """Read everything back after garbage collection, and then check that nothing has leaked."""

        async def call(via: str, op: str, *args: Any) -> None:
            await self._run_step(Step.of(Call(via, "admin", op, args)))

        await self._run_step(Step.of(Event("sweep")))
        await call("python", "list_keys", "")
        store = self._checker.states[0]
        for key in sorted({key for store in self._checker.states for key in store.entries}):
            await call("python", "get_with_ttl", key)
            for kind in sorted(self._kinds(key) - {"string"}):
                if kind == "file":
                    await call("python", "read_file", key)
                for via in ("redis0", "redis1") if kind in COLLECTIONS else ():
                    await call(via, "redis", read_all(key, kind))
        for key in sorted({key for key, _ in store.siblings}):
            await call("python", "siblings", key)
        for purpose, key in list(self._deployment.clients.pending):
            if purpose == "watch":
                await call("python", "watch_prefix", key)
        await self._check_for_leaks()

    async def _check_for_leaks(self) -> None:
        kv = self._deployment.admin
        keys = visible([row.key async for row in kv.list()])
        await kv.delete_many([encode(key) for key in keys if key not in BYSTANDERS])
        await self._deployment.sweep()
        keys = [row.key.decode("latin-1") async for row in kv._internals.list_stored("{")]
        if leaked := {*filter(RESERVED.fullmatch, keys)} - BYSTANDERS.keys():
            raise Violation(f"garbage collection did not free {sorted(leaked)!r:.600}")


def _was_collected(outcome: Outcome, meanwhile: list[_Performed]) -> bool:
    """Return whether a stalled call has failed, and a collector may be the reason."""
    op = outcome.call.op
    # A gateway also sweeps all homes of a key at which it creates a large collection.
    sweeps = any(each.names & {"sweep", "redis", "script"} for each in meanwhile)
    is_swept = op in _IMPORTS and sweeps
    # The file collector runs in the background, but leaves everything alone for a second.
    had_time = op in _COLLECTED and outcome.ended - outcome.began > 1
    return outcome.result == Error("unavailable") and (is_swept or had_time)


def _names(action: Call | Event) -> list[str]:
    if isinstance(action, Call):
        return [action.op]
    return [action.args[0] if action.name in ("stall", "resume") else action.name]


async def _in_time[T](work: Awaitable[T]) -> T:
    """Raise `RunHung` if the work is too slow. `asyncio.timeout` would unwind the stacks first."""
    task = asyncio.ensure_future(work)
    await asyncio.wait([task], timeout=STEP_SECONDS_MAX)
    if not task.done():
        raise RunHung(
            f"the step hangs: still running after {STEP_SECONDS_MAX:g} s:\n{task_stacks()}"
        )
    return task.result()
