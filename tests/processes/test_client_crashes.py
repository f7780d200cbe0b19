"""Tests for clients that are killed or paused during a transaction or while holding a lock.

Leaders are killed and shards migrate at the same time. Each client logs the responses that it
receives, and the final state of the store is checked against all the logs.
"""

import json
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any, Final

import pytest

import shardkv
from tests.support.processes import Cluster, environment, running, wait_for

pytestmark = pytest.mark.long

ACCOUNTS: Final = 6
EACH: Final = 100
PROGRAMS: Final = 4
CYCLES: Final = 8
TTL: Final = 5  # seconds, of the lock
PROGRAM: Final = """
import json, os, signal, sys
from random import Random
import shardkv
from shardkv import Add, AtLeast, Put

endpoints, name, accounts, ttl = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
rng = Random(name)

def note(*said):  # a line is with the system once it is written, whatever becomes of us
    print(json.dumps(said), flush=True)

def transfer(kv, number):
    order, amount = f"{name}.{number}", rng.randrange(1, 20)
    one, other = (f"account/{n}" for n in rng.sample(range(accounts), 2))
    log, entry = f"order/{order}", json.dumps([one, other, amount])

    def move(t):
        left = int(t[one]) - amount
        if left >= 0:
            t[one], t[other], t[log] = str(left), str(int(t[other]) + amount), entry
        return left >= 0

    try:
        if rng.random() < 0.5:
            done = kv.transact(move)
        else:
            kv.txn([AtLeast(one, amount)], [Add(one, -amount), Add(other, amount), Put(log, entry)])
            done = True
    except (shardkv.CheckFailed, shardkv.Unavailable):
        done = False
    note("done" if done else "refused", order)

def count(kv):
    with kv.lock("counter", wait=60, ttl=ttl) as held:
        number = int(kv.get("counter")) + 1
        if os.path.exists("bed"):  # who has the lock is the only one who looks
            os.rename("bed", "asleep")
            note("sleeps", name)
            os.kill(os.getpid(), signal.SIGSTOP)
        held.put("counter", str(number))
        note("counted", number)

with shardkv.connect(endpoints, timeout=20) as kv:
    for number in range(1_000_000):
        try:
            transfer(kv, number)
            rows = kv.snapshot([f"account/{n}" for n in range(accounts)])
            note("sum", sum(int(row.value) for row in rows.values()))
            if number % 3 == 0:
                count(kv)
        except (shardkv.OutcomeUnknown, shardkv.Unavailable, shardkv.LockLost):
            pass
"""


class Programs:
    """The running client programs, and the logs of all that ever ran."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._diaries: list[Path] = []
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        name = f"p{len(self._diaries)}"
        diary = self._cluster.directory / f"{name}.diary"
        self._diaries.append(diary)
        words = (",".join(self._cluster.endpoints), name, str(ACCOUNTS), str(TTL))
        with diary.open("wb") as out:
            self.running[name] = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, *words],
                stdin=subprocess.DEVNULL, stdout=out, env=environment(),
                cwd=self._cluster.directory,
            )  # fmt: skip

    def kill(self, name: str) -> None:
        one = self.running.pop(name)
        assert one.poll() is None, f"{name} ended by itself with {one.returncode}"
        one.kill()
        one.wait()

    def said(self, what: str) -> list[Any]:
        lines = [line for diary in self._diaries for line in diary.read_text().splitlines(True)]
        notes = [json.loads(line) for line in lines if line.endswith("\n")]  # the last may be torn
        return [about for verb, about in notes if verb == what]

    def wait_for_progress(self) -> None:
        """Wait for ten more transfers, and for another increment under the lock."""
        done, counted = len(self.said("done")), len(self.said("counted"))
        wait_for(lambda: len(self.said("done")) >= done + 10, "ten transfers", 60)
        wait_for(lambda: len(self.said("counted")) > counted, "a count", 60)

    def pause_holder(self) -> str:
        """Pause a program that holds the lock, between its read and its write."""
        slept = Counter(self.said("sleeps"))
        (self._cluster.directory / "bed").touch()
        wait_for(lambda: Counter(self.said("sleeps")) != slept, "one asleep", 60)
        (name,) = Counter(self.said("sleeps")) - slept
        return str(name)


@pytest.mark.timing
def test_killed_or_paused_clients_leave_no_partial_updates(tmp_path: Path) -> None:
    """A paused client resumes after its lock has passed to another."""
    rng = Random(5)
    with running(tmp_path, groups=2) as cluster, shardkv.connect(cluster.endpoints) as kv:
        kv.put_many({f"account/{n}": str(EACH) for n in range(ACCOUNTS)} | {"counter": "0"})
        programs = Programs(cluster)
        try:
            for _ in range(PROGRAMS):
                programs.start()
            for cycle in range(CYCLES):
                sleeper = programs.pause_holder()
                programs.kill(rng.choice(sorted(programs.running.keys() - {sleeper})))
                programs.start()
                node = rng.choice(sorted(cluster.nodes))
                cluster.kill(node)
                # The node that was killed before this one may still be starting.
                move = ("ctl", "move", str(cycle), str(cycle % 2 + 1), "--timeout", "60")
                moved = cluster.cli(*move)
                assert moved.status == 0, moved
                programs.wait_for_progress()
                programs.running[sleeper].send_signal(signal.SIGCONT)
                cluster.restart(node)
                programs.wait_for_progress()
        finally:
            for name in list(programs.running):
                programs.kill(name)
        check_logs(kv, programs)


def check_logs(kv: shardkv.Store, programs: Programs) -> None:
    """Check that each transfer was atomic and applied at most once, and no increment was lost."""
    assert set(programs.said("sum")) == {ACCOUNTS * EACH}
    orders = {
        row.key.decode()[6:]: json.loads(row.value or b"") for row in kv.list("order/", values=True)
    }
    assert orders.keys() >= set(programs.said("done"))
    assert not orders.keys() & set(programs.said("refused"))
    balances = Counter({f"account/{n}": EACH for n in range(ACCOUNTS)})
    for one, other, amount in orders.values():
        balances[one] -= amount
        balances[other] += amount
    rows = kv.snapshot(sorted(balances))
    assert {key: int(row.value or 0) for key, row in rows.items()} == dict(balances)

    counted = programs.said("counted")
    assert len(set(counted)) == len(counted), "two programs read the same counter value"
    assert int(kv.get("counter") or 0) >= max(counted)
