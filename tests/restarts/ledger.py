"""Writes to a cluster, remembers what it acknowledged, and reads that back from one node."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Final
from zlib import crc32

from raft.disk.leveldb_options import LARGE_BYTES
from tests.restarts.cluster import Node, SecureCluster
from tests.support.processes import SOON, wait_for
from tests.support.timeouts import Stopwatch, WaitTimeout

SMALL_KEYS: Final = 500
LARGE_KEYS: Final = 8
BATCH_KEYS: Final = 16


class Ledger:
    """The last acknowledged value of each key. Keys are reused, so the data stays bounded."""

    def __init__(self, cluster: SecureCluster) -> None:
        self._cluster = cluster
        self._checksums: dict[str, int] = {}
        self.rounds = 0
        self.failures: list[str] = []

    def write(self, node: Node) -> None:
        """Write a small and a large value through a node, and retry until both are acknowledged."""
        self.rounds += 1
        large = Random(self.rounds).randbytes(LARGE_BYTES + 1)
        self._put(node, f"small-{self.rounds % SMALL_KEYS}", b"%d" % self.rounds)
        self._put(node, f"large-{self.rounds % LARGE_KEYS}", large)

    def write_batch(self, node: Node) -> None:
        """Write values concurrently, so that they share a file. Some earlier ones stay live."""
        self.rounds += 1
        rng = Random(self.rounds)
        keys = [f"large-shared-{key}" for key in rng.sample(range(BATCH_KEYS), BATCH_KEYS // 2)]
        values = [rng.randbytes(LARGE_BYTES * 3 // 4) for _ in keys]
        with ThreadPoolExecutor(len(keys)) as threads:
            list(threads.map(partial(self._put, node), keys, values))

    def _put(self, node: Node, key: str, value: bytes) -> None:
        watch = Stopwatch()
        while (response := self._cluster.request(node, "PUT", f"/kv/{key}", value))[0] != 204:
            self.failures.append(f"PUT {key} on {node.name}: {response}")
            if watch.seconds() > SOON:
                raise WaitTimeout(self.failures[-1])
            time.sleep(0.1)
        self._checksums[key] = crc32(value)

    def verify(self, node: Node) -> None:
        """Check that a node's own replica has every acknowledged write.

        The leader serves the reads, so the node must lead for as long as they take.
        """

        def read_as_leader() -> bool:
            self._cluster.make_leader(node)
            before = self._cluster.replicas(node)[1]
            found = self._read(node)
            keys = found.keys() | self._checksums.keys()
            wrong = sorted(key for key in keys if found.get(key) != self._checksums.get(key))
            assert not wrong, f"{node.name} has lost acknowledged writes to {wrong}"
            after = self._cluster.replicas(node)[1]
            return before["role"] == "leader" and before["term"] == after["term"]

        wait_for(read_as_leader, f"{node.name} staying the leader")

    def _read(self, node: Node) -> dict[str, int]:
        page = self._cluster.get_json(node, f"/kv?prefix=small-&values=true&limit={SMALL_KEYS}")
        found = {row["key"]: crc32(row["value"].encode()) for row in page["keys"]}
        for row in self._cluster.get_json(node, "/kv?prefix=large-")["keys"]:
            status, value = self._cluster.request(node, "GET", f"/kv/{row['key']}")
            assert status == 200, f"{node.name} cannot read {row['key']}: {status} {value!r}"
            found[row["key"]] = crc32(value)
        return found
