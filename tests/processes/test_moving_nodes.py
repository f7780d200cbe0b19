"""Tests for moving replicas and leadership between real processes under load.

No acknowledged write may be lost, and clients must see little disruption.
"""

import asyncio
import json
import re
import signal
import time
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from shardkv import aio
from shardkv.protocol.admin import NodeStatus
from tests.support.cluster_operations import add_node
from tests.support.load import Load
from tests.support.processes import (
    Cluster,
    Node,
    ProgramResult,
    StatusPoller,
    replicas_in,
    run,
    running,
)

pytestmark = pytest.mark.long

GAP_SECONDS_MAX = 0.3
"""The longest that a client may wait for a response during a rolling restart."""
HAND_OVER_SECONDS_MAX = 0.2
STOP_SECONDS_MAX = 5.0
GONE = r"is no longer a member of group (\d+);.*last known term: (\d+)"
"""The line that a node logs when a replica learns that it was removed."""


def lose_disk(cluster: Cluster, name: str) -> None:
    """Simulate the loss of a machine and its disk."""
    cluster.kill(name)
    place = cluster.nodes.pop(name).data
    place.rename(place.with_name(f"{name}.lost"))


async def cli(cluster: Cluster, *words: str) -> ProgramResult:
    """Run a command while the clients continue."""
    return await asyncio.to_thread(cluster.cli, *words)


async def holds(poller: StatusPoller, name: str, gids: list[int]) -> None:
    """Wait until the node holds replicas of exactly these groups."""

    def so(seen: object) -> bool:
        status = seen.get(name)  # type: ignore[attr-defined]
        return (
            isinstance(status, NodeStatus)
            and status.state == "running"
            and [replica.gid for replica in status.replicas] == gids
        )

    await poller.until(so, f"{name} holds groups {gids}")


@pytest.mark.timeout(180)
def test_a_dead_node_with_a_lost_disk_is_replaced_under_load(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        async with Load(cluster.endpoints) as load:
            await load.wait_for_operations(150)
            lose_disk(cluster, "n2")
            await asyncio.to_thread(add_node, cluster, 4)
            begun = time.monotonic()
            shown = await cli(cluster, "ctl", "replace", "n2", "n4", "--dry-run")
            assert shown.status == 0 and b"create a learner on n4" in shown.out, shown
            replaced = await cli(cluster, "ctl", "replace", "n2", "n4")
            assert replaced.status == 0, replaced
            assert replaced.out == b"n4 replaces n2 in groups 0, 1, 2\n"
            print(f"seconds to replace a node of three groups: {replaced.seconds:.2f}")
            await load.wait_for_operations(150)
            gap = load.longest_gap(begun, time.monotonic())
            print(f"longest gap between answers meanwhile: {gap:.3f} s")

            # The new replica must be a voter: after another old node dies, the remaining two serve.
            async with cluster.status_poller() as poller:
                await poller.wait_caught_up()
                await asyncio.to_thread(cluster.kill, "n3")
                await load.wait_for_operations(150)
                await asyncio.to_thread(cluster.restart, "n3")
                await poller.wait_caught_up()
            again = await cli(cluster, "ctl", "replace", "n2", "n4")
            assert (again.status, again.err) == (0, "")
            assert again.out == b"nothing to do: n2 holds no replica of any group\n"
            await load.wait_for_operations(50)
            await load.finish()

    with running(tmp_path, groups=2) as cluster:
        run(scenario(cluster), seconds=150)
        without(cluster, "n2")


def without(cluster: Cluster, name: str) -> None:
    """Check that `up` refuses to run while a lost node is listed, and does not add it back."""
    assert cluster.interrupt() == 0
    cluster.kill("n3")  # the test restarted this node itself
    refused = cluster.cli("up", "--data", str(cluster.data))
    assert refused.status == 4 and f"remove {name} from `nodes:`" in refused.err, refused
    file = cluster.data / "cluster.yaml"
    listed = YAML(typ="safe").load(file.read_text())
    gone = listed["nodes"].pop(name)
    listed["endpoints"].remove(gone["client"])
    with file.open("w") as stream:
        YAML(typ="safe").dump(listed, stream)
    cluster.start("--shards", "8")
    shown = json.loads(cluster.cli("status", "--json").out)
    voters = {group["gid"]: sorted(group["voters"]) for group in shown["groups"]}
    assert voters == {gid: ["n1", "n3", "n4"] for gid in (0, 1, 2)}
    assert cluster.cli("ctl", "forget", name).status == 0
    assert cluster.cli("status").status == 0


@pytest.mark.timeout(180)
def test_interrupted_node_replacement_completes_when_retried(
    tmp_path: Path,
) -> None:
    """The command is killed after each of its first steps, and the new node in between."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints, clients=3) as load:
            for seconds in (0.05, 0.12, 0.2, 0.3, 0.4):
                words = ["ctl", "replace", "n2", "n4", "--timeout", f"{seconds}"]
                ended = await cli(cluster, *words)
                assert ended.status in (0, 3), ended
                if seconds == 0.2:
                    cluster.kill("n4")
                    await load.wait_for_operations(30)
                    await asyncio.to_thread(cluster.restart, "n4")
            ended = await cli(cluster, "ctl", "replace", "n2", "n4")
            assert ended.status == 0, ended
            await holds(poller, "n2", [])
            await holds(poller, "n4", [0, 1, 2])
            await load.wait_for_operations(50)
            await load.finish()

    with running(tmp_path, groups=2) as cluster:
        cluster.disable_rebalancing()
        add_node(cluster, 4)
        run(scenario(cluster), seconds=150)


@pytest.mark.timeout(180)
def test_all_nodes_are_restarted_one_by_one_under_load(tmp_path: Path) -> None:
    """On SIGTERM, a node transfers leadership, finishes requests in flight and exits with 0.

    No client waits longer than it would for a slow disk.
    """

    async def scenario(cluster: Cluster) -> list[float]:
        waits = []
        async with cluster.status_poller() as poller, Load(cluster.endpoints) as load:
            await load.wait_for_operations(150)
            for name in [*cluster.nodes, *cluster.nodes]:
                asked = time.monotonic()
                cluster.send(name, signal.SIGTERM)
                await asyncio.to_thread(cluster.wait_ended, name, STOP_SECONDS_MAX)
                stopped = time.monotonic() - asked
                status = await asyncio.to_thread(how_it_ended, cluster, name)
                assert status == 0, (name, status)
                await load.wait_for_operations(60)
                await asyncio.to_thread(cluster.restart, name)
                await poller.wait_caught_up()
                await load.wait_for_operations(60)
                waits.append(longest_wait(load, asked))
                handed = handed_over(cluster.nodes[name])
                print(f"{name}: stopped in {stopped:.3f} s, {handed}, waited {waits[-1]:.3f} s")
                assert handed[1] < HAND_OVER_SECONDS_MAX
            await load.finish()
        return waits

    with running(tmp_path, groups=2) as cluster:
        waits = run(scenario(cluster), seconds=150)
    print(f"longest wait of a client in each restart: {[round(wait, 3) for wait in waits]}")
    assert sorted(waits)[len(waits) // 2] < GAP_SECONDS_MAX
    assert sorted(waits)[-2] < 2 * GAP_SECONDS_MAX, "only one outlier is allowed"


def how_it_ended(cluster: Cluster, name: str) -> int | None:
    """Return a node's exit status, from the process that started it."""
    process = cluster.nodes[name].process
    if process is not None:
        return process.wait(STOP_SECONDS_MAX)
    words = cluster.exit_report(name)[0].split()
    return int(words[-1]) if words[:2] == ["exited", "with"] else None


def longest_wait(load: Load, since: float) -> float:
    """Return the longest wait for a response among the clients with a long timeout."""
    ended = [o for o in load.history if o.client > 0 and o.call >= since and o.outcome != "unknown"]
    return max(operation.ret - operation.call for operation in ended)


def handed_over(node: Node) -> tuple[int, float]:
    """Return how many leaderships the node transferred at its last stop, and how long that took."""
    lines = (node.data / "node.log").read_text().splitlines()
    line = next(line for line in reversed(lines) if "transferred leadership" in line)
    facts = dict(word.partition("=")[::2] for word in line.split() if "=" in word)
    assert facts["kept"] == "[]", line
    return int(facts["groups"]), float(facts["seconds"])


@pytest.mark.timeout(180)
def test_node_removed_while_down_drops_its_data_on_restart(
    tmp_path: Path,
) -> None:
    """Its log still lists it as a voter, and no leader notifies it any longer.

    It must learn of its removal by asking, without disrupting the group.
    """

    async def scenario(cluster: Cluster) -> None:
        async with cluster.status_poller() as poller, Load(cluster.endpoints, clients=3) as load:
            await load.wait_for_operations(50)
            cluster.kill("n2")
            ended = await cli(cluster, "ctl", "replace", "n2", "n4")
            assert ended.status == 0, ended
            for gid in (0, 1, 2):  # its former leaders would keep notifying it for 10 s
                to = min({"n1", "n3", "n4"} - {await poller.leader(gid)})
                ended = await cli(cluster, "ctl", "transfer", str(gid), to)
                assert ended.status == 0, ended
            terms = await leaders_terms(poller)
            await asyncio.to_thread(cluster.restart, "n2")
            await holds(poller, "n2", [])
            log = (cluster.nodes["n2"].data / "node.log").read_text()
            last = {int(gid): int(term) for gid, term in re.findall(GONE, log)}
            assert last.keys() == {0, 1, 2}, log[-2000:]
            # A candidate raises its own term first, so check n2's. Other nodes may campaign on a
            # busy machine.
            assert all(last[gid] <= terms[gid] for gid in last), ("L9: it disturbs nobody", last)

            # Now empty, the node can replace another one under new replica IDs.
            ended = await cli(cluster, "ctl", "replace", "n1", "n2")
            assert ended.status == 0, ended
            await holds(poller, "n1", [])
            await holds(poller, "n2", [0, 1, 2])
            await load.wait_for_operations(50)
            await load.finish()

    async def leaders_terms(poller: StatusPoller) -> list[int]:
        def all_lead(seen: object) -> list[int]:
            found = [
                max((r.term for _, r in replicas_in(seen, gid) if r.leads), default=0)  # type: ignore[arg-type]
                for gid in (0, 1, 2)
            ]
            return found if all(found) else []

        return await poller.until(all_lead, "every group led")

    with running(tmp_path, groups=2) as cluster:
        cluster.disable_rebalancing()
        add_node(cluster, 4)
        run(scenario(cluster), seconds=150)


@pytest.mark.timeout(180)
def test_cluster_stays_reachable_after_every_node_is_replaced(tmp_path: Path) -> None:
    """n4 to n6 replace n1 to n3, including in the controller.

    The new nodes were given only the old nodes' addresses, and must find each other when they
    restart without them.
    """

    async def scenario(cluster: Cluster) -> None:
        async with aio.connect(cluster.endpoints) as clerk:
            await clerk.put("before", "1")
            for old, new in (("n1", "n4"), ("n2", "n5"), ("n3", "n6")):
                ended = await cli(cluster, "ctl", "replace", old, new)
                assert ended.status == 0, ended
            await clerk.put("between", "1")
            async with cluster.status_poller() as poller:
                for old in ("n1", "n2", "n3"):
                    await holds(poller, old, [])
            for old in ("n1", "n2", "n3"):
                cluster.kill(old)
            await clerk.put("after", "1", timeout=20)  # the clerk was given only the old nodes
        for new in ("n4", "n5", "n6"):
            cluster.kill(new)
        for new in ("n4", "n5", "n6"):
            await asyncio.to_thread(cluster.restart, new)
        async with aio.connect([cluster.nodes["n5"].client]) as clerk:
            for key in ("before", "between", "after"):
                assert await clerk.get(key, timeout=20) == b"1"
            await clerk.put("again", "1")

    with running(tmp_path, groups=2) as cluster:
        cluster.disable_rebalancing()
        for number in (4, 5, 6):
            add_node(cluster, number)
        run(scenario(cluster), seconds=150)


@pytest.mark.timeout(180)
def test_concurrent_membership_changes_are_serialized(tmp_path: Path) -> None:
    """Conflicting changes to the same replicas each succeed or are refused, and none hangs."""

    async def scenario(cluster: Cluster) -> None:
        commands = [
            ["replace", "n2", "n4"],
            ["replace", "n2", "n5"],
            ["transfer", "1", "n3"],
            ["remove-replica", "2", "n2"],
            ["move", "0", "2"],
            ["move", "0", "1"],
            ["add-replica", "1", "n5"],
            ["transfer", "2", "n1"],
        ]
        async with cluster.status_poller() as poller, Load(cluster.endpoints, clients=3) as load:
            for turn in range(2):
                ended = await asyncio.gather(
                    *(begun(cluster, "ctl", *command, "--timeout", "20") for command in commands)
                )
                for command, (status, out, err) in zip(commands, ended, strict=True):
                    print(turn, command, status, out.strip(), err.strip().splitlines()[-1:])
                    assert status in (0, 1), (command, out, err)
                    assert (status == 0) == bool(out), (command, out, err)
                    assert "Traceback" not in err
                await load.wait_for_operations(30)
            both = [status for status, _, _ in ended[:2]]
            assert 0 in both, "one of the two replacements of n2 must succeed"

            def is_settled(seen: object) -> bool:
                leads = {
                    gid: next((r for _, r in replicas_in(seen, gid) if r.leads), None)  # type: ignore[arg-type]
                    for gid in (0, 1, 2)
                }
                return all(r and not r.outgoing and not r.learners for r in leads.values())

            await poller.until(is_settled, "no change under way")
            await load.finish()

    with running(tmp_path, groups=2) as cluster:
        cluster.disable_rebalancing()
        add_node(cluster, 4)
        add_node(cluster, 5)
        run(scenario(cluster), seconds=150)


async def begun(cluster: Cluster, *words: str) -> tuple[int, str, str]:
    """Start a command in its own process."""
    from tests.support.processes import PROGRAM, ROOT, environment

    process = await asyncio.create_subprocess_exec(
        *PROGRAM,
        *words,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        cwd=ROOT,
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints)),
    )
    out, err = await process.communicate()
    assert process.returncode is not None
    return process.returncode, out.decode(), err.decode()
