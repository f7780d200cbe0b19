"""The outcome of a simulated run of any type."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from simulator.cluster import SimCluster
from simulator.history import History
from simulator.linearizability import NotLinearizable, SearchExhausted
from simulator.observer import InvariantBroken


@dataclass(slots=True)
class Outcome:
    """Statistics of a run that passed."""

    acknowledged: int
    unknown: int
    refused: int
    handoffs: int
    configs: int
    crashes: int
    rest_seconds: float
    faults: tuple[str, ...]
    topology: str
    trace_hash: str
    probes: Counter[str]
    checks: int
    seconds: float = 0.0
    """The duration of the whole run, in virtual seconds."""
    events: int = 0
    """The number of callbacks that the loop ran."""


def outcome_of(
    cluster: SimCluster,
    history: History,
    faults: tuple[str, ...],
    topology: str,
    *,
    rest_seconds: float,
    configs: int,
    crashes: int,
) -> Outcome:
    """Collect a run's statistics. Call this before its processes stop."""
    for node in cluster.nodes.values():
        node.flush_probes()
    ends = [operation.happened for operation in history.operations]
    checks = [watcher.checks for watcher in cluster.watchers.values()]
    assert all(checks), "the invariant checker never ran for at least one group"
    return Outcome(
        acknowledged=ends.count(True),
        unknown=ends.count(None),
        refused=ends.count(False),
        handoffs=cluster.oracle.handoffs,
        configs=configs,
        crashes=crashes,
        rest_seconds=rest_seconds,
        faults=faults,
        topology=topology,
        trace_hash=cluster.observer.trace_hash,
        probes=cluster.observer.probes,
        checks=sum(checks),
    )


@contextmanager
def reported_as_c1() -> Iterator[None]:
    """Report a failure of the linearizability checkers as a violation of C1."""
    try:
        yield
    except (NotLinearizable, SearchExhausted) as error:
        raise InvariantBroken("C1", str(error)) from error
