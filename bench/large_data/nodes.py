"""Operate and observe a shardkv cluster whose set of nodes changes."""

import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from bench.builds import BenchmarkError
from bench.cluster import Running, cluster
from bench.stores import HOST, run

BALANCED_PEAK: Final = 1.1
"""The cluster's goal for the largest share of any node, relative to an equal share."""
_LEADER: Final = re.compile(r"group (\d+): replica \d+ became leader")
_TRANSFER: Final = re.compile(r"healing: .*transfer leadership")
_SNAPSHOT: Final = re.compile(r"group [1-9]\d*: snapshot \d+ to replica \d+ (?:sent|aborted)")


def name_of(node: int) -> str:
    return f"n{node + 1}"


class Nodes:
    """The nodes of a cluster, numbered from 0."""

    def __init__(self, running: Running) -> None:
        self._running = running
        self._live = frozenset(range(len(running.endpoints)))
        """Replaced instead of changed, because the sampling thread reads it."""

    def pids(self) -> dict[str, int]:
        return {name_of(node): self._running.pid(node) for node in sorted(self._live)}

    def directories(self) -> list[Path]:
        return [self._running.directory(node) for node in self._live]

    def logs(self) -> list[Path]:
        return sorted(self._running.data.glob("n*/node.log*"))

    def events(self) -> Counter[str]:
        return count_events("".join(log.read_text(errors="replace") for log in self.logs()))

    def states(self) -> dict[int, dict[str, Any]]:
        """Return each live node's `/status`. Raises `OSError` if one does not respond."""
        return {node: self._running.state(node) for node in sorted(self._live)}

    def kill_follower(self) -> int:
        """Kill the node that leads the fewest groups, and return its number."""
        leads = {
            node: sum(group["role"] == "leader" for group in state["groups"])
            for node, state in self.states().items()
        }
        node = min(leads, key=leads.__getitem__)
        self._live -= {node}
        self._running.kill(node)
        return node

    def start(self, node: int) -> None:
        self._running.start(node)
        self._live |= {node}

    def add(self) -> int:
        """Start a new node, and return its number."""
        endpoints = self._running.endpoints
        node, port = len(endpoints), int(endpoints[-1].rpartition(":")[2]) + 10
        self._running = replace(self._running, endpoints=(*endpoints, f"{HOST}:{port}"))
        command = [
            *self._running.program, "init", "--data", str(self._running.directory(node)),
            "--node", name_of(node), "--client", f"{HOST}:{port}", "--join", self._endpoints(),
        ]  # fmt: skip
        run(command)
        self.start(node)
        return node

    def delete_data(self, node: int) -> None:
        """Free a dead node's disk space, but keep its log."""
        for path in self._running.directory(node).iterdir():
            if path.is_dir():
                shutil.rmtree(path)

    def restored(self, backup: Path) -> AbstractContextManager[Running]:
        """Restore a backup into a second cluster, and start it."""
        return cluster(program=self._running.program, backup=backup)

    def command(self, *words: str, seconds: float) -> str:
        """Run a `shardkv` command against the cluster, and return its output."""
        command = [*self._running.program, *words, "--endpoints", self._endpoints()]
        try:
            return subprocess.run(
                command, capture_output=True, text=True, timeout=seconds, check=True
            ).stdout
        except subprocess.TimeoutExpired as error:
            raise BenchmarkError(f"`shardkv {words[0]}` timed out") from error
        except subprocess.CalledProcessError as error:
            reason = error.stderr.strip().rpartition("\n")[2]
            raise BenchmarkError(f"`shardkv {words[0]}` failed: {reason}") from error

    def _endpoints(self) -> str:
        return ",".join(self._running.endpoints[node] for node in sorted(self._live))


def count_events(logs: str) -> Counter[str]:
    """Count events in the logs of all nodes. Unlike metrics, logs outlast a killed node.

    A group's first election replaces no leader, so it does not count.
    """
    winners = _LEADER.findall(logs)
    return Counter(
        elections=len(winners) - len(set(winners)),
        planned_transfers=len(_TRANSFER.findall(logs)),
        snapshots=len(_SNAPSHOT.findall(logs)),
    )


def is_balanced(states: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether the nodes hold equal shares of the shards, and nothing is moving."""
    groups = [group for state in states for group in state["groups"]]
    if any(group["learners"] or group["outgoing"] for group in groups):
        return False
    if any(shard["phase"] != "serving" for group in groups for shard in group["shards"]):
        return False
    shares = [sum(len(group["shards"]) for group in state["groups"]) for state in states]
    return max(shares) <= BALANCED_PEAK * fmean(shares) and min(shares) > 0
