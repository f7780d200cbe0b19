"""Create the node directories of a new cluster, or validate those of an existing one.

Creation can be repeated after a crash at any point: the plan is written first, then each node is
created, and the cluster file is written last.
"""

import os
import secrets
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from labrpc.grpc.addresses import check_bindable_blocking
from labrpc.system.durability import sync_directory
from labrpc.system.locks import LockHeld, open_locked
from labrpc.transport import Address
from raft.core.membership import VOTERS_MAX
from raft.errors import DataInUse, DataUnusable
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.bootstrap import GroupSpec, count_disjoint_groups, place_groups
from shardkv.common import limits
from shardkv.datadir import cluster_file, location_check, node_directory, node_secret
from shardkv.datadir.atomic_file import replace_file
from shardkv.datadir.cluster_file import ClusterFile, NodeEntry
from shardkv.datadir.membership import holds_node, known_membership
from shardkv.settings import sources, values
from shardkv.settings.table import HINTED_HANDOFF_KEY, ConfigError
from shardkv.util.text import quoted

BOOTSTRAP_FILE: Final = "founding.yaml"
BOOTSTRAPPED_FILE: Final = cluster_file.BOOTSTRAPPED
LOCK: Final = "up.lock"
NODES_DEFAULT, REPLICAS_DEFAULT = 3, 3
SHARDS_DEFAULT: Final = limits.SHARDS_DEFAULT
BASE_PORT_DEFAULT: Final = 7400
PORT_STEP: Final = 10
NODES_MAX: Final = 64
GROUPS_MAX: Final = 256
REPLICAS_MAX: Final = VOTERS_MAX
HOST: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """The options of `shardkv up`. A field is None if its flag was not given."""

    data: Path
    nodes: int | None = None
    groups: int | None = None
    replicas: int | None = None
    shards: int | None = None
    base_port: int | None = None
    config: Path | None = None
    """A settings file shared by all nodes."""
    hinted_handoff_prefixes: tuple[str, ...] = ()
    """The hinted handoff prefixes for newly created nodes."""


def new_cluster_file(plan: ClusterOptions, cluster: str) -> ClusterFile:
    """Return the layout of a new cluster, without creating anything.

    Raises:
        ConfigError: The flags conflict with each other.
    """
    nodes = NODES_DEFAULT if plan.nodes is None else plan.nodes
    replicas = min(REPLICAS_DEFAULT, nodes) if plan.replicas is None else plan.replicas
    base_port = BASE_PORT_DEFAULT if plan.base_port is None else plan.base_port
    if replicas > nodes:
        raise ConfigError(
            f"--replicas {replicas} requires at least {replicas} nodes, but the cluster has {nodes}"
        )
    if base_port + PORT_STEP * (nodes - 1) + 2 > 65535:
        raise ConfigError(
            f"--base-port {base_port} is too high: the ports of {nodes} nodes must all be "
            "below 65536"
        )
    names = [f"n{number}" for number in range(1, nodes + 1)]
    groups = count_disjoint_groups(nodes, replicas) if plan.groups is None else plan.groups
    specs = place_groups(names, groups, replicas)
    entries = {}
    for number, name in enumerate(names):
        port = base_port + PORT_STEP * number
        directory = plan.data / name
        entries[name] = NodeEntry(
            client=f"{HOST}:{port}",
            peer=f"{HOST}:{port + 1}",
            http=f"{HOST}:{port + 2}",
            data=str(directory),
            log=str(directory / node_directory.LOG_FILE),
        )
    return ClusterFile(
        cluster=cluster,
        shards=SHARDS_DEFAULT if plan.shards is None else plan.shards,
        nodes=entries,
        controller=specs[0].nodes,
        groups={spec.gid: spec.nodes for spec in specs[1:]},
        replication_factor=REPLICAS_DEFAULT if plan.replicas is None else plan.replicas,
    )


def preview_cluster(plan: ClusterOptions) -> ClusterFile:
    """Return the cluster that exists or would be created in the directory, without creating it.

    Raises:
        ConfigError: The flags conflict with each other or with the existing cluster.
    """
    for name in (cluster_file.NAME, BOOTSTRAP_FILE):
        if location_check.is_present(plan.data / name):
            found = cluster_file.read(plan.data / name)
            check_options_match(plan, found)
            return found
    return new_cluster_file(plan, cluster="")


def check_options_match(plan: ClusterOptions, found: ClusterFile) -> None:
    """Raise `ConfigError` if a flag conflicts with the existing cluster."""
    first = next(iter(found.nodes.values()))
    options = {
        "--nodes": (plan.nodes, len(found.nodes)),
        "--groups": (plan.groups, len(found.groups)),
        "--replicas": (plan.replicas, len(found.controller)),
        "--shards": (plan.shards, found.shards),
        "--base-port": (plan.base_port, int(first.client.rpartition(":")[2])),
    }
    for flag, (requested, actual) in options.items():
        if requested is not None and requested != actual:
            raise ConfigError(
                f"{flag} {requested} conflicts with the cluster in {plan.data}, which was created "
                f"with {actual}; omit the flag to resume that cluster, or use a different "
                "--data"
            )


def group_specs(file: ClusterFile) -> tuple[GroupSpec, ...]:
    """Return the controller group followed by the initial data groups."""
    groups = [GroupSpec(gid, nodes) for gid, nodes in file.groups.items()]
    return (GroupSpec(CONTROLLER, file.controller), *groups)


class DirectoryLock:
    """A lock that `up` holds on its directory. The OS releases it when the process exits."""

    def __init__(self, directory: Path) -> None:
        try:
            self._file = os.fdopen(open_locked(directory / LOCK))
        except LockHeld as held:
            raise DataInUse(
                f"{directory}: in use by {held.holder}; `shardkv up` is already running there"
            ) from held

    def release(self) -> None:
        self._file.close()


def prepare_cluster(plan: ClusterOptions) -> ClusterFile:
    """Return the cluster in the directory, creating it and its node directories if necessary.

    Raises:
        ConfigError, DataUnusable, AddressInUse, DataInUse: Nothing was changed.
    """
    existing = plan.data / cluster_file.NAME
    unfinished = plan.data / BOOTSTRAP_FILE
    if location_check.is_present(existing):
        found = cluster_file.read(existing)
        check_options_match(plan, found)
        check_hinted_handoff(plan, found)
        # A forgotten node may have been deleted, and its ports may belong to its replacement.
        forgotten = known_membership(plan.data, found).forgotten
        members = [name for name in found.nodes if name not in forgotten]
        for name in members:
            if not node_directory.exists(plan.data / name):
                raise DataUnusable(
                    f"{plan.data / name}: the data of node {name} is missing, and a node "
                    "cannot safely restart without it. Restore the directory if it is intact and "
                    f"current, or {_rejoin_advice(plan.data, found, members)}"
                )
            check_owner(plan.data / name, name, found.cluster)
        actual = with_actual_addresses(with_actual_directories(found, plan.data))
        check_ports(replace(actual, nodes={name: actual.nodes[name] for name in members}))
        ensure_node_secret(plan.data / name for name in members)
        if actual != found:  # The cluster has been moved, copied or reconfigured.
            actual.write(plan.data)
        return actual
    if location_check.is_present(unfinished):
        requested = cluster_file.read(unfinished)
        check_options_match(plan, requested)
        check_ports(requested)
    else:
        requested = new_cluster_file(plan, secrets.token_hex(16))
        check_directory_empty(plan.data)
        check_ports(requested)
        replace_file(unfinished, requested.render())
    secret = node_secret.find_or_generate(plan.data / name for name in requested.nodes)
    for name, place in requested.nodes.items():
        ensure_node_directory(
            plan.data / name, name, place, requested, secret, plan.hinted_handoff_prefixes
        )
    unfinished.rename(existing)
    sync_directory(plan.data)
    return requested


def _rejoin_advice(data: Path, found: ClusterFile, members: list[str]) -> str:
    """Return the steps that re-create the members whose directories are lost."""
    lost = [name for name in members if not node_directory.exists(data / name)]
    survivors = ",".join(found.nodes[name].client for name in members if name not in lost)
    if not survivors:
        return "restore a backup with `shardkv restore BACKUP --data NEW_DIRECTORY`"
    commands = []
    for name in lost:
        directory = shlex.quote(str(data / name))
        commands += [
            f"`shardkv init --data {directory} --node {name} --client {found.nodes[name].client} "
            f"--join {survivors}`",
            f"`shardkv node --data {directory}`",
        ]
    return (
        f"remove {' and '.join(lost)} from `nodes:` in {data / cluster_file.NAME} and start the "
        f"cluster again. While it runs, run {', '.join(commands)}, and then `shardkv status`"
    )


def check_hinted_handoff(plan: ClusterOptions, found: ClusterFile) -> None:
    """Raise `ConfigError` if existing nodes have other hinted handoff prefixes than requested."""
    for name in found.nodes if plan.hinted_handoff_prefixes else ():
        file = plan.data / name / node_directory.SETTINGS_FILE
        if not location_check.is_present(file):
            continue  # The caller reports missing nodes.
        given = sources.read_file(file).get(HINTED_HANDOFF_KEY)
        text = [] if given is None else given.text
        stored = text.split(",") if isinstance(text, str) else text
        if set(stored) != set(plan.hinted_handoff_prefixes):
            raise ConfigError(
                f"--hinted-handoff-prefixes applies only to a new cluster, and {file} has a "
                "different value; change hinted_handoff_prefixes in that file and "
                "in the files of the other nodes"
            )


def check_directory_empty(directory: Path) -> None:
    """Raise `DataUnusable` if the directory for a new cluster contains unrelated files."""
    if node_directory.exists(directory):
        raise DataUnusable(
            f"{directory}: contains a single node, but a cluster needs its own directory. "
            "Start the cluster with `shardkv up --data NEW_DIRECTORY`, or run that node with "
            f"`shardkv node --data {shlex.quote(str(directory))}`"
        )
    foreign = sorted(
        p.name for p in directory.iterdir() if p.name not in (LOCK, f"{BOOTSTRAP_FILE}.new")
    )
    if foreign:
        raise DataUnusable(
            f"{directory}: not empty (found {quoted(foreign[0])}) and not a cluster directory; "
            "pass an empty or new directory to --data"
        )


def with_actual_directories(found: ClusterFile, data: Path) -> ClusterFile:
    """Return the cluster with its node directories under `data`, wherever it was created."""
    nodes = {
        name: place
        if Path(place.data) == data / name
        else replace(place, data=str(data / name), log=str(data / name / node_directory.LOG_FILE))
        for name, place in found.nodes.items()
    }
    return replace(found, nodes=nodes)


def with_actual_addresses(found: ClusterFile) -> ClusterFile:
    """Return the cluster with the addresses that are currently in its nodes' settings files."""
    nodes = {name: _as_configured(place) for name, place in found.nodes.items()}
    return replace(found, nodes=nodes)


def local_joined_nodes(data: Path, cluster: str, joined: Mapping[str, str]) -> dict[str, NodeEntry]:
    """Return an entry for each node that joined later and whose directory is `data/NAME`.

    A directory with another name may be an outdated copy, from which a node must never start.

    Args:
        joined: The last known client address of each node that joined later.
    """
    return {
        name: _as_configured(
            NodeEntry(
                client=client,
                peer="",
                http="",
                data=str(data / name),
                log=str(data / name / node_directory.LOG_FILE),
            )
        )
        for name, client in joined.items()
        if holds_node(data / name, name, cluster)
    }


def _as_configured(place: NodeEntry) -> NodeEntry:
    """Return the entry with the addresses from the node's settings file.

    If the settings are unreadable, the entry is unchanged; the node reports the error when it
    starts.
    """
    try:
        given = sources.read_file(Path(place.data) / node_directory.SETTINGS_FILE)
        texts = {key: str(given[key].text) for key in ("client", "peer", "http") if key in given}
        return replace(
            place,
            **{key: values.address(text) for key, text in texts.items() if not values.is_off(text)},
        )
    except ConfigError, ValueError:
        return place


def check_owner(directory: Path, name: str, cluster: str) -> None:
    """Raise `DataUnusable` if the directory belongs to another node or cluster."""
    owner = node_directory.identity(directory)
    if (owner.node, owner.cluster.hex()) != (name, cluster):
        raise DataUnusable(
            f"{directory}: belongs to node {owner.node} of cluster {owner.cluster.hex()}, not "
            f"to node {name} of cluster {cluster}; nothing was changed. Put the correct "
            "directory in its place"
        )


def ensure_node_secret(nodes: Iterable[Path]) -> None:
    """Write the shared node secret to nodes that were created without one by an older version."""
    directories = list(nodes)
    secret = node_secret.find_or_generate(directories)
    for directory in directories:
        if not node_secret.read(directory):
            node_secret.write(directory, secret)


def ensure_node_directory(
    directory: Path,
    name: str,
    place: NodeEntry,
    requested: ClusterFile,
    secret: bytes,
    hinted_prefixes: tuple[str, ...] = (),
) -> None:
    """Create a node's directory unless it already exists."""
    if node_directory.exists(directory):
        return
    node_directory.create(
        directory,
        cluster=bytes.fromhex(requested.cluster),
        settings={
            "node": name,
            "client": place.client,
            "peer": place.peer,
            "http": place.http,
            "seeds": requested.endpoints,
            "shards": requested.shards,
            **({HINTED_HANDOFF_KEY: hinted_prefixes} if hinted_prefixes else {}),
        },
        secret=secret,
    )


def check_ports(file: ClusterFile) -> None:
    """Check that all ports are free before anything is modified, skipping nodes that are running.

    Raises:
        AddressInUse: A port is in use.
        DataInUse: A node is currently starting.
    """
    for place in file.nodes.values():
        if node_directory.running_pid(Path(place.data)) is not None:
            continue
        for address in (place.client, place.peer, place.http):
            check_bindable_blocking(Address(address))
