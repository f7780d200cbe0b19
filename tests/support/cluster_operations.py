"""Operator actions on a real cluster: adding, restarting and querying nodes."""

import asyncio
import json
import signal
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.auth_setup import as_ops
from tests.support.processes import Cluster, Node, StatusPoller, running, wait_for


def add_node(cluster: Cluster, number: int) -> Node:
    """Run `init --join` and `node` as documented, and wait until the node is registered."""
    name = f"n{number}"
    data = cluster.directory / name
    client = f"127.0.0.1:{cluster.base_port + 10 * (number - 1)}"
    joined = cluster.cli(
        "init", "--data", str(data), "--node", name, "--client", client,
        "--join", ",".join(cluster.endpoints),
    )  # fmt: skip
    assert joined.status == 0, joined
    peer = f"127.0.0.1:{cluster.base_port + 10 * (number - 1) + 1}"
    process = cluster.start_node(data)
    node = cluster.nodes[name] = Node(name, client, peer, data, process.pid, process)
    wait_for(lambda: f'"{name}"' in _registered(cluster), f"{name} registered")
    return node


def _registered(cluster: Cluster) -> str:
    shown = cluster.cli("ctl", "transfer", "0", "nobody")  # the error lists all known nodes
    return ",".join(f'"{word.strip()}"' for word in shown.err.rpartition("are ")[2].split(","))


def ctl(cluster: Cluster, *words: str) -> str:
    return as_ops(cluster, "ctl", *words).out.decode()


def status(cluster: Cluster) -> Any:
    return json.loads(cluster.cli("status", "--json").out)


def fetch(cluster: Cluster, node: str, path: str) -> str:
    host, _, port = cluster.nodes[node].client.rpartition(":")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{host}:{int(port) + 2}{path}", timeout=10) as answer:
        return str(answer.read().decode())


def http_nodes(cluster: Cluster, field: str) -> dict[str, str]:
    nodes = json.loads(fetch(cluster, "n1", "/cluster"))["nodes"]
    return {node["node"]: node[field] for node in nodes}


async def restart_as(
    cluster: Cluster, poller: StatusPoller, name: str, program: tuple[str, ...] | None
) -> None:
    """Stop a node gracefully and restart it as another version, or as the current one if None."""
    cluster.send(name, signal.SIGTERM)
    await asyncio.to_thread(cluster.wait_ended, name)
    await asyncio.to_thread(cluster.restart, name, program=program)
    await poller.wait_caught_up(60)


@contextmanager
def bootstrapped_by(sources: Path, directory: Path, *, groups: int = 1) -> Iterator[Cluster]:
    """Run a cluster of the older version in `sources`. Its nodes restart as this version."""
    settings = {"SHARDKV_HEAL": "false", "PYTHONPATH": str(sources)}
    with running(directory, groups=groups, settings=settings) as cluster:
        del cluster.settings["PYTHONPATH"]
        yield cluster
