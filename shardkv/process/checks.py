"""Startup checks that run before a node touches any data, and again in each restart rehearsal."""

import importlib
import logging
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from labrpc.system.resources import raise_open_file_limit
from raft.disk.preallocation import wal_bytes
from raft.disk.records import NodeIdentity
from raft.errors import DataUnusable
from shardkv.cluster.admin.auth_setup import ADMIN_NEEDS_NODE_AUTH, read_admin_password
from shardkv.datadir import access_file, location_check, node_directory, node_secret, shard_count
from shardkv.datadir.disk_space import BALLAST_FILE, OPENING_BYTES, PENDING_BYTES, release_ballast
from shardkv.node import open_files, promotion
from shardkv.settings.sources import Settings
from shardkv.settings.table import ConfigError, NodeConfig
from shardkv.settings.values import OFF

log = logging.getLogger("shardkv.node")


def check_start(
    directory: Path, load_settings: Callable[[], Settings], *, is_rehearsal: bool = False
) -> tuple[NodeIdentity, Settings]:
    """Run all checks, and return the node's identity and settings.

    Raises:
        ConfigError, DataUnusable: The node cannot start.
    """
    identity = node_directory.identity(directory)
    settings = load_settings()
    check_identity(directory, settings.config, identity)
    if (nshards := shard_count.read_saved(directory)) is not None:
        shard_count.check(directory, settings, nshards)
    check_resources(directory, is_rehearsal=is_rehearsal)
    check_tracing(settings.config)
    check_admin_password(directory, settings.config)
    if settings.config.log_to != "stderr":
        _check_log_file(directory / node_directory.LOG_FILE)
    return identity, settings


def check_admin_password(directory: Path, settings: NodeConfig) -> None:
    """Raise `ConfigError` if a node would have to create `admin`, but could not."""
    if settings.admin_password_file is None or access_file.is_received(directory, with_users=True):
        return
    read_admin_password(settings.admin_password_file)
    has_secret = settings.node == promotion.NODE or node_secret.read(
        directory, settings.node_secret_file
    )
    if not (has_secret or (settings.tls and settings.tls_client_auth)):
        raise ConfigError(ADMIN_NEEDS_NODE_AUTH)


def _check_log_file(file: Path) -> None:
    try:
        file.open("ab").close()
    except OSError as error:
        raise ConfigError(f"{file}: {error.strerror}") from error


def check_tracing(settings: NodeConfig) -> None:
    """Raise `ConfigError` if tracing is configured, but OpenTelemetry is not installed."""
    if settings.trace_endpoint == OFF:
        return
    try:
        importlib.import_module("shardkv.process.span_export")
    except ImportError as error:
        raise ConfigError(
            f"trace_endpoint is set, but {error.name} is not installed; run pip "
            "install opentelemetry-sdk opentelemetry-exporter-otlp-proto-http, or "
            "remove the setting"
        ) from None


def check_identity(directory: Path, settings: NodeConfig, identity: NodeIdentity) -> None:
    """Raise `DataUnusable` if the directory belongs to a different node than the settings name."""
    if settings.node != identity.node:
        raise DataUnusable(
            f"{directory}: belongs to node {identity.node} of cluster "
            f"{identity.cluster.hex()}, but the settings name node {settings.node}"
        )


def check_resources(directory: Path, *, is_rehearsal: bool = False) -> None:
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
    location_check.check_inodes(directory)
    free = shutil.disk_usage(directory).free
    if is_rehearsal:  # The ballast is kept for the real start.
        ballast = directory / BALLAST_FILE
        free += ballast.stat().st_size if location_check.is_present(ballast) else 0
    elif free < OPENING_BYTES and (given := release_ballast(directory)):
        log.warning("the disk is full; released %d bytes of ballast", given)
        free = shutil.disk_usage(directory).free
    needed = PENDING_BYTES
    with suppress(OSError):  # Opening the databases reports a missing or unreadable one.
        for name in (node_directory.LOG_DATABASE, node_directory.DATA_DATABASE):
            needed = min(OPENING_BYTES, needed + 2 * wal_bytes(directory / name))
    if free < needed:
        raise DataUnusable(
            f"{directory}: only {free} bytes are free, but a node needs {needed} to "
            "open its databases; nothing was changed. Free some space and start the node again"
        )
