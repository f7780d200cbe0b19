"""How a node determines, verifies and persists the cluster's number of shards.

The number is fixed at bootstrap. A replica that applies the log with a different number would
diverge or stop. Although `shards:` may appear in a node's settings, it is therefore not treated as
an ordinary setting: settings get edited, and losing that line must not change anything.
`DIR/shards` stores the number next to the node's identity, with a checksum so that a manual edit is
detected and ignored.

If the file is missing or damaged, the next start writes it again, with the number from the first
available of these sources:

1. The configurations that a local store group has applied or has in its log. They come from the
   controller's leader, not from this node's settings.
2. The controller's rows. They rank below the groups because this node may have written them using a
   wrong setting. If the local groups disagree with them, only the controller replica stops, and it
   reports why.
3. The settings, which the first configuration received must then confirm.
"""

import logging
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from raft.disk.data_store import ReplicaData
from raft.disk.log_store import LogStore
from raft.errors import DataUnusable, StopReplica, UnreadableValue
from raft.ports import Disk
from raft.types import GroupId
from shardctrler.codec import BadConfig, decode_config
from shardctrler.machine import stored_shard_count
from shardctrler.types import CONTROLLER
from shardkv.datadir.atomic_file import replace_file
from shardkv.datadir.stored_level import logged_commands
from shardkv.group.statemachine.rows import CONFIG_KEY, RowDamaged, decode_config_row
from shardkv.protocol.admin import NodeStatus
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.commands import AbandonTransfer, Configure
from shardkv.settings import sources
from shardkv.settings.sources import Settings
from shardkv.settings.table import ConfigError

log = logging.getLogger("shardkv.shard_count")

FILE: Final = "shards"

_LINE: Final = re.compile(r"([1-9][0-9]{0,4}) ([0-9a-f]{8})\n", re.ASCII)
_HEADS: Final = tuple(
    encode(one)[:3] for one in (Configure(b""), AbandonTransfer(b"", arriving=False))
)
"""The prefixes of the commands that contain a configuration, so that no others need decoding."""
_ORIGIN_NAMES: Final = {
    "flag": "--shards",
    "environment": sources.variable("shards"),
    "file": "the settings file",
}


class KnownShardCount(NamedTuple):
    """The number of shards as known to this node."""

    nshards: int
    certain: bool  # if False, the first configuration received must confirm it


def save(directory: Path, nshards: int) -> None:
    """Persist the number of shards durably."""
    replace_file(directory / FILE, f"{nshards} {_checksum(nshards)}\n")


def read_saved(directory: Path) -> int | None:
    """Return the persisted number of shards, or None if it is missing or invalid."""
    path = directory / FILE
    try:
        text = path.read_bytes().decode("ascii", "replace")
    except FileNotFoundError:
        return None
    except OSError as error:
        log.warning("failed to read %s; it will be re-created: %s", path, error)
        return None
    found = _LINE.fullmatch(text)
    if found is None or found[2] != _checksum(int(found[1])):
        log.warning("%s was damaged or edited; it is ignored and will be re-created", path)
        return None
    return int(found[1])


def _checksum(nshards: int) -> str:
    return f"{crc32(b'shards %d' % nshards):08x}"


def check(directory: Path, settings: Settings, nshards: int) -> None:
    """Reject settings that specify a different number of shards. Omitting the setting is allowed.

    Raises:
        ConfigError: The numbers differ. The message gives both, and the source of the wrong one.
    """
    given, origin = settings.config.shards, settings.origins["shards"]
    if origin in _ORIGIN_NAMES and given != nshards:
        raise ConfigError(
            f"shards is set to {given}, but {directory} belongs to a cluster with {nshards} "
            f"shards, and the number is fixed at bootstrap. Set it to {nshards}, or remove it "
            f"from {_ORIGIN_NAMES[origin]}"
        )


def check_saved(directory: Path, saved: int | None, in_data: int | None) -> None:
    """Raise `DataUnusable` if both numbers of shards are known, and they differ."""
    if None not in (saved, in_data) and saved != in_data:
        raise DataUnusable(
            f"{directory}: the data has {in_data} shards, but {directory / FILE} records "
            f"{saved}: files from different nodes were mixed up. Restore this node's own files"
        )


async def determine(
    directory: Path, settings: Settings, log_store: LogStore, data_disk: Disk
) -> KnownShardCount:
    """Determine the number of shards, check the settings against it, and persist it.

    Raises:
        ConfigError: The settings specify a different number.
        DataUnusable: The persisted number does not match the node's data.
    """
    known = read_saved(directory)
    found = await _count_from_replicas(log_store, data_disk, logs_too=known is None)
    check_saved(directory, known, found)
    nshards = found if known is None else known
    if nshards is None:
        return KnownShardCount(settings.config.shards, certain=False)
    check(directory, settings, nshards)
    if known is None:
        log.info("the cluster has %d shards; recording that in %s", nshards, directory / FILE)
        save(directory, nshards)
    return KnownShardCount(nshards, certain=True)


def agreed_count(statuses: Iterable[NodeStatus | None]) -> int | None:
    """Return the number of shards that the running nodes report, or None if none is running.

    Raises:
        ConfigError: The nodes disagree.
    """
    counts = {
        status.nshards: status.node
        for status in statuses
        if status is not None and status.state == "running"
    }
    if len(counts) > 1:
        words = ", ".join(f"{node} reports {nshards}" for nshards, node in sorted(counts.items()))
        raise ConfigError(
            f"the cluster's nodes disagree on the number of shards ({words}): correct "
            "`shards:` on the misconfigured node and restart it"
        )
    return next(iter(counts), None)


async def _count_from_replicas(
    log_store: LogStore, data_disk: Disk, *, logs_too: bool
) -> int | None:
    """Return the number of shards from the local replicas, or None without a configuration."""
    gids = [record.gid for record in log_store.replicas()]
    groups = [gid for gid in gids if gid != CONTROLLER]
    for gid in groups:
        try:
            if (row := ReplicaData(data_disk, gid).get(CONFIG_KEY)) is not None:
                return len(decode_config(decode_config_row(row)).shards)
        except (BadConfig, RowDamaged, UnreadableValue) as error:  # The replica will stop.
            log.warning("group %d: failed to read its configuration: %s", gid, error)
    if not logs_too:
        return None
    for gid in groups:
        if (found := await _count_from_log(log_store, gid)) is not None:
            return found
    return stored_shard_count(ReplicaData(data_disk, CONTROLLER)) if CONTROLLER in gids else None


async def _count_from_log(log_store: LogStore, gid: GroupId) -> int | None:
    """Return the number of shards in the first configuration in a group's log, or None.

    The entry need not be committed, because the leader that proposed it got the configuration from
    the controller.
    """
    async for commands in logged_commands(log_store, gid):
        for command in commands:
            found = _count_from_command(command) if command.startswith(_HEADS) else None
            if found is not None:
                return found
    return None


def _count_from_command(command: bytes) -> int | None:
    try:
        decoded = decode(command)
        assert isinstance(decoded, Configure | AbandonTransfer), decoded
        return len(decode_config(decoded.config).shards)
    except BadConfig, StopReplica:  # a newer format; the replica will stop and report it
        return None
