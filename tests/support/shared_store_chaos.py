"""Sixteen processes use a shared store and die at random, while its node is killed at random.

Run `python -m tests.support.shared_store_chaos SEED WAVES` in an empty directory. Between two waves
of workers there is no client, so the node exits at about the time that the next wave arrives.
"""

import asyncio
import multiprocessing
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from random import Random

import shardkv
from shardkv.datadir.shared_files import DIRECTORY, SOCKET
from tests.support.processes import wait_for
from tests.support.shared_stores import kill_nodes_under, nodes_under

WORKERS = 16
LINGER_SECONDS = 2.0
OPTIONS = {"shared": True, "timeout": 120}
STORE = Path("store").absolute()


def work(name: str) -> None:
    """Add to a private counter and to a common one, and record each acknowledgment."""
    rng = Random(name)
    with open(f"{name}.acks", "wb", buffering=0) as journal:

        async def use_asyncio(keys: list[str]) -> None:
            async with shardkv.aio.open(STORE, **OPTIONS) as kv:
                for key in keys:
                    journal.write(f"{key} {await kv.add(key, 1)}\n".encode())

        for _ in range(rng.randint(2, 4)):
            keys = rng.choices([name, "common"], k=rng.randint(1, 60))
            if rng.random() < 0.3:
                asyncio.run(use_asyncio(keys))
                continue
            with shardkv.open(STORE, **OPTIONS) as kv:
                for key in keys:
                    journal.write(f"{key} {kv.add(key, 1)}\n".encode())


def watch(seconds: float) -> None:
    """Wait, and fail if two nodes run. Two that are seen twice have overlapped."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        if len(nodes := nodes_under(STORE)) > 1:
            assert len(set(nodes) & set(nodes_under(STORE))) <= 1, nodes
        time.sleep(0.01)


def progress() -> int:
    return sum(file.stat().st_size for file in Path().glob("*.acks"))


def run_wave(name: str, rng: Random, kills: Counter) -> None:
    fork = multiprocessing.get_context("fork")
    workers = [fork.Process(target=work, args=[f"{name}-{n}"], daemon=True) for n in range(WORKERS)]
    for worker in workers:
        worker.start()
    for phase in ("starting", "serving", "serving") * 2:
        before = progress()
        while any(worker.is_alive() for worker in workers):
            if nodes_under(STORE) if phase == "starting" else progress() > before + 500:
                break
            watch(0.005)
        watch(rng.uniform(0, 0.5 if phase == "starting" else 0.05))
        rng.choice(workers).kill()
        kills[phase] += kill_nodes_under(STORE)
    while any(worker.is_alive() for worker in workers):
        watch(0.05)
    statuses = Counter(worker.exitcode for worker in workers)
    assert set(statuses) <= {0, -signal.SIGKILL}, statuses
    kills["workers"] += statuses[-signal.SIGKILL]


def kill_while_exiting(kills: Counter) -> None:
    """The node removes its socket before it closes its databases."""
    if nodes_under(STORE):
        socket = STORE / DIRECTORY / SOCKET
        wait_for(lambda: not socket.exists(), "the shutdown", 60, pause=0.001)
        kills["exiting"] += kill_nodes_under(STORE)


def verify(killed_workers: int) -> int:
    """Check the counters against the journals, and return the number of acknowledged writes."""
    acknowledged: dict[str, list[int]] = {}
    for journal in Path().glob("*.acks"):
        for key, value in map(str.split, journal.read_text().split("\n")[:-1]):
            acknowledged.setdefault(key, []).append(int(value))
    with shardkv.open(STORE) as kv:
        stored = {entry.key.decode(): int(entry.value) for entry in kv.list("", values=True)}
    for key, values in acknowledged.items():
        assert len(set(values)) == len(values) and stored[key] >= max(values), f"{key} lost a write"
        if key != "common":
            assert values == list(range(1, len(values) + 1)), f"a write to {key} was applied twice"
    total = sum(map(len, acknowledged.values()))
    # A worker that was killed may have left one write unacknowledged.
    assert 0 <= sum(stored.values()) - total <= killed_workers
    return total


def main(seed: int, waves: int) -> None:
    rng, kills = Random(seed), Counter()
    shardkv.aio.shared_store_class()  # The workers inherit the imports.
    for wave in range(waves):
        run_wave(f"{seed}-{wave}", rng, kills)
        if wave % 2:
            watch(LINGER_SECONDS + rng.uniform(-0.15, 0.1))
        else:
            kill_while_exiting(kills)
    wait_for(lambda: not nodes_under(STORE), "the exit of the last node", 60)
    writes = verify(kills["workers"])
    assert writes and kills["starting"] and kills["serving"], kills
    print(f"{writes} acknowledged writes; kills: {dict(kills)}")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
