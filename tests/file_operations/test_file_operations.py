"""Handles an embedded store's files as people handle those of an SQLite database.

The store must work, or fail within the caller's timeout with the cause and a remedy that works. It
must never write into another store, or lose a write that it has acknowledged.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.file_operations import cases
from tests.file_operations.cases import Case, all_cases
from tests.file_operations.oracle import Oracle
from tests.file_operations.program import Program
from tests.support.processes import ROOT

pytestmark = [pytest.mark.long, pytest.mark.retryable, pytest.mark.timing]

OWNER: Final = 54321
CASES: Final = {str(case): case for case in all_cases()}
COMMON: Final = (
    "switch_link-directory-loading-plain",
    "replace_with_other_store-directory-idle-plain",
    "change_owner-data-closed-plain",
    "rename-log/N.log-closed-plain",
    "delete-node.yaml-closed-plain",
    "make_read_only-directory-closed-shared",
    "delete-contents-idle-shared",
    "delete-.shardkv-shared/socket-idle-shared",
    "delete-.shardkv-shared/node.json-idle-shared",
)


def unprivileged_user() -> int | None:
    """Return the user as which root can run the stores, or None to run them as this user."""
    if os.geteuid() != 0:
        return None
    command = [sys.executable, "-c", "import tests.file_operations.program"]
    try:
        done = subprocess.run(
            command, cwd=ROOT, user=OWNER, group=OWNER, capture_output=True, check=False
        )
    except PermissionError:  # This installation is private to root.
        return None
    return None if done.returncode else OWNER


class SharedOracle:
    """Keeps a program and its stores until a case fails."""

    def __init__(self) -> None:
        self.user = unprivileged_user()
        self._stack = ExitStack()
        self._oracle: Oracle | None = None

    @contextmanager
    def use(self) -> Iterator[Oracle]:
        try:
            if self._oracle is None:
                # Other users cannot enter pytest's directories. Deleting this one ends its nodes.
                directory = tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True)
                root = Path(self._stack.enter_context(directory)).resolve()
                root.chmod(0o755)
                program = self._stack.enter_context(closing(Program(self.user)))
                self._oracle = Oracle(root, program)
            yield self._oracle
        except pytest.skip.Exception:
            raise
        except BaseException:
            self.close()
            raise

    def check(self, case: Case) -> None:
        if self.user is None and case.operation in (cases.change_owner, cases.make_read_only):
            pytest.skip("needs root, and an installation that other users can run")
        with self.use() as oracle:
            oracle.check(case)

    def close(self) -> None:
        self._oracle = None
        self._stack.close()


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedOracle]:
    with closing(SharedOracle()) as shared:
        yield shared


def test_the_cases_cover_every_kind_of_file(shared: SharedOracle) -> None:
    with shared.use() as oracle:
        store = oracle.templates.store
        kinds = (*cases.STORE_KINDS, *cases.SHARED_KINDS)
        known = {path for kind in kinds for path in store.glob(kind)}

        assert set(store.rglob("*")) == known


@pytest.mark.parametrize("case", [CASES[name] for name in COMMON], ids=str)
def test_common_operations_are_harmless_or_explained(shared: SharedOracle, case: Case) -> None:
    shared.check(case)


@pytest.mark.parametrize(
    "case", [case for name, case in CASES.items() if name not in COMMON], ids=str
)
def test_other_operations_are_harmless_or_explained(shared: SharedOracle, case: Case) -> None:
    shared.check(case)
