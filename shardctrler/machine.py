"""The controller's state machine: the configuration history and the directory.

Each change to the groups or shards creates one new configuration, with the next number, derived
only from the newest one. Existing configurations never change (invariant S6). A no-op, or a change
that only affects the directory, creates no configuration. A rejected change only updates the
session that records the rejection.

All decisions are made here, in log order. Concurrent changes by two administrators are therefore
serialized, and each receives the outcome of their own change.

Key layout:

===================  ====================================================
key                  value
===================  ====================================================
m                    format, newest number, directory version, number of shards
c, u64 number        a configuration
g, u64 gid           a `GroupRecord`, including for groups that have left
n, node              a `NodeAddresses`
p                    the `ClusterSettings`, from format 2 on (`old_settings.py`)
a                    the user table, an `Access`
o                    a restored cluster's origin (`shardkv/cluster/backup/ancestry.py`)
s...                 the session table
===================  ====================================================
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from struct import Struct
from typing import Final

from raft.errors import StopReplica
from raft.host.sessions import RecordedResult, SequenceCheck, SessionTable
from raft.ports import Reader, Rows, Write
from raft.types import GroupId, Index, NodeId
from shardctrler.codec import (
    BadConfig,
    decode_access,
    decode_addresses,
    decode_config,
    decode_group,
    decode_settings,
    encode_access,
    encode_addresses,
    encode_config,
    encode_group,
    encode_settings,
)
from shardctrler.commands import (
    NO_UUID,
    Abandon,
    Change,
    CloseSession,
    Code,
    Command,
    CommandResult,
    ExpireSessions,
    ForgetNode,
    Join,
    Leave,
    Move,
    OpenSession,
    Recover,
    RegisterNode,
    Request,
    RestoreConfig,
    SetAccess,
    UpdateMembers,
    UpdateSettings,
    decode_command,
    decode_result,
    encode_result,
)
from shardctrler.old_settings import SETTINGS_LEVEL, from_records, has_fields
from shardctrler.rebalance import balance, move
from shardctrler.setting_types import NO_SETTINGS, ClusterSettings
from shardctrler.types import (
    NO_ACCESS,
    NO_GROUP,
    RETIRED,
    Access,
    Directory,
    GroupInfo,
    GroupRecord,
    NodeAddresses,
    ShardConfig,
    ShardId,
    View,
    first_config,
    next_config,
)

GROUPS_MAX: Final = 256
"""Maximum number of groups in a configuration."""
SHARDS_MAX: Final = 16_384
SESSIONS_SKIPPED: Final = 2**32
"""Number of session numbers skipped when an earlier state is restored. It exceeds the number that
can have been assigned since, so none is reused.
"""
VERSIONS_SKIPPED: Final = 2**20
"""Number of directory versions skipped when an earlier state is restored, because a node that has
seen a later version would ignore an earlier one.
"""
SETTINGS_KEY: Final = b"p"

_FORMAT: Final = 2
_FORMAT_WITHOUT_SETTINGS: Final = 1
_META: Final = b"m"
_META_ROW: Final = Struct(">BQQI")
_ACCESS: Final = b"a"
_SESSIONS: Final = b"s"
_NUMBER: Final = Struct(">Q")

_SESSION_CODES: Final = {
    SequenceCheck.STALE: Code.SEQUENCE_STALE,
    SequenceCheck.EXPIRED: Code.SESSION_EXPIRED,
    SequenceCheck.REUSED: Code.SEQUENCE_REUSED,
    SequenceCheck.OVER_WINDOW: Code.SEQUENCE_OVER_WINDOW,
}


class ControllerMachine:
    """The controller's state on one replica. Implements `raft.host.rsm.Machine`.

    `view` caches the newest state, and is updated in the same event loop callback as the rows.

    Args:
        nshards: The number of shards, fixed when the cluster is created. Stored state with a
            different number is rejected.
        last_may_leave: Whether the last group may leave, which parks every shard. The labs need
            this, but the store does not allow it.
        groups_max: The maximum number of groups in a configuration.
    """

    def __init__(
        self, nshards: int, *, last_may_leave: bool = False, groups_max: int = GROUPS_MAX
    ) -> None:
        if not 1 <= nshards <= SHARDS_MAX:
            raise ValueError(f"shards must be 1 to {SHARDS_MAX}, not {nshards}")
        self.nshards = nshards
        self._stored = View(first_config(nshards), Directory())  # may hold the old encoding
        self.view = self._stored
        self.access = NO_ACCESS
        self.sessions = SessionTable(_SESSIONS)
        self.on_change: Callable[[], None] = lambda: None
        self._last_may_leave = last_may_leave
        self._groups_max = groups_max
        self._rows: Reader | None = None

    # Reading

    def config(self, number: int | None = None) -> ShardConfig:
        """Return the configuration with this number.

        If `number` is None, negative (like `Query(-1)` in the labs) or beyond the newest
        configuration, return the newest.
        """
        newest = self.view.config
        if number is None or not 0 <= number < newest.number:
            return newest
        if number == 0:
            return first_config(self.nshards)
        row = self._rows.get(_config_key(number)) if self._rows is not None else None
        assert row is not None, f"configuration {number} is missing (the newest is {newest.number})"
        return decode_config(row)

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        """Return no garbage, because the history is kept forever."""
        return ()

    def reload(self, rows: Reader) -> None:
        self._rows = rows
        self.sessions.clear_cache()
        meta = rows.get(_META)
        empty = View(first_config(self.nshards), Directory())
        self._set_view(empty if meta is None else self._read_view(rows, meta))
        access = rows.get(_ACCESS)
        self.access = NO_ACCESS if access is None else decode_access(access)
        self.on_change()

    def session_activity(self) -> dict[int, int]:
        """Return the highest `seq` that each session has used."""
        return dict(self.sessions.scan_activity(self._rows)) if self._rows is not None else {}

    def _set_view(self, stored: View) -> None:
        self._stored = stored
        self.view = View(stored.config, from_records(stored.directory))

    def _read_view(self, rows: Reader, meta: bytes) -> View:
        if not _is_readable(meta):
            raise StopReplica(
                f"the controller's state has format {meta[:1].hex()}, but this version reads "
                f"formats up to {_FORMAT:02x}"
            )
        _, number, version, nshards = _META_ROW.unpack(meta)
        if nshards != self.nshards:
            raise StopReplica(
                f"the controller's state was written for {nshards} shards, not {self.nshards}"
            )
        row = rows.get(_config_key(number))
        config = first_config(nshards) if row is None else decode_config(row)
        assert config.number == number, (config.number, number)
        nodes = {
            NodeId(key[1:].decode()): decode_addresses(row) for key, row in rows.range(b"n", b"o")
        }
        row = rows.get(SETTINGS_KEY)
        settings = NO_SETTINGS if row is None else decode_settings(row)
        return View(config, Directory(version, _read_groups(rows), nodes, settings))

    # Applying

    def apply(self, index: Index, command: bytes, rows: Rows) -> CommandResult:
        """Apply one command and return its result.

        The only exception raised is `StopReplica`, for a command with a newer format or kind.
        """
        try:
            decoded = decode_command(command)
        except BadConfig:
            return CommandResult(Code.BAD_COMMAND)
        return self._apply(decoded, rows)

    def _apply(self, command: Command, rows: Rows) -> CommandResult:
        match command:
            case Request():
                return self._apply_once(command, rows)
            case OpenSession():
                session = self.sessions.open(rows)
                if session is None:
                    return CommandResult(Code.SESSIONS_FULL, (self.sessions.sessions_max,))
                return CommandResult(Code.OK, (session,))
            case CloseSession(session):
                self.sessions.drop(rows, session)
                return CommandResult(Code.OK)
            case ExpireSessions(idle):
                for session, last in idle:
                    self.sessions.drop(rows, session, idle_since=last)
                return CommandResult(Code.OK)

    def _apply_once(self, request: Request, rows: Rows) -> CommandResult:
        session, seq, floor, digest = request.session, request.seq, request.floor, request.digest
        outcome = self.sessions.check(rows, session, seq, floor, digest)
        if isinstance(outcome, RecordedResult):
            self.sessions.acknowledge(rows, session, floor)
            return decode_result(outcome.result)
        if outcome is not SequenceCheck.FRESH:
            details = (self.sessions.window,) if outcome is SequenceCheck.OVER_WINDOW else ()
            return CommandResult(_SESSION_CODES[outcome], details)
        result = self._apply_change(request, rows)
        self.sessions.record(rows, session, seq, floor, digest, encode_result(result))
        return result

    def _apply_change(self, request: Request, rows: Rows) -> CommandResult:
        newest = self.view.config.number
        if request.expect is not None and request.expect != newest:
            return CommandResult(Code.CONFIG_CHANGED, (newest,))
        decided = self._evaluate(request.change)
        if isinstance(decided, CommandResult):
            return decided
        if isinstance(request.change, SetAccess):
            # Update the table before waking the watchers, which will then request it.
            self.access = Access(decided.directory.version, request.change.table)
            rows.put(_ACCESS, encode_access(self.access))
        self._store_view(decided, rows)
        if isinstance(request.change, SetAccess):
            return CommandResult(Code.OK, (decided.directory.version,))
        if isinstance(request.change, RestoreConfig):
            self.sessions.skip(rows, SESSIONS_SKIPPED)
        return CommandResult(Code.OK, (decided.config.number,))

    # Evaluating changes. Each method returns a rejection or the next view, without side effects.

    def _evaluate(self, change: Change) -> CommandResult | View:
        match change:
            case Join():
                return self._join(change)
            case Leave():
                return self._leave(change)
            case Move():
                return self._move(change)
            case UpdateMembers():
                return self._update_members(change)
            case Recover():
                return self._recover(change)
            case Abandon():
                return self._abandon(change)
            case RestoreConfig(view):
                return self._adopt(view)
            case RegisterNode(node, addresses):
                directory = self._stored.directory
                if directory.nodes.get(node) == addresses:
                    return self._stored
                return self._with_directory(nodes={**directory.nodes, node: addresses})
            case ForgetNode(node):
                return self._forget_node(node)
            case SetAccess(expected):
                if expected != self.access.version:
                    return CommandResult(Code.ACCESS_CHANGED, (self.access.version,))
                return self._with_directory()
            case UpdateSettings(version, changes):
                config, directory = self._stored
                if version != directory.version:
                    return CommandResult(Code.DIRECTORY_CHANGED, (directory.version,))
                directory = from_records(directory)
                settings = directory.settings.updated(changes)
                return _view(config, version + 1, directory.groups, directory.nodes, settings)

    def _join(self, join: Join) -> CommandResult | View:
        config, directory = self._stored
        gids = [group.gid for group in join.groups]
        if not gids or len(set(gids)) != len(gids):
            return CommandResult(Code.INVALID_GROUP_LIST)
        if len(config.groups) + len(gids) > self._groups_max:
            return CommandResult(Code.TOO_MANY_GROUPS, (self._groups_max,))
        records = dict(directory.groups)
        gid_of = {record.uuid: gid for gid, record in records.items()}
        for gid, uuid, members, version in join.groups:
            if gid < 1:
                return CommandResult(Code.GROUP_ID_OUT_OF_RANGE, (gid,))
            if gid in config.groups:
                return CommandResult(Code.ALREADY_JOINED, (gid,))
            if not members:
                return CommandResult(Code.NO_MEMBERS, (gid,))
            known = records.get(gid)
            taken = gid_of.get(uuid, gid) != gid or (known is not None and known.uuid != uuid)
            if taken or uuid == RETIRED:
                return CommandResult(Code.UUID_DIFFERS, (gid,))
            gid_of[uuid] = gid
            if known is None or version >= known.version:
                records[gid] = GroupRecord(uuid, version, members)
        view = self._with_directory(groups=records)
        active = [*config.groups, *gids]
        return _next_view(view, balance(config.shards, active, config.holders), active)

    def _leave(self, leave: Leave) -> CommandResult | View:
        config = self._stored.config
        if not leave.gids or len(set(leave.gids)) != len(leave.gids):
            return CommandResult(Code.INVALID_GROUP_LIST)
        for gid in leave.gids:
            if gid not in config.groups:
                return CommandResult(Code.UNKNOWN_GROUP, (gid,))
        staying = [gid for gid in config.groups if gid not in leave.gids]
        if not staying and not self._last_may_leave:
            return CommandResult(Code.LAST_GROUP, (max(leave.gids),))
        return _next_view(self._stored, balance(config.shards, staying, config.holders), staying)

    def _move(self, change: Move) -> CommandResult | View:
        config = self._stored.config
        if not 0 <= change.shard < self.nshards:
            return CommandResult(Code.SHARD_OUT_OF_RANGE, (change.shard, self.nshards - 1))
        if change.gid not in config.groups:
            return CommandResult(Code.UNKNOWN_GROUP, (change.gid,))
        if config.owner(change.shard) == change.gid:
            return self._stored
        return _next_view(
            self._stored, move(config.shards, change.shard, change.gid), list(config.groups)
        )

    def _update_members(self, update: UpdateMembers) -> CommandResult | View:
        groups = self._stored.directory.groups
        known = groups.get(update.gid)
        if known is None or known.uuid == RETIRED:
            return CommandResult(Code.UNKNOWN_GROUP, (update.gid,))
        if not update.members:
            return CommandResult(Code.NO_MEMBERS, (update.gid,))
        if update.uuid not in (NO_UUID, known.uuid):
            return CommandResult(Code.UUID_DIFFERS, (update.gid,))
        record = GroupRecord(known.uuid, update.version, update.members)
        if record == known:
            return self._stored
        if update.version <= known.version:
            return CommandResult(Code.OLD_MEMBERSHIP, (update.gid, known.version))
        return self._with_directory(groups={**groups, update.gid: record})

    def _forget_node(self, node: NodeId) -> CommandResult | View:
        groups, nodes = self._stored.directory.groups, self._stored.directory.nodes
        for gid, record in groups.items():
            if any(member.node == node for member in record.members):
                return CommandResult(Code.NODE_IS_MEMBER, (gid,))
        if node not in nodes:
            return self._stored
        return self._with_directory(nodes={n: at for n, at in nodes.items() if n != node})

    # Recovery of a group that has lost its quorum. Normally two groups never serve the same shard,
    # because a gid always refers to the same UUID. The next two commands deliberately break that
    # rule, with these safeguards:
    #
    # - Each is a compare-and-set on the gid's UUID in the controller's log. If two operators
    #   recover a group from different survivors, one is rejected before its group is created.
    # - Each creates a numbered configuration, and every group applies configurations in order
    #   through its own log. The new group serves nothing until it has applied this one
    #   (`StoreMachine.is_named`), so it first catches up with every shard move that its survivor
    #   missed.
    # - A replica of the old group learns from the directory that its gid refers to another group,
    #   and stops (`RecoveryService`). Its frames carry the old UUID, which new replicas reject.
    #
    # One assumption rests on the operator: that the other replicas are really gone. If an old
    # majority is alive and only partitioned from the controller, it keeps serving until it learns
    # of the recovery.

    def _recover(self, change: Recover) -> CommandResult | View:
        config, directory = self._stored
        known = directory.groups.get(change.gid)
        if known is None or known.uuid == RETIRED:
            return CommandResult(Code.UNKNOWN_GROUP, (change.gid,))
        if known.uuid == change.uuid:
            return self._stored  # a repeated command
        if known.uuid != change.expected:
            return CommandResult(Code.UUID_CHANGED, (change.gid,))
        if change.uuid == RETIRED or any(
            record.uuid == change.uuid for record in directory.groups.values()
        ):
            return CommandResult(Code.UUID_DIFFERS, (change.gid,))
        # Reset the version to 0. Versions are log indexes, and the old group may have reported one
        # beyond the end of the survivor's log.
        record = GroupRecord(change.uuid, 0, (change.member,))
        view = self._with_directory(groups={**directory.groups, change.gid: record})
        return _next_view(view, config.shards, list(config.groups))

    def _abandon(self, change: Abandon) -> CommandResult | View:
        config, directory = self._stored
        known = directory.groups.get(change.gid)
        if known is None or known.uuid == RETIRED:
            return CommandResult(Code.UNKNOWN_GROUP, (change.gid,))
        if known.uuid != change.expected:
            return CommandResult(Code.UUID_CHANGED, (change.gid,))
        staying = [gid for gid in config.groups if gid != change.gid]
        if not staying:
            return CommandResult(Code.LAST_GROUP, (change.gid,))
        kept = dict(change.kept)
        for shard in (*kept, *change.lost):
            if shard >= self.nshards:
                return CommandResult(Code.SHARD_OUT_OF_RANGE, (shard, self.nshards - 1))
        for holder in kept.values():
            if holder == change.gid or holder not in directory.groups:
                return CommandResult(Code.UNKNOWN_GROUP, (holder,))
        owners, lost = list(config.shards), set(change.lost)
        for shard in config.shards_of(change.gid):
            holder = kept.get(shard, NO_GROUP)
            owners[shard] = holder if holder in staying else NO_GROUP
            if holder == NO_GROUP:
                lost.add(shard)
        retired = GroupRecord(RETIRED, known.version, ())
        view = self._with_directory(groups={**directory.groups, change.gid: retired})
        after = _next_view(view, balance(owners, staying), staying)
        previous = tuple(
            kept.get(ShardId(shard), NO_GROUP) if gid == change.gid else gid
            for shard, gid in enumerate(after.config.previous)
        )
        departed = sorted({gid for gid in previous if gid != NO_GROUP and gid not in staying})
        return View(
            replace(
                after.config,
                previous=previous,
                departed={gid: _group_info(after.directory, gid) for gid in departed},
                abandoned=(change.gid,),
                lost=tuple(sorted(lost)),
            ),
            after.directory,
        )

    # Recovery of the controller's own group. The survivor may lack configurations that groups have
    # already applied and that clients use for routing. Reusing such a number for a different
    # configuration would cause permanent disagreement, and could give one shard to two groups. So
    # before any new change, the configurations known elsewhere are adopted one by one. The
    # directory versions and session numbers that the lost entries may have used are skipped.

    def _adopt(self, known: View) -> CommandResult | View:
        config, directory = known
        newest, local = self._stored
        if len(config.shards) != self.nshards:
            return CommandResult(Code.BAD_COMMAND)
        if config.number == newest.number:
            if config != newest:
                return CommandResult(Code.HISTORY_DIFFERS, (config.number,))
            config = newest
        elif config.number != newest.number + 1:
            return CommandResult(Code.CONFIG_CHANGED, (newest.number,))
        elif not config.abandoned and config.previous != newest.holders:
            return CommandResult(Code.HISTORY_DIFFERS, (config.number,))
        if directory.settings != NO_SETTINGS or local.settings != NO_SETTINGS:
            directory, local = from_records(directory), from_records(local)
        later, earlier = directory, local
        if directory.version < local.version:
            later, earlier = local, directory
        named = {
            gid: GroupRecord(info.uuid, 0, info.members) for gid, info in config.groups.items()
        }
        groups = {**named, **earlier.groups, **later.groups}
        settings = earlier.settings.updated(later.settings)
        if has_fields(later.settings):  # It has no state for a node that was forgotten meanwhile.
            settings = settings._replace(node_states=later.settings.node_states)
        return _view(config, later.version + VERSIONS_SKIPPED, groups, later.nodes, settings)

    def _with_directory(
        self,
        groups: Mapping[GroupId, GroupRecord] | None = None,
        nodes: Mapping[NodeId, NodeAddresses] | None = None,
    ) -> View:
        """Return the view with the next directory version and the given groups or nodes."""
        config, directory = self._stored
        groups = directory.groups if groups is None else groups
        nodes = directory.nodes if nodes is None else nodes
        return _view(config, directory.version + 1, groups, nodes, directory.settings)

    def _store_view(self, view: View, rows: Rows) -> None:
        """Make `view` the current view, and write the rows that changed."""
        config, directory = view
        before = self._stored
        if view == before:
            return
        if config is not before.config:
            assert config.number == before.config.number + 1, (before.config, config)
            rows.put(_config_key(config.number), encode_config(config))
        for gid, record in directory.groups.items():
            if before.directory.groups.get(gid) != record:
                rows.put(b"g" + _NUMBER.pack(gid), encode_group(record))
        for gid in before.directory.groups:
            if gid not in directory.groups:  # a record that was converted into a setting
                rows.delete(b"g" + _NUMBER.pack(gid))
        if directory.settings != before.directory.settings:
            rows.put(SETTINGS_KEY, encode_settings(directory.settings))
        for node, addresses in directory.nodes.items():
            if before.directory.nodes.get(node) != addresses:
                rows.put(b"n" + node.encode(), encode_addresses(addresses))
        for node in before.directory.nodes:
            if node not in directory.nodes:
                rows.delete(b"n" + node.encode())
        kind = _FORMAT_WITHOUT_SETTINGS if directory.settings == NO_SETTINGS else _FORMAT
        rows.put(_META, _META_ROW.pack(kind, config.number, directory.version, self.nshards))
        self._set_view(view)
        self.on_change()


def stored_shard_count(rows: Reader) -> int | None:
    """Return the stored number of shards, or None if there is no state or its format is newer."""
    meta = rows.get(_META)
    if meta is None or not _is_readable(meta):
        return None
    nshards: int = _META_ROW.unpack(meta)[3]
    return nshards


def dry_run(view: View, change: Change) -> CommandResult | View:
    """Return the rejection or the next view that `change` would produce, without applying it.

    The controller decides from the view alone, so any client with the view can predict the result.
    """
    machine = ControllerMachine(len(view.config.shards))
    machine._stored = view
    after = machine._evaluate(change)
    return View(after.config, from_records(after.directory)) if isinstance(after, View) else after


def rewrite_restored_rows(
    rows: Rows,
    groups: Mapping[GroupId, GroupInfo],
    nodes: Mapping[NodeId, NodeAddresses],
    until: int = 0,
) -> ShardConfig | None:
    """Rewrite a restored controller's state to refer to the groups and nodes of the new cluster.

    The whole history is kept, with its numbers and owners. Configurations that move no shard are
    added up to number `until`, and at least one. The last starts a new version epoch.

    A group that is not in `groups` left before the backup and was not restored. It is treated as
    abandoned: no group can join with its gid, and no group waits for its data.

    The settings are dropped, because the new cluster has other nodes. This version creates them
    all, so the feature level allows the newest encoding.

    Args:
        rows: The controller's rows from the backup. They are modified in place.
        groups: The restored groups, each re-created with a new UUID.
        nodes: The nodes of the new cluster. All others are forgotten.

    Returns:
        The newest configuration, or None if the controller had none.
    """
    meta = rows.get(_META)
    if meta is None:
        return None
    _, number, version, nshards = _META_ROW.unpack(meta)
    newest = None
    for key, row in list(rows.range(b"c", b"d")):
        config = decode_config(row)
        newest = replace(
            config,
            groups={gid: _restored_info(gid, info, groups) for gid, info in config.groups.items()},
            departed={
                gid: _restored_info(gid, info, groups) for gid, info in config.departed.items()
            },
        )
        rows.put(key, encode_config(newest))
    until = max(until, number + 1)
    while newest is not None and number < until:
        newest = next_config(
            newest, newest.shards, newest.groups, {**newest.groups, **newest.departed}
        )
        number = newest.number
        rows.put(_config_key(number), encode_config(newest))
    rows.put(_META, _META_ROW.pack(_FORMAT, number, version + 1, nshards))
    rows.put(SETTINGS_KEY, encode_settings(ClusterSettings(feature_level=SETTINGS_LEVEL)))
    records = _read_groups(rows)
    for gid in records:
        rows.delete(b"g" + _NUMBER.pack(gid))
    for gid, record in from_records(Directory(0, records)).groups.items():
        info = groups.get(gid, GroupInfo(RETIRED, ()))
        record = GroupRecord(info.uuid, record.version, info.members)
        rows.put(b"g" + _NUMBER.pack(gid), encode_group(record))
    for key, _ in list(rows.range(b"n", b"o")):
        rows.delete(key)
    for node, addresses in nodes.items():
        rows.put(b"n" + node.encode(), encode_addresses(addresses))
    SessionTable(_SESSIONS).skip(rows, SESSIONS_SKIPPED)
    return newest


def _is_readable(meta: bytes) -> bool:
    return len(meta) == _META_ROW.size and meta[0] in (_FORMAT_WITHOUT_SETTINGS, _FORMAT)


def _read_groups(rows: Reader) -> dict[GroupId, GroupRecord]:
    found = rows.range(b"g", b"h")
    return {GroupId(_NUMBER.unpack(key[1:])[0]): decode_group(row) for key, row in found}


def _view(
    config: ShardConfig,
    version: int,
    groups: Mapping[GroupId, GroupRecord],
    nodes: Mapping[NodeId, NodeAddresses],
    settings: ClusterSettings,
) -> View:
    """Return a view without the states of forgotten nodes, which are active if they return."""
    states = {node: record for node, record in settings.node_states.items() if node in nodes}
    return View(config, Directory(version, groups, nodes, settings._replace(node_states=states)))


def _restored_info(gid: GroupId, info: GroupInfo, groups: Mapping[GroupId, GroupInfo]) -> GroupInfo:
    return groups.get(gid, GroupInfo(info.uuid, ()))


def _next_view(view: View, shards: tuple[GroupId, ...], active: list[GroupId]) -> View:
    """Return the view with the next configuration, using each group's current addresses."""
    config, directory = view
    known = {gid: _group_info(directory, gid) for gid in directory.groups}
    return View(next_config(config, shards, {gid: known[gid] for gid in active}, known), directory)


def _group_info(directory: Directory, gid: GroupId) -> GroupInfo:
    return GroupInfo(directory.groups[gid].uuid, directory.members(gid))


def _config_key(number: int) -> bytes:
    return b"c" + _NUMBER.pack(number)
