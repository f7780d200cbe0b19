"""Ports of the official tests for the 2024 key/value lab, part 4A (no snapshots)."""

import asyncio
from functools import partial

import pytest

from labs.harness.edition import Edition
from labs.harness.kv_cluster import KvCluster
from labs.harness.kv_tests import (
    FaultOptions,
    check_elements,
    element,
    many_strings,
    strings_one_partition,
    strings_speed,
)
from tests.support.kv_lab import RunScenario

EDITION = Edition.E2024
pytestmark = pytest.mark.long  # `make test` runs the 2025 edition of this lab


def test_basic_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=1)))


def test_speed_4a(run_scenario: RunScenario) -> None:
    run_scenario(strings_speed, servers=3)


def test_concurrent_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=5)))


def test_unreliable_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=5)), reliable=False)


def test_unreliable_one_key_4a(run_scenario: RunScenario) -> None:
    """Five clients append to one key, and every element arrives once."""

    async def scenario(cluster: KvCluster) -> None:
        clerk = cluster.strings()
        await clerk.put("k", "")

        async def client(me: int) -> None:
            own = cluster.strings()
            for number in range(10):
                await own.append("k", element(me, number))

        await asyncio.gather(*[client(me) for me in range(5)])
        value = await clerk.get("k")
        for me in range(5):
            check_elements(me, value, 10)
        assert len(value) == sum(len(element(me, n)) for me in range(5) for n in range(10))

    run_scenario(scenario, servers=3, reliable=False)


def test_one_partition_4a(run_scenario: RunScenario) -> None:
    run_scenario(strings_one_partition)


def test_many_partitions_one_client_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=1, partitions=True)))


def test_many_partitions_many_clients_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=5, partitions=True)))


def test_persist_one_client_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=1, crash=True)))


def test_persist_concurrent_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=5, crash=True)))


def test_persist_concurrent_unreliable_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=5, crash=True)), reliable=False)


def test_persist_partition_4a(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_strings, plan=FaultOptions(clients=5, crash=True, partitions=True)))


def test_persist_partition_unreliable_4a(run_scenario: RunScenario) -> None:
    plan = FaultOptions(clients=5, crash=True, partitions=True)
    run_scenario(partial(many_strings, plan=plan), reliable=False)


def test_persist_partition_unreliable_linearizable_4a(run_scenario: RunScenario) -> None:
    plan = FaultOptions(clients=15, crash=True, partitions=True, random_keys=True)
    run_scenario(partial(many_strings, plan=plan), servers=7, reliable=False)
