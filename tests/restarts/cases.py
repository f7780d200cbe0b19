"""Generates a case for each dependency of a node and each way to damage it."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from itertools import product
from typing import Final

from tests.restarts import damage, inventory
from tests.restarts.cluster import (
    GENERATED_SECRET,
    MUTUAL_TLS,
    PORT_OFFSETS,
    SERVER_TLS,
    Node,
    Profile,
    SecureCluster,
)
from tests.restarts.damage import CHANGES, Change, Damage


class Target(StrEnum):
    LEADER = "leader"
    FOLLOWER = "follower"
    ALL = "all"


ROLES: Final = (Target.LEADER, Target.FOLLOWER)


@dataclass(frozen=True)
class Case:
    """Faults that are injected together. `kinds` lists the files that must exist first."""

    subject: str
    target: Target
    faults: tuple[Callable[[SecureCluster, Node], Damage], ...]
    profile: Profile = SERVER_TLS
    kinds: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.subject}-{self.target}-{self.profile.name}"


def _combinations(subjects: tuple[str, ...]) -> Iterator[tuple[str, Change, Target]]:
    """Pair each subject with each change. Every subject and every change meets both roles."""
    for (row, subject), (column, change) in product(enumerate(subjects), enumerate(CHANGES)):
        yield subject, change, ROLES[(row + column) % 2]


def _file_case(name: str, kinds: tuple[str, ...], change: Change, target: Target) -> Case:
    faults = tuple(partial(damage.change_files, kind, change) for kind in kinds)
    profile = GENERATED_SECRET if inventory.SECRET_FILE in kinds else SERVER_TLS
    subject = f"{change.__name__}-{name.replace('*', 'N')}"  # `pytest -k` rejects an asterisk.
    return Case(subject, target, faults, profile, kinds)


def _files() -> Iterator[Case]:
    for name, change, target in _combinations(("auxiliary",)):
        yield _file_case(name, inventory.AUXILIARY_FILES, change, target)
    kinds = (*inventory.STATE_FILES, inventory.SECRET_FILE, *inventory.DATABASE_FILES)
    for kind, change, target in _combinations(kinds):
        yield _file_case(kind, (kind,), change, target)
    for index, kind in enumerate(inventory.DIRECTORIES):
        yield _file_case(kind, (kind,), damage.delete, ROLES[index % 2])
    yield _file_case("promises", ("promise-*",), damage.delete, Target.FOLLOWER)
    yield Case("delete-directory", Target.LEADER, (damage.delete_directory,))
    # A cleanup job runs on every machine, so no intact replica can hide a loss.
    for change in (damage.delete, damage.truncate):
        yield _file_case("every-log", ("**/*.log",), change, Target.ALL)


def _settings() -> Iterator[Case]:
    for setting, change, target in _combinations(inventory.FILE_SETTINGS):
        if change is not damage.copy:  # A node does not keep these files open.
            fault = partial(damage.change_setting, setting, change)
            yield Case(f"{change.__name__}-{setting}", target, (fault,))


def _credentials() -> Iterator[Case]:
    for fault in (
        damage.server_only_certificate,
        damage.expired_certificate,
        damage.wrong_name_certificate,
        damage.wrong_secret,
    ):
        for target, profile in product(ROLES, (SERVER_TLS, MUTUAL_TLS)):
            yield Case(fault.__name__, target, (fault,), profile)
    for fault, target in (
        (damage.server_only_certificate, Target.ALL),
        (damage.client_only_certificate, Target.FOLLOWER),
        (damage.mismatched_key, Target.LEADER),
        (damage.other_authority, Target.FOLLOWER),
        (damage.restart_with_other_authority, Target.FOLLOWER),
        (damage.world_readable_key, Target.LEADER),
        (damage.empty_accepted_secret, Target.FOLLOWER),
    ):
        yield Case(fault.__name__, target, (fault,), MUTUAL_TLS)


def _ports() -> Iterator[Case]:
    actions = {"drop": "drop", "reject": "reject with tcp reset"}
    for (row, port), (column, action) in product(enumerate(PORT_OFFSETS), enumerate(actions)):
        fault = partial(damage.block_port, port, actions[action])
        yield Case(f"{action}-{port}-port", ROLES[(row + column) % 2], (fault,))


def all_cases() -> list[Case]:
    """Return the cases, ordered so that neighbors can share a cluster."""
    cases = [*_settings(), *_credentials(), *_ports(), *_files()]
    profiles = (SERVER_TLS, MUTUAL_TLS, GENERATED_SECRET)
    return sorted(cases, key=lambda case: profiles.index(case.profile))
