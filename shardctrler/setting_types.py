"""The cluster-wide settings that the controller stores. `settings.py` reads and changes them."""

from collections.abc import Mapping
from enum import Enum
from typing import Any, Final, NamedTuple


class NodeState(Enum):
    """Whether a node may be given replicas and leaderships. The values are stored."""

    ACTIVE = 0
    CORDONED = 1
    """The node keeps its replicas and leaderships but receives no new ones."""
    DRAINING = 2
    """The node is cordoned, and its replicas are being moved to active nodes."""
    DRAINED = 3
    """The drain has finished: no group has a member on the node."""
    VACATED = 4
    """Drained implicitly, by `ctl replace` or under a release that recorded no states. The operator
    did not ask to keep the node empty, so a command may still name it as a target, and self-healing
    uses it if a lost replica has nowhere else to go. Either makes it active again.
    """

    @property
    def label(self) -> str:
        """The name that users see."""
        return "drained" if self is NodeState.VACATED else self.name.lower()

    @property
    def refuses_replicas(self) -> bool:
        """Whether a new replica is rejected even if an operator names the node."""
        return self not in (NodeState.ACTIVE, NodeState.VACATED)

    @property
    def must_be_empty(self) -> bool:
        """Whether replicas on the node have to move away."""
        return self in (NodeState.DRAINING, NodeState.DRAINED)


class NodeRecord(NamedTuple):
    """A node's state, and how often it has changed."""

    state: NodeState
    revision: int


class ReplicationFactors(NamedTuple):
    """The default replication factor and the per-group overrides. 0 means not set."""

    default: int = 0
    overrides: Mapping[int, int] = {}
    """The overrides by gid. Group 0 is the controller."""

    def of(self, gid: int) -> int:
        """Return a group's replication factor, or 0 if none is set."""
        return self.overrides.get(gid, 0) or self.default


class ClusterSettings(NamedTuple):
    """The settings of a cluster, or a change to some of them.

    None, or a missing key, means "never set" in the controller's state and "unchanged" in a change.
    """

    feature_level: int | None = None
    """The newest command format that every node was seen to read."""
    default_factor: int | None = None
    group_factors: Mapping[int, int] = {}
    """Overrides of the replication factor by gid. 0 cancels an override."""
    auto_grow: bool | None = None
    """Whether the cluster automatically creates groups on new nodes."""
    filling: Mapping[int, bool] = {}
    """By gid, whether the group has yet to receive the rest of its share of the shards."""
    node_states: Mapping[str, NodeRecord] = {}
    states_migrated: bool | None = None
    """Whether an empty node without a record is known not to have been drained."""
    last_backup: int | None = None
    """When the last backup succeeded, in seconds since the epoch."""
    last_point: int | None = None
    """Likewise, but for the points of continuous backups."""
    recoveries: int | None = None
    """The number of the controller's last recovery that is known to be complete."""

    def updated(self, changes: "ClusterSettings") -> "ClusterSettings":
        """Return these settings with everything that `changes` sets."""
        return ClusterSettings._make(map(_updated, self, changes, strict=True))


NO_SETTINGS: Final = ClusterSettings()


def _updated(old: Any, new: Any) -> Any:
    if isinstance(new, Mapping):
        return {**old, **new}
    return old if new is None else new
