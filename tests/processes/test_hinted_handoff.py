"""Tests that real nodes accept hinted writes without a quorum and never silently lose a value."""

import asyncio
import json
import signal
from contextlib import AsyncExitStack, suppress
from itertools import takewhile
from pathlib import Path

import pytest

import shardkv
import shardkv.aio
from labrpc.transport import Address
from shardkv.cli.connection import connect_cluster
from shardkv.cli.hinted_writes import undelivered_writes, wait_for_handoff
from shardkv.cli.request import Request
from shardkv.errors import OutcomeUnknown, Unavailable, Unfinished
from shardkv.protocol.hinted_handoff import original_of
from shardkv.store.async_store import AsyncStore
from tests.support import proxied_cluster
from tests.support.hinted_nodes import HINTED_SETTINGS, hinted_key_counts
from tests.support.processes import Cluster, Seen, run, running, wait_for
from tests.support.proxy import Links

pytestmark = [pytest.mark.long, pytest.mark.timeout(420)]


def is_alone(seen: Seen, name: str) -> bool:
    status = seen[name]
    return status is not None and not any(replica.leader for replica in status.replicas)


async def write_until_acknowledged(kv: AsyncStore, key: str, value: str | None) -> str:
    """Retry a write until it is acknowledged, even on a busy machine. Return the hinting node."""
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            return (await kv._internals.write_with_handoff(key, value)).kept_by


@pytest.mark.parametrize(("most", "seconds"), [(40, 5), (2000, 60)])
def test_writes_on_both_sides_of_a_partition_are_not_lost(
    tmp_path: Path, most: int, seconds: float
) -> None:
    """Run for the given number of rounds, or for as many as fit in the time limit."""

    async def scenario(cluster: Cluster, stack: AsyncExitStack) -> None:
        enter, nodes = stack.enter_async_context, cluster.nodes
        peers = await enter(Links({name: Address(node.peer) for name, node in nodes.items()}))
        clients = await enter(Links({name: Address(node.client) for name, node in nodes.items()}))
        for name in nodes:
            await asyncio.to_thread(cluster.kill, name)
            proxied_cluster.start(cluster, name, peers, clients)
            stack.push_async_callback(asyncio.to_thread, cluster.kill, name)  # stops its dialing
        poller = await enter(cluster.status_poller())
        await poller.wait_caught_up(60)
        one, two = [await enter(shardkv.aio.connect(nodes[name].client)) for name in ("n1", "n2")]
        names = ("both", "gone", "stays")
        await two.put_many({f"cart/{n}/{name}": "old" for n in range(most) for name in names})
        await poller.wait_caught_up(60)

        for links in (peers, clients):
            links.keep_only(("n2", "n3"))
        await poller.leader(1, other_than="n1")
        await poller.until(lambda seen: is_alone(seen, "n1"), "n1 hears no leader")
        clock = asyncio.get_running_loop().time
        until, rounds = clock() + seconds, 0
        for n in takewhile(lambda _: clock() < until, range(most)):
            rounds += 1
            written = {"both": "first", "one": f"one {n}", "gone": None, "stays": None}
            for name, value in (*written.items(), ("both", f"one {n}")):
                assert await write_until_acknowledged(one, f"cart/{n}/{name}", value) == "n1"
            for name in ("both", "stays", "two"):
                await write_until_acknowledged(two, f"cart/{n}/{name}", f"two {n}")
        assert await one.get("cart/0/both", consistency="one") == b"one 0"
        assert (await asyncio.to_thread(hinted_key_counts, cluster))["n1"] == 4 * rounds

        for links in (peers, clients):
            links.reconnect()
        await asyncio.to_thread(
            wait_for,
            lambda: hinted_key_counts(cluster) == dict.fromkeys(nodes, 0),
            "all handed over",
            90,
            pause=0.5,
        )
        there = {row.key.decode(): row.value async for row in two.list("cart/", values=True)}
        assert there == {
            f"cart/{n}/{name}": f"{side} {n}".encode()
            for n in range(rounds)
            for name, side in (("both", "two"), ("stays", "two"), ("two", "two"), ("one", "one"))
        } | {f"cart/{n}/{name}": b"old" for n in range(rounds, most) for name in names}
        copies = [(original_of(row.key), row.value) async for row in two.list("{", values=True)]
        assert sorted(copies) == sorted(
            (b"cart/%d/%b" % (n, name), value)
            for n in range(rounds)
            for name, value in ((b"both", b"one %d" % n), (b"stays", b""))
        )

    async def whole(cluster: Cluster) -> None:
        async with AsyncExitStack() as stack:
            await scenario(cluster, stack)

    with running(tmp_path, settings=HINTED_SETTINGS) as cluster:
        run(whole(cluster), 400)


async def is_waited_for(cluster: Cluster, hint_node: str) -> None:
    """Call the checks of `drain` and `backup` directly.

    The commands themselves reach these checks only if there are other groups.
    """
    request = Request(",".join(cluster.endpoints), 10, as_json=False)
    async with connect_cluster(request, "test") as reached:
        with pytest.raises(Unfinished, match="leave the node running"):
            await wait_for_handoff(reached, hint_node, asyncio.get_running_loop().time() + 1)
        assert f"{hint_node} holds" in (await undelivered_writes(reached))[0]


def test_hinted_write_survives_a_node_kill_and_is_delivered_on_drain(tmp_path: Path) -> None:
    with running(tmp_path, nodes=4, settings=HINTED_SETTINGS) as cluster:
        groups = json.loads(cluster.cli("status", "--json").out)["groups"]
        hint_node, *others = sorted(groups[1]["voters"])
        at = {"SHARDKV_ENDPOINTS": cluster.nodes[hint_node].client}
        for name in others:
            cluster.kill(name)

        put = cluster.cli("--consistency=one", "put", "cart/7", "tea", **at)
        assert put.out.decode() == f"kept on {hint_node}\n", put
        cluster.kill(hint_node)
        cluster.restart(hint_node)
        wait_for(lambda: hinted_key_counts(cluster).get(hint_node) == 1, "it still keeps the write")
        assert (
            f"{hint_node} holds undelivered hinted writes to 1 key"
            in cluster.cli("status").out.decode()
        )
        with shardkv.connect(cluster.nodes[hint_node].client) as kv:
            assert kv.get("cart/7", consistency="one") == b"tea"
        run(is_waited_for(cluster, hint_node))

        cluster.send(hint_node, signal.SIGTERM)
        cluster.wait_ended(hint_node)
        for name in others:
            cluster.restart(name)
        wait_for(lambda: cluster.cli("get", "cart/7").status == 1, "a majority without it")
        drained = cluster.cli("ctl", "drain", hint_node)
        assert (
            drained.status == 3
            and f"{hint_node} holds undelivered hinted writes to 1 key" in drained.err
        )
        backup = cluster.cli("backup", str(tmp_path / "backup"))
        assert f"{hint_node} is not responding; any hinted writes that" in backup.err
        refused = cluster.cli("ctl", "forget", hint_node)
        assert (
            refused.status == 1
            and f"{hint_node} holds undelivered hinted writes to 1 key" in refused.err
        )

        cluster.restart(hint_node)
        wait_for(lambda: hint_node in hinted_key_counts(cluster), "it runs")
        assert cluster.cli("ctl", "drain", hint_node).status == 0
        cluster.kill(hint_node)
        assert cluster.cli("ctl", "forget", hint_node).status == 0
        assert cluster.cli("get", "cart/7", "--all").out == b"cart/7\ttea\n"
