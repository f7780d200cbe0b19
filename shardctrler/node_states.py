"""The placement state of each node (active, cordoned or draining), stored in the controller.

**Format.** The states are stored in the directory, in records of retired groups, like the
replication factor (`replication_factor.py`). Every released version applies, snapshots and recovers
such records without interpreting them, so controller replicas of different versions stay identical
and a cluster can be rolled back. A new kind of command would stop the older replicas instead.

====================================  =========================================================
gid (`Reserved`)                      version
====================================  =========================================================
`STATES_MIGRATED`                     1, once nodes emptied by an older release are recorded
`NODE_STATE` + 60-bit SHA-256(name)   revision * 8 + `NodeState`
====================================  =========================================================

A record cannot name its node as a member, because older versions would then refuse to forget the
node. A node without a record is active. Records are reset, never deleted.

**Concurrency.** `RestoreConfig` replaces a record only if the directory still has the version that
the writer read, which makes it a compare-and-set. If the version differs, it only adds records that
do not exist yet. `ControllerClient.set_node_states` therefore reads and decides again until nothing
is left to change.
"""

from collections.abc import Mapping
from enum import Enum
from hashlib import sha256
from typing import Final

from raft.types import GroupId
from shardctrler.commands import RestoreConfig
from shardctrler.reserved_gids import Reserved, write_command
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_MIGRATED: Final = Reserved.STATES_MIGRATED.gid()
_HASH_BITS: Final = 60
_CODES: Final = 8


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


def state_of(directory: Directory, node: str) -> NodeState:
    """Return the state of one node."""
    return _decode_state(record_of(directory, node))


def states_in(directory: Directory) -> dict[str, NodeState]:
    """Return the state of every registered node."""
    return {str(node): state_of(directory, node) for node in directory.nodes}


def record_of(directory: Directory, node: str) -> GroupRecord | None:
    """Return a node's record. Two records are equal only if the state did not change in between."""
    return directory.groups.get(_record_gid(node))


def is_migrated(directory: Directory) -> bool:
    """Return whether an empty node without a record is known not to have been drained."""
    return _MIGRATED in directory.groups


def set_states_command(
    view: View, states: Mapping[str, NodeState], *, migrated: bool = False
) -> RestoreConfig | None:
    """Return the command that records these states, or None if there is nothing to change.

    The command also resets the records of nodes that are no longer registered, so that a forgotten
    node is active when it registers again.

    Args:
        migrated: Also record that the migration is complete.
    """
    directory = view.directory
    registered = {_record_gid(node) for node in directory.nodes}
    wanted = {gid: NodeState.ACTIVE for gid in directory.groups if gid > _MIGRATED}
    wanted = {gid: state for gid, state in wanted.items() if gid not in registered}
    wanted |= {_record_gid(node): state for node, state in states.items()}
    records = {}
    for gid, state in wanted.items():
        before = directory.groups.get(gid)
        # Until the migration, "active" needs a record too, or the migration could overrule it.
        if _decode_state(before) is not state or (before is None and not is_migrated(directory)):
            revision = 1 if before is None else before.version // _CODES + 1
            records[gid] = GroupRecord(RETIRED, revision * _CODES + state.value, ())
    if migrated and not is_migrated(directory):
        records |= Reserved.STATES_MIGRATED.record(1)
    return write_command(view, records) if records else None


def _record_gid(node: str) -> GroupId:
    digest = int.from_bytes(sha256(node.encode()).digest()[:8], "big")
    return Reserved.NODE_STATE.gid(digest >> (64 - _HASH_BITS))


def _decode_state(record: GroupRecord | None) -> NodeState:
    if record is None:
        return NodeState.ACTIVE
    code = record.version % _CODES
    # A state from a later release counts as cordoned: this one neither fills nor empties the node.
    return NodeState(code) if code <= NodeState.VACATED.value else NodeState.CORDONED
