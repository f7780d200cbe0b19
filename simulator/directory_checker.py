"""Compares the key directories of a node's replicas with scans of their shards (S13).

A simulated group is so small that its directory is built in one step. The checker therefore also
starts builds again and advances them by a few rows, so that they overlap with writes and faults.
"""

import asyncio
from collections.abc import Mapping
from random import Random
from typing import Final

from raft.host.replica import Replica
from raft.types import GroupId
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.key_directory import directory_row
from shardkv.group.statemachine.rows import DIRECTORY, after_prefix
from simulator.observer import Observer

CHECK_SECONDS: Final = 0.25
CHECK_SECONDS_PER_ITEM: Final = 0.003
"""Each shard and key lengthens the interval between checks, which limits their share of a run."""
REBUILD_PROBABILITY: Final = 0.1


class DirectoryChecker:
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
        server = self._servers.get(gid)
        if server is None or server.replica.stop_reason is not None:
            return
        if not server.machine.is_directory_exact:
            return
        found, expected = dict(server.replica.store.reader.range(*DIRECTORY)), _scan(server)
        self._due_at[gid] += (len(found) + server.machine.nshards) * CHECK_SECONDS_PER_ITEM
        if found != expected:
            wrong = min(found.items() ^ expected.items())[0]
            self._observer.fail(
                "S13",
                f"group {gid} on {self._node}: the key directory has {found.get(wrong)!r} for "
                f"{wrong[1:]!r}, but a scan finds {expected.get(wrong)!r}",
            )
            return
        if found:
            self._observer.probe("key directory compared with a scan")
        if self._rng.random() < REBUILD_PROBABILITY:
            server.rsm.directory.rebuild()
            server.replica.collect_garbage(self._rng.randint(1, 3 * len(found) + 1))


def _scan(server: GroupServer) -> dict[bytes, bytes]:
    reader = server.replica.store.reader
    return dict(
        directory_row(row_key, row)
        for held in server.machine.shards
        if held.record.generation
        for row_key, row in reader.range(held.data_prefix, after_prefix(held.data_prefix))
    )
