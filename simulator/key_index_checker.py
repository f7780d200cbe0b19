"""Compares the key indexes of a node's replicas with scans of their rows (S13).

Simulated clients list too rarely to keep indexes alive, so the checker also looks up ranges itself.
The clients' own listings and lock requests then find indexes in every state.
"""

import asyncio
from collections.abc import Mapping
from random import Random
from typing import Final

from raft.host.replica import Replica
from raft.types import GroupId
from shardkv.group.server.group import GroupServer
from shardkv.group.server.key_index.budget import KeyIndexLimits
from shardkv.group.server.key_index.pages import KEYS_END
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, after_prefix
from simulator.observer import Observer

SIMULATED_LIMITS: Final = KeyIndexLimits(
    bytes_max=8192,
    page_keys=2,
    scan_keys=32,
    repeated_misses=2,
    queue_misses=2,
    scattered_misses=3,
    step_reads=2,
    pause_seconds=0.02,
    review_seconds=2.0,
)
"""With these, a few keys fill several pages, and writes arrive between the steps of a scan."""
CHECK_SECONDS: Final = 0.25
CHECK_SECONDS_PER_ITEM: Final = 0.003
"""Each shard and key lengthens the interval between checks, which limits their share of a run."""
RELEASE_PROBABILITY: Final = 0.1


class KeyIndexChecker:
    """Checks one process's replicas periodically, while their applied state changes."""

    def __init__(
        self, node: str, servers: Mapping[GroupId, GroupServer], observer: Observer, rng: Random
    ) -> None:
        self._node, self._servers, self._observer, self._rng = node, servers, observer, rng
        self._loop = asyncio.get_running_loop()
        self._applied: dict[GroupId, int] = {}  # at the last check
        self._due_at: dict[GroupId, float] = {}

    def on_wake(self, replica: Replica) -> None:
        """Schedule a check if one is due. The replica may be in the middle of a batch now."""
        gid, applied = replica.gid, replica.core.applied
        if applied != self._applied.get(gid) and self._loop.time() >= self._due_at.get(gid, 0.0):
            self._applied[gid], self._due_at[gid] = applied, self._loop.time() + CHECK_SECONDS
            self._loop.call_soon(self._check, gid)

    def _check(self, gid: GroupId) -> None:
        server, rng = self._servers.get(gid), self._rng
        if server is None or server.replica.stop_reason is not None:
            return
        stored = _scan(server)
        self._due_at[gid] += (len(stored) + server.machine.nshards) * CHECK_SECONDS_PER_ITEM
        index = server.key_index
        queries = [(start, end, len(stored) + 1) for start, end in index.pages.covered()]
        for _ in range(3):
            start, end = sorted(rng.sample([b"", *stored, KEYS_END], 2))
            queries.append((start, end, rng.choice([1, 5, 1000])))
        for start, end, count_max in queries:
            reverse = rng.random() < 0.5
            found = index.keys(start, end, reverse, count_max)
            expected = sorted([key for key in stored if start <= key < end], reverse=reverse)
            if found not in (None, expected[:count_max]):
                self._observer.fail(
                    "S13",
                    f"group {gid} on {self._node}: from {start!r} to {end[:64]!r}, the key index "
                    f"has {found}, but a scan finds {expected[:count_max]}",
                )
                return
            if found:
                self._observer.probe("key index compared with a scan")
        if rng.random() < RELEASE_PROBABILITY:
            index.release()  # so that scans overlap with faults throughout the run


def _scan(server: GroupServer) -> list[bytes]:
    machine, reader = server.machine, server.replica.store.reader
    return [
        row_key[DATA_KEY_BYTES:]
        for held in machine.shards
        if machine.serves(held.id)
        for row_key, _ in reader.range(held.data_prefix, after_prefix(held.data_prefix))
    ]
