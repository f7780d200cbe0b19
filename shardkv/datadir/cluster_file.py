"""`DIR/cluster.yaml`: the cluster description that `shardkv up` writes for clients and itself.

The groups' logs and the controller are the source of truth. The file records how to find them, and
the layout that was requested at bootstrap. It is replaced atomically (write, fsync, rename), so it
is never partially written, even after a crash.
"""

import re
from dataclasses import asdict, dataclass
from io import StringIO
from pathlib import Path
from typing import Final

from ruamel.yaml import YAML

from raft.core.membership import VOTERS_MAX
from shardkv.common.limits import SAFE_REPLICAS
from shardkv.datadir import CLUSTER_FILE
from shardkv.datadir.atomic_file import replace_file
from shardkv.settings import table, values, yaml_file
from shardkv.settings.yaml_file import YamlValue

NAME: Final = CLUSTER_FILE
GROWING: Final = "growing"
"""A marker file next to the cluster file while each group of a restored cluster has one voter.

`up` first adds the missing replicas.
"""
BOOTSTRAPPED: Final = "founded"
"""A marker file next to the cluster file once `up` has finished the bootstrap."""
FORMAT: Final = 1
_ID: Final = re.compile(r"([0-9a-fA-F]{32})?", re.ASCII)
"""Matches a cluster ID, which is empty before the bootstrap."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeEntry:
    """A node's addresses, data directory and log file."""

    client: str
    peer: str
    http: str
    data: str
    log: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFile:
    """The contents of the file.

    `controller` and `groups` list the nodes of each group, starting with its bootstrap node.
    """

    cluster: str  # the cluster ID in hex
    shards: int
    nodes: dict[str, NodeEntry]
    controller: tuple[str, ...]
    groups: dict[int, tuple[str, ...]]
    added_endpoints: tuple[str, ...] = ()
    """Client addresses of nodes that joined later and were added to `endpoints`."""
    replication_factor: int = 0
    """The requested replication factor, or 0 if the file does not record it."""

    @property
    def requested_replicas(self) -> int:
        """The requested replication factor, inferred if the file does not record it.

        A controller with fewer members than both the default and the number of nodes must have been
        requested explicitly.
        """
        given = len(self.controller)
        return self.replication_factor or (
            given if given < len(self.nodes) else max(given, SAFE_REPLICAS)
        )

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The client addresses of the listed nodes in order, then those of later additions."""
        own = (entry.client for entry in self.nodes.values())
        return tuple(dict.fromkeys((*own, *self.added_endpoints)))

    def render(self) -> str:
        """Return the file's contents as YAML."""
        out = StringIO()
        yaml = YAML(typ="safe", pure=True)
        yaml.default_flow_style = False
        yaml.sort_base_mapping_type_on_output = False  # type: ignore[assignment]
        yaml.dump(
            {
                "format": FORMAT,
                "cluster": self.cluster,
                "shards": self.shards,
                "endpoints": list(self.endpoints),
                "nodes": {node: asdict(entry) for node, entry in self.nodes.items()},
                "controller": list(self.controller),
                "groups": {gid: list(nodes) for gid, nodes in self.groups.items()},
                **({"copies": self.replication_factor} if self.replication_factor else {}),
            },
            out,
        )
        return out.getvalue()

    def write(self, directory: Path) -> None:
        """Replace `directory/cluster.yaml` atomically and durably."""
        replace_file(directory / NAME, self.render())


def read(path: Path) -> ClusterFile:
    """Read and validate a cluster file.

    Raises:
        ConfigError: The file is missing, unreadable or in another format, or has an invalid field.
            The message gives the line.
    """
    document = yaml_file.read(path)
    document.field("format").read(_parse_format)
    nodes = {
        entry.read_key(values.name): NodeEntry(
            client=entry.field("client").read(values.address),
            peer=entry.field("peer").read(values.address),
            http=entry.field("http").read(values.address),
            data=entry.field("data").read(_parse_path),
            log=entry.field("log").read(_parse_path),
        )
        for entry in document.field("nodes").fields().values()
    }
    if not nodes:
        raise document.field("nodes").error("must list at least one node")
    listed, factor = (document.fields().get(key) for key in ("endpoints", "copies"))
    endpoints = [] if listed is None else [one.read(values.address) for one in listed.items()]
    own = [entry.client for entry in nodes.values()]
    return ClusterFile(
        cluster=document.field("cluster").read(_parse_cluster_id),
        shards=document.field("shards").read(table.TABLE["shards"].read),
        nodes=nodes,
        controller=_parse_names(document.field("controller")),
        groups={
            names.read_key(values.parse_integer): _parse_names(names)
            for names in document.field("groups").fields().values()
        },
        added_endpoints=tuple(one for one in endpoints if one not in own),
        replication_factor=0 if factor is None else factor.read(_parse_replication_factor),
    )


def _parse_format(text: str) -> int:
    if text != str(FORMAT):
        raise ValueError(f"must be {FORMAT}, the only format that this version supports")
    return FORMAT


def _parse_cluster_id(text: str) -> str:
    if not _ID.fullmatch(text):
        raise ValueError("must be 32 hex digits")
    return text


def _parse_replication_factor(text: str) -> int:
    number = values.parse_integer(text)
    if not 0 <= number <= VOTERS_MAX:
        raise ValueError(f"must be an integer between 0 and {VOTERS_MAX}")
    return number


def _parse_path(text: str) -> str:
    values.path(text)
    return text


def _parse_names(group: YamlValue) -> tuple[str, ...]:
    return tuple(name.text("must be a list of node names") for name in group.items())
