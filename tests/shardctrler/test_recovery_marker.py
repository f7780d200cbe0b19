"""Whether a recovered controller was taught: a wish for copies must not pass for that."""

import pytest

from shardctrler.commands import Adopt
from shardctrler.machine import rehome
from shardctrler.recovery_marker import noted, skips_lost, was_taught
from shardctrler.replication_factor import Wishes, remembering, wishes_in
from shardctrler.types import Directory, View
from tests.shardctrler.test_machine import Controller, ok


@pytest.fixture
def controller() -> Controller:
    made = Controller()
    assert made.join(1, 2) == ok(1)
    return made


def directory(controller: Controller) -> Directory:
    return controller.machine.view.directory


def test_a_controller_that_was_never_recovered_need_not_be_taught(controller: Controller) -> None:
    assert was_taught(directory(controller), 0)
    assert not was_taught(directory(controller), 1)


def test_one_that_an_older_version_taught_is_known_by_its_versions(controller: Controller) -> None:
    controller.ask(Adopt(controller.machine.view))

    assert was_taught(directory(controller), 1)
    assert not was_taught(directory(controller), 2)


def test_a_wish_for_copies_is_no_lesson(controller: Controller) -> None:
    for copies in (3, 5, 3):
        controller.ask(remembering(controller.machine.view, Wishes(copies)))

    assert not was_taught(directory(controller), 1)


def test_the_note_stays_with_wishes_and_without(controller: Controller) -> None:
    controller.ask(remembering(controller.machine.view, Wishes(3)))
    config, known = controller.machine.view
    controller.ask(Adopt(View(config, noted(known, 1))))
    controller.ask(remembering(controller.machine.view, Wishes(5, {2: 1})))

    assert was_taught(directory(controller), 1)
    assert not was_taught(directory(controller), 2)
    assert wishes_in(directory(controller)) == Wishes(5, {2: 1})
    assert was_taught(controller.restarted().view.directory, 1)


def test_a_restored_controller_is_not_taken_for_one_that_was_taught(
    controller: Controller,
) -> None:
    controller.ask(remembering(controller.machine.view, Wishes(3)))

    rehome(controller.rows, {}, {})

    assert not was_taught(controller.restarted().view.directory, 1)


def test_what_lost_wishes_had_skipped_is_skipped_again(controller: Controller) -> None:
    survivor = directory(controller)
    for copies in (3, 5):
        controller.ask(remembering(controller.machine.view, Wishes(copies)))

    assert skips_lost(survivor, directory(controller)) == 2
    assert skips_lost(directory(controller), survivor) == 0
