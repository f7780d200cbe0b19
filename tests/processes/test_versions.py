"""Tests for rolling upgrades and the rejection of incompatible versions.

This is real-process scenario 12. The newer version is the current code reporting a higher version
number (`tests/support/versions.py`), so the tests cover the compatibility rules on the wire and on
disk.
"""

import asyncio
import signal
import struct
import time
from pathlib import Path
from zlib import crc32

import pytest

from raft.disk.promise import decode_promise
from shardkv.datadir.node_directory import PROMISES
from tests.support.load import Load
from tests.support.processes import Cluster, StatusPoller, run, running, wait_for
from tests.support.versions import program

pytestmark = pytest.mark.long

NEXT = program(4, 3)
"""The next version, which is compatible with the current one."""
AFTER_NEXT = program(5, 4)
"""The version after that, which is not compatible."""
HEAD = struct.Struct(">4sII")  # a promise's magic, and its body's length and checksum


@pytest.mark.parametrize(
    "seconds",
    [pytest.param(0.0, id="short"), pytest.param(60.0, id="long")],
)
def test_nodes_are_upgraded_one_after_another_and_two_versions_apart_is_refused(
    tmp_path: Path, seconds: float
) -> None:
    async def scenario(cluster: Cluster) -> int:
        dense = seconds > 0
        load = Load(
            cluster.endpoints,
            clients=10 if dense else 6,
            lists=24 if dense else 4,
            registers=64 if dense else 8,
            pause=0.002 if dense else 0.012,
            timeout=25.0,
        )
        async with cluster.status_poller() as poller, load:
            await load.wait_for_operations(100)
            for name in ("n1", "n2", "n3"):  # from n1's upgrade to n3's, the versions are mixed
                await restart_as(cluster, poller, name, NEXT)
                await load_for(load, seconds / 4)
            await restart_as(cluster, poller, "n1", None)  # and back
            await load_for(load, seconds / 4)
            await refused_on_the_wire(cluster, poller, load)
            await refused_on_the_disk(cluster, poller, load)
            await load.wait_for_operations(100)
            judged = await load.fill_history() if dense else len(load.history)
            await load.finish()
            return judged

    with running(tmp_path, settings={"SHARDKV_HEAL": "false"}) as cluster:
        print(f"{run(scenario(cluster), 280)} operations judged")


async def restart_as(
    cluster: Cluster, poller: StatusPoller, name: str, version: tuple[str, ...] | None
) -> None:
    """Stop a node gracefully and restart it as another version, or as the current one if None."""
    cluster.send(name, signal.SIGTERM)
    await asyncio.to_thread(cluster.wait_ended, name)
    await asyncio.to_thread(cluster.restart, name, program=version)
    await poller.wait_caught_up(60)


async def load_for(load: Load, seconds: float) -> None:
    until = time.monotonic() + seconds
    await load.wait_for_operations(50, 60)
    while time.monotonic() < until:
        await load.wait_for_operations(100, 60)


async def refused_on_the_wire(cluster: Cluster, poller: StatusPoller, load: Load) -> None:
    """Check that nodes two versions apart reject each other, and that each names both versions.

    n1 runs the current version and n2 is two versions newer. n3 is in between and talks to both, so
    the store stays available. Followers do not talk to each other, so n1 is made a leader.
    """
    cluster.send("n2", signal.SIGTERM)
    await asyncio.to_thread(cluster.wait_ended, "n2")
    await asyncio.to_thread(cluster.restart, "n2", program=AFTER_NEXT)
    led = await asyncio.to_thread(cluster.cli, "ctl", "transfer", "1", "n1")
    assert led.status == 0, led
    text = "protocol version mismatch: 'n2' speaks versions 4 to 5, 'n1' speaks versions 2 to 3"
    await asyncio.to_thread(
        wait_for, lambda: text in log_of(cluster, "n1"), f"a refusal of n2 in the log of n1: {text}"
    )
    await load.wait_for_operations(200, 60)
    await restart_as(cluster, poller, "n2", NEXT)


async def refused_on_the_disk(cluster: Cluster, poller: StatusPoller, load: Load) -> None:
    """Check that an older version leaves newer data alone, exits with 4 and names both versions."""
    cluster.send("n3", signal.SIGTERM)
    await asyncio.to_thread(cluster.wait_ended, "n3")
    slots = [cluster.nodes["n3"].data / name for name in PROMISES]
    kept = [slot.read_bytes() for slot in slots]
    for slot, ours in zip(slots, kept, strict=True):
        slot.write_bytes(of_the_next_format(ours))
    process = await asyncio.to_thread(cluster.restart, "n3", wait=False)
    assert await asyncio.to_thread(process.wait, 60) == 4
    said = (cluster.directory / "n3.err").read_text()
    assert "has format 2, but this version reads format 1. Start the newer version" in said
    await load.wait_for_operations(200, 60)
    for slot, ours in zip(slots, kept, strict=True):
        slot.write_bytes(ours)
    await asyncio.to_thread(cluster.restart, "n3")
    await poller.wait_caught_up(60)


def of_the_next_format(promise: bytes) -> bytes:
    """Return a slot's promise as a version with another format would have written it."""
    if decode_promise(promise) is None:
        return promise  # never written yet
    mark, length, _ = HEAD.unpack_from(promise)
    body = b"\x02" + promise[HEAD.size + 1 : HEAD.size + length]
    return HEAD.pack(mark, length, crc32(body)) + body


def log_of(cluster: Cluster, name: str) -> str:
    return (cluster.nodes[name].data / "node.log").read_text()
