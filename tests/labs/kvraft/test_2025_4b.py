"""Ports of the official tests for the 2025 key/value lab, part 4B (no snapshots)."""

from functools import partial

import pytest

from labs.harness.edition import Edition
from labs.harness.kv_tests import (
    FaultOptions,
    many_versioned,
    versioned_one_partition,
    versioned_speed,
)
from tests.support.kv_lab import RunScenario

EDITION = Edition.E2025


@pytest.mark.long
def test_basic_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=1)))


@pytest.mark.long
def test_speed_4b(run_scenario: RunScenario) -> None:
    run_scenario(versioned_speed, servers=3)


@pytest.mark.long
def test_concurrent_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=5)))


@pytest.mark.long
def test_unreliable_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=5)), reliable=False)


def test_one_partition_4b(run_scenario: RunScenario) -> None:
    run_scenario(versioned_one_partition, reliable=False)


@pytest.mark.long
def test_many_partitions_one_client_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=1, partitions=True)))


@pytest.mark.long
def test_many_partitions_many_clients_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=5, partitions=True)))


def test_persist_one_client_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=1, crash=True)))


@pytest.mark.long
def test_persist_concurrent_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=5, crash=True)))


@pytest.mark.long
def test_persist_concurrent_unreliable_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=5, crash=True)), reliable=False)


@pytest.mark.long
def test_persist_partition_4b(run_scenario: RunScenario) -> None:
    run_scenario(partial(many_versioned, plan=FaultOptions(clients=5, crash=True, partitions=True)))


@pytest.mark.long
def test_persist_partition_unreliable_4b(run_scenario: RunScenario) -> None:
    plan = FaultOptions(clients=5, crash=True, partitions=True)
    run_scenario(partial(many_versioned, plan=plan), reliable=False)


@pytest.mark.long
def test_persist_partition_unreliable_linearizable_4b(run_scenario: RunScenario) -> None:
    plan = FaultOptions(clients=15, crash=True, partitions=True, random_keys=True)
    run_scenario(partial(many_versioned, plan=plan), servers=7, reliable=False)
