"""Runs a case, and checks its errors, their remedies, and the acknowledged writes."""

import hashlib
import os
import re
import shlex
import shutil
import time
from pathlib import Path
from typing import Final

import pytest

from shardkv.datadir import shared_files
from tests.file_operations import cases
from tests.file_operations.cases import CONTENTS, DIRECTORY, Case, Layout, State, run_tool
from tests.file_operations.program import TIMEOUT, Program
from tests.support.processes import wait_for
from tests.support.shared_stores import nodes_under
from tests.support.strict import NO_SUCH_FILE

PATIENT: Final = 60.0
SLACK_SECONDS: Final = 3.0
REMEDY: Final = re.compile(
    r"chown|chmod|(move|put) (it|the \w+) back|restore|rescue|open the store again|rm -r"
    r"|copy the keys|leave it running",
    re.IGNORECASE,
)
COMMAND: Final = re.compile(r"`((?:chown -R|chmod -R|rm -r|echo) [^`]+)`")


def stop_nodes(root: Path) -> None:
    """Wait for the nodes to exit, without their usual delay."""
    for store in root.iterdir():
        if store.is_dir():
            shared_files.stop_idle_node(store)
    wait_for(lambda: not nodes_under(root), "the exit of the nodes")


def digest(store: Path) -> dict[str, str]:
    return {
        str(path.relative_to(store)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in store.rglob("*")
        if path.is_file()
    }


def restore_missing_files(original: Path, directory: Path) -> None:
    """Copy the tables and value files that `directory` lacks. They never change."""
    for file in original.rglob("*"):
        target = directory / file.relative_to(original)
        is_immutable = target.suffix == ".ldb" or target.parent.name == "large"
        if is_immutable and not target.exists():
            run_tool("cp", "-a", file, target)


class Oracle:
    """Holds two stores in `root`, of which every case gets copies."""

    def __init__(self, root: Path, program: Program) -> None:
        self.templates = Layout(root / "templates")
        self._root = root
        self._program = program
        self._make_directory(self.templates.root)
        self._keys = self._populate(self.templates.store, "old")
        self._other_keys = self._populate(self.templates.other, "other")

    def _make_directory(self, path: Path) -> None:
        path.mkdir()
        if self._program.user is not None:
            os.chown(path, self._program.user, self._program.user)

    def _populate(self, store: Path, label: str) -> set[str]:
        self._program.calls.clear()
        for is_shared in (False, True):
            assert self._program.ask("open", store, is_shared, PATIENT), self._program.calls
            assert self._program.ask("write", label) and self._program.ask("write", label)
            self._program.ask("compact")  # This moves values to the data database.
            assert self._program.ask("write", label)
            self._program.ask("close")
        stop_nodes(store.parent)
        return self._acknowledged()

    def _acknowledged(self, since: float = 0.0) -> set[str]:
        calls = self._program.calls
        return {key for call in calls if call["started"] >= since for key in call["keys"]}

    def check(self, case: Case) -> None:
        layout = Layout(self._root / "case")
        run_tool("cp", "-a", self.templates.root, layout.root)
        layout.link.symlink_to(layout.store)
        self._program.calls.clear()
        changed_at, files = self._use_store(case, layout)
        stop_nodes(layout.root)
        for call in self._program.calls:
            if call["error"]:
                print(call["name"], call["error"])
                self._check_error(call["error"], layout)
                assert call["seconds"] < TIMEOUT + SLACK_SECONDS, call
        self._check_other_store(case, layout)
        self._check_writes(case, layout, changed_at)
        shutil.rmtree(layout.root)
        if not files:
            pytest.skip(NO_SUCH_FILE)

    def _use_store(self, case: Case, layout: Layout) -> tuple[float, int]:
        """Return when the operation was complete, and on how many files."""
        ask = self._program.ask
        if case.state != State.CLOSED:
            assert ask("open", layout.link, case.is_shared) and ask("write"), self._program.calls
        if case.state == State.LOADING:
            ask("start_loading")
        files = case.apply(layout)
        changed_at = time.monotonic()
        if case.state == State.LOADING:
            ask("stop_loading")
        is_open = case.state != State.CLOSED or ask("open", layout.link, case.is_shared)
        if is_open and not any(call["error"] for call in self._program.calls):
            ask("write")
        # A new client is meant to use whatever store the path leads to now.
        is_same_store = case.kind != DIRECTORY or case.operation not in (
            cases.switch_link,
            cases.replace_with_other_store,
        )
        is_joinable = case.is_shared and case.state != State.CLOSED and is_same_store
        if is_joinable and ask("open", layout.link, True):
            ask("write")
        ask("close")
        return changed_at, files

    def _check_error(self, error: str, layout: Layout) -> None:
        assert str(layout.root) in error, f"no file is named: {error}"
        assert REMEDY.search(error), f"no remedy is given: {error}"
        assert not error.startswith("DiskFull"), error

    def _check_other_store(self, case: Case, layout: Layout) -> None:
        if case.operation is not cases.replace_with_other_store:
            assert digest(layout.other) == digest(self.templates.other)
            return
        assert self._read(layout.store) == self._other_keys
        layout.store.rename(layout.other)

    def _read(self, store: Path) -> set[str] | str:
        """Return a store's keys, or the error with which it refuses to open."""
        if not self._program.ask("open", store, False, PATIENT):
            return str(self._program.calls[-1]["error"])
        keys = set(self._program.ask("read"))
        self._program.ask("close")
        return keys

    def _check_writes(self, case: Case, layout: Layout, changed_at: float) -> None:
        expected = self._keys | self._acknowledged()
        if case.kind in (DIRECTORY, CONTENTS) and case.operation is cases.delete:
            # Whatever was acknowledged afterward must be in a new store.
            if expected := self._acknowledged(changed_at):
                self._assert_present(expected, self._read(layout.store))
            return
        if case.kind in (DIRECTORY, CONTENTS) and case.operation is cases.replace_with_copy:
            # This is a rollback: the writes made while the copy was taken are only in the original.
            stores = [self._read(path) for path in (layout.store, self._original(layout))]
            found = set().union(*(keys for keys in stores if isinstance(keys, set)))
            self._assert_present(expected, found)
            return
        if case.kind in (DIRECTORY, CONTENTS) and case.operation is not cases.switch_link:
            if case.state == State.CLOSED and case.operation is cases.rename:
                expected = self._keys  # An empty directory has become a new store.
            self._put_back(case, layout)
        found = self._read(layout.store)
        if isinstance(found, str):
            print("reopen", found)
            self._check_error(found, layout)
            if case.operation is cases.delete and not COMMAND.search(found):
                self._check_rescue(layout, self._acknowledged(changed_at))
                return
            self._follow_advice(found, case, layout)
            found = self._read(layout.store)
        self._assert_present(expected, found)

    def _original(self, layout: Layout) -> Path:
        """Return a store with the directories that were replaced."""
        original = layout.aside(layout.store)
        if layout.store not in layout.moved:
            run_tool("cp", "-a", self.templates.store, original)
            for path, aside in layout.moved.items():
                shutil.rmtree(original / path.name)
                aside.rename(original / path.name)
        return original

    def _assert_present(self, expected: set[str], found: set[str] | str) -> None:
        assert not isinstance(found, str), f"the store cannot be opened: {found}"
        lost = sorted(expected - found)
        assert not lost, f"{len(lost)} acknowledged keys are lost, such as {lost[0]}"

    def _check_rescue(self, layout: Layout, expected: set[str]) -> None:
        """Deleted data may be lost, but not the writes that were acknowledged afterward."""
        failure = self._program.ask("rescue", layout.store, layout.root / "rescued")
        if expected or not failure:
            self._assert_present(expected, failure or self._read(layout.root / "rescued"))

    def _follow_advice(self, error: str, case: Case, layout: Layout) -> None:
        if command := COMMAND.search(error):
            assert Path(shlex.split(command[1])[-1]).is_relative_to(layout.root)
            run_tool("sh", "-c", command[1])
        elif case.operation in (cases.replace_with_copy, cases.switch_link):
            self._restore_originals(layout)
        else:
            self._put_back(case, layout)

    def _restore_originals(self, layout: Layout) -> None:
        """Put back the replaced directories, or the files that a copy was taken too early for."""
        is_asked = any("Put the original back" in call["error"] for call in self._program.calls)
        for path, aside in layout.moved.items():
            if is_asked and aside.is_dir():
                path.rename(aside.with_name(f"{aside.name}-replacement"))
                aside.rename(path)
            elif aside.is_dir():
                restore_missing_files(aside, path)

    def _put_back(self, case: Case, layout: Layout) -> None:
        """Return the files that were moved away to their places."""
        if case.operation not in (cases.rename, cases.replace_with_other_store):
            return
        for path, aside in layout.moved.items():
            if path.is_dir() and case.state == State.CLOSED:
                shutil.rmtree(path)
            if case.state == State.CLOSED or not path.exists():
                aside.rename(path)
            elif aside.is_dir():  # The store has re-created the directory.
                restore_missing_files(aside, path)
        layout.moved.clear()
