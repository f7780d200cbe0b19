"""Statistics of a lab test run, as printed by the official testers."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from labrpc.sim.labnet import NETWORKS, LabNetwork
from simulator.page.record import RECORDER


class RunStats(NamedTuple):
    """The statistics of one run."""

    seed: str
    seconds: float
    """The duration on the run's clock, which is simulated under virtual time."""
    peers: int
    """The number of servers in all groups."""
    rpcs: int
    """The number of RPCs on the lab network, including failed ones."""
    bytes: int
    """The total size of requests and replies."""
    operations: int
    """The number of agreements in the Raft lab, or of clerk calls in the other labs."""


Sink = Callable[[RunStats], None]

_sink: ContextVar[Sink | None] = ContextVar("figures_sink", default=None)
_gauge: ContextVar["StatsCollector | None"] = ContextVar("figures_gauge", default=None)


@contextmanager
def reporting_to(sink: Sink) -> Iterator[None]:
    """Pass the statistics of each run that ends in this context to `sink`, even if it fails."""
    token = _sink.set(sink)
    try:
        yield
    finally:
        _sink.reset(token)


def note_operations(count: int) -> None:
    """Add `count` agreements or clerk calls to the current run's statistics."""
    gauge = _gauge.get()
    if gauge is not None:
        gauge.operations += count


class StatsCollector:
    """Collects the statistics of one run. Run `timed(main)` inside `counting()`."""

    def __init__(self, seed: str) -> None:
        self._seed = seed
        self._seconds = 0.0
        self._networks: list[LabNetwork] = []
        self.operations = 0

    @contextmanager
    def counting(self) -> Iterator[None]:
        tokens = NETWORKS.set(self._networks), _gauge.set(self)
        try:
            yield
        finally:
            NETWORKS.reset(tokens[0])
            _gauge.reset(tokens[1])
            sink = _sink.get()
            if sink is not None:
                sink(self._read())

    async def timed(self, main: Coroutine[Any, Any, None]) -> None:
        loop = asyncio.get_running_loop()
        began, recorder = loop.time(), RECORDER.get()
        if recorder is not None:
            recorder.begin(began)
        try:
            await main
        finally:
            self._seconds = loop.time() - began
            if recorder is not None:
                recorder.seconds = self._seconds

    def _read(self) -> RunStats:
        return RunStats(
            seed=self._seed,
            seconds=self._seconds,
            peers=sum(network.servers for network in self._networks),
            rpcs=sum(network.total_count for network in self._networks),
            bytes=sum(network.total_bytes for network in self._networks),
            operations=self.operations,
        )
