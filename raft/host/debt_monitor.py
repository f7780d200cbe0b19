"""The compaction debt of a node, which is the larger of its databases', and its recent history."""

from collections.abc import Callable, Iterable
from math import inf
from typing import Final

from raft.ports import NO_DEBT, Debt, Disk, ReportsDebt

HIGH_DEBT: Final = 0.5
SEVERE_DEBT: Final = 0.75
"""At this debt, writers get 1.4 MB/s, with which a healthy disk soon catches up."""
MEMORY_SECONDS: Final = 60.0


class DebtMonitor:
    """Combines the gauges of a node's disks. Call `measure` regularly while there is debt."""

    def __init__(self, disks: Iterable[Disk], clock: Callable[[], float]) -> None:
        self._gauges = [disk.debt_gauge for disk in disks if isinstance(disk, ReportsDebt)]
        self._clock = clock
        self._high_at = -inf
        self._severe_since = inf

    def listen(self, on_debt: Callable[[], None] | None) -> None:
        """Set the function that is called when debt arises, and possibly while it lasts."""
        for gauge in self._gauges:
            gauge.on_debt = on_debt

    def measure(self) -> Debt:
        """Return the current debt, and add it to the history."""
        debt = max([gauge.debt for gauge in self._gauges], default=NO_DEBT)
        if debt[0] >= HIGH_DEBT:
            self._high_at = self._clock()
        self._severe_since = (
            min(self._severe_since, self._high_at) if debt[0] >= SEVERE_DEBT else inf
        )
        return debt

    @property
    def was_high(self) -> bool:
        """Whether the debt has been high within the last `MEMORY_SECONDS`."""
        return self._clock() - self._high_at < MEMORY_SECONDS

    @property
    def severe_ms(self) -> int:
        """For how long the debt has been severe without interruption."""
        return round(1000 * max(self._clock() - self._severe_since, 0.0))
