"""Tests for the marker that records that a recovered controller has received its missed history.

A replication factor record must not be mistaken for the marker.
"""

import pytest

from shardctrler.commands import RestoreConfig
from shardctrler.machine import rewrite_restored_rows
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import (
    count_lost_skips,
    has_recovery_marker,
    replication_factors_in,
    set_replication_factors_command,
    with_recovery_marker,
)
from shardctrler.types import Directory, View
from tests.support.controller_machine import Controller, ok


@pytest.fixture
def controller() -> Controller:
    made = Controller()
    assert made.join(1, 2) == ok(1)
    return made


def directory(controller: Controller) -> Directory:
    return controller.machine.view.directory


def test_unrecovered_controller_needs_no_recovery_marker(controller: Controller) -> None:
    assert has_recovery_marker(directory(controller), 0)
    assert not has_recovery_marker(directory(controller), 1)


def test_recovery_by_an_older_release_is_detected_by_version(controller: Controller) -> None:
    controller.ask(RestoreConfig(controller.machine.view))

    assert has_recovery_marker(directory(controller), 1)
    assert not has_recovery_marker(directory(controller), 2)


def test_replication_factor_change_is_not_a_recovery_marker(controller: Controller) -> None:
    for copies in (3, 5, 3):
        controller.ask(
            set_replication_factors_command(controller.machine.view, ReplicationFactors(copies))
        )

    assert not has_recovery_marker(directory(controller), 1)


def test_marker_survives_replication_factor_changes_and_restart(controller: Controller) -> None:
    controller.ask(set_replication_factors_command(controller.machine.view, ReplicationFactors(3)))
    config, known = controller.machine.view
    controller.ask(RestoreConfig(View(config, with_recovery_marker(known, 1))))
    controller.ask(
        set_replication_factors_command(controller.machine.view, ReplicationFactors(5, {2: 1}))
    )

    assert has_recovery_marker(directory(controller), 1)
    assert not has_recovery_marker(directory(controller), 2)
    assert replication_factors_in(directory(controller)) == ReplicationFactors(5, {2: 1})
    assert has_recovery_marker(controller.restarted().view.directory, 1)


def test_restored_controller_has_no_recovery_marker(
    controller: Controller,
) -> None:
    controller.ask(set_replication_factors_command(controller.machine.view, ReplicationFactors(3)))

    rewrite_restored_rows(controller.rows, {}, {})

    assert not has_recovery_marker(controller.restarted().view.directory, 1)


def test_count_lost_skips_includes_replication_factor_changes(controller: Controller) -> None:
    survivor = directory(controller)
    for copies in (3, 5):
        controller.ask(
            set_replication_factors_command(controller.machine.view, ReplicationFactors(copies))
        )

    assert count_lost_skips(survivor, directory(controller)) == 2
    assert count_lost_skips(directory(controller), survivor) == 0
