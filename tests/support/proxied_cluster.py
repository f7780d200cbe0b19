"""Provides a real cluster whose nodes communicate through fault-injecting proxies."""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from labrpc.transport import Address
from tests.support import proxied_node
from tests.support.processes import ROOT, Cluster, environment
from tests.support.proxy import Links


@asynccontextmanager
async def through_proxies(cluster: Cluster) -> AsyncIterator[Links]:
    """Restart each node that `up` started, so that it connects through the proxies."""
    nodes = {node.name: Address(node.peer) for node in cluster.nodes.values()}
    async with Links(nodes) as links:
        for name in cluster.nodes:
            await asyncio.to_thread(cluster.kill, name)
            await asyncio.to_thread(cluster.exit_report, name)
        for name in cluster.nodes:
            start(cluster, name, links)
        yield links


def start(cluster: Cluster, name: str, *links: Links) -> None:
    """Restart a stopped node like `Cluster.restart`, but connecting through the proxies."""
    node = cluster.nodes[name]
    assert not cluster.runs(name)
    ways = {to: by for each in links for to, by in each.map_of(name).items()}
    with (cluster.directory / f"{name}.err").open("ab") as err:
        process = subprocess.Popen(
            [sys.executable, "-m", proxied_node.__name__, "node", "--data", str(node.data)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=err,
            cwd=ROOT,
            env=environment(**cluster.settings) | {proxied_node.VARIABLE: json.dumps(ways)},
        )
    cluster.adopt(process)
    node.process, node.pid = process, process.pid
