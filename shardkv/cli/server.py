"""`shardkv server`: `shardkv auto` with the flags of a Dynamo-style store.

Such stores keep N replicas, read from R and require W to acknowledge a write. shardkv always
commits on a majority, which satisfies any R and W up to a majority. If both are 1, the node also
accepts hinted writes while the quorum is unavailable. A W above a majority becomes the setting
`write_quorum`. The effect of these flags is printed at startup.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from raft.errors import DataUnusable
from shardkv.cli.nodes import (
    config_option,
    groups_option,
    processes_option,
    replicas_option,
    run_auto,
)
from shardkv.cli.options import port_conflict_hint
from shardkv.cli.request import BoundedInt, PathType, display_path
from shardkv.cluster.admin.cluster_init import REPLICAS_MAX
from shardkv.datadir import cluster_file, location_check, node_directory
from shardkv.process.standard_streams import make_streams_nonblocking
from shardkv.settings import sources, values
from shardkv.settings.sources import RawValue
from shardkv.settings.table import HINTED_HANDOFF_KEY, ConfigError
from shardkv.store.environment import parse_endpoints

ADDRESS_DEFAULT: Final = "localhost:8080"
DATA_DEFAULT: Final = Path("data")
PORT_OFFSETS: Final = {"peer": 10_000, "http": 20_000}
"""Offsets of the peer and HTTP ports from the client port.

They are large because users of these flags typically give local nodes consecutive ports, such as
8080, 8081 and 8082.
"""
WILDCARD_HOSTS: Final = ("0.0.0.0", "[::]")  # noqa: S104 - refused, not listened at
PORT_MAX: Final = 65_535
VIRTUAL_NODES_MAX: Final = 1_000_000


@click.command(
    epilog="""\b
Example with three nodes on this machine, each in its own terminal:
  shardkv server -node-id=node1 -address=localhost:8080 -data-dir=./data1
  shardkv server -node-id=node2 -address=localhost:8081 -data-dir=./data2 -seed-nodes=localhost:8080
  shardkv server -node-id=node3 -address=localhost:8082 -data-dir=./data3 -seed-nodes=localhost:8080
""",
)
@click.option(
    "--node-id", required=True, metavar="NAME", help="Node name; must be unique in the cluster."
)
@click.option(
    "--address",
    metavar="HOST:PORT",
    help="Address advertised to clients and other nodes. The peer port is this port + "
    "10000, and the HTTP port is this port + 20000, unless SHARDKV_PEER or "
    f"SHARDKV_HTTP is set. [default: the `client` setting, or {ADDRESS_DEFAULT}]",
)
@click.option(
    "--data-dir",
    type=PathType(),
    envvar="SHARDKV_DATA",
    default=DATA_DEFAULT,
    help="The node's data directory, created on first start (env: SHARDKV_DATA). [default: ./data]",
)
@click.option(
    "--seed-nodes",
    metavar="HOST:PORT,...",
    help="Nodes of the cluster to join. Without this flag or the `seeds` setting, the node "
    "bootstraps a new cluster.",
)
@replicas_option("Replication factor N")
@click.option(
    "--read-quorum",
    type=BoundedInt(1, REPLICAS_MAX),
    help="Read quorum R, at most a majority of N. Reads see every acknowledged write "
    "regardless of R.",
)
@click.option(
    "--write-quorum",
    type=BoundedInt(1, REPLICAS_MAX),
    help="Write quorum W, at most N. Every write is stored on a majority. If W is higher, a "
    "`--consistency all` write fails unless W replicas confirm it. "
    "If R and W are both 1, this node accepts `--consistency one` "
    "writes as hinted writes while the quorum is unavailable.",
)
@click.option(
    "--virtual-nodes",
    type=BoundedInt(1, VIRTUAL_NODES_MAX),
    help="Accepted for compatibility and ignored. Keys are hashed to shards "
    "(SHARDKV_SHARDS), which are spread evenly over the nodes.",
)
@config_option("Configuration file, which nodes can share. [default: DIR/node.yaml]")
@groups_option
@processes_option
def server(
    node_id: str,
    address: str | None,
    data_dir: Path,
    seed_nodes: str | None,
    replicas: int,
    read_quorum: int | None,
    write_quorum: int | None,
    virtual_nodes: int | None,
    file: Path | None,
    groups: int | None,
    processes: int,
) -> int:
    """Run a node with the flags of a Dynamo-style store.

    This is `shardkv auto` with different flag names. Flags can have one or two dashes. All other
    settings of `auto` are read from the environment and the configuration file.
    """
    flags = {"node": node_id}
    if seed_nodes:
        flags["seeds"] = ",".join(parse_endpoints(seed_nodes, "--seed-nodes"))
    given = sources.collect(environment=sources.environment(), file=file)
    addresses = own_addresses(address, given)
    address = addresses["client"]
    flags |= addresses
    # This command's own defaults apply only to settings that no source gives.
    if "seeds" not in flags:
        flags["seeds"] = (given["seeds"].joined if "seeds" in given else "") or address
    if read_quorum == write_quorum == 1 and HINTED_HANDOFF_KEY not in given:
        flags[HINTED_HANDOFF_KEY] = values.EVERY_KEY
    if write_quorum is not None and write_quorum > replicas // 2 + 1:
        flags["write_quorum"] = str(write_quorum)
    notes = quorum_notes(replicas, read_quorum, write_quorum)
    if virtual_nodes is not None:
        notes.append(
            "--virtual-nodes is ignored: keys are hashed to shards, which are spread evenly "
            "over the nodes"
        )
    seeds = flags["seeds"].split(",")
    if address not in seeds:
        notes.append(
            f"joining the cluster at {', '.join(seeds)}; to bootstrap a new cluster, omit "
            "--seed-nodes and the `seeds` setting"
        )
    _check_no_default_node(data_dir)
    location_check.check(data_dir, new=not node_directory.exists(data_dir))
    has_cluster = location_check.is_present(data_dir / cluster_file.NAME)
    if has_cluster and not node_directory.exists(data_dir):
        raise DataUnusable(
            f"{data_dir}: contains a cluster created by `shardkv up`. Give this node its own "
            "directory with --data-dir=NEW_DIRECTORY"
        )

    make_streams_nonblocking()
    at = "" if values.is_off(addresses["http"]) else f", web UI at http://{addresses['http']}/"
    summary = f"clients at {address}{at}, data and log in {display_path(str(data_dir))}"
    for line in (summary, *notes):
        click.echo(f"{node_id}: {line}", err=True)
    with port_conflict_hint("with --address"):
        return run_auto(
            data_dir, flags, file, groups=groups, replicas=replicas, processes=processes
        )


def _check_no_default_node(data_dir: Path) -> None:
    """Raise `ConfigError` if `SHARDKV_DATA` would start an empty node instead of that in ./data."""
    source = click.get_current_context().get_parameter_source("data_dir")
    is_new = source is ParameterSource.ENVIRONMENT and not node_directory.exists(data_dir)
    if is_new and node_directory.exists(DATA_DEFAULT):
        raise ConfigError(
            f"SHARDKV_DATA names {data_dir}, which has no node, but ./{DATA_DEFAULT} has one; "
            "choose the directory with --data-dir"
        )


def own_addresses(address: str | None, given: Mapping[str, RawValue]) -> dict[str, str]:
    """Return a node's client, peer and HTTP addresses.

    Args:
        address: The value of `--address`, if any.
        given: The settings in the environment and the configuration file.

    Raises:
        ConfigError: The address is invalid, or its port is too high to derive the others.
    """
    client = ADDRESS_DEFAULT if address is None else address
    where = "--address"
    if address is None and "client" in given:
        client, where = given["client"].joined, given["client"].where
    host, port = values.split_address(client, where)
    if host in WILDCARD_HOSTS:
        raise ConfigError(
            f"{where} {client}: other nodes need a routable host name or address; to listen "
            f"on all interfaces, set {sources.variable('listen_host')}={host}"
        )
    found = {"client": client}
    for key, offset in PORT_OFFSETS.items():
        if key not in given and port + offset > PORT_MAX:
            raise ConfigError(
                f"{where} {client}: a port above {PORT_MAX - offset} requires "
                f"{sources.variable(key)} to be set"
            )
        found[key] = given[key].joined if key in given else f"{host}:{port + offset}"
    return found


def quorum_notes(replicas: int, read: int | None, write: int | None) -> list[str]:
    """Return notes on the effective behavior of the given R and W.

    Raises:
        ConfigError: R exceeds a majority, or W exceeds N.
    """
    majority = replicas // 2 + 1
    if read is not None and read > majority:
        raise ConfigError(
            f"--read-quorum {read} exceeds the majority: {majority} of {replicas} replicas are "
            "enough for every read to see every write, and waiting for more would only "
            "reduce fault tolerance"
        )
    if write is not None and write > replicas:
        raise ConfigError(
            f"--write-quorum {write} exceeds the replication factor of {replicas}; lower it, or "
            "raise --replicas"
        )
    if write is not None and write > majority:
        return [
            f"a `--consistency all` write fails unless {write} of {replicas} replicas confirm it; "
            f"other writes are acknowledged by {majority}. Give every node the same --write-quorum"
        ]
    if read == write == 1:
        return [
            f"each write is stored on {majority} of {replicas} replicas; without a quorum, this "
            "node accepts `--consistency one` writes as hinted writes, which are lost if its "
            "disk fails before delivery"
        ]
    if (read or majority) == (write or majority) == majority:
        return []
    return [f"each write is stored on {majority} of {replicas} replicas before it is acknowledged"]
