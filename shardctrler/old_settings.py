"""The encoding of the settings below feature level 9, which no other module knows.

Each setting was a directory record of a retired group with a reserved ID, held its value in
`version`, and was written by `RestoreConfig`. Old logs, snapshots and backups contain such records.
Replies also still carry them, because clients of 0.9.0 reject a view with settings.

**Invariants of the conversion:**

1. *Replicas of both versions stay identical.* Until a command carries settings as fields, the state
   machine stores the records without interpreting them. The first such command is the one that
   raises the feature level to 9, which is sent only after every node has reported that it reads
   that format. The same command converts the records, so all replicas do so at one log index.
2. *Both encodings give the same settings.* `from_records` and `to_records` are inverses.
3. *No setting is lost or reverted.* Records that arrive after the conversion are translated, and
   then take precedence exactly when they would have before: if the directory has not changed since
   their writer read it. Every writer retries until it reads its own value back.
   Snapshots and backups copy the settings' row like any other. A recovery merges the settings of
   the survivor and of the nodes, in whichever encoding each has them. A restore sets the default
   replication factor and automatic scale-out again; the other settings describe the old nodes.
4. *Clients of 0.9.0 still route.* Every view that leaves a node passes `encode_reply_view`.

`tests/shardctrler/test_settings_encodings.py` checks each of these.
"""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final

from raft.types import GroupId
from shardctrler.codec import decode_view, encode_view
from shardctrler.commands import RestoreConfig, UpdateSettings
from shardctrler.setting_types import NO_SETTINGS, ClusterSettings, NodeRecord, NodeState
from shardctrler.types import RETIRED, Directory, GroupRecord, View

SETTINGS_LEVEL: Final = 9
"""The feature level from which the settings are fields."""

_FIRST_GID: Final = 2**32
_NUMBERS: Final = {
    _FIRST_GID: "default_factor",
    2**34: "recoveries",
    2**34 + 64: "feature_level",
    2**34 + 128: "last_backup",
    2**34 + 129: "last_point",
}
_GROUP_FACTORS: Final = range(2**32 + 1, 2**34)  # indexed by gid
_AUTO_GROW: Final = 2**34 + 1  # 1 for on, 2 for off
_FILLING: Final = range(2**36, 2**36 + 2**32)  # indexed by gid
_STATES_MIGRATED: Final = 2**62
_NODE_STATES: Final = range(2**62 + 1, 2**62 + 1 + 2**60)  # indexed by a hash of the node's name
_STATE_CODES: Final = 8  # The value is revision * 8 + state.


def from_records(directory: Directory) -> Directory:
    """Return the directory with its reserved records turned into settings.

    The name of a forgotten node cannot be recovered from its hash, so its ID stands in for it.
    """
    groups = {gid: record for gid, record in directory.groups.items() if gid < _FIRST_GID}
    if len(groups) == len(directory.groups):
        return directory
    names = {_node_gid(node): node for node in directory.nodes}
    found: dict[str, Any] = {"group_factors": {}, "filling": {}, "node_states": {}}
    for gid, record in directory.groups.items():
        value = record.version
        if gid in _NUMBERS:
            found[_NUMBERS[gid]] = value
        elif gid in _GROUP_FACTORS:
            found["group_factors"][gid - _GROUP_FACTORS.start] = value
        elif gid == _AUTO_GROW:
            found["auto_grow"] = value == 1
        elif gid in _FILLING:
            found["filling"][gid - _FILLING.start] = value == 1
        elif gid == _STATES_MIGRATED:
            found["states_migrated"] = True
        elif gid in _NODE_STATES:
            revision, code = divmod(value, _STATE_CODES)
            # A node in an unknown state is neither filled nor emptied.
            state = NodeState(code) if code < len(NodeState) else NodeState.CORDONED
            found["node_states"][names.get(gid, f"#{gid}")] = NodeRecord(state, revision)
        else:
            groups[gid] = record
    settings = directory.settings.updated(ClusterSettings(**found))
    return Directory(directory.version, groups, directory.nodes, settings)


def to_records(directory: Directory) -> Directory:
    """Return the directory with its settings turned into reserved records."""
    settings = directory.settings
    values = {gid: getattr(settings, name) for gid, name in _NUMBERS.items()}
    values |= _indexed(_GROUP_FACTORS, settings.group_factors)
    values |= _indexed(_FILLING, settings.filling)
    values[_AUTO_GROW] = None if settings.auto_grow is None else 2 - settings.auto_grow
    values[_STATES_MIGRATED] = 1 if settings.states_migrated else None
    for node, (state, revision) in settings.node_states.items():
        gid = _node_gid(node) if node in directory.nodes else int(node.removeprefix("#"))
        values[gid] = revision * _STATE_CODES + state.value
    records = {
        GroupId(gid): GroupRecord(RETIRED, n, ()) for gid, n in values.items() if n is not None
    }
    return replace(directory, groups={**directory.groups, **records}, settings=NO_SETTINGS)


def encode_reply_view(view: View) -> bytes:
    """Encode a view for a client, which may run the previous release."""
    return encode_view(View(view.config, to_records(view.directory)))


def decode_reply_view(data: bytes) -> View:
    """Decode a view in either encoding, or raise `BadConfig`."""
    config, directory = decode_view(data)
    return View(config, from_records(directory))


def restore_command(view: View) -> RestoreConfig:
    """Return the command that adopts a view, in the encoding that its feature level allows."""
    config, directory = view
    return RestoreConfig(
        view if has_fields(directory.settings) else View(config, to_records(directory))
    )


def update_command(view: View, changes: ClusterSettings) -> UpdateSettings | RestoreConfig:
    """Return the command that changes settings, in the encoding that the feature level allows."""
    config, directory = view
    if has_fields(directory.settings.updated(changes)):
        return UpdateSettings(directory.version, changes)
    if changes.feature_level and directory.settings.feature_level is None:
        # A new record is added even if a node has registered meanwhile, so only create it for now.
        changes = changes._replace(feature_level=1)
    return restore_command(View(config, Directory(directory.version, {}, directory.nodes, changes)))


def has_fields(settings: ClusterSettings) -> bool:
    """Return whether the feature level allows these settings to be stored as fields."""
    return (settings.feature_level or 0) >= SETTINGS_LEVEL


def _indexed(gids: range, values: Mapping[int, int]) -> dict[int, int]:
    return {gids.start + index: int(value) for index, value in values.items()}


def _node_gid(node: str) -> int:
    return _NODE_STATES.start + (int.from_bytes(sha256(node.encode()).digest()[:8]) >> 4)
