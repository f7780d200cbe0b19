"""`shardkv server`: `shardkv auto` with the flags that a server of a Dynamo-like store has.

There N copies are kept, R of them are asked by a read, and W have to have a write. Here a majority
has to have it, so R and W of up to a majority are given what they ask for, and more. With both at 1
the node also keeps writes while a majority is away. What a flag comes to is said at the start.
"""

from pathlib import Path
from typing import Final

import click

from raft.errors import DataUnusable
from shardkv.admin.cluster_init import REPLICAS_DEFAULT, REPLICAS_MAX
from shardkv.cli.options import port_conflict_hint
from shardkv.cli.request import PathType, WholeNumber, parse_endpoints, short
from shardkv.datadir import cluster_file, location_check, node_directory
from shardkv.process.standard_streams import make_streams_nonblocking
from shardkv.settings import sources, values
from shardkv.settings.table import ConfigError, names_of

ADDRESS_DEFAULT: Final = "localhost:8080"
PORTS_BESIDE: Final = {"peer": 10_000, "http": 20_000}
"""How far above the client's port the others are: those who type these flags give three nodes of
one machine the ports 8080, 8081 and 8082."""
EVERYWHERE: Final = ("0.0.0.0", "[::]")  # noqa: S104 - refused, not listened at
KEEPS: Final = "keep_writes"
PORT_MAX: Final = 65_535
VIRTUAL_NODES_MAX: Final = 1_000_000


@click.command(
    epilog="""\b
Examples, three nodes on this machine, each in a terminal of its own:
  shardkv server -node-id=node1 -address=localhost:8080 -data-dir=./data1
  shardkv server -node-id=node2 -address=localhost:8081 -data-dir=./data2 -seed-nodes=localhost:8080
  shardkv server -node-id=node3 -address=localhost:8082 -data-dir=./data3 -seed-nodes=localhost:8080
""",
)
@click.option("--node-id", required=True, metavar="NAME", help="Its name, unique in its cluster.")
@click.option(
    "--address",
    default=ADDRESS_DEFAULT,
    show_default=True,
    metavar="HOST:PORT",
    help="Where clients and other nodes reach it. Its port for peers is 10000 further up, and that "
    "for HTTP 20000 (else SHARDKV_PEER, SHARDKV_HTTP).",
)
@click.option(
    "--data-dir",
    type=PathType(),
    default=Path("data"),
    help="Its directory, made in the first start. [default: ./data]",
)
@click.option(
    "--seed-nodes",
    metavar="HOST:PORT,...",
    help="Nodes of the cluster that it joins. Without them it founds one, to which others come.",
)
@click.option(
    "--replicas",
    type=WholeNumber(1, REPLICAS_MAX),
    default=REPLICAS_DEFAULT,
    show_default=True,
    help="N: copies that a new cluster keeps of everything; made as nodes come.",
)
@click.option(
    "--read-quorum",
    type=WholeNumber(1, REPLICAS_MAX),
    help="R: up to a majority of N. A read sees every write that was acknowledged, whatever R is.",
)
@click.option(
    "--write-quorum",
    type=WholeNumber(1, REPLICAS_MAX),
    help="W: up to a majority of N, and that is what has a write before it is acknowledged. With R "
    "and W of 1 this node keeps writes with `--consistency one` while a majority is away.",
)
@click.option(
    "--virtual-nodes",
    type=WholeNumber(1, VIRTUAL_NODES_MAX),
    help="Accepted, and changes nothing: keys are spread over shards, and these evenly over nodes "
    "(SHARDKV_SHARDS).",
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
    """Run a node as the server of a Dynamo-like store is run: `shardkv auto` by other names.

    Each flag may have one dash or two. All other settings of `auto` are taken from the environment.
    """
    place = own_addresses(address)
    notes = quorum_notes(replicas, read_quorum, write_quorum)
    if virtual_nodes is not None:
        notes.append(
            "--virtual-nodes changes nothing: keys are spread over shards, these evenly over nodes"
        )
    seeds = (address,) if not seed_nodes else parse_endpoints(seed_nodes, "--seed-nodes")
    if address not in seeds:
        notes.append(
            f"joins the cluster of {', '.join(seeds)}; a cluster's first node is started without "
            "--seed-nodes"
        )
    location_check.check(data_dir, new=not node_directory.exists(data_dir))
    if (data_dir / cluster_file.NAME).exists() and not node_directory.exists(data_dir):
        raise DataUnusable(
            f"{data_dir}: holds a cluster that `shardkv up` created. Give this node a directory of "
            "its own with --data-dir=NEW_DIRECTORY"
        )

    from shardkv.process.auto import (  # it takes a moment: mistakes are told first
        BootstrapOptions,
        run,
    )

    make_streams_nonblocking()
    at = "" if values.is_off(place["http"]) else f", page http://{place['http']}/"
    for line in (f"clients at {address}{at}, data and log in {short(str(data_dir))}", *notes):
        click.echo(f"{node_id}: {line}", err=True)
    flags = {"node": node_id, "seeds": ",".join(seeds), **place}
    is_set = any(sources.variable(name) in sources.environment() for name in names_of(KEEPS))
    if read_quorum == write_quorum == 1 and not is_set:
        flags[KEEPS] = values.EVERY_KEY
    with port_conflict_hint("by --address"):
        return run(
            data_dir.absolute(),
            flags=flags,
            founding=BootstrapOptions(groups=None, replicas=replicas),
        )


def own_addresses(client: str) -> dict[str, str]:
    """A node's three addresses, of which the environment may have two.

    Raises:
        ConfigError: it is no address, or there is no room for the others above it.
    """
    try:
        host, _, port = values.address(client).rpartition(":")
    except ValueError as error:
        raise ConfigError(f"--address {error}") from error
    if host in EVERYWHERE:
        raise ConfigError(
            f"--address {client}: others reach it by a name or address of its own; "
            f"{sources.variable('listen_host')}={host} opens its ports for all networks"
        )
    found, given = {"client": client}, sources.environment()
    for key, further in PORTS_BESIDE.items():
        own = given.get(sources.variable(key))
        if own is None and int(port) + further > PORT_MAX:
            raise ConfigError(
                f"--address {client}: with a port above {PORT_MAX - further} "
                f"{sources.variable(key)} is needed, too"
            )
        found[key] = own if own is not None else f"{host}:{int(port) + further}"
    return found


def quorum_notes(copies: int, read: int | None, write: int | None) -> list[str]:
    """What R and W come to, where they were given.

    Raises:
        ConfigError: one asks for more copies than a majority.
    """
    majority = copies // 2 + 1
    for flag, asked in (("--read-quorum", read), ("--write-quorum", write)):
        if asked is not None and asked > majority:
            raise ConfigError(
                f"{flag} {asked}: of {copies} copies {majority} are enough, and every read sees "
                "what they have; to wait for more would only stop the cluster when one node does"
            )
    if read == write == 1:
        return [
            f"{majority} of {copies} copies have each write; while they are away this node keeps "
            "those with `--consistency one`, which until then are lost with its disk"
        ]
    if (read or majority) == (write or majority) == majority:
        return []
    return [f"{majority} of {copies} copies have each write before it is acknowledged"]
