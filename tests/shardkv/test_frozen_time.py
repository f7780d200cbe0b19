"""Tests that stores and test clusters work while freezegun has stopped the clock."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.retryable]

PROGRAM = """
import asyncio, sys
import freezegun, shardkv, shardkv.testing

def use(kv):
    for _ in range(10):  # Later calls run on the calling thread.
        kv.put("key", "value")
        assert kv.get("key") == b"value"
    with kv.watch("other") as changes:
        assert changes.next(0.05) is None

async def open_async():
    async with shardkv.aio.open(":memory:") as kv:
        await kv.put("key", "value")

"""


def run_frozen(body: str, *arguments: str, options: str = "") -> None:
    """Run the statements in a process of their own, so that a hang cannot stop the test run."""
    program = f"{PROGRAM}freezegun.freeze_time('2020-01-01', {options}).start()\n{body}"
    subprocess.run([sys.executable, "-c", program, *arguments], timeout=90, check=True)


def test_embedded_stores_work_and_time_out(tmp_path: Path) -> None:
    body = """
for path in (":memory:", sys.argv[1], sys.argv[1]):
    with shardkv.open(path) as kv:
        use(kv)
"""
    run_frozen(body, str(tmp_path / "store"))


def test_an_asyncio_store_names_the_frozen_clock() -> None:
    body = """
try:
    asyncio.run(open_async())
except shardkv.InvalidArgument as error:
    assert "real_asyncio=True" in str(error)
else:
    sys.exit("the store opened")
"""
    run_frozen(body)
    run_frozen("asyncio.run(open_async())", options="real_asyncio=True")


def test_a_test_cluster_starts_and_fails_over() -> None:
    body = """
with shardkv.testing.LocalCluster() as cluster:
    kv = cluster.connect(timeout=30)
    use(kv)
    cluster.kill_leader()
    use(kv)
"""
    run_frozen(body)
