"""Tests for real clusters in which one, most or all replicas of a group have a damaged value."""

import os
import re
import shlex
import signal
from functools import partial

import pytest

import shardkv
from tests.support.batch_files import flip_bit
from tests.support.damaged_values import flip_value, group_of, location_of, revive_neighbor
from tests.support.processes import run, running, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

VALUES = {f"{{{number}}}": os.urandom(1100) for number in range(600)}
KEY = "{7}"
RELATIVE_PATH = re.compile(r" (?:\./)?(rescued|keys)\b")


@pytest.fixture
def cluster(tmp_path):
    """Three nodes with two groups, whose values are in batch files."""
    with running(tmp_path, groups=2) as started:
        started.disable_rebalancing()
        with shardkv.connect(started.endpoints) as kv:
            for _ in range(2):  # The first large batch only writes the format marker.
                kv.put_many(VALUES)
                assert started.cli("ctl", "compact").status == 0
        yield started


def stop(cluster, name):
    cluster.send(name, signal.SIGTERM)
    cluster.wait_ended(name)
    return cluster.nodes[name].data


def assert_healthy_with(cluster, expected):
    for command in (("ctl", "wait", "--redundant", "--timeout", "90"), ("ctl", "verify")):
        ended = cluster.cli(*command)
        assert ended.status == 0, ended
    with shardkv.connect(cluster.endpoints) as kv:
        assert {row.key.decode(): row.value for row in kv.list(values=True)} == expected
    assert all(map(cluster.runs, cluster.nodes))


def advice_of_status(cluster, word):
    """Return the words of the commands that `status` prints, once it mentions this word."""

    def error():
        ended = cluster.cli("status")
        return ended.status and word in ended.err and ended.err

    commands = re.findall(r"`shardkv ([^`]+)`", wait_for(error, f"status mentions {word}"))
    in_directory = partial(RELATIVE_PATH.sub, rf" {cluster.directory}/\1")
    return [shlex.split(in_directory(command)) for command in commands]


def assert_other_group_serves(cluster, key):
    with shardkv.connect(cluster.endpoints) as kv:
        assert kv.get(key) == VALUES[key]
        kv.put(key, VALUES[key])


def damage_while_stopped(cluster, damages):
    """Restart the whole cluster with this damage, and return a key of the other group."""
    assert cluster.interrupt() == 0
    directory = cluster.nodes["n1"].data
    other = next(key for key in VALUES if group_of(directory, key) != group_of(directory, KEY))
    for name, damage in damages.items():
        damage(cluster.nodes[name].data, KEY)
    for name, node in cluster.nodes.items():
        node.process = cluster.start_node(node.data)
        node.pid = node.process.pid
        assert cluster.runs(name)
    return other


def delete_file(directory, key):
    location_of(directory, key)[0].unlink()


@pytest.mark.parametrize("damage", [revive_neighbor, flip_value, delete_file])
def test_node_starts_with_a_damaged_value_and_its_replica_is_re_created(cluster, damage):
    directory = stop(cluster, "n2")
    damage(directory, KEY)

    cluster.restart("n2")

    log = directory / "node.log"
    wait_for(lambda: "a value is unreadable" in log.read_text(), "the damage is found")
    assert_healthy_with(cluster, VALUES)


def test_leader_that_reads_a_damaged_value_fails_over_and_is_repaired(cluster):
    async def leader():
        async with cluster.status_poller() as poller:
            return await poller.leader(gid)

    directory = stop(cluster, "n2")
    gid, location = group_of(directory, KEY), location_of(directory, KEY)
    cluster.restart("n2")
    assert cluster.cli("ctl", "wait").status == 0
    assert cluster.cli("ctl", "transfer", str(gid), "n2").status == 0
    assert run(leader()) == "n2"

    flip_bit(*location)

    with shardkv.connect(cluster.endpoints) as kv:
        assert kv.get(KEY) == VALUES[KEY]
    assert "a value is unreadable" in (directory / "node.log").read_text()
    assert_healthy_with(cluster, VALUES)


def test_status_advises_a_restart_after_a_file_was_truncated_under_a_node(cluster):
    file, _ = location_of(stop(cluster, "n2"), KEY)
    cluster.restart("n2")
    assert cluster.cli("ctl", "wait").status == 0

    os.truncate(file, 100)

    advice = "restart this node anyway"
    wait_for(lambda: advice in cluster.cli("status").err, "status advises a restart", 90)
    stop(cluster, "n2")
    cluster.restart("n2")
    assert_healthy_with(cluster, VALUES)


def test_status_prints_the_recovery_of_a_damaged_majority(cluster):
    other = damage_while_stopped(cluster, {"n1": revive_neighbor, "n3": revive_neighbor})

    commands = advice_of_status(cluster, "ctl recover apply")

    assert_other_group_serves(cluster, other)
    for command in commands:
        ended = cluster.cli(*command)
        assert ended.status == 0, ended
    assert_healthy_with(cluster, VALUES)


def test_status_prints_the_rescue_of_a_group_without_an_intact_replica(cluster):
    other = damage_while_stopped(cluster, dict.fromkeys(cluster.nodes, revive_neighbor))

    rescue, *commands = advice_of_status(cluster, "shardkv rescue")
    assert len(commands) == 3

    assert_other_group_serves(cluster, other)
    rescue[rescue.index("NODE_DIRECTORY")] = str(stop(cluster, "n1"))
    rescued = cluster.cli(*rescue)
    assert f"{KEY}-revived" in rescued.out.decode() + rescued.err
    cluster.restart("n1")
    wait_for(lambda: "not responding" not in cluster.cli("status").out.decode(), "n1 runs")
    for command in commands:
        ended = cluster.cli(*command)
        assert ended.status == 0, ended
    assert_healthy_with(cluster, VALUES)
