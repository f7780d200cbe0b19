"""`shardkv restore`: create a new cluster from a backup."""

import sys
from pathlib import Path

import click

from raft.types import GroupId
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit
from shardkv.cli.nodes import base_port_option
from shardkv.cli.output import note, print_json
from shardkv.cli.request import BoundedInt, PathType, json_option
from shardkv.cluster.admin.cluster_init import NODES_MAX, REPLICAS_MAX
from shardkv.cluster.backup import files, retention
from shardkv.cluster.backup.manifest import STAGGERED
from shardkv.cluster.backup.restore import RestoreOptions, restore_to
from shardkv.node.promotion import GROUP, NODE
from shardkv.settings.backup_settings import validate_settings


@cli_command(
    "shardkv restore ./backup-1 --data ./new",
    "shardkv restore ./backup-1 --data ./new --nodes 5 --base-port 7600",
    "shardkv restore ./backup-1 --data ./new --names kv-0,kv-1,kv-2",
    "shardkv up --data ./new",
)
@click.argument("directory", type=PathType(), metavar="DIR")
@click.option(
    "--data",
    type=PathType(),
    required=True,
    help="Data directory of the new cluster; must be new or empty.",
)
@click.option(
    "--nodes",
    type=BoundedInt(1, NODES_MAX),
    help="Number of nodes. [default: as in the old cluster]",
)
@click.option(
    "--names",
    metavar="NAME,...",
    help="Node names, such as pod names. [default: the old nodes' names, or n1, n2, ... if "
    "they were numbered that way or --nodes adds more]",
)
@click.option(
    "--replicas",
    type=BoundedInt(1, REPLICAS_MAX),
    help="Replication factor (voters per group). [default: as in the old cluster, or "
    "--nodes if that is smaller]",
)
@base_port_option
@json_option
def restore(
    directory: Path,
    data: Path,
    nodes: int | None,
    names: str | None,
    replicas: int | None,
    base_port: int | None,
    as_json: bool,
) -> int:
    """Restore the backup in DIR to a new cluster, which you then start with `shardkv up`.

    The whole backup is verified before anything is written. The new cluster has its own ID, so it
    and the old cluster reject each other's nodes and clients.

    The new cluster keeps the replication factor and the settings that the old cluster's guarantees
    depended on, such as hinted_handoff_prefixes. To run it in containers or on several machines,
    copy each node's directory there and start `shardkv auto` as usual. The exit status is 6 if this
    version does not know one of those settings.
    """
    retention.check_single_backup(directory)
    manifest = files.read_manifest(directory)
    restored = restore_to(
        directory,
        data.absolute(),
        RestoreOptions(
            nodes=nodes,
            names=None if names is None else tuple(names.split(",")),
            replicas=replicas,
            base_port=base_port,
        ),
        note,
    )
    note(f"restored {manifest.keys} keys of cluster {manifest.cluster}, from {manifest.made}")
    if not manifest.is_one_instant:
        note(f"warning: {STAGGERED}. Unique indexes are suspended; see `shardkv indexes`")
    for line in retention.unrelated_warnings(directory, manifest):
        note(line)
    gids = sorted(GroupId(gid) for gid in restored.groups)
    if as_json:
        print_json(
            {
                "cluster": restored.cluster,
                "nodes": list(restored.nodes),
                "groups": gids,
                "keys": manifest.keys,
                "exact": manifest.is_one_instant,
            }
        )
    else:
        sys.stdout.write(
            f"cluster {restored.cluster}: {len(restored.nodes)} nodes, {len(gids)} groups, "
            f"in {data}\n"
        )
    advice = (
        f"node directories: {', '.join(restored.nodes)}\n"
        "for separate machines, see docs/disaster-recovery.md#i-lost-the-cluster\n"
        f"start it with: shardkv up --data {data}"
    )
    if [*restored.nodes] == [NODE] and gids == [GROUP]:
        advice = f"open the embedded store with: shardkv.open({str(data / NODE)!r})"
    click.echo(advice, err=True)
    saved = manifest.settings or {}
    return Exit.DONE if saved.keys() <= validate_settings(saved).keys() else Exit.PARTIAL
