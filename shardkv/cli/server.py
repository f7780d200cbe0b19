"""`shardkv server`: `shardkv auto` with the flags of a Dynamo-style store.

Such stores keep N replicas, read from R and require W to acknowledge a write. shardkv always
commits on a majority, which satisfies any R and W up to a majority. If both are 1, the node also
accepts hinted writes while the quorum is unavailable. The effect of these flags is printed at
startup.
"""

from pathlib import Path
from typing import Final

import click

from raft.errors import DataUnusable
from shardkv.admin.cluster_init import REPLICAS_DEFAULT, REPLICAS_MAX
from shardkv.cli.options import port_conflict_hint
from shardkv.cli.request import PathType, WholeNumber, short
from shardkv.client_environment import parse_endpoints
from shardkv.datadir import cluster_file, location_check, node_directory
from shardkv.process.standard_streams import make_streams_nonblocking
from shardkv.settings import sources, values
from shardkv.settings.table import ConfigError, names_of

ADDRESS_DEFAULT: Final = "localhost:8080"
PORTS_BESIDE: Final = {"peer": 10_000, "http": 20_000}
"""Offsets of the peer and HTTP ports from the client port.

They are large because users of these flags typically give local nodes consecutive ports, such as
8080, 8081 and 8082.
"""
EVERYWHERE: Final = ("0.0.0.0", "[::]")  # noqa: S104 - refused, not listened at
KEEPS: Final = "keep_writes"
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
    default=ADDRESS_DEFAULT,
    show_default=True,
    metavar="HOST:PORT",
    help="Address advertised to clients and other nodes. The peer port is this port + "
    "10000, and the HTTP port is this port + 20000, unless SHARDKV_PEER or "
    "SHARDKV_HTTP is set.",
)
@click.option(
    "--data-dir",
    type=PathType(),
    default=Path("data"),
    help="The node's data directory, created on first start. [default: ./data]",
)
@click.option(
    "--seed-nodes",
    metavar="HOST:PORT,...",
    help="Nodes of the cluster to join. If omitted, the node bootstraps a new cluster.",
)
@click.option(
    "--replicas",
    type=WholeNumber(1, REPLICAS_MAX),
    default=REPLICAS_DEFAULT,
    show_default=True,
    help="Replication factor N of a new cluster; replicas are added as nodes join.",
)
@click.option(
    "--read-quorum",
    type=WholeNumber(1, REPLICAS_MAX),
    help="Read quorum R, at most a majority of N. Reads see every acknowledged write "
    "regardless of R.",
)
@click.option(
    "--write-quorum",
    type=WholeNumber(1, REPLICAS_MAX),
    help="Write quorum W, at most a majority of N. Writes are acknowledged by a majority "
    "regardless of W. If R and W are both 1, this node accepts `--consistency one` "
    "writes as hinted writes while the quorum is unavailable.",
)
@click.option(
    "--virtual-nodes",
    type=WholeNumber(1, VIRTUAL_NODES_MAX),
    help="Accepted for compatibility and ignored. Keys are hashed to shards "
    "(SHARDKV_SHARDS), which are spread evenly over the nodes.",
)
def server(
    node_id: str,
    address: str,
    data_dir: Path,
    seed_nodes: str | None,
    replicas: int,
    read_quorum: int | None,
    write_quorum: int | None,
    virtual_nodes: int | None,
) -> int:
    """Run a node with the flags of a Dynamo-style store.

    This is `shardkv auto` with different flag names. Flags can have one or two dashes. All other
    settings of `auto` are read from the environment.
    """
    place = own_addresses(address)
    notes = quorum_notes(replicas, read_quorum, write_quorum)
    if virtual_nodes is not None:
        notes.append(
            "--virtual-nodes is ignored: keys are hashed to shards, which are spread evenly "
            "over the nodes"
        )
    seeds = (address,) if not seed_nodes else parse_endpoints(seed_nodes, "--seed-nodes")
    if address not in seeds:
        notes.append(
            f"joining the cluster at {', '.join(seeds)}; to bootstrap a new cluster, omit "
            "--seed-nodes"
        )
    location_check.check(data_dir, new=not node_directory.exists(data_dir))
    if (data_dir / cluster_file.NAME).exists() and not node_directory.exists(data_dir):
        raise DataUnusable(
            f"{data_dir}: contains a cluster created by `shardkv up`. Give this node its own "
            "directory with --data-dir=NEW_DIRECTORY"
        )

    from shardkv.process.auto import (  # This import is slow, so validate the arguments first.
        BootstrapOptions,
        run,
    )

    make_streams_nonblocking()
    at = "" if values.is_off(place["http"]) else f", web UI at http://{place['http']}/"
    for line in (f"clients at {address}{at}, data and log in {short(str(data_dir))}", *notes):
        click.echo(f"{node_id}: {line}", err=True)
    flags = {"node": node_id, "seeds": ",".join(seeds), **place}
    is_set = any(sources.variable(name) in sources.environment() for name in names_of(KEEPS))
    if read_quorum == write_quorum == 1 and not is_set:
        flags[KEEPS] = values.EVERY_KEY
    with port_conflict_hint("with --address"):
        return run(
            data_dir.absolute(),
            flags=flags,
            bootstrap=BootstrapOptions(groups=None, replicas=replicas),
        )


def own_addresses(client: str) -> dict[str, str]:
    """Return a node's client, peer and HTTP addresses. The environment can override the last two.

    Raises:
        ConfigError: The address is invalid, or its port is too high to derive the others.
    """
    try:
        host, _, port = values.address(client).rpartition(":")
    except ValueError as error:
        raise ConfigError(f"--address {error}") from error
    if host in EVERYWHERE:
        raise ConfigError(
            f"--address {client}: other nodes need a routable host name or address; to listen "
            f"on all interfaces, set {sources.variable('listen_host')}={host}"
        )
    found, given = {"client": client}, sources.environment()
    for key, further in PORTS_BESIDE.items():
        own = given.get(sources.variable(key))
        if own is None and int(port) + further > PORT_MAX:
            raise ConfigError(
                f"--address {client}: a port above {PORT_MAX - further} requires "
                f"{sources.variable(key)} to be set"
            )
        found[key] = own if own is not None else f"{host}:{int(port) + further}"
    return found


def quorum_notes(copies: int, read: int | None, write: int | None) -> list[str]:
    """Return notes on the effective behavior of the given R and W.

    Raises:
        ConfigError: R or W exceeds a majority.
    """
    majority = copies // 2 + 1
    for flag, quorum in (("--read-quorum", read), ("--write-quorum", write)):
        if quorum is not None and quorum > majority:
            raise ConfigError(
                f"{flag} {quorum} exceeds the majority: {majority} of {copies} replicas are "
                "enough for every read to see every write, and waiting for more would only "
                "reduce fault tolerance"
            )
    if read == write == 1:
        return [
            f"each write is stored on {majority} of {copies} replicas; without a quorum, this "
            "node accepts `--consistency one` writes as hinted writes, which are lost if its "
            "disk fails before delivery"
        ]
    if (read or majority) == (write or majority) == majority:
        return []
    return [f"each write is stored on {majority} of {copies} replicas before it is acknowledged"]
