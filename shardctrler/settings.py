"""Read the cluster-wide settings from a directory, and build the commands that change them.

A command takes effect only if the directory has not changed since its view was read. Pass these
functions to `ControllerClient.update_settings`, which retries until they return None.
"""

from collections.abc import Mapping

from shardctrler.commands import Change
from shardctrler.old_settings import update_command
from shardctrler.setting_types import (
    ClusterSettings,
    NodeRecord,
    NodeState,
    ReplicationFactors,
)
from shardctrler.types import Directory, View


def settings_command(view: View, changes: ClusterSettings) -> Change | None:
    """Return the command that makes these changes, or None if they are already in effect."""
    current = view.directory.settings
    return None if current.updated(changes) == current else update_command(view, changes)


def cluster_level(directory: Directory) -> int:
    """Return the recorded feature level, or the lowest one if none was recorded."""
    return directory.settings.feature_level or 1


def auto_grow_enabled(directory: Directory) -> bool:
    """Return whether the cluster automatically creates groups on new nodes."""
    return bool(directory.settings.auto_grow)


def set_auto_grow_command(view: View, enabled: bool) -> Change | None:
    return settings_command(view, ClusterSettings(auto_grow=enabled))


def is_filling(directory: Directory, gid: int) -> bool:
    """Return whether a group has yet to receive the rest of its share of the shards."""
    return directory.settings.filling.get(gid, False)


def last_backup_time(directory: Directory) -> int:
    """Return the recorded time in seconds since the epoch, or 0 if there is none."""
    return directory.settings.last_backup or 0


def last_point_time(directory: Directory) -> int:
    """Like `last_backup_time`, but for the points of continuous backups."""
    return directory.settings.last_point or 0


def record_backup_command(view: View, seconds: int, *, is_point: bool = False) -> Change | None:
    """Return the command that records the time of a backup.

    An earlier time replaces a later one. Otherwise a single reading of a wrong clock could hide
    missing backups for years. A point does not count as a backup, or it would hide a failing job.
    """
    if is_point:
        return settings_command(view, ClusterSettings(last_point=seconds))
    return settings_command(view, ClusterSettings(last_backup=seconds))


def replication_factors_in(directory: Directory) -> ReplicationFactors:
    """Return the replication factors that operators have set."""
    overrides = {gid: n for gid, n in sorted(directory.settings.group_factors.items()) if n}
    return ReplicationFactors(directory.settings.default_factor or 0, overrides)


def set_replication_factors_command(view: View, factors: ReplicationFactors) -> Change | None:
    """Return the command that replaces all replication factors with `factors`."""
    before = replication_factors_in(view.directory)
    wanted = {**dict.fromkeys(before.overrides, 0), **factors.overrides}
    changes = ClusterSettings(
        default_factor=None if factors.default == before.default else factors.default,
        group_factors={gid: n for gid, n in wanted.items() if n != before.overrides.get(gid, 0)},
    )
    return settings_command(view, changes)


def record_of(directory: Directory, node: str) -> NodeRecord | None:
    """Return a node's record. Two records are equal only if the state did not change in between."""
    return directory.settings.node_states.get(node)


def state_of(directory: Directory, node: str) -> NodeState:
    """Return the state of one node. A node without a record is active."""
    record = record_of(directory, node)
    return NodeState.ACTIVE if record is None else record.state


def states_in(directory: Directory) -> dict[str, NodeState]:
    """Return the state of every registered node."""
    return {str(node): state_of(directory, node) for node in directory.nodes}


def is_migrated(directory: Directory) -> bool:
    """Return whether an empty node without a record is known not to have been drained."""
    return bool(directory.settings.states_migrated)


def set_states_command(
    view: View, states: Mapping[str, NodeState], *, migrated: bool = False
) -> Change | None:
    """Return the command that records the states of registered nodes.

    It also resets any records that forgotten nodes have left below feature level 9, so that such a
    node is active when it registers again.

    Args:
        migrated: Also record that the migration is complete.
    """
    directory = view.directory
    known = directory.settings.node_states
    wanted = {node: NodeState.ACTIVE for node in known if node not in directory.nodes}
    wanted |= {node: state for node, state in states.items() if node in directory.nodes}
    records = {
        node: NodeRecord(state, known[node].revision + 1 if node in known else 1)
        for node, state in wanted.items()
        # Until the migration, "active" needs a record too, or the migration could overrule it.
        if state is not state_of(directory, node) or not (node in known or is_migrated(directory))
    }
    completes = True if migrated and not is_migrated(directory) else None
    return settings_command(view, ClusterSettings(node_states=records, states_migrated=completes))
