"""Runs a rescue from start to end. The new store gets its name only when it is complete."""

import asyncio
import os
import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from labrpc.system.durability import sync_directory, sync_file
from raft.disk.leveldb_binding import binding
from raft.disk.process import error_text
from raft.disk.records import REJOIN_ADVICE
from raft.errors import DataUnusable, StopReplica, StorageFailed
from raft.types import GroupId
from shardctrler.types import ConfigNumber
from shardkv.cluster.backup.files import PARTIAL, check_target
from shardkv.cluster.backup.restore import CONFIGS_SKIPPED, prepare_staging
from shardkv.datadir.node_directory import SETTINGS_FILE
from shardkv.errors import ShardKVError
from shardkv.group.statemachine.epochs import epoch_start, version_floor
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.rescue import new_store
from shardkv.rescue.contents import Contents
from shardkv.rescue.indexes import build_indexes
from shardkv.rescue.replay import Replay
from shardkv.rescue.report import LOST_KEYS_FILE, Report
from shardkv.rescue.settling import settle
from shardkv.rescue.shards import replay_groups, select_shards
from shardkv.rescue.source import locked, open_source
from shardkv.settings.table import ConfigError
from shardkv.util.text import quoted, shown

_UNFINISHED: Final = "unfinished"
_NOTHING_RESCUED: Final = "Nothing was rescued, and the original is unchanged."


class RescueFailed(ShardKVError):
    """The new store could not be written."""


def rescue(
    directory: Path, target: Path, gid: GroupId | None = None, *, keeps_uncertain: bool = False
) -> Report:
    """Create an embedded store in `target` from what is readable in `directory`.

    Args:
        gid: The only group to rescue, or None for all.
        keeps_uncertain: Whether to copy values that are readable but may be outdated.

    Raises:
        ConfigError, BackupFailed: `target` or `gid` is invalid.
        DataInUse: The directory is open, or another process is writing to `target`.
        DataUnusable: The directory is not a store, is too new, or is too damaged to be read.
        RescueFailed, OSError: A disk is full or failing. Nothing is left behind.
    """
    database_error = binding().Error
    directory, target = Path(os.path.realpath(directory)), Path(os.path.realpath(target))
    if target.is_relative_to(directory):
        raise ConfigError(
            f"{quoted(target)} must be outside {quoted(directory)}, which stays as it is"
        )
    staging = check_target(target).with_name(target.name + PARTIAL)
    if directory.is_relative_to(staging):
        raise ConfigError(
            f"{quoted(staging)} is needed as a temporary directory; choose another name"
        )
    with locked(directory):
        lock = prepare_staging(staging)
        try:
            report = asyncio.run(_build(directory, staging, gid, keeps_uncertain))
            check_target(target)
            (staging / _UNFINISHED).rename(target)
            sync_directory(target.parent)
        except (DataUnusable, StopReplica, RowDamaged, binding().CorruptionError) as error:
            raise DataUnusable(f"{_cause(error)}. {_NOTHING_RESCUED}") from error
        except (StorageFailed, OSError, database_error) as error:
            raise RescueFailed(
                f"{_cause(error)}. {_NOTHING_RESCUED} Check the permissions, and the free space "
                f"in {quoted(target.parent)}"
            ) from error
        finally:
            shutil.rmtree(staging)
            os.close(lock)
    return report


def _cause(error: Exception) -> str:
    """Return an error's message without the advice that is meant for a running node."""
    text = error_text(error).partition(" If the disk is full")[0].partition(" Check free space")[0]
    file = error.filename if isinstance(error, OSError) else None
    return (f"{shown(Path(file))}: " if file else "") + text.replace(REJOIN_ADVICE, "").rstrip(". ")


async def _build(
    directory: Path, staging: Path, gid: GroupId | None, keeps_uncertain: bool
) -> Report:
    report, store = Report(), staging / _UNFINISHED
    async with open_source(directory, staging / "scratch", report) as source:
        replays = await replay_groups(source, gid, report, keeps_uncertain=keeps_uncertain)
        shards = select_shards(replays, report, is_one_group=gid is not None)
        nshards, config = replays[0].machine.nshards, _new_config(replays)
        await settle(replays, shards, version_floor(time.time_ns() // 1000, epoch_start(config)))
        await asyncio.to_thread(new_store.create_directory, store, nshards)
        # Without its settings, the output of a killed rescue cannot be opened.
        settings = (store / SETTINGS_FILE).rename(staging / f"{SETTINGS_FILE}.new")
        with (store / LOST_KEYS_FILE).open("w", encoding="ascii") as lost_keys:
            contents = Contents(shards, nshards, report, lost_keys, keeps_uncertain=keeps_uncertain)
            await new_store.install(store, nshards, config, contents)
            lost_keys.flush()
            sync_file(lost_keys.fileno())
    settings.rename(store / SETTINGS_FILE)
    sync_directory(store)
    await build_indexes(store, contents.indexes, report)
    return report


def _new_config(replays: Sequence[Replay]) -> ConfigNumber:
    """Return a configuration whose epoch is above every epoch of the old store."""
    numbers = [replay.machine.config_number for replay in replays]
    numbers += [held.epoch_number for each in replays for held in each.machine.shards]
    return ConfigNumber(max(numbers) + CONFIGS_SKIPPED)
