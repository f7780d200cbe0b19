"""A node's reports for `shardkv status` and the web UI, encoded as in `shardkv.protocol.admin`."""

from typing import Final, NamedTuple

from shardkv.protocol.admin import NodeLoad, NodeLocation, NodeStorage
from shardkv.protocol.fields import uint
from shardkv.protocol.kv import message
from shardkv.protocol.locks import Locks
from shardkv.protocol.self_check import SelfCheck

REPORT: Final = "admin.progress"
"""Returns a `NodeReport`, which any user may see."""
DETAILS: Final = "admin.troubles"
"""Returns `NodeDetails`, which can reveal keys and paths, and so are restricted to operators."""
PROBE: Final = "admin.probe"
REPORT_DEBT: Final = "admin.debt"
SET_MOVE_BUDGET: Final = "admin.move_budget"
SIBLINGS_VARIABLE: Final = "_SHARDKV_SIBLINGS"
"""The environment variable in which a supervisor passes `NodeReport.siblings` to its nodes."""


class SetMoveBudget(NamedTuple):
    """Request to change `Moves.budget_percent` until the node restarts."""

    percent: int


class Moves(NamedTuple):
    """A node's move budget, and the shard transfers of the groups that it leads."""

    budget_percent: int = 0  # see `shardkv/group/server/move_budget.py`
    outgoing: tuple[tuple[int, int], ...] = ()  # (shard, estimated bytes on disk)
    incoming: tuple[tuple[int, int, int], ...] = ()  # (gid, *`InflowMeter.measure`)


class DebtReport(NamedTuple):
    """A node's compaction debt, which it sends to the leaders of its groups with `REPORT_DEBT`."""

    node: str = ""
    percent: int = 0  # at 100, LevelDB blocks writes
    cause: str = ""  # a key of `DEBT_CAUSES`
    severe_ms: int = 0  # see `raft/host/debt_monitor.py`
    leads: int = 0  # 1 if the node leads a group


DEBT_CAUSES: Final = {
    "level0": "level-0 tables are waiting for compaction",
    "memtable": "a flush of the Raft log is waiting for a compaction",
    "write_queue": "applied writes are waiting for the disk",
}
"""Describes the measures of `raft/disk/compaction_debt.py`."""


class DiskSpeed(NamedTuple):
    """A node's measurements of its disk, as defined in `raft/host/disk_monitor.py`."""

    is_reported: int = 0  # 1 in every reply
    slow_ms: int = 0  # a lower bound on the latency of a sync if the disk is slow; otherwise 0
    latency_ms: int = 0  # a pessimistic estimate of the latency of the next sync
    wait_ms: int = 0  # how long the current sync or backpressure has lasted
    has_stalled: int = 0  # 1 if the disk has stalled within the last minute
    was_slow: int = 0  # 1 if it has been slow within the last minute
    had_debt: int = 0  # 1 if its compaction debt has been high within the last minute
    severe_debt_ms: int = 0  # for how long that debt has been severe


class NodeDisk(NamedTuple):
    """The file system that holds a node's data directory."""

    free_bytes: int
    total_bytes: int

    @property
    def used_percent(self) -> float:
        return round(100 - 100 * self.free_bytes / self.total_bytes, 1) if self.total_bytes else 0.0


class LoadSample(NamedTuple):
    """A node's load counters at the end of one sampling interval."""

    ago: int  # age in sampling intervals
    load: NodeLoad


class ReportRequest(NamedTuple):
    """The costly parts of a `NodeReport`. Each is left out unless its field is 1."""

    storage: int = 0
    history: int = 0
    events: int = 0


class NodeReport(NamedTuple):
    """The reply to `REPORT` and `SET_MOVE_BUDGET`: evidence of a node's health, and statistics."""

    has_disk_space: int = 1
    waiting_ms: tuple[tuple[int, int], ...] = ()  # (gid, `Replica.measure_log_wait`) per led group
    siblings: tuple[str, ...] = ()  # the nodes that the same `shardkv auto --processes` runs
    moves: Moves = Moves()
    disk: DiskSpeed = DiskSpeed()
    is_shedding: int = 0  # 1 if the node has shed load within the last few seconds
    pacing: DebtReport = DebtReport()  # the debt for which it has just delayed writes, if any
    load: NodeLoad | None = None
    space: NodeDisk | None = None
    storage: NodeStorage | None = None
    history: tuple[LoadSample, ...] = ()  # oldest first
    events: tuple[str, ...] | None = None  # the event log, with each event as a JSON document


class DetailsRequest(NamedTuple):
    """The optional parts of `NodeDetails`."""

    locks: int = 0  # 1 to list the locks
    config: int = 0  # the configuration for whose migration `sent` is wanted, if any


class SentBytes(NamedTuple):
    """The bytes of shard data that were sent for the migration of one configuration."""

    size: int
    is_complete: int  # 0 if some are not counted, as after a restart


class NodeDetails(NamedTuple):
    """The reply to `DETAILS`."""

    alarms: tuple[str, ...] = ()  # about divergent replicas, duplicate nodes and stuck transactions
    warnings: tuple[str, ...] = ()  # that leave the cluster healthy, such as a connection limit
    locations: tuple[NodeLocation, ...] = ()  # the known data directories of the cluster's nodes
    self_check: SelfCheck | None = None  # the latest one, with its details
    locks: Locks | None = None
    sent: SentBytes | None = None


class Probed(NamedTuple):
    """The reply to `PROBE`: the groups whose replica on this node passed `Replica.probe`."""

    groups: tuple[int, ...]


SHARE_EVENTS: Final = "admin.share_events"
"""The RPC that spreads cluster events."""


class SharedEvent(NamedTuple):
    """An event for the receiver's log. See `shardkv.diagnosis.events.Event`."""

    key: tuple[str, ...]
    kind: str
    text: str
    details: str  # a JSON object
    ago_ms: int


class SharedEvents(NamedTuple):
    """The request of `admin.share_events`. The reply is `Ack`."""

    events: tuple[SharedEvent, ...]


FORMAT_QUERY: Final = "admin.speaks"
"""The RPC that returns the newest command format that a node can read."""
decode_newest_format: Final = message(int, uint("format"))
