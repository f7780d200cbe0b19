"""Restore: create a new cluster from a backup, with one initial voter per group.

The cluster ID, every group UUID and every replica incarnation are new, and terms start above the
highest one recorded. Connections carry the cluster ID and messages carry the UUID, so members and
clients of the old and new clusters are never confused with each other.

The restore preserves the rows and their versions, the configuration history, each group's log index
(so that no generation number is reused) and the sessions. If an old client retries a request whose
effect is in the backup, it gets the recorded result, and the request is not applied twice (C3).

Numbers that the old cluster may have used since the backup are skipped:

- Session numbers advance by `SESSIONS_SKIPPED`. A client that opened a session after the backup is
  told that it has expired, and never shares a number with another client's session.
- Configuration numbers advance by `CONFIGS_SKIPPED`, and every shard begins a new epoch. Its first
  leader then raises versions and fencing tokens to the time of day (`version_raiser.py`).

Users and the digests of their secrets are also preserved. They are written to every node's
directory, so no node accepts unauthenticated clients while it waits for the controller. The node
secret is new.

A backup that fails verification is rejected before anything is written. The new cluster is built in
a temporary directory and renamed at the end. When it first runs, the groups add their other voters
through their Raft logs (`replication.py`).
"""

import asyncio
import os
import re
import secrets
import shutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from labrpc.system.durability import sync_directory
from raft import file_checks
from raft.disk.data_store import ReplicaData
from raft.disk.log_store import LogStore, ReplicaRecord
from raft.disk.records import NodeIdentity
from raft.errors import DataUnusable, StorageFailed
from raft.host.background import wait_shielded
from raft.host.sessions import SessionTable
from raft.ports import Disk, Rows
from raft.types import (
    EntryId,
    GroupId,
    GroupUuid,
    HardState,
    Index,
    Member,
    Membership,
    NodeId,
    ReplicaId,
    SnapshotMeta,
    Term,
)
from shardctrler.codec import encode_config
from shardctrler.machine import SESSIONS_SKIPPED, rewrite_restored_rows
from shardctrler.settings import auto_grow_enabled, replication_factors_in
from shardctrler.types import (
    CONTROLLER,
    Access,
    Directory,
    GroupInfo,
    GroupMember,
    NodeAddresses,
    ShardConfig,
)
from shardkv.access.table import UserIndex
from shardkv.cluster.admin.cluster_init import (
    BOOTSTRAPPED_FILE,
    NODES_MAX,
    REPLICAS_DEFAULT,
    ClusterOptions,
    ensure_node_directory,
    group_specs,
    new_cluster_file,
)
from shardkv.cluster.backup import ancestry, files
from shardkv.cluster.backup.create import BackupFailed
from shardkv.cluster.backup.files import check_target
from shardkv.cluster.backup.manifest import GroupFile, Manifest
from shardkv.cluster.backup.replication import RestorePlan
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.datadir import access_file, cluster_file, node_directory, node_secret
from shardkv.datadir.atomic_file import replace_file
from shardkv.datadir.cluster_file import ClusterFile
from shardkv.errors import InvalidArgument
from shardkv.group.server.admission.lost_writes import is_unreported
from shardkv.group.statemachine.epochs import EPOCH_SIZE, epoch_start
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import (
    CONFIG_KEY,
    DATA,
    RECORDS,
    SESSIONS,
    VERSIONS,
    decode_level,
    decode_record,
    decode_versions,
    encode_config_row,
    encode_row,
    encode_versions,
    generation_prefix,
    record_shard,
)
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.indexes import report_key
from shardkv.settings import backup_settings, sources, values
from shardkv.settings.table import ConfigError
from shardkv.util.text import plural, quoted, shown

RESTORE_LOCK: Final = "restoring.lock"
BOOTSTRAP_NODE: Final = ReplicaId(1)
CONFIGS_SKIPPED: Final = 100  # Groups that join replay each.


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreOptions:
    """The requested layout of the new cluster. A field is None if its flag was not given."""

    nodes: int | None = None
    names: tuple[str, ...] | None = None
    replicas: int | None = None
    base_port: int | None = None


@dataclass(frozen=True, slots=True)
class GroupBootstrap:
    """The first replica of a restored group, which is its only voter."""

    record: ReplicaRecord
    first_member: Member

    @staticmethod
    def new(gid: GroupId, node: str, address: str) -> "GroupBootstrap":
        uuid = GroupUuid(secrets.token_bytes(16))
        record = ReplicaRecord(gid, uuid, BOOTSTRAP_NODE, secrets.randbits(63))
        return GroupBootstrap(record, Member(BOOTSTRAP_NODE, NodeId(node), address))

    @property
    def membership(self) -> Membership:
        return Membership(voters=(self.first_member,), next_id=ReplicaId(self.first_member.id + 1))


def restore_to(
    directory: Path, data: Path, options: RestoreOptions, progress: Callable[[str], None]
) -> ClusterFile:
    """Atomically create the cluster directory `data` from the backup in `directory`.

    Returns:
        The new cluster's file.

    Raises:
        BackupDamaged: The backup is damaged. Nothing was written.
        ConfigError, BackupFailed: `data` or `options` is invalid, or the disk is full or failing.
            Nothing is left behind.
        DataInUse: Another process is restoring to the same path.
    """
    data = check_target(data)
    manifest, contents = files.verify(directory, progress)
    access = contents[CONTROLLER].access
    users = _decode_users(access)
    old = contents[CONTROLLER].directory
    file = _plan_cluster(manifest, data, options, old)
    settings = _restored_settings(manifest, progress)
    staging = data.with_name(data.name + files.PARTIAL)
    lock = prepare_staging(staging)
    try:
        _populate_nodes(directory, manifest, file, staging, settings, progress)
        plan = RestorePlan(group_specs(file), file.replication_factor, auto_grow_enabled(old))
        plan.write(staging / file.controller[0])
        if access.version:
            for name in file.nodes:
                access_file.write(staging / name, access)
        (staging / cluster_file.GROWING).touch()
        file.write(staging)
        check_target(data)
        (staging / RESTORE_LOCK).unlink()
        staging.rename(data)
        sync_directory(data.parent)
    except BaseException as error:
        shutil.rmtree(staging, ignore_errors=True)
        if isinstance(error, StorageFailed | DataUnusable):
            raise BackupFailed(
                f"the disk holding {quoted(data.parent)} is full or failing; nothing was "
                "restored. Free some space, or choose another location"
            ) from error
        raise
    finally:
        os.close(lock)
    if access.version:
        count = len(users.table.users) - 1
        progress(
            f"restored {count} {plural('user', count)} with the permissions and credentials in "
            "the backup, including any user removed since; check `shardkv user list`"
        )
    return file


def _decode_users(access: Access) -> UserIndex:
    """Decode the user table, or raise `BackupDamaged`, since nodes would reject every client."""
    try:
        return access_file.decode_users(access)
    except InvalidArgument as error:
        raise BackupDamaged(f"cannot read the backup's user table: {error}") from error


def _restored_settings(manifest: Manifest, progress: Callable[[str], None]) -> Mapping[str, object]:
    """Return the settings for the new nodes, and report them. Raises BackupDamaged."""
    if manifest.settings is None:
        progress(
            "this backup does not record the nodes' settings; if the old cluster used "
            "hinted_handoff_prefixes or other settings, set them again before you start the "
            "new one"
        )
        return {}
    try:
        settings = backup_settings.validate_settings(manifest.settings)
    except (ValueError, ConfigError) as error:
        raise BackupDamaged(f"the settings in the manifest are invalid: {error}") from error
    for key, items in manifest.settings.items():
        outcome = "restored" if key in settings else "NOT restored, unknown to this version"
        progress(f"setting {outcome}: {shown(key)}: {shown(','.join(items))}")
    return settings


def _plan_cluster(
    manifest: Manifest,
    data: Path,
    options: RestoreOptions,
    old: Directory = Directory(),  # noqa: B008  (a value)
) -> ClusterFile:
    """Lay out the new cluster, following the old one wherever `options` leaves a choice."""
    gids = [group.gid for group in manifest.groups if group.gid]
    names = _choose_node_names(manifest, options, old)
    factor = options.replicas or replication_factors_in(old).default or REPLICAS_DEFAULT
    plan = ClusterOptions(
        data=data,
        nodes=len(names),
        groups=len(gids),
        replicas=options.replicas or min(factor, len(names)),
        shards=manifest.nshards,
        base_port=options.base_port,
    )
    file = new_cluster_file(plan, secrets.token_hex(16))
    name_of = dict(zip(file.nodes, names, strict=True))
    members = {}
    for group, planned in zip(manifest.groups, group_specs(file), strict=True):
        nodes = [name_of[node] for node in planned.nodes]
        # A group that was given more voters than the replication factor keeps that number.
        extra = 0 if options.replicas else max(0, len(group.nodes) - len(nodes))
        members[group.gid] = (*nodes, *[name for name in names if name not in nodes][:extra])
    entries = {
        name: replace(place, data=str(data / name), log=str(data / name / node_directory.LOG_FILE))
        for name, place in zip(names, file.nodes.values(), strict=True)
    }
    controller = members.pop(CONTROLLER)
    return replace(
        file, nodes=entries, controller=controller, groups=members, replication_factor=factor
    )


def _choose_node_names(
    manifest: Manifest, options: RestoreOptions, old: Directory
) -> tuple[str, ...]:
    """Choose the new nodes' names. Raises ConfigError if they are invalid."""
    if options.names is not None:
        if options.nodes not in (None, len(options.names)):
            raise ConfigError(
                f"--nodes {options.nodes} conflicts with the {len(options.names)} names in "
                "--names; omit --nodes"
            )
        if len(set(options.names)) < len(options.names) or len(options.names) > NODES_MAX:
            raise ConfigError(f"--names must list at most {NODES_MAX} names, each only once")
        names = options.names
    else:
        voters = {node for group in manifest.groups for node in group.nodes}
        known = set(map(str, old.nodes)) or voters
        count = options.nodes or manifest.nodes or max(len(known), 1)
        if count > len(known) or all(re.fullmatch(r"n[0-9]+", name) for name in known):
            return tuple(f"n{number}" for number in range(1, count + 1))
        names = tuple(sorted(known, key=lambda name: (len(name), name))[:count])
    for name in names:
        try:
            values.name(name)
            if name in (cluster_file.GROWING, BOOTSTRAPPED_FILE):
                raise ValueError("is reserved for a file of `shardkv up`")
        except ValueError as error:
            raise ConfigError(
                f"the node name {quoted(name)} {error}; choose others with --names"
            ) from error
    return names


def prepare_staging(staging: Path) -> int:
    """Create or empty the temporary directory, lock it, and return the lock's file descriptor."""
    if file_checks.is_symlink(staging) or (
        file_checks.exists(staging) and not file_checks.exists(staging / RESTORE_LOCK)
    ):
        raise BackupFailed(
            f"{quoted(staging)} already exists and is not an unfinished restore or rescue; "
            "remove it"
        )
    staging.mkdir(mode=0o700, exist_ok=True)
    lock = files.lock_staging(staging / RESTORE_LOCK, "restoring")
    for path in staging.iterdir():
        if file_checks.is_dir(path):
            shutil.rmtree(path)
        elif path.name != RESTORE_LOCK:
            path.unlink()
    return lock


def _populate_nodes(
    directory: Path,
    manifest: Manifest,
    file: ClusterFile,
    staging: Path,
    settings: Mapping[str, object],
    progress: Callable[[str], None],
) -> None:
    secret = node_secret.find_or_generate(())
    for name, place in file.nodes.items():
        ensure_node_directory(staging / name, name, place, file, secret)
        own = staging / name / node_directory.SETTINGS_FILE
        if settings:
            carried_over = sources.render(settings, "Settings restored from the backup.")
            replace_file(own, own.read_text("utf-8") + carried_over)
    bootstraps = {
        GroupId(gid): GroupBootstrap.new(GroupId(gid), nodes[0], file.nodes[nodes[0]].peer)
        for gid, nodes in ((0, file.controller), *file.groups.items())
    }
    infos = {
        gid: GroupInfo(bootstrap.record.uuid, (_as_first_member(bootstrap, file),))
        for gid, bootstrap in bootstraps.items()
        if gid != CONTROLLER
    }
    nodes = {
        NodeId(name): NodeAddresses(place.client, place.peer, place.http)
        for name, place in file.nodes.items()
    }
    # The controller comes first: its newest configuration goes into every group's rows.
    newest: ShardConfig | None = None
    for group in manifest.groups:
        bootstrap = bootstraps[GroupId(group.gid)]
        identity = NodeIdentity(bytes.fromhex(file.cluster), bootstrap.first_member.node)

        def rewrite(rows: Rows, gid: int = group.gid) -> None:
            nonlocal newest
            if gid == CONTROLLER:
                ancestry.append(rows, ancestry.Ancestor(manifest.cluster, manifest.made))
                number = manifest.config + CONFIGS_SKIPPED
                newest = rewrite_restored_rows(rows, infos, nodes, number)
            else:
                assert newest is not None, "a cut with groups must have a configuration"
                rewrite_group(rows, newest, is_one_instant=manifest.is_one_instant)

        asyncio.run(
            _create_replica_in(
                staging / bootstrap.first_member.node,
                identity,
                bootstrap,
                group,
                files.read_chunks(directory, group),
                rewrite,
            )
        )
        progress(f"group {group.gid}: {group.keys} keys on {bootstrap.first_member.node}")


def _as_first_member(bootstrap: GroupBootstrap, file: ClusterFile) -> GroupMember:
    return GroupMember(bootstrap.first_member.node, file.nodes[bootstrap.first_member.node].client)


async def _create_replica_in(
    directory: Path,
    identity: NodeIdentity,
    bootstrap: GroupBootstrap,
    group: GroupFile,
    chunks: Iterable[bytes],
    rewrite: Callable[[Rows], None],
) -> None:
    # A node exits immediately on a disk failure, but a restore must first remove what it wrote.
    databases = await node_directory.open_databases(directory, identity, on_failure=lambda _: None)
    try:
        last = EntryId(Index(group.index), Term(group.term))
        term = Term(max(group.newest_term, group.term) + 1)
        await create_first_replica(
            databases.log_store, databases.data_disk, bootstrap, last, term, chunks, rewrite
        )
    finally:
        await databases.close()


async def create_first_replica(
    log_store: LogStore,
    data_disk: Disk,
    bootstrap: GroupBootstrap,
    last: EntryId,
    term: Term,
    chunks: Iterable[bytes],
    rewrite: Callable[[Rows], None],
) -> None:
    """Create the first replica of a group on a node from a snapshot.

    The state is made durable before the log that follows it, so a replica's log never exists
    without its state. Both are then at `last`, as after a snapshot installation.

    Args:
        term: The replica's term, which must exceed every term of the original group.
        rewrite: Modifies the rows before they become visible.
    """
    meta = SnapshotMeta(last, bootstrap.membership)
    data = ReplicaData(data_disk, bootstrap.record.gid)
    data.bind_incarnation(bootstrap.record.incarnation, bootstrap.membership)
    staging = data.stage(meta)
    for chunk in chunks:
        staging.add(chunk)
        backpressure = data.backpressure
        await (asyncio.sleep(0) if backpressure is None else wait_shielded(backpressure))
    await staging.install()
    rows = data.overlay()
    rewrite(rows)
    data.commit(rows.writes(), data.applied, None)
    await data.flush()
    await log_store.create_replica(bootstrap.record, meta, HardState(term))


def rewrite_group(rows: Rows, config: ShardConfig, *, is_one_instant: bool = True) -> None:
    """Rewrite a data group's rows for the new cluster.

    This installs the new configuration and skips the session numbers and versions that the old
    cluster may have used since the backup.

    A backup that is not from one instant may miss the delete that freed a unique value, and yet
    have its next holder. That counts as a loss of writes (`admission/lost_writes.py`), as does a
    loss that the old cluster had not reported yet.
    """
    before = rows.get(CONFIG_KEY)
    if before is not None:
        decode_level(before)  # rejects rows of a newer format than this version reads
    # This version creates every node of the new cluster, so all of them read the newest format.
    rows.put(CONFIG_KEY, encode_config_row(encode_config(config), NEWEST_FORMAT))
    start = epoch_start(config.number) + EPOCH_SIZE
    for key, row in list(rows.range(*RECORDS)):
        record = decode_record(key, row)
        if record.phase is not Phase.ABSENT:
            prefix = generation_prefix(record_shard(key), record.generation)
            SessionTable(prefix + SESSIONS).skip(rows, SESSIONS_SKIPPED)
            versions = rows.get(prefix + VERSIONS)
            highest, _, old_start = decode_versions(key, versions) if versions else (0, 0, 0)
            highest = max(highest, start)
            report = prefix + DATA + report_key(record_shard(key), len(config.shards))
            if is_one_instant and not is_unreported(old_start, rows.get(report)):
                rows.delete(report)
            else:
                rows.put(report, encode_row(start, b""))
            rows.put(prefix + VERSIONS, encode_versions(highest, highest, start))
