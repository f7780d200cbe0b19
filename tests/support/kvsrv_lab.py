"""The interface of the single-server labs' `run_scenario` fixture."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from labs.harness.kvsrv_cluster import KvsrvCluster


class RunScenario(Protocol):
    """Runs a scenario on a new server."""

    def __call__(
        self, scenario: Callable[[KvsrvCluster], Awaitable[None]], *, reliable: bool = True
    ) -> None: ...
