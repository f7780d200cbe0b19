"""Counts what clients ask of a node, and how long it takes there."""

from collections.abc import Callable

from raft.histogram import Histogram
from shardkv.protocol.admin import NodeLoad


class RequestMetrics:
    """What a node counts.

    Args:
        clock: Seconds that only go forward. Production hands in a finer clock than the loop's,
            which is too coarse for what is done within one turn of it; the simulator has no other.
    """

    __slots__ = ("apply", "clock", "operations", "reads", "rejected", "writes")

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.reads = Histogram()
        """How long clients' frames of reads alone took; observed once for each read."""
        self.writes = Histogram()
        """How long clients' frames with a write took."""
        self.apply = Histogram()
        """How long batches of committed entries took to apply."""
        self.operations = [0, 0]  # reads, writes
        self.rejected: dict[str, int] = {}

    def answered(self, reads: int, writes: int, begun: float) -> None:
        """A client's frame was answered; `begun` is the clock's time when it came."""
        seconds = self.clock() - begun
        self.operations[0] += reads
        self.operations[1] += writes
        (self.writes if writes else self.reads).observe(seconds, reads + writes)

    def reject(self, why: str, operations: int = 1) -> None:
        """Count operations that were turned away before anything was done."""
        self.rejected[why] = self.rejected.get(why, 0) + operations


def node_load(
    boot: int,
    meter: RequestMetrics | None,
    waiting: int,
    http: tuple[int, int],
    syncs: Histogram | None = None,
) -> NodeLoad:
    """A node's numbers now.

    Args:
        http: HTTP requests answered, and those with 500 or more.
        syncs: Of the log database; None: it is not open.
    """
    synced = () if syncs is None else tuple(syncs.buckets)
    if meter is None:
        return NodeLoad(boot, 0, 0, 0, (), (), waiting, http[0], http[1], sync_buckets=synced)
    return NodeLoad(
        boot,
        meter.operations[0],
        meter.operations[1],
        sum(meter.rejected.values()),
        tuple(meter.reads.buckets),
        tuple(meter.writes.buckets),
        waiting,
        http[0],
        http[1],
        meter.reads.total_us,
        meter.writes.total_us,
        synced,
    )
