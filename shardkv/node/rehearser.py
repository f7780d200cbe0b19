"""Decides when a node rehearses its restart. `process/restart_checks.py` has the steps.

Invariants:

- **A caller gets current evidence, or is told that it is not current.** A result is reused only if
  it was a success, began recently enough for the caller, and covered the caller's nodes.
- **One rehearsal runs at a time, with a pause after it,** however many callers ask.
- **A rehearsal with a new failure is repeated before it counts,** because a renewal replaces a
  certificate and its key one after the other, and a busy peer may miss one connection attempt.
- **An inconclusive rehearsal neither raises nor clears an alarm,** and is not current evidence.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from math import inf
from random import Random
from typing import Final

from raft.host.background import wait_for_event
from shardkv.protocol.self_check import Rehearsal, SelfCheckRequest

log = logging.getLogger("shardkv.rehearsal")

SECONDS_PER_NODE: Final = 60.0
INTERVAL_SECONDS_MAX: Final = 900.0
"""The mean interval grows with the cluster, because each other node costs two TLS handshakes."""
RETRY_SECONDS: Final = 4.0
"""The interval after a failure, so that its finding clears soon after the repair."""
PAUSE_SECONDS: Final = 0.5
CONFIRM_SECONDS: Final = 1.0
WAIT_SECONDS_MAX: Final = 30.0
_SUCCESS: Final = Rehearsal()


class Rehearser:
    """Runs a node's rehearsals, periodically and on request.

    Args:
        rehearse: Runs one, given the nodes that callers have seen running, or None for all nodes.
        cluster_size: Returns the number of registered nodes.

    Attributes:
        latest: The last result. Startup itself counts as the first success.
    """

    def __init__(
        self,
        rehearse: Callable[[Collection[str] | None], Awaitable[Rehearsal]],
        cluster_size: Callable[[], int],
        rng: Random,
    ) -> None:
        self.latest = _SUCCESS
        self._rehearse = rehearse
        self._cluster_size = cluster_size
        self._rng = rng
        self._began_at = -inf
        self._covered: Collection[str] = ()
        self._wanted: set[str] = set()
        self._is_requested = asyncio.Event()
        self._next_finished = asyncio.Event()  # Belongs to the rehearsal that has not begun yet.

    async def refresh(self, request: SelfCheckRequest) -> bool:
        """Rehearse unless `latest` satisfies the request, and return whether it does afterward."""
        age = asyncio.get_running_loop().time() - self._began_at
        is_covered = all(node in self._covered for node in request.nodes)
        if self.latest == _SUCCESS and is_covered and 1000 * age < request.age_ms:
            return True
        self._wanted.update(request.nodes)
        self._is_requested.set()
        seconds = min(request.wait_ms / 1000, WAIT_SECONDS_MAX)
        return await wait_for_event(self._next_finished, seconds) and not self.latest.inconclusive

    async def run(self) -> None:
        while True:
            is_requested = await wait_for_event(self._is_requested, self._interval())
            self._is_requested.clear()
            wanted, self._wanted = self._wanted, set()
            finished, self._next_finished = self._next_finished, asyncio.Event()
            await self._run_once(wanted if is_requested else None)
            finished.set()
            await asyncio.sleep(PAUSE_SECONDS)

    def _interval(self) -> float:
        if self.latest != _SUCCESS:
            return RETRY_SECONDS
        mean = min(SECONDS_PER_NODE * max(self._cluster_size(), 1), INTERVAL_SECONDS_MAX)
        return mean * self._rng.uniform(0.8, 1.2)

    async def _run_once(self, nodes: Collection[str] | None) -> None:
        began_at = asyncio.get_running_loop().time()
        known = _failures(self.latest)
        result = await self._rehearse(nodes)
        newly_unreachable = _unreachable_nodes(result) - _unreachable_nodes(self.latest)
        if newly_unreachable or _failures(result).keys() - known.keys():
            await asyncio.sleep(CONFIRM_SECONDS)
            result = await self._rehearse(nodes)
        result = self.latest = _with_unrefuted_failures(result, self.latest)
        self._began_at = began_at
        self._covered = nodes or ()
        failures = _failures(result)
        for subject, reason in failures.items():
            if subject not in known:
                log.error("a restart of this node would fail: %s: %s", subject, reason)
        if known and not failures:
            log.info("the restart rehearsal succeeds again")


def _with_unrefuted_failures(result: Rehearsal, earlier: Rehearsal) -> Rehearsal:
    """Keep the earlier failures of the nodes about which `result` says nothing."""
    failed = {(one.node, one.port) for one in result.failed_connections}
    kept = [
        one
        for one in earlier.failed_connections
        if one.node in result.inconclusive and (one.node, one.port) not in failed
    ]
    return result._replace(failed_connections=(*result.failed_connections, *kept))


def _failures(result: Rehearsal) -> dict[str, str]:
    """Return a reason for each thing that failed."""
    ports = {f"{one.port} port of {one.node}": one.reason for one in result.failed_connections}
    return dict(result.problems) | ports


def _unreachable_nodes(result: Rehearsal) -> set[str]:
    return {one.node for one in result.unreachable}
