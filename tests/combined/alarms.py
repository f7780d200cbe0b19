"""Looks for false alarms in `shardkv status` and in the nodes' logs."""

import json
import math
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Event
from typing import Any, Final

from shardkv.protocol.admin import NO_USER_TABLE
from tests.support.processes import ProgramResult

LOAD_FINDINGS: Final = ("shedding_load", "pacing_writes", "disk_slow", "unconfirmed")
"""Findings that are true of nodes that share one saturated machine. The last says that a restart
rehearsal is still running. None of them makes `status` fail."""
RESTART_FINDINGS: Final = (
    "node_down",
    "node_starting",
    "under_replicated",
    "replica_behind",
    "no_configuration",
    "link_broken",
)
INTERRUPTED_CHECKS: Final = (("alarm", "warning"),)
"""The kind and severity of a query that failed because its target was stopped."""
NOT_UPGRADED: Final = "not upgraded yet"
"""Part of the warning that `status` gives while a node runs the previous release."""
CLEAR_SECONDS: Final = 5
"""The time within which docs/monitoring.md says that a finding clears."""
COMMON_WARNINGS: Final = (NO_USER_TABLE,)
"""A new node logs this once if it is called in its first moments."""


@dataclass
class Restart:
    node: str
    ended: float = math.inf


class StatusMonitor:
    """Runs `status` every second, and collects the findings that the scenario does not explain."""

    def __init__(self, cli: Callable[..., ProgramResult]) -> None:
        self._cli = cli
        self._restarts: list[Restart] = []
        self.polls = 0
        self.kinds = Counter[str]()
        self.false_alarms: list[str] = []

    @contextmanager
    def restarting(self, node: str) -> Iterator[None]:
        restart = Restart(node)
        self._restarts.append(restart)
        yield
        restart.ended = time.monotonic()

    def poll(self) -> None:
        began = time.monotonic()
        result = self._cli("status", "--json")
        assert result.out, result.err
        self.polls += 1
        for finding in json.loads(result.out)["findings"]:
            self.kinds[finding["kind"]] += 1
            if not self._is_explained(finding, began):
                self.false_alarms.append(f"{time.strftime('%X', time.gmtime())} {finding}")

    def _is_explained(self, finding: dict[str, Any], began: float) -> bool:
        if finding["kind"] in LOAD_FINDINGS or NOT_UPGRADED in finding["text"]:
            return True
        nodes = [one.node for one in self._restarts if began < one.ended + CLEAR_SECONDS]
        concerns_restart = any(node == finding["node"] or node in finding["text"] for node in nodes)
        is_interrupted = (finding["kind"], finding["severity"]) in INTERRUPTED_CHECKS
        return concerns_restart and (is_interrupted or finding["kind"] in RESTART_FINDINGS)

    def run(self, stop: Event) -> None:
        while not stop.wait(1):
            self.poll()
        self.poll()


@contextmanager
def monitoring(cli: Callable[..., ProgramResult]) -> Iterator[StatusMonitor]:
    """Fail if `status` raises a false alarm during the block. Nothing else may use `cli`."""
    monitor, stop = StatusMonitor(cli), Event()
    with ThreadPoolExecutor(1) as thread:
        polling = thread.submit(monitor.run, stop)
        try:
            yield monitor
        finally:
            stop.set()
            print(f"findings of {monitor.polls} runs of status: {dict(monitor.kinds)}")
            print(*monitor.false_alarms, sep="\n")
        polling.result()
    assert not monitor.false_alarms, "\n".join(monitor.false_alarms)


def check_logs(directories: Iterable[Path], *expected: str) -> None:
    """Fail on every error in the nodes' logs, and on warnings that match no expected pattern."""
    patterns, unexpected = COMMON_WARNINGS + expected, []
    for directory in directories:
        logs = list(directory.rglob("node.log*"))
        assert logs, f"{directory} has no log"
        for log in logs:
            for line in log.read_text().splitlines():
                level = line.split()[1]
                is_expected = level == "WARNING" and any(re.search(p, line) for p in patterns)
                if level != "INFO" and not is_expected:
                    unexpected.append(f"{directory.name}: {line}")
    assert not unexpected, "\n".join(unexpected)
