"""Tests for the marker that records that a recovered controller has received its missed history.

A replication factor record must not be mistaken for the marker.
"""

import pytest

from shardctrler.commands import Adopt
from shardctrler.machine import rewrite_restored_rows
from shardctrler.recovery_marker import has_recovery_marker, skips_lost, with_recovery_marker
from shardctrler.replication_factor import (
    ReplicationFactors,
    replication_factors_in,
    set_replication_factors_command,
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


def test_a_controller_that_was_never_recovered_need_not_be_taught(controller: Controller) -> None:
    assert has_recovery_marker(directory(controller), 0)
    assert not has_recovery_marker(directory(controller), 1)


def test_one_that_an_older_version_taught_is_known_by_its_versions(controller: Controller) -> None:
    controller.ask(Adopt(controller.machine.view))

    assert has_recovery_marker(directory(controller), 1)
    assert not has_recovery_marker(directory(controller), 2)


def test_a_wish_for_copies_is_no_lesson(controller: Controller) -> None:
    for copies in (3, 5, 3):
        controller.ask(
            set_replication_factors_command(controller.machine.view, ReplicationFactors(copies))
        )

    assert not has_recovery_marker(directory(controller), 1)


def test_the_note_stays_with_wishes_and_without(controller: Controller) -> None:
    controller.ask(set_replication_factors_command(controller.machine.view, ReplicationFactors(3)))
    config, known = controller.machine.view
    controller.ask(Adopt(View(config, with_recovery_marker(known, 1))))
    controller.ask(
        set_replication_factors_command(controller.machine.view, ReplicationFactors(5, {2: 1}))
    )

    assert has_recovery_marker(directory(controller), 1)
    assert not has_recovery_marker(directory(controller), 2)
    assert replication_factors_in(directory(controller)) == ReplicationFactors(5, {2: 1})
    assert has_recovery_marker(controller.restarted().view.directory, 1)


def test_a_restored_controller_is_not_taken_for_one_that_was_taught(
    controller: Controller,
) -> None:
    controller.ask(set_replication_factors_command(controller.machine.view, ReplicationFactors(3)))

    rewrite_restored_rows(controller.rows, {}, {})

    assert not has_recovery_marker(controller.restarted().view.directory, 1)


def test_what_lost_wishes_had_skipped_is_skipped_again(controller: Controller) -> None:
    survivor = directory(controller)
    for copies in (3, 5):
        controller.ask(
            set_replication_factors_command(controller.machine.view, ReplicationFactors(copies))
        )

    assert skips_lost(survivor, directory(controller)) == 2
    assert skips_lost(directory(controller), survivor) == 0
