"""Injects the faults that `scenario.py` names, and ends them."""

import asyncio
from typing import Final

from labrpc.sim.network import HEALTHY, Faults
from shardkv.common.limits import MIB
from shardkv.datadir.disk_space import DiskUsage
from tests.signals.cluster import Cluster, Node
from tests.signals.network import Block

LARGE_BYTES: Final = 16 * 1024
FULL: Final = DiskUsage(10 * MIB, 1000 * MIB)


async def inject(cluster: Cluster, kind: str, node: Node, other: Node) -> None:
    network, block = cluster.network, cluster.network.blocks.append
    here, everyone = node.address, cluster.controllers
    peers = [address for address in everyone if address != here]
    match kind:
        case "crash":
            node.crash()
        case "kill":
            node.kill()
        case "pause":
            if node.alive:
                node.pause()
        case "unplugged":
            network.isolate(here, peers)
            block(Block(None, [here]))
        case "isolated":  # Clients and operators still reach every node, as in the next faults.
            network.isolate(here, peers)
        case "partition":
            network.partition([here, other.address], [at for at in peers if at != other.address])
        case "cut link":
            network.partition([here], [other.address])
        case "one-way link":
            network.cut(here, other.address)
        case "cannot receive":  # A firewall admits the responses to the node's own calls.
            block(Block(peers, [here]))
        case "cannot send":
            block(Block([here], peers))
        case "blocked peer port":
            block(Block(peers, [here], only_peer_port=True))
        case "wrong secret":
            node.kill()
            refusal = "the caller failed to authenticate as a node of this cluster"
            block(Block(peers, [here], refusal=refusal))
            block(Block([here], peers, refusal=refusal))
            await node.start()
        case "large messages to one node":
            block(Block(peers, [here], only_peer_port=True, bytes_min=LARGE_BYTES))
        case "large messages everywhere":
            block(Block(everyone, everyone, only_peer_port=True, bytes_min=LARGE_BYTES))
        case "dead behind a proxy":  # No connection is reset or refused, and no peer is notified.
            block(Block(None, [here]))
            node.crash()
        case "restarted behind a proxy":  # The peers keep their streams to the previous process.
            block(Block(peers, [here]))
            node.crash()
            await node.start()
        case "emptied disk" | "emptied small disk":
            node.crash()
            node.lose_disk()
            if kind == "emptied small disk":  # It is above the watermark, but nothing fits.
                node.space = DiskUsage(55 * MIB, 1000 * MIB)
            await node.start()
        case "full disk" | "all disks full":
            for each in [node] if kind == "full disk" else cluster.nodes.values():
                each.space = FULL
                each.disk_space.check()  # The fault begins when the node starts to reject writes.
        case "stalled disk":
            node.drive.stall()
        case "latency":
            network.set_faults(Faults(delay_seconds_min=0.01, delay_seconds_max=0.04))
        case "large value on slow links":
            network.set_faults(Faults(bytes_per_second=64 * 1024))
        case "duplicated frames":
            network.set_faults(Faults(duplication=0.1, reordering=0.1))
        case "connection reset":
            network.reset(here, other.address)
        case "short pause":
            node.pause()
            asyncio.get_running_loop().call_later(0.2, node.resume)
        case "clock jump":
            node.jump_clock(3600.0)
        case "disk 80% full":
            node.space = DiskUsage(20_000 * MIB, 100_000 * MIB)
        case _:
            assert kind == "large value", kind  # The runner writes it.


async def end_all(cluster: Cluster) -> None:
    cluster.network.blocks.clear()
    cluster.network.set_faults(HEALTHY)
    cluster.network.heal()
    for node in cluster.nodes.values():
        node.space = None
        node.resume()
        node.drive.heal()
        if not node.alive:
            await node.start()
