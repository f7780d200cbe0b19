"""Ports of the official tests for the 2024 key/value server lab.

The original tests measure the heap of the whole process, as do the three large-value tests here.
The tests with many clients measure only the server's memory, because clerks and network endpoints
are Python objects here.
"""

import asyncio
import gc
import tracemalloc
from collections.abc import Iterator
from functools import partial

import pytest

from labs.harness.edition import Edition
from labs.harness.kv_tests import check_elements, element
from labs.harness.kvsrv_cluster import KvsrvCluster, many_strings
from labs.kvsrv import Clerk
from tests.support.kvsrv_lab import RunScenario
from tests.support.memory import held_bytes

EDITION = Edition.E2024
pytestmark = pytest.mark.long  # `make test` runs the 2025 edition of this lab
MIB = 2**20
LARGE_MIB = 10
CLIENTS = 100_000
AT_ONCE = 100  # sequential calls of 2 ms each would exceed the test's time limit
VALUE_CHARACTERS = 1000
PUT_CLIENT_BYTES_MAX = 200
GET_CLIENT_BYTES_MAX = 10


def test_basic_2(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, clients=1))


def test_concurrent_2(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, clients=5))


def test_unreliable_2(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, clients=5), reliable=False)


def test_unreliable_one_key_2(run_scenario: RunScenario) -> None:
    """Five clients append to one key, and every element arrives once."""

    async def scenario(cluster: KvsrvCluster) -> None:
        clerk = cluster.strings()
        await clerk.put("k", "")

        async def client(me: int) -> None:
            own = cluster.strings()
            for number in range(10):
                before = await own.append("k", element(me, number))
                assert element(me, number) not in before
                check_elements(me, before, number)

        await asyncio.gather(*[client(me) for me in range(5)])
        value = await clerk.get("k")
        for me in range(5):
            check_elements(me, value, 10)
        assert len(value) == sum(len(element(me, n)) for me in range(5) for n in range(10))

    run_scenario(scenario, reliable=False)


@pytest.fixture
def traced() -> Iterator[None]:
    """Trace the process's allocations from here on."""
    gc.collect()
    tracemalloc.start()
    yield
    tracemalloc.stop()


def heap_mib() -> int:
    """Return the traced memory that is still held, in whole MiB as in the original test."""
    gc.collect()
    return tracemalloc.get_traced_memory()[0] // MIB


def large(cluster: KvsrvCluster) -> str:
    """Return 10 MiB of random letters."""
    return cluster.rng.randbytes(LARGE_MIB * MIB // 2).hex()


@pytest.mark.usefixtures("traced")
def test_mem_get_2(run_scenario: RunScenario) -> None:
    """A value that two clerks have read is freed once it is overwritten."""

    async def scenario(cluster: KvsrvCluster) -> None:
        ck0, ck1 = Clerk(cluster.end()), Clerk(cluster.end())
        await ck0.put("k", large(cluster))
        assert len(await ck0.get("k")) == LARGE_MIB * MIB
        assert len(await ck1.get("k")) == LARGE_MIB * MIB
        assert heap_mib() >= LARGE_MIB, "the measurement sees the value"
        await ck0.put("k", "0")

        assert heap_mib() < LARGE_MIB

    run_scenario(scenario, reliable=False)


@pytest.mark.usefixtures("traced")
def test_mem_put_2(run_scenario: RunScenario) -> None:
    async def scenario(cluster: KvsrvCluster) -> None:
        ck0, ck1 = Clerk(cluster.end()), Clerk(cluster.end())
        await ck0.put("k", large(cluster))
        await ck1.put("k", "")

        assert heap_mib() < LARGE_MIB

    run_scenario(scenario)


@pytest.mark.usefixtures("traced")
def test_mem_append_2(run_scenario: RunScenario) -> None:
    """The server keeps both pieces, and one old value in case a clerk retries."""

    async def scenario(cluster: KvsrvCluster) -> None:
        ck0, ck1 = Clerk(cluster.end()), Clerk(cluster.end())
        assert await ck0.append("k", large(cluster)) == ""
        assert len(await ck1.append("k", large(cluster))) == LARGE_MIB * MIB

        assert heap_mib() <= 3 * LARGE_MIB

    run_scenario(scenario)


def batches(clerks: list[Clerk]) -> Iterator[list[Clerk]]:
    return (clerks[at : at + AT_ONCE] for at in range(0, len(clerks), AT_ONCE))


def test_mem_put_many_clients(run_scenario: RunScenario) -> None:
    """The state kept for a client that has written once is small, and includes no value."""

    async def scenario(cluster: KvsrvCluster) -> None:
        clerks = [Clerk(cluster.end()) for _ in range(CLIENTS)]
        value = "v" * VALUE_CHARACTERS
        await asyncio.sleep(1.0)
        before = held_bytes(cluster.server)
        for some in batches(clerks):
            await asyncio.gather(*[clerk.put("k", value) for clerk in some])
        await asyncio.sleep(1.0)

        assert (held_bytes(cluster.server) - before) / CLIENTS <= PUT_CLIENT_BYTES_MAX

    run_scenario(scenario)


def test_mem_get_many_clients(run_scenario: RunScenario) -> None:
    """The server keeps no state for a client that only reads."""

    async def scenario(cluster: KvsrvCluster) -> None:
        await Clerk(cluster.end()).put("0", "")
        clerks = [Clerk(cluster.end()) for _ in range(CLIENTS)]
        await asyncio.sleep(1.0)
        before = held_bytes(cluster.server)
        for some in batches(clerks):
            await asyncio.gather(*[clerk.get("0") for clerk in some])
        await asyncio.sleep(1.0)

        assert (held_bytes(cluster.server) - before) / CLIENTS < GET_CLIENT_BYTES_MAX

    run_scenario(scenario)


@pytest.mark.usefixtures("traced")
def test_mem_many_appends(run_scenario: RunScenario) -> None:
    """As the value grows, its earlier versions are not retained."""

    async def scenario(cluster: KvsrvCluster) -> None:
        clerk = Clerk(cluster.end())
        piece = "p" * VALUE_CHARACTERS
        for number in range(1000):
            assert len(await clerk.append("k", piece)) == number * VALUE_CHARACTERS
        await asyncio.sleep(1.0)

        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 3 * 1000 * VALUE_CHARACTERS

    run_scenario(scenario)
