"""Recent load history of the cluster, so that a newly opened web UI can draw its charts.

Each node samples its own counters every 5 seconds, without any RPCs. On request, the history is
fetched from all nodes and summed for each time step. A node that does not respond, or whose version
lacks this RPC, is left out of the sums. Steps are aligned to the wall clock so that they cover the
same period on all nodes. A wrong clock shifts only that node's contribution.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from raft.host.background import cancel_and_wait, start_supervised_task
from shardkv.diagnosis.ask_nodes import try_call
from shardkv.http.cluster_events import MonitorContext
from shardkv.protocol import admin
from shardkv.protocol.admin import NodeLoad, percentile_ms
from shardkv.protocol.load_history import LOAD_HISTORY, LoadSample, LoadSamples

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
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        async def answer(_: bytes) -> bytes:
            return admin.encode(self.local_samples())

        self._context.transport.serve(LOAD_HISTORY, answer)
        self._task = start_supervised_task(
            self._run, "the node has stopped recording its load history"
        )

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    def local_samples(self) -> LoadSamples:
        step = self._current_step()
        return LoadSamples(
            tuple(
                [
                    LoadSample(step - at, load)
                    for at, load in self._samples
                    if 0 <= step - at <= STEPS_MAX
                ]
            )
        )

    async def document(self) -> dict[str, Any]:
        """Return the cluster-wide rates and latencies for each time step."""
        answers = await asyncio.gather(*(self._fetch_samples(to) for to in self._other_addresses()))
        known = [self.local_samples(), *(answer for answer in answers if answer is not None)]
        return {"step_seconds": STEP_SECONDS, "samples": merge_samples(known, self._current_step())}

    def _other_addresses(self) -> list[str]:
        view = self._context.view()
        nodes = {} if view is None else view.directory.nodes
        return [at.client for name, at in nodes.items() if str(name) != self._context.node]

    def _current_step(self) -> int:
        return int(self._wall_clock()) // STEP_SECONDS

    async def _run(self) -> None:
        while True:
            self._samples.append((self._current_step(), self._context.load()))
            await asyncio.sleep(STEP_SECONDS - self._wall_clock() % STEP_SECONDS)

    async def _fetch_samples(self, to: str) -> LoadSamples | None:
        # A missing reply leaves a gap in the chart. The web UI shows unresponsive nodes elsewhere.
        return await try_call(
            self._context.transport, to, LOAD_HISTORY, LoadSamples, seconds=RPC_SECONDS
        )


def merge_samples(known: Sequence[LoadSamples], step: int) -> list[dict[str, Any]]:
    """Merge the samples of all nodes into one series, oldest first.

    A step is omitted if no node has samples for both its start and its end.
    """
    by_step = [{one.ago: one.load for one in history.samples} for history in known]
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


_COUNTERS: Final = ("reads", "writes", "rejected")
_HISTOGRAMS: Final[Mapping[str, str]] = {"read_ms": "read_buckets", "write_ms": "write_buckets"}


def _rates(spans: Sequence[tuple[NodeLoad, NodeLoad]]) -> dict[str, Any]:
    rates: dict[str, Any] = {}
    for name in _COUNTERS:
        total = sum(getattr(new, name) - getattr(old, name) for old, new in spans)
        rates[f"{name}_per_second"] = round(total / STEP_SECONDS, 1)
    for name, kind in _HISTOGRAMS.items():
        pairs = [(getattr(old, kind), getattr(new, kind)) for old, new in spans]
        comparable = [
            (old, new) for old, new in pairs if old and len(old) == len(new) == len(pairs[0][1])
        ]
        before = tuple(
            [sum(column) for column in zip(*(old for old, _ in comparable), strict=True)]
        )
        now = tuple([sum(column) for column in zip(*(new for _, new in comparable), strict=True)])
        rates[name] = {
            "p50": percentile_ms(before, now, 0.5),
            "p99": percentile_ms(before, now, 0.99),
        }
    return rates
