"""Provides a real cluster whose nodes communicate through fault-injecting proxies."""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

from labrpc.transport import Address
from tests.support import proxied_node
from tests.support.processes import ROOT, Cluster, environment, run, running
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


def run_with_partitions(
    directory: Path, scenario: Callable[[Cluster, Iterator[None]], None]
) -> None:
    """Run a blocking scenario on three nodes with two groups.

    Each step of the scenario's iterator isolates the next node from its peers, or reconnects it.
    Clients always reach every node.
    """

    def partitions(loop: asyncio.AbstractEventLoop, links: Links) -> Iterator[None]:
        for isolated in cluster.nodes:
            one, other = cluster.nodes.keys() - {isolated}
            loop.call_soon_threadsafe(links.keep_only, (one, other))
            yield
            loop.call_soon_threadsafe(links.reconnect)
            yield

    async def main() -> None:
        async with through_proxies(cluster) as links, cluster.status_poller() as poller:
            await poller.wait_caught_up(60)
            steps = partitions(asyncio.get_running_loop(), links)
            await asyncio.to_thread(scenario, cluster, steps)

    with running(directory, groups=2, settings={"SHARDKV_HEAL": "false"}) as cluster:
        run(main(), 280)
