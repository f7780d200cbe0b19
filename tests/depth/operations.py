"""What an operator does to the cluster during the load, and the faults that it suffers."""

import base64
import json
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Final

from tests.depth.load import CONSTANT, MixedLoad
from tests.support.processes import PROGRAM, Cluster, environment, wait_for

GROUPS: Final = 2
SHARDS: Final = 16
RAFT_LOG_BYTES: Final = 4 * 1024 * 1024
"""A short log causes frequent flushes, and so more tables and compactions."""
WRITE_BYTES_PER_STEP: Final = 12_000_000
"""How much the load writes before a node is killed, and again before it is restarted."""
BACKUP_MIB_PER_SECOND: Final = 5
"""At this rate, a backup keeps its views open for most of a minute."""
STEP_SECONDS: Final = 300
SNAPSHOT_SENT: Final = re.compile(r"snapshot \d+ to replica \d+ sent")


class Operations:
    """Runs one procedure at a time, except that most of them overlap with a backup.

    Args:
        check_load: Raises the error of the load if it has failed.
    """

    def __init__(
        self, cluster: Cluster, load: MixedLoad, seed: int, check_load: Callable[[], None]
    ) -> None:
        self._cluster = cluster
        self._load = load
        self._rng = Random(seed)
        self._check_load = check_load
        self._backup = cluster.directory / "backups" / "backup"
        self.counts = Counter[str]()

    def procedures(self) -> list[Callable[[], None]]:
        return [
            self.back_up_beside_other_readers,
            self.lose_a_node_during_a_backup,
            self.rebuild_a_replica,
            self.compact_a_node,
            self.kill_all_nodes_during_a_move,
        ]

    def back_up_beside_other_readers(self) -> None:
        with self._slow_backup() as backup:
            self.compare_replicas()
            self._check_export()
            self._move_shard()
            self.wait(lambda: backup.poll() is not None, "the end of the backup")
            assert backup.returncode == 0, self._backup.with_suffix(".err").read_text()
            self.run("backup", "verify", str(self._backup))
            self._check_export("--from", str(self._backup))
        self.counts["complete backups"] += 1

    def lose_a_node_during_a_backup(self) -> None:
        name = self._rng.choice(list(self._cluster.nodes))
        with self._slow_backup():
            self._wait_for_writes()
            self._kill(name)
            self._wait_for_writes()
            self._cluster.restart(name)
            self._cluster.wait_until_healthy(STEP_SECONDS)

    def rebuild_a_replica(self) -> None:
        """Make a node delete a group's rows while its leader sends them again as a snapshot."""
        replica = str(self._rng.randint(1, GROUPS)), self._rng.choice(list(self._cluster.nodes))
        snapshots = self.snapshots_sent()
        self.run("ctl", "remove-replica", *replica, "--few-copies")
        self.run("ctl", "add-replica", *replica)
        self.wait(lambda: self.snapshots_sent() > snapshots, "the log line of a snapshot transfer")
        self._cluster.wait_until_healthy(STEP_SECONDS)

    def compact_a_node(self) -> None:
        """Status 3 means that a snapshot transfer or a check has deferred a part of the work."""
        name = self._rng.choice(list(self._cluster.nodes))
        ended = self._cluster.cli("ctl", "compact", name)
        assert ended.status in (0, 3), ended
        self.counts["compactions" if ended.status == 0 else "deferred compactions"] += 1

    def kill_all_nodes_during_a_move(self) -> None:
        self._start_move()
        self.restart_all_nodes()
        self._finish_move()

    def restart_all_nodes(self) -> None:
        """Kill and restart the cluster. A starting node reads every row and every value file."""
        for name in self._cluster.nodes:
            self._kill(name)
        for name in self._cluster.nodes:
            self._cluster.restart(name)
        self._cluster.wait_until_healthy(STEP_SECONDS)

    def compare_replicas(self) -> None:
        self.run("ctl", "verify")
        self.counts["comparisons"] += 1

    def snapshots_sent(self) -> int:
        logs = [log for node in self._cluster.nodes.values() for log in node.data.glob("node.log*")]
        return sum(len(SNAPSHOT_SENT.findall(log.read_text())) for log in logs)

    def run(self, *words: str) -> bytes:
        ended = self._cluster.cli(*words, "--timeout", str(STEP_SECONDS))
        assert ended.status == 0, f"{' '.join(words)}: {ended.out[-2000:]!r} {ended.err}"
        return ended.out

    def wait(self, condition: Callable[[], object], what: str) -> None:
        def is_done() -> object:
            self._check_load()
            return condition()

        wait_for(is_done, what, STEP_SECONDS, pause=0.2)

    def _wait_for_writes(self) -> None:
        goal = self._load.written_bytes + WRITE_BYTES_PER_STEP
        self.wait(lambda: self._load.written_bytes >= goal, "more writes")

    def _kill(self, name: str) -> None:
        assert self._cluster.runs(name), f"{name} has exited by itself"
        self._cluster.kill(name)
        self.counts["kills"] += 1

    def _start_move(self) -> None:
        owners = json.loads(self.run("ctl", "query", "--json"))["shards"]
        larger_group = max(range(1, GROUPS + 1), key=owners.count)
        shard = self._rng.choice([n for n, owner in enumerate(owners) if owner == larger_group])
        self.run("ctl", "move", str(shard), str(larger_group % GROUPS + 1))

    def _finish_move(self) -> None:
        self.run("ctl", "wait")
        self.counts["moves"] += 1

    def _move_shard(self) -> None:
        self._start_move()
        self._finish_move()

    def _check_export(self, *flags: str) -> None:
        _header, *records, _trailer = map(
            json.loads, self.run("export", CONSTANT, "-", *flags).splitlines()
        )
        exported = {record["key"]: _value_of(record) for record in records}
        is_same = exported == {key: row.value for key, row in self._load.constant.keys.items()}
        assert is_same, "the export differs from the model"
        self.counts["exports"] += 1

    @contextmanager
    def _slow_backup(self) -> Iterator[subprocess.Popen[bytes]]:
        """Yield a backup that has begun to read data. Afterward, kill it and delete its files."""
        self._backup.parent.mkdir()
        command = [*PROGRAM, "backup", str(self._backup), "--rate", str(BACKUP_MIB_PER_SECOND)]
        with self._backup.with_suffix(".err").open("wb") as err:
            backup = subprocess.Popen(
                [*command, "--timeout", "60", "--wait", str(STEP_SECONDS)],
                env=environment(SHARDKV_ENDPOINTS=",".join(self._cluster.endpoints)),
                stdout=err,
                stderr=err,
            )
        try:
            self.wait(
                lambda: backup.poll() is not None or _has_data(self._backup.parent), "a backup"
            )
            assert backup.poll() is None, self._backup.with_suffix(".err").read_text()
            yield backup
        finally:
            backup.terminate()
            backup.wait()
            shutil.rmtree(self._backup.parent)


def _has_data(directory: Path) -> bool:
    try:
        return any(file.stat().st_size > 100_000 for file in directory.rglob("*"))
    except FileNotFoundError:  # The backup has just renamed a file.
        return False


def _value_of(record: dict[str, str]) -> bytes:
    if "value" in record:
        return record["value"].encode()
    return base64.b64decode(record["value_base64"])
