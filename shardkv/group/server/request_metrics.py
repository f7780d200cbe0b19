"""Request counters and latency histograms of a node."""

from collections.abc import Callable

from labrpc.admission.control import AdmissionControl
from raft.histogram import Histogram
from shardkv.protocol.admin import NodeLoad


class RequestMetrics:
    """The request metrics of one node.

    Args:
        clock: Returns monotonic time in seconds. Production passes a finer clock than the event
            loop's, which cannot measure work within one iteration. The simulator uses the loop's
            clock.
    """

    __slots__ = ("admission", "apply", "clock", "operations", "reads", "rejected", "writes")

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.admission = AdmissionControl(clock)
        """The admission queues of all interfaces."""
        self.reads = Histogram()
        """Latency of read-only frames, observed once per read."""
        self.writes = Histogram()
        """Latency of frames that contain a write."""
        self.apply = Histogram()
        """Time taken to apply each batch of committed entries."""
        self.operations = [0, 0]  # reads, writes
        self.rejected: dict[str, int] = {}

    def record_frame(self, reads: int, writes: int, started: float) -> None:
        """Record a completed frame that arrived at clock time `started`."""
        seconds = self.clock() - started
        self.operations[0] += reads
        self.operations[1] += writes
        (self.writes if writes else self.reads).observe(seconds, reads + writes)

    def count_rejected(self, reason: str, operations: int = 1) -> None:
        """Count operations that were rejected without being run."""
        self.rejected[reason] = self.rejected.get(reason, 0) + operations


def node_load(
    boot: int,
    metrics: RequestMetrics | None,
    waiting: int,
    http: tuple[int, int],
    syncs: Histogram | None = None,
) -> NodeLoad:
    """Return a snapshot of a node's load counters.

    Args:
        http: The number of HTTP responses, and the number with status 500 or above.
        syncs: The fsync latency of the log database, or None if it is not open.
    """
    synced = () if syncs is None else tuple(syncs.buckets)
    if metrics is None:
        return NodeLoad(boot, 0, 0, 0, (), (), waiting, http[0], http[1], sync_buckets=synced)
    return NodeLoad(
        boot,
        metrics.operations[0],
        metrics.operations[1],
        sum(metrics.rejected.values()),
        tuple(metrics.reads.buckets),
        tuple(metrics.writes.buckets),
        waiting,
        http[0],
        http[1],
        metrics.reads.total_us,
        metrics.writes.total_us,
        synced,
    )
