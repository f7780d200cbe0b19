"""Kills the nodes of a cluster while they rewrite and delete batch files."""

from concurrent.futures import ThreadPoolExecutor
from random import Random
from threading import Event

import pytest

import shardkv
from tests.support.processes import running, wait_for

pytestmark = pytest.mark.long

KEYS = 4000
VALUE_BYTES = 4000
KILLS = 6


def overwrite_until(stop, kv, expected):
    """Overwrite random keys, which leaves every batch file partly dead."""
    rng = Random(1)
    while not stop.is_set():
        batch = {b"k%d" % key: rng.randbytes(VALUE_BYTES) for key in rng.sample(range(KEYS), 500)}
        kv.put_many(batch)
        expected.update(batch)


def wait_for_deletion(node):
    """Return when a node has begun to delete the files that it has rewritten."""
    seen = set()

    def has_deleted():
        present = set(node.data.glob("data/large/*.batch"))
        seen.update(present)
        return seen - present

    wait_for(has_deleted, f"{node.name} deleting a batch file", 90, pause=0.002)


def test_no_replica_loses_a_value_if_it_is_killed_during_reclamation(tmp_path):
    expected, stop = {}, Event()
    with running(tmp_path) as cluster, ThreadPoolExecutor(1) as threads:
        nodes = list(cluster.nodes.values())
        with shardkv.connect([node.client for node in nodes], timeout=60) as kv:
            writer = threads.submit(overwrite_until, stop, kv, expected)
            try:
                for kill in range(KILLS):
                    node = nodes[kill % len(nodes)]
                    wait_for_deletion(node)
                    cluster.kill(node.name)
                    cluster.restart(node.name)
            finally:
                stop.set()
            writer.result()
            cluster.wait_until_healthy()

            assert {row.key: row.value for row in kv.list("k", values=True)} == expected
        result = cluster.cli("ctl", "verify")
        assert result.status == 0, result.err
