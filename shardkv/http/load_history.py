"""Recent load history of the cluster, so that a newly opened web UI can draw its charts.

Each node samples its own counters every 5 seconds, without any RPCs. On request, the history is
fetched from all nodes and summed for each time step. A node that does not respond is left out of
the sums. Steps are aligned to the wall clock so that they cover the same period on all nodes. A
wrong clock shifts only that node's contribution.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from shardkv.diagnosis.survey import call_nodes
from shardkv.http.cluster import latencies
from shardkv.http.cluster_events import MonitorContext
from shardkv.protocol.admin import NodeLoad
from shardkv.protocol.monitoring import REPORT, LoadSample, NodeReport, ReportRequest

STEP_SECONDS: Final = 5
STEPS_MAX: Final = 60
"""Number of steps in the 5 minutes that the web UI draws."""
RPC_SECONDS: Final = 0.8


class LoadHistory:
    """Records this node's load history, and fetches that of the other nodes.

    Args:
        wall_clock: Returns seconds since the epoch.
    """

    def __init__(self, context: MonitorContext, wall_clock: Callable[[], float]) -> None:
        self._context = context
        self._wall_clock = wall_clock
        self._samples: deque[tuple[int, NodeLoad]] = deque(maxlen=STEPS_MAX + 1)

    def local_samples(self) -> tuple[LoadSample, ...]:
        step = self._current_step()
        samples = [LoadSample(step - at, load) for at, load in self._samples]
        return tuple([sample for sample in samples if 0 <= sample.ago <= STEPS_MAX])

    async def document(self) -> dict[str, Any]:
        """Return the cluster-wide rates and latencies for each time step."""
        context, view = self._context, self._context.view()
        others = {} if view is None else view.directory.client_addresses()
        others.pop(context.node, None)
        reports = await call_nodes(
            context.transport, others, REPORT, NodeReport, RPC_SECONDS, ReportRequest(history=1)
        )
        known = [self.local_samples(), *(report.history for report in reports.values())]
        return {"step_seconds": STEP_SECONDS, "samples": merge_samples(known, self._current_step())}

    def _current_step(self) -> int:
        return int(self._wall_clock()) // STEP_SECONDS

    async def run(self) -> None:
        while True:
            self._samples.append((self._current_step(), self._context.load()))
            await asyncio.sleep(STEP_SECONDS - self._wall_clock() % STEP_SECONDS)


def merge_samples(known: Sequence[Sequence[LoadSample]], step: int) -> list[dict[str, Any]]:
    """Merge the samples of all nodes into one series, oldest first.

    A step is omitted if no node has samples for both its start and its end.
    """
    by_step = [{one.ago: one.load for one in history} for history in known]
    found = []
    for ago in range(STEPS_MAX - 1, -1, -1):
        spans = [
            (loads[ago + 1], loads[ago])
            for loads in by_step
            if ago in loads and ago + 1 in loads and loads[ago].boot == loads[ago + 1].boot
        ]
        if spans:
            at = datetime.fromtimestamp((step - ago) * STEP_SECONDS, UTC)
            found.append({"at": at.isoformat().replace("+00:00", "Z"), **_rates(spans)})
    return found


def _rates(spans: Sequence[tuple[NodeLoad, NodeLoad]]) -> dict[str, Any]:
    rates: dict[str, Any] = {}
    for name in ("reads", "writes", "rejected"):
        total = sum(getattr(new, name) - getattr(old, name) for old, new in spans)
        rates[f"{name}_per_second"] = round(total / STEP_SECONDS, 1)
    percentiles = latencies(spans)
    return rates | {name: percentiles[name] for name in ("read_ms", "write_ms")}
