"""Runs a plan on a deployment, and checks every outcome against the model."""

import asyncio
from collections import defaultdict
from itertools import combinations
from typing import Any, Final, Protocol

from shardkv.client.clerk import Clerk
from shardkv.errors import LockLost, OutcomeUnknown, ShardKVError
from shardkv.node.error_types import error_type
from tests.robustness.calls import COLLECTIONS, read_all
from tests.robustness.checker import Checker, Violation
from tests.robustness.frontends.python_client import ClientState
from tests.robustness.frontends.replies import Versioned, visible
from tests.robustness.model import MISMATCH, Entry, Error, Store
from tests.robustness.redis_model import RESERVED
from tests.robustness.steps import BYSTANDERS, UNKNOWN, Call, Event, Outcome, Plan, Step

STEP_SECONDS_MAX: Final = 200.0
DISRUPTIONS: Final = {
    **dict.fromkeys(("move_shard", "failover", "jump_clock", "hinted_put", "lose_messages"), 1.0),
    **dict.fromkeys(("backup_and_restore", "restart_cluster", "install_snapshot"), 65.0),
}
"""Actions that postpone expiry, and how much they may add to a TTL beyond their own duration."""
_FEATURE_OF: Final = {
    **dict.fromkeys(("hinted_put", "merge"), "siblings"),
    **dict.fromkeys(("acquire", "fenced"), "locks"),
    **dict.fromkeys(("watch_prefix", "get_cached"), "change_feeds"),
    "once": "idempotency",
    "lease": "leases",
    "script": "scripts",
    **dict.fromkeys(("export", "import_"), "exports"),
    "delete_prefix": "prefix_deletes",
    "watch": "watch",
}
Pair = tuple[str, str]


class Deployment(Protocol):
    """A running cluster with two gateways. It also has a coroutine method for each event."""

    admin: Clerk
    clients: ClientState

    def frontend(self, call: Call) -> Any:
        """Return the object from `frontends/` that makes this call through its interface.

        It has a method for each of the model's operations that the interface offers. A method
        returns the result, in a `Versioned` if the reply has a version, or raises `model.Error`.
        """

    async def sweep(self) -> None:
        """Collect the segments that no collection refers to."""


class Runner:
    """Runs one plan.

    Args:
        is_real_time: Whether the machine may stall at any time, which postpones expiry.

    Attributes:
        position: The number of steps that have been checked.
    """

    def __init__(
        self, deployment: Deployment, checker: Checker, *, is_real_time: bool = False
    ) -> None:
        self._deployment, self._checker, self._is_real_time = deployment, checker, is_real_time
        self._watcher = ""  # The gateway whose connection has sent the last `WATCH`.
        self._time = asyncio.get_running_loop().time
        self._seen: dict[str, int] = {}
        self._features_on: dict[str, set[str]] = defaultdict(set)
        self.position = 0

    @property
    def pairs(self) -> set[Pair]:
        """The pairs of features that have met on one key."""
        return {pair for met in self._features_on.values() for pair in combinations(sorted(met), 2)}

    async def run(self, plan: Plan) -> None:
        """Raise `Violation` at the first outcome that the model does not allow."""
        for step in plan.steps:
            if step == Step.of(Event("backup_and_restore")):
                await self._finish_open_tasks()  # Their clients use the old cluster.
            await self._run_step(step, plan.features)
            self.position += 1
        await self._finish_open_tasks()
        await self._audit()

    async def _finish_open_tasks(self) -> None:
        clients = self._deployment.clients
        calls = [("release", lock) for lock in clients.locks]
        calls += [("end_lease", (key,)) for purpose, key in clients.pending if purpose == "lease"]
        for op, args in calls:
            await self._run_step(Step.of(Call("python", "admin", op, args)))

    async def _run_step(self, step: Step, features: frozenset[str] = frozenset()) -> None:
        actions = [(delay, action) for delay, action in step.actions if self._is_possible(action)]
        began, before = self._time(), self._checker.states[0].entries
        async with asyncio.timeout(STEP_SECONDS_MAX):
            done = await asyncio.gather(*[self._perform(*each) for each in actions])
        names = {each.op if isinstance(each, Call) else each.name for _, each in actions}
        delays = [DISRUPTIONS[name] + self._time() - began for name in names & DISRUPTIONS.keys()]
        delays += [self._time() - began] * self._is_real_time
        for seconds in delays:  # For TTLs from before the step.
            self._checker.delay_expiry(self._time(), seconds, clock_jumped="jump_clock" in names)
        self._checker.check([outcome for outcome in done if outcome is not None])
        for seconds in delays if len(actions) > 1 else ():  # For those from the step itself.
            self._checker.delay_expiry(self._time(), seconds)
        entries = before | self._checker.states[0].entries
        self._note_features([action for _, action in actions], entries, features)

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
            case "delete_many":  # The Python client deletes each key on its own, so some may go.
                user = Store(user=action.user)
                return (
                    action.via in ("http", "grpc") or len({*map(user.may_write, action.args)}) < 2
                )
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
        if isinstance(action, Event):
            if action.name in ("restart_gateway", "backup_and_restore"):
                self._watcher = ""
            await getattr(self._deployment, action.name)(*action.args)
            return None
        call, began = action.with_versions(self._seen), self._time()
        if call.op == "watch":
            self._watcher = call.via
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
            name = "lock-lost" if isinstance(error, LockLost) else error_type(error)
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
        await kv.delete_many({*keys} - BYSTANDERS.keys())
        await self._deployment.sweep()
        keys = [row.key.decode("latin-1") async for row in kv.list("{")]
        if leaked := {*filter(RESERVED.fullmatch, keys)} - BYSTANDERS.keys():
            raise Violation(f"garbage collection did not free {sorted(leaked)!r:.600}")

    def _note_features(
        self, actions: list[Call | Event], entries: dict[str, Entry], enabled: frozenset[str]
    ) -> None:
        """Record the features of a step for each key that it used and that existed around it."""
        entries = {key: entry for key, entry in entries.items() if key not in BYSTANDERS}
        for action in actions:
            if isinstance(action, Event):
                keys, features = list(entries), {action.name}
            else:
                prefix = action.args[0] if action.op in ("delete_prefix", "export") else ""
                keys = list(action.keys or [key for key in entries if key.startswith(prefix)])
                features = {action.via, _FEATURE_OF.get(action.op, "")}
                features |= (
                    {"databases"} if action.op == "redis" and action.args[0][0] == "MOVE" else set()
                )
                features |= {"users"} if action.user != "admin" else set()
            for key in filter(entries.__contains__, keys):
                entry = entries[key]
                met = {*features, "files" if entry.kind == "file" else entry.kind}
                met |= {"ttl"} if entry.deadline else set()
                met |= {"concurrency"} if len(actions) > 1 else set()
                met |= {"tiny_segments"} if entry.kind in COLLECTIONS else set()
                self._features_on[key] |= met & enabled
