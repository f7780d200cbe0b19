"""Tests that a backup has all or none of a cross-group transaction."""

import pytest

from tests.support.simulated_backups import take_backups

pytestmark = pytest.mark.long

FAULTS = ("delay", "kill", "pause")


@pytest.mark.parametrize("seed", range(6))
def test_a_backup_has_all_of_a_transaction_or_none(seed: int) -> None:
    assert take_backups(seed) >= 4


@pytest.mark.parametrize("seed", range(6))
def test_backup_keeps_transactions_atomic_across_failovers(seed: int) -> None:
    assert take_backups(seed, faults=FAULTS) >= 1
