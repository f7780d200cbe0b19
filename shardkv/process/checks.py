"""Startup checks that run before a node touches any data."""

import logging
import shutil
from pathlib import Path

from labrpc.system.resources import raise_open_file_limit
from raft.disk.records import NodeIdentity
from raft.errors import DataUnusable
from shardkv.datadir.disk_space import OPENING_BYTES, release_ballast
from shardkv.node import open_files
from shardkv.settings.table import ConfigError, NodeConfig

log = logging.getLogger("shardkv.node")


def check_identity(directory: Path, settings: NodeConfig, identity: NodeIdentity) -> None:
    """Raise `DataUnusable` if the directory belongs to a different node than the settings name."""
    if settings.node != identity.node:
        raise DataUnusable(
            f"{directory}: belongs to node {identity.node} of cluster "
            f"{identity.cluster.hex()}, but the settings name node {settings.node}"
        )


def check_resources(directory: Path) -> None:
    """Check the resources without which the node would fail shortly after starting.

    Raises:
        ConfigError: The open file limit is too low.
        DataUnusable: The disk is nearly full.
    """
    files = raise_open_file_limit()
    if files < open_files.FILES_MIN:
        raise ConfigError(
            f"the open file limit is {files}, but a node needs at least "
            f"{open_files.FILES_MIN}; run `ulimit -n {open_files.FILES_RECOMMENDED}` before "
            "starting it"
        )
    free = shutil.disk_usage(directory).free
    if free < OPENING_BYTES and (given := release_ballast(directory)):
        log.warning("the disk is full; released %d bytes of ballast", given)
        free = shutil.disk_usage(directory).free
    if free < OPENING_BYTES:
        raise DataUnusable(
            f"{directory}: only {free} bytes are free, but a node needs {OPENING_BYTES} to "
            "open its databases; nothing was changed. Free some space and start the node again"
        )
