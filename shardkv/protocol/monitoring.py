"""Reports for `shardkv status` and the web UI, encoded as in `shardkv.protocol.admin`.

Only `SET_MOVE_BUDGET` and `REPORT_DEBT` have requests that are not empty. Version 0.6.0 has only
`ACTIVITY` and `DISK`, older versions have none of these RPCs, and callers continue without them.
"""

from typing import Final, NamedTuple

ACTIVITY: Final = "admin.activity"
DISK: Final = "admin.disk"
PROGRESS: Final = "admin.progress"
PROBE: Final = "admin.probe"
REPORT_DEBT: Final = "admin.debt"
SET_MOVE_BUDGET: Final = "admin.move_budget"
SIBLINGS_VARIABLE: Final = "_SHARDKV_SIBLINGS"
"""The environment variable in which a supervisor passes `NodeProgress.siblings` to its nodes."""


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

    is_reported: int = 0  # 0 from versions up to 0.7.0
    slow_ms: int = 0  # a lower bound on the latency of a sync if the disk is slow; otherwise 0
    latency_ms: int = 0  # a pessimistic estimate of the latency of the next sync
    wait_ms: int = 0  # how long the current sync or backpressure has lasted
    has_stalled: int = 0  # 1 if the disk has stalled within the last minute
    was_slow: int = 0  # 1 if it has been slow within the last minute
    had_debt: int = 0  # 1 if its compaction debt has been high within the last minute
    severe_debt_ms: int = 0  # for how long that debt has been severe


class NodeProgress(NamedTuple):
    """The reply to `PROGRESS` and `SET_MOVE_BUDGET`."""

    has_disk_space: int = 1
    waiting_ms: tuple[tuple[int, int], ...] = ()  # (gid, `Replica.measure_log_wait`) per led group
    siblings: tuple[str, ...] = ()  # the nodes that the same `shardkv auto --processes` runs
    moves: Moves = Moves()
    disk: DiskSpeed = DiskSpeed()
    is_shedding: int = 0  # 1 if the node has shed load within the last few seconds
    pacing: DebtReport = DebtReport()  # the debt for which it has just delayed writes, if any


class Probed(NamedTuple):
    """The reply to `PROBE`: the groups whose replica on this node passed `Replica.probe`."""

    groups: tuple[int, ...]


class Activity(NamedTuple):
    """The reply to `ACTIVITY`: the healer's steps that are in progress, due or announced."""

    leads: int  # 0 if this node is not the controller's leader; ignore the other fields then
    state: str  # of rebalancing; see `shardkv.cluster.healing.balance_report.STATES`
    repairs: tuple[str, ...]
    rebalancing: tuple[str, ...]


class NodeDisk(NamedTuple):
    """The reply to `DISK`: the file system that holds a node's data directory."""

    free_bytes: int
    total_bytes: int

    @property
    def used_percent(self) -> float:
        return round(100 - 100 * self.free_bytes / self.total_bytes, 1) if self.total_bytes else 0.0
