"""Startup behavior of a node whose directory was created by `shardkv restore`."""

import secrets
from pathlib import Path
from random import Random

from shardctrler.client import ControllerClient
from shardkv.cluster.admin.configuration import endpoints_of
from shardkv.cluster.backup.replication import complete_restore, pending_plan
from shardkv.datadir import cluster_file, location_check, node_directory
from shardkv.process.node_auth import transport_as_node
from shardkv.settings import sources
from shardkv.settings.backup_settings import SAVED_KEYS
from shardkv.settings.table import HINTED_HANDOFF_KEY, NodeConfig


def inherited_settings(directory: Path) -> dict[str, sources.RawValue]:
    """Return the settings in `node.yaml` that still apply when `--config` replaces that file.

    These are the ones that came from the cluster: `restore` writes all of `SAVED_KEYS` there, and
    `up` and `init` write the hinted handoff prefixes.
    """
    own = directory / node_directory.SETTINGS_FILE
    if not location_check.is_present(own):
        return {}
    is_restored = location_check.is_present(directory / cluster_file.RESTORED)
    keys = SAVED_KEYS if is_restored else (HINTED_HANDOFF_KEY,)
    return {key: given for key, given in sources.read_file(own).items() if key in keys}


def must_complete_restore(directory: Path, *, is_child: bool) -> bool:
    """Return whether this node has to replicate the restored groups, because `up` does not.

    Raises:
        ConfigError: the plan cannot be read.
    """
    by_up = is_child and location_check.is_present(directory.parent / cluster_file.GROWING)
    return not by_up and pending_plan(directory) is not None


async def replicate(directory: Path, settings: NodeConfig) -> None:
    """Give the restored groups their replicas, acting with this node's credentials."""
    transport = transport_as_node(directory, settings)
    endpoints = endpoints_of((settings.client,))  # the plan is on the controller's first node
    client = ControllerClient(transport, endpoints, Random(secrets.randbits(64)))
    try:
        await complete_restore(directory, client, transport)
    finally:
        await client.close()
        await transport.close()
