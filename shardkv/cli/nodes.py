"""Commands that create and run nodes: `init`, `node`, `up` and `auto`.

`init` creates the data directory of a joining node, and `node` runs it. `up` runs a whole cluster
on this machine. `auto` runs a node that bootstraps a cluster with its peers or joins one.
"""

import asyncio
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from labrpc.errors import Refused
from raft import file_checks
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import refused
from shardkv.cli.options import port_conflict_hint
from shardkv.cli.output import note
from shardkv.cli.request import BoundedInt, PathType, Request, Seconds, display_path, run
from shardkv.cluster.admin.cluster_init import (
    BASE_PORT_DEFAULT,
    GROUPS_MAX,
    HOST,
    NODES_DEFAULT,
    NODES_MAX,
    PORT_STEP,
    REPLICAS_DEFAULT,
    REPLICAS_MAX,
    SHARDS_DEFAULT,
    ClusterOptions,
    local_joined_nodes,
    preview_cluster,
)
from shardkv.datadir import cluster_file, location_check, node_directory, node_secret
from shardkv.datadir.membership import known_membership
from shardkv.datadir.node_directory import SETTINGS_FILE
from shardkv.datadir.shard_count import agreed_count
from shardkv.process.standard_streams import make_streams_nonblocking
from shardkv.protocol.admin import NodeStatus
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.settings import sources, table, values
from shardkv.settings.shared import check_shareable
from shardkv.settings.table import HINTED_HANDOFF_KEY, ConfigError, NodeConfig
from shardkv.store.environment import (
    ENDPOINTS_VARIABLE,
    find_cluster_file,
    parse_endpoints,
)
from shardkv.util.text import plural

INIT_ONLY = ("node", "shards")
"""Settings that are fixed when the data directory is created."""
OWN_ADDRESSES = ("client", "peer", "http")
"""Per-node addresses from `node.yaml`. Help omits their defaults, which would be misleading."""
PORT_FLAGS_HINT = "with --client, --peer or --http"


def with_settings(*, excluded: Sequence[str]) -> Callable[[Any], Any]:
    """Add an option to a command for each setting, except those in `excluded`."""

    def decorate(command: Any) -> Any:
        for key, row in reversed(list(table.TABLE.items())):
            if key not in excluded:
                default = "" if key in OWN_ADDRESSES else _format_default(row)
                text = f"{row.help[0].upper()}{row.help[1:]}.{default}"
                bare: dict[str, Any] = (
                    {"is_flag": False, "flag_value": "true"} if row.kind is values.BOOLEAN else {}
                )
                for name in table.names_of(key):
                    option = click.option(
                        sources.flag(name),
                        name,
                        metavar=_metavar(row),
                        help=text,
                        hidden=name in table.RENAMED,
                        **bare,
                    )
                    command = option(command)
        return command

    return decorate


def config_option(text: str) -> Callable[[Any], Any]:
    """Add `--config`, which defaults to `SHARDKV_CONFIG`, to a command that starts nodes."""
    return click.option(
        "--config",
        "file",
        type=PathType(),
        envvar="SHARDKV_CONFIG",
        help=text.replace(".", " (env: SHARDKV_CONFIG).", 1),
    )


def _format_default(row: table.Key) -> str:
    """Format a setting's default for help, in configuration file syntax and with its unit."""
    if row.required or row.default == ():
        return ""
    text = values.OFF if row.default is None else str(row.default)
    return f"  [default: {text.lower()}{row.spaced_unit}]"


def _metavar(row: table.Key) -> str:
    if row.choices:
        return "|".join(row.choices)
    words = row.kind.name.upper().replace(", ", "|").replace(" OR ", "|")
    return words.replace(" ", "-").replace("TRUE|FALSE", "true|false").replace("|OFF", "|off")


_lifeline_option = click.option(
    "--lifeline", type=BoundedInt(0, 2**20), hidden=True, help="Stop when this pipe is closed."
)


@cli_command("shardkv node --data ./data/n1")
@click.option("--data", type=PathType(), required=True, help="The node's data directory.")
@config_option(
    "Configuration file, which nodes can share. The node's name, and any settings that the file "
    "omits, come from DIR/node.yaml. [default: DIR/node.yaml]"
)
@_lifeline_option
@with_settings(excluded=INIT_ONLY)
def node(data: Path, file: Path | None, lifeline: int | None, **flags: str | None) -> int:
    """Run one node until SIGINT or SIGTERM.

    The data directory must already exist; create it with `shardkv init`. The log is written to
    DIR/node.log.

    The directory of an embedded store becomes the first node of a cluster. Until another node
    joins, its peer and HTTP ports default to the client port + 1 and + 2, and its addresses and
    TLS paths are saved in DIR/node.yaml.

    Settings are read from flags, SHARDKV_* environment variables, the configuration file and the
    defaults, in that order of precedence.
    """
    from shardkv.process.run import run

    location_check.check(data, new=False)
    make_streams_nonblocking()
    given = {key: text for key, text in flags.items() if text is not None}
    with port_conflict_hint(PORT_FLAGS_HINT):
        return run(data.absolute(), flags=given, file=file, lifeline=lifeline)


PROCESSES_MAX: Final = 256

groups_option = click.option(
    "--groups",
    type=BoundedInt(1, GROUPS_MAX),
    envvar="SHARDKV_GROUPS",
    help="Number of groups in a new cluster (env: SHARDKV_GROUPS). [default: as many as "
    "fit without sharing nodes]",
)
processes_option = click.option(
    "--processes",
    type=BoundedInt(1, PROCESSES_MAX),
    envvar="SHARDKV_PROCESSES",
    default=1,
    show_default=True,
    help="Number of nodes to run on this machine, since each uses one CPU core (env: "
    "SHARDKV_PROCESSES). They are named NAME, NAME-2, ..., with directories next to "
    "DIR and ports 10 apart.",
)
base_port_option = click.option(
    "--base-port",
    type=BoundedInt(1024, 65000),
    help="First port of the first node. A node uses its first port for clients, +1 for peers, "
    "+2 for HTTP, and +4 and +5 for direct connections. Nodes are "
    f"10 ports apart. [default: {BASE_PORT_DEFAULT}]",
)


def replicas_option(title: str) -> Callable[[Any], Any]:
    """Add `--replicas` to a command whose node may bootstrap a cluster."""
    return click.option(
        "--replicas",
        type=BoundedInt(1, REPLICAS_MAX),
        envvar="SHARDKV_REPLICAS",
        default=REPLICAS_DEFAULT,
        show_default=True,
        help=f"{title} of a new cluster; replicas are added as nodes join (env: SHARDKV_REPLICAS).",
    )


@click.command(
    epilog="""\b
Example, on each of three machines, with its own name and address:
  export SHARDKV_SEEDS=kv-0:7400,kv-1:7400,kv-2:7400
  SHARDKV_NODE=kv-0 SHARDKV_CLIENT=kv-0:7400 shardkv auto --data /var/lib/shardkv/node
"""
)
@click.option(
    "--data",
    type=PathType(),
    envvar="SHARDKV_DATA",
    required=True,
    help="The node's data directory, created on first start (env: SHARDKV_DATA).",
)
@groups_option
@replicas_option("Replication factor")
@config_option("Configuration file, which nodes can share. [default: DIR/node.yaml]")
@processes_option
@_lifeline_option
@with_settings(excluded=())
def auto(
    data: Path,
    groups: int | None,
    replicas: int,
    file: Path | None,
    processes: int,
    lifeline: int | None,
    **flags: str | None,
) -> int:
    """Run a node that bootstraps or joins a cluster automatically.

    Give each node its own name (SHARDKV_NODE) and advertised address (SHARDKV_CLIENT), and give all
    nodes the same list of bootstrap node addresses (SHARDKV_SEEDS). Once all seeds are up, the
    first one bootstraps the cluster. A node that starts later joins the cluster and receives
    replicas of under-replicated groups. A restarted node resumes from its data directory.

    Settings are read from flags, SHARDKV_* environment variables, the --config file, DIR/node.yaml
    and the defaults, in that order of precedence. The node writes DIR/node.yaml when it first
    starts. The name, addresses, seeds and TLS settings must be given by flags, the
    environment or --config on every start. All of them except the name can change between starts.

    By default, the peer port is the client port + 1, and the HTTP port is the client port + 2.
    """
    location_check.check(data, new=not node_directory.exists(data))
    make_streams_nonblocking()
    given = {key: text for key, text in flags.items() if text is not None}
    with port_conflict_hint(PORT_FLAGS_HINT):
        return run_auto(
            data,
            given,
            file,
            groups=groups,
            replicas=replicas,
            processes=processes,
            lifeline=lifeline,
        )


def run_auto(
    data: Path,
    flags: Mapping[str, str],
    file: Path | None,
    *,
    groups: int | None,
    replicas: int,
    processes: int,
    lifeline: int | None = None,
) -> int:
    """Run the nodes of `auto` or `server`, and return the exit status."""
    from shardkv.process.auto import BootstrapOptions, run

    if processes > 1:
        from shardkv.process import machine

        others = ["--replicas", str(replicas)]
        others += [] if groups is None else ["--groups", str(groups)]
        others += [] if file is None else ["--config", str(file)]
        return machine.run(
            data.absolute(),
            processes,
            flags=flags,
            others=others,
            file=file,
            report=note,
        )
    bootstrap = BootstrapOptions(groups=groups, replicas=replicas)
    return run(data.absolute(), flags=flags, bootstrap=bootstrap, file=file, lifeline=lifeline)


SHARDS_MAX = 1024


@cli_command(
    "shardkv up",
    "shardkv up --data ./big --nodes 6 --groups 4 --base-port 7600",
)
@click.option(
    "--nodes",
    type=BoundedInt(1, NODES_MAX),
    help=f"Number of node processes. [default: {NODES_DEFAULT}]",
)
@click.option(
    "--groups",
    type=BoundedInt(0, GROUPS_MAX),
    envvar="SHARDKV_GROUPS",
    help="Number of groups (env: SHARDKV_GROUPS). [default: as many as fit without sharing nodes]",
)
@click.option(
    "--replicas",
    type=BoundedInt(1, REPLICAS_MAX),
    envvar="SHARDKV_REPLICAS",
    help="Replication factor, or voters per group (env: SHARDKV_REPLICAS). [default: "
    f"{REPLICAS_DEFAULT}, or --nodes if that is smaller]",
)
@click.option(
    "--shards",
    type=BoundedInt(1, SHARDS_MAX),
    help=f"Number of shards; cannot be changed later. [default: {SHARDS_DEFAULT}]",
)
@base_port_option
@click.option(
    "--data",
    type=PathType(),
    default=Path("data"),
    help="The cluster's data directory. [default: ./data]",
)
@config_option("Configuration file for all nodes.")
@click.option("--redis", is_flag=True, help="Also run a Redis gateway on the base port + 3.")
@click.option(
    "--hinted-handoff-prefixes",
    metavar="PREFIX,...",
    help="Key prefixes for hinted handoff (* for all keys). Without a quorum, a single "
    "node accepts `--consistency one` writes to these keys. They are lost if its disk "
    "fails before it delivers them.",
)
@click.option("--keep-writes", hidden=True, help="The older name of --hinted-handoff-prefixes.")
def up(
    nodes: int | None,
    groups: int | None,
    replicas: int | None,
    shards: int | None,
    base_port: int | None,
    data: Path,
    file: Path | None,
    redis: bool,
    **flags: str | None,
) -> int:
    """Run a local cluster of node processes until Ctrl-C.

    Bootstraps a new cluster in an empty data directory, or resumes the cluster stored there.

    Prints one line per node and the address of the web UI, which every node serves. Then prints
    `ready` once every group has a leader and all its voters, and every node knows about the groups.
    Progress is reported on standard error, along with an `export` line if other commands would not
    find the cluster without it.

    A node that exits is not restarted; the command to restart it is printed instead. A node that
    you already started manually is part of the cluster but is not stopped with the others. A node
    that joined later is started if its directory is in the data directory and has the node's name.
    Nodes that `ctl forget` has removed are not started.
    """
    given = {name: text for name, text in flags.items() if text is not None}
    if shards is not None:
        given["shards"] = str(shards)
    shards = check_shareable(file, sources.environment(), given)
    prefixes = given.get(HINTED_HANDOFF_KEY, given.get("keep_writes"))
    with location_check.as_data_unusable(data):
        is_new = not file_checks.exists(data / cluster_file.NAME)
    location_check.check(data, new=is_new, nodes=nodes or NODES_DEFAULT)
    make_streams_nonblocking()
    plan = ClusterOptions(
        data=data.absolute(),
        nodes=nodes,
        groups=groups,
        replicas=replicas,
        shards=shards,
        base_port=base_port,
        config=None if file is None else file.absolute(),
        hinted_handoff_prefixes=tuple(prefixes.split(",")) if prefixes else (),
    )

    with location_check.as_data_unusable(data):
        cluster = preview_cluster(plan)
        known = known_membership(plan.data, cluster)
        joined = local_joined_nodes(plan.data, cluster.cluster, known.joined)
    count = len({*cluster.nodes, *joined}.difference(known.forgotten))
    message = f"starting {count} {plural('node', count)} in {display_path(str(data))} ..."
    click.echo(message, err=True)

    from shardkv.process.up import up as launch  # This import is slow, so print the message first.

    def report(line: str) -> None:
        if line == "ready" and not _is_discovered(plan.data):
            endpoints = ",".join(cluster_file.read(plan.data / cluster_file.NAME).endpoints)
            click.echo(f"export {ENDPOINTS_VARIABLE}={endpoints}", err=True)
        click.echo(line)

    advice = "with --base-port" if is_new else f"in {SETTINGS_FILE} in the node's directory"
    with port_conflict_hint(advice):
        return launch(plan, report=report, warn=note, redis=redis)


def _is_discovered(data: Path) -> bool:
    """Return whether commands run from here find the cluster in `data` without endpoints."""
    try:
        file = find_cluster_file()
    except ConfigError:  # The working directory or ./data is inaccessible, so they need endpoints.
        return False
    return file is not None and file.absolute() == data / cluster_file.NAME


NUMBERED: Final = re.compile(r"n([1-9][0-9]{0,3})", re.ASCII)


class DiscoveredCluster(NamedTuple):
    """The information that a new node needs about its cluster."""

    cluster: bytes
    shards: int
    seeds: tuple[str, ...]
    secret: bytes
    """The shared node secret, or empty if none was provided."""
    hinted_prefixes: tuple[str, ...] = ()
    displaced: tuple[str, ...] = ()
    """Registered nodes that had the new node's address and no longer respond there."""


@cli_command(
    "shardkv init --data ./data/n4 --node n4 --join 127.0.0.1:7400",
    "shardkv node --data ./data/n4",
    "shardkv ctl join 3=n4,n5,n6",
)
@click.option("--data", type=PathType(), required=True, help="The data directory to create.")
@click.option("--node", required=True, help="Node name, such as n4; must be unique in the cluster.")
@click.option(
    "--join", required=True, metavar="HOST:PORT,...", help="Client addresses of existing nodes."
)
@click.option(
    "--client",
    help="Address for client connections. [default: derived from the number in the node name]",
)
@click.option("--peer", help="Address for peer connections. [default: client port + 1]")
@click.option("--http", help="Address for HTTP, or off. [default: client port + 2]")
@click.option(
    "--node-secret-file",
    type=PathType(),
    help="File with the shared node secret, for clusters with users (env: "
    "SHARDKV_NODE_SECRET_FILE). [default: node.secret of a node directory next to DIR]",
)
@click.option("--timeout", type=Seconds(), default=10.0, show_default=True)
def init(
    data: Path,
    node: str,
    join: str,
    client: str | None,
    peer: str | None,
    http: str | None,
    node_secret_file: Path | None,
    timeout: float,
) -> None:
    """Create the data directory for a node that will join a running cluster.

    The directory must be new or empty. Start the node with `shardkv node`. It then receives its
    share of the data, unless it is cordoned or `shardkv ctl growth` is off. The node can reuse the
    address of a permanently lost node.
    """
    addresses = _addresses(node, client, peer, http)
    given = {"node": node, **addresses}
    # This rejects invalid or inconsistent settings.
    settings = sources.load(flags=given, environment=sources.environment()).config
    file = node_secret_file or settings.node_secret_file
    secret = b"" if file is None else node_secret.read(data, file)
    location_check.check(data, new=True)
    if node_directory.exists(data):
        # Raises an error that describes the existing node.
        node_directory.create(data, cluster=b"", settings={})
    endpoints = parse_endpoints(join, "--join")
    request = Request(",".join(endpoints), timeout, as_json=False)

    def addresses_for(known: Mapping[str, str]) -> dict[str, str]:
        return _addresses(node, client or default_address(node, known), peer, http)

    def secret_of(cluster: bytes) -> bytes:
        return secret or node_directory.secret_from_sibling_node(data, cluster)

    found, addresses = run(_query_cluster(request, settings, addresses_for, secret_of))
    node_directory.create(
        data.absolute(),
        cluster=found.cluster,
        settings={"node": node, **addresses, "seeds": found.seeds, "shards": found.shards}
        | ({HINTED_HANDOFF_KEY: found.hinted_prefixes} if found.hinted_prefixes else {}),
        secret=found.secret,
    )
    sys.stdout.write(f"{node} of cluster {found.cluster.hex()} in {data}\n")
    click.echo(f"run it with: shardkv node --data {data}", err=True)
    for old in found.displaced:
        click.echo(
            f"{addresses['client']} was the address of node {old}, which is not responding. "
            f"Once {node} is running, restore full replication with `shardkv ctl replace {old} "
            f"{node}`, then run `shardkv ctl forget {old}`",
            err=True,
        )


def _addresses(node: str, client: str | None, peer: str | None, http: str | None) -> dict[str, str]:
    if client is None:
        number = NUMBERED.fullmatch(node)
        if number is None:
            raise ConfigError(f"--client is required: {node!r} has no number to derive a port from")
        client = f"{HOST}:{BASE_PORT_DEFAULT + PORT_STEP * (int(number[1]) - 1)}"
    host, port = values.split_address(client, "--client")
    return {
        "client": client,
        "peer": peer or f"{host}:{port + 1}",
        "http": http or f"{host}:{port + 2}",
    }


def default_address(node: str, known: Mapping[str, str]) -> str | None:
    """Derive a new node's default address from the addresses of the other nodes.

    Returns None if they follow no pattern. The address then depends only on the node's number.

    Raises:
        ConfigError: The nodes are on different machines, so there is no default.
    """
    derived = _address_from_number(node, known)
    remote = [
        address for address in known.values() if not values.is_loopback(values.host_of(address))
    ]
    if derived is None and remote:
        raise ConfigError(
            "--client is required because the other nodes are on separate machines, such as "
            f"{remote[0]}; pass the HOST:PORT at which they can reach {node}"
        )
    return derived


def _address_from_number(node: str, known: Mapping[str, str]) -> str | None:
    """Return the address implied by a node's number, or None if the others follow no pattern.

    The pattern is that all other numbered nodes share a host and use base port + 10 * (number - 1).
    """
    bases: dict[tuple[str, int], None] = {}
    for name, client in known.items():
        number = NUMBERED.fullmatch(name)
        if number is not None and name != node:
            host, _, port = client.rpartition(":")
            bases[host, int(port) - PORT_STEP * (int(number[1]) - 1)] = None
    own = NUMBERED.fullmatch(node)
    if own is None or len(bases) != 1:
        return None
    host, base = next(iter(bases))
    place = base + PORT_STEP * (int(own[1]) - 1)
    return f"{host}:{place}" if 0 < place < 65534 else None


async def _query_cluster(
    request: Request,
    settings: NodeConfig,
    addresses_for: Callable[[Mapping[str, str]], dict[str, str]],
    secret_of: Callable[[bytes], bytes],
) -> tuple[DiscoveredCluster, dict[str, str]]:
    """Query the cluster with the new node's credentials instead of a user login."""
    from labrpc.grpc.transport import GrpcTransport
    from shardkv.cli.connection import discover_at, fetch_statuses
    from shardkv.cli.hinted_writes import prefixes_of
    from shardkv.cluster.admin.auth_setup import check_join_auth
    from shardkv.diagnosis.survey import call_all

    node = settings.node
    endpoints = request.addresses()
    files = request.tls()
    tls = files.dialling() if files is not None else None
    found = await discover_at(request, endpoints, tls)
    secret = secret_of(found.cluster)
    can_authenticate = bool(secret) or (settings.tls and settings.tls_client_auth)
    credential = node_secret.proof(secret, found.cluster, "init")
    transport = GrpcTransport(
        found.cluster, "init", tls=tls, credential=credential, connects_first=True
    )
    try:
        await asyncio.gather(
            *(check_join_auth(transport, to, found, proves=can_authenticate) for to in endpoints)
        )
        seen = await fetch_statuses(transport, endpoints)
        queues = await call_all(transport, endpoints, HINT_STATUS, HintQueueStatus)
        known = {
            name: client
            for status in seen.values()
            if isinstance(status, NodeStatus)
            for name, client in (*status.known, (status.node, status.client))
        }
        if node in known:
            node_status = (await fetch_statuses(transport, [known[node]]))[known[node]]
            if isinstance(node_status, NodeStatus) and node_status.node == node:
                raise refused(
                    f"node {node} is already running at {known[node]}; choose another name"
                )
        addresses = addresses_for(known)
        client = addresses["client"]
        displaced = tuple(name for name, at in known.items() if name != node and at == client)
        if displaced:
            occupant = (await fetch_statuses(transport, [client]))[client]
            if isinstance(occupant, NodeStatus | Refused):
                name = occupant.node if isinstance(occupant, NodeStatus) else displaced[0]
                raise refused(
                    f"{client} is the address of node {name}, which is running; choose another "
                    "--client"
                )
    finally:
        await transport.close()
    answered = [status for status in seen.values() if isinstance(status, NodeStatus)]
    shards = agreed_count(answered)
    if shards is None:
        raise refused("no running node reported its status; try again")
    seeds = tuple(dict.fromkeys((*known.values(), *endpoints)))
    prefixes = prefixes_of(queue for queue in queues.values() if isinstance(queue, HintQueueStatus))
    return DiscoveredCluster(
        answered[0].cluster, shards, seeds, secret, prefixes, displaced
    ), addresses
