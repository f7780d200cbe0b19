"""Run the worker processes of `blocking_worker.py`, and check the history that they record."""

import asyncio
import json
import signal
import subprocess
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from graphlib import TopologicalSorter
from itertools import pairwise
from math import inf
from pathlib import Path
from time import monotonic

from shardkv import Store
from simulator.history import Kind, Operation
from simulator.linearizability import check_list, check_register
from tests.support import blocking_worker
from tests.support.blocking_worker import ROLES, Call
from tests.support.history_checker import JUMP_MIN
from tests.support.processes import ROOT, environment
from tests.support.timeouts import PollingTimeout

PATIENCE_SECONDS = 60.0
HAPPENED = {"ok": True, "failed": False, "mismatch": False, "unknown": None, "interrupted": None}


class BlockingLoad:
    """One worker process for each role.

    Args:
        directory: A new directory inside the cluster's, so that `Cluster.close` also ends any
            forked children.
        env: The workers' TLS settings and credentials.
    """

    def __init__(self, directory: Path, endpoints: Sequence[str], env: Mapping[str, str]) -> None:
        directory.mkdir()
        self._directory = directory
        self.calls: dict[str, list[Call]] = {role: [] for role in ROLES}
        self._read_bytes = dict.fromkeys(ROLES, 0)
        self._workers: dict[str, subprocess.Popen[bytes]] = {}
        program = [sys.executable, "-m", blocking_worker.__name__, str(directory)]
        for role in ROLES:
            (directory / f"{role}.jsonl").touch()
            with (directory / f"{role}.err").open("wb") as errors:
                self._workers[role] = subprocess.Popen(
                    [*program, role, ",".join(endpoints)],
                    stderr=errors,
                    cwd=ROOT,
                    env=environment(**env),
                )

    async def progress(self, count: int) -> None:
        """Wait until every worker has completed `count` more calls successfully."""
        since, patience = monotonic(), PollingTimeout(PATIENCE_SECONDS)
        for role, worker in self._workers.items():
            calls, start = self.calls[role], len(self.calls[role])
            while sum(c.outcome == "ok" and c.began > since for c in calls[start:]) < count:
                assert worker.poll() is None, self._errors(role)
                if patience.has_expired():
                    self._fail_with_stacks(role)
                await asyncio.sleep(0.02)
                self._read(role)

    async def finish(self) -> None:
        """Stop the workers, which must exit normally and without a traceback."""
        (self._directory / "stop").touch()
        for role, worker in self._workers.items():
            try:
                status = await asyncio.to_thread(worker.wait, PATIENCE_SECONDS)
            except subprocess.TimeoutExpired:
                self._fail_with_stacks(role)
            assert status == 0 and "Traceback" not in self._errors(role), self._errors(role)
            self._read(role)

    def close(self) -> None:
        for worker in self._workers.values():
            worker.kill()
            worker.wait()

    def _read(self, role: str) -> None:
        with (self._directory / f"{role}.jsonl").open("rb") as file:
            file.seek(self._read_bytes[role])
            *lines, _partial = file.read().split(b"\n")
        self._read_bytes[role] += sum(len(line) + 1 for line in lines)
        self.calls[role] += [Call(*json.loads(line)) for line in lines]

    def _errors(self, role: str) -> str:
        return f"worker {role}:\n" + (self._directory / f"{role}.err").read_text()

    def _fail_with_stacks(self, role: str) -> None:
        self._workers[role].send_signal(signal.SIGABRT)
        self._workers[role].wait()
        raise AssertionError(f"no progress in {PATIENCE_SECONDS:g} s: {self._errors(role)}")


def check(calls: Sequence[Call], kv: Store) -> None:
    """Check that the calls, and the state that they left in `kv`, are linearizable."""
    by_key: defaultdict[str, list[Call]] = defaultdict(list)
    for call in calls:
        by_key[call.key].append(call)
    lists: dict[str, list[str]] = {}
    for key, history in by_key.items():
        began = monotonic()
        final, version = kv.get_row(key)
        value = None if final is None else final.decode()
        history.append(
            Call(0, "get", key, value, None, False, began, monotonic(), "ok", version, False)
        )
        if "/list/" in key:
            check_list([_operation(call) for call in history], final)
            _check_append_versions(history, value or "")
            lists[key] = (value or "").split()
            continue
        check_register(_register_operations(history))
        for call in history:
            if call.kind == "put" and call.value == value:
                assert (kv.remaining(key) is not None) == call.has_ttl, f"wrong TTL after {call}"
    _check_transactions(calls, lists)


def _check_transactions(calls: Sequence[Call], lists: Mapping[str, list[str]]) -> None:
    """Check that each transaction is in both of its lists or in neither, in one serial order."""
    counts = Counter(f"{element} " for elements in lists.values() for element in elements)
    for call in calls:
        assert not call.method or counts[call.value] in (0, 2), f"partly applied: {call}"
    order: TopologicalSorter[str] = TopologicalSorter()
    for elements in lists.values():
        for earlier, later in pairwise(elements):
            order.add(later, earlier)
    order.prepare()  # Raises an error if there is a cycle.


def _operation(call: Call) -> Operation:
    happened = HAPPENED[call.outcome]
    return Operation(
        call.client,
        Kind(call.kind),
        call.key.encode(),
        None if call.value is None else call.value.encode(),
        call.began,
        inf if happened is None else call.ended,
        call.version,
        happened,
    )


def _check_append_versions(history: Sequence[Call], final: str) -> None:
    """Check that versions rise with the position in the list, so no call got another's reply."""
    position = {f"{element} ": at for at, element in enumerate(final.split())}
    appends = [call for call in history if call.kind == "append" and call.outcome == "ok"]
    appends = [call for call in appends if call.method != "transact"]
    versions = [call.version for call in sorted(appends, key=lambda call: position[call.value])]
    assert versions == sorted(set(versions)), f"versions out of order in {history[0].key}"


def _register_operations(history: Sequence[Call]) -> list[Operation]:
    """Translate a register's calls for the checker, which has no conditional writes.

    Values are unique, so a version identifies a value. A conditional write therefore also counts
    as a read of the version that it found. The assertions here check that its read and its write
    were atomic, and that no put was applied twice.
    """
    value_of: dict[int, str | None] = {0: None}
    version_of: dict[str | None, int] = {None: 0}
    for call in history:
        if call.outcome == "ok" and call.kind != "delete":
            assert value_of.setdefault(call.version, call.value) == call.value, call
            assert version_of.setdefault(call.value, call.version) == call.version, (
                f"applied twice: {call}"
            )
    operations = [_operation(call) for call in history]
    for call in history:
        if call.if_version is None or call.outcome not in ("ok", "mismatch"):
            continue
        found = call.if_version if call.outcome == "ok" else call.version
        if call.outcome == "mismatch":
            assert found != call.if_version, f"refused at the expected version: {call}"
        elif call.kind == "put" and found:
            assert call.version == found + 1 or (
                call.version > max(found, JUMP_MIN)
                and not any(found < other < call.version for other in value_of)
            ), f"applied at another version: {call}"
        if found in value_of:
            read = call._replace(kind="get", value=value_of[found], version=found, outcome="ok")
            operations.append(_operation(read))
    return operations
