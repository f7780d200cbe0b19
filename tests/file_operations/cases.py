"""Generates a case for each file of an embedded store, operation on it, and state of the store."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import product
from pathlib import Path
from typing import Final

from shardkv.datadir import shared_files
from tests.restarts import inventory
from tests.support.processes import environment

DIRECTORY: Final = "."
CONTENTS: Final = "[!.]*"
"""What a shell makes of `store/*`."""
_ONLY_ON_NODES: Final = (
    *("node.log", "audit.log", "events.jsonl", "ballast", "founder", "nodes"),
    *("restarts", "token-usage", inventory.SECRET_FILE),
)
STORE_KINDS: Final = (
    *(kind for kind in inventory.KINDS if kind not in _ONLY_ON_NODES),
    *("data/set-aside", "new"),
)
SOCKET: Final = f"{shared_files.DIRECTORY}/{shared_files.SOCKET}"
SHARED_KINDS: Final = (
    shared_files.DIRECTORY,
    SOCKET,
    f"{SOCKET}.1",
    *(
        f"{shared_files.DIRECTORY}/{name}"
        for name in (shared_files.CLIENTS, shared_files.INFO, shared_files.LOG, shared_files.ALARM)
    ),
)
ONLY_WHILE_OPEN: Final = (
    *("log/large/*", "log/large/*.batch", "data/set-aside/*"),
    *(SOCKET, f"{SOCKET}.1"),
)
"""The kinds of files that a closed store does not have."""
STRANGER: Final = 54322


class State(StrEnum):
    IDLE = "idle"
    LOADING = "loading"
    CLOSED = "closed"


@dataclass(frozen=True)
class Layout:
    """A case's directory. Programs open `link`, which leads to `store`."""

    root: Path
    moved: dict[Path, Path] = field(default_factory=dict)
    """The new place of each file that an operation has moved."""

    @property
    def store(self) -> Path:
        return self.root / "store"

    @property
    def link(self) -> Path:
        return self.root / "current"

    @property
    def other(self) -> Path:
        """An unrelated store, which must not change."""
        return self.root / "other"

    def aside(self, path: Path) -> Path:
        """Return where an operation keeps a file outside the store."""
        return self.root / f"aside-{'-'.join(path.relative_to(self.root).parts)}"


Operation = Callable[[Layout, Path], None]


def run_tool(*words: object) -> None:
    """Run a command on a tree in which a running store may delete files meanwhile."""
    done = subprocess.run(
        list(map(str, words)),
        capture_output=True,
        text=True,
        check=False,
        env=environment(LC_ALL="C"),
    )
    assert all("No such file" in line for line in done.stderr.splitlines()), done.stderr


def delete(layout: Layout, path: Path) -> None:
    while path.is_dir():  # The store may create files in it meanwhile.
        shutil.rmtree(path, ignore_errors=True)
    path.unlink(missing_ok=True)


def rename(layout: Layout, path: Path) -> None:
    layout.moved[path] = path.rename(layout.aside(path))


def replace_with_copy(layout: Layout, path: Path) -> None:
    run_tool("cp", "-a", path, layout.root / "copy")
    if path.is_dir():
        rename(layout, path)
    (layout.root / "copy").rename(path)


def switch_link(layout: Layout, path: Path) -> None:
    """Point the link to another store, or move a file elsewhere and leave a link to it."""
    target = layout.other if path == layout.store else layout.aside(path)
    if path != layout.store:
        rename(layout, path)
    (layout.root / "next").symlink_to(target)
    with suppress(IsADirectoryError):  # The store has re-created the directory first.
        (layout.root / "next").rename(layout.link if path == layout.store else path)
    (layout.root / "next").unlink(missing_ok=True)


def replace_with_other_store(layout: Layout, path: Path) -> None:
    rename(layout, path)
    layout.other.rename(path)


def change_owner(layout: Layout, path: Path) -> None:
    run_tool("chown", "-R", STRANGER, path)


def make_read_only(layout: Layout, path: Path) -> None:
    run_tool("chmod", "-R", "a-w", path)


OPERATIONS: Final = (delete, rename, replace_with_copy, switch_link, change_owner, make_read_only)


@dataclass(frozen=True)
class Case:
    operation: Operation
    kind: str
    state: State
    is_shared: bool

    def __str__(self) -> str:
        names = {DIRECTORY: "directory", CONTENTS: "contents"}
        kind = names.get(self.kind, self.kind.replace("*", "N"))  # `-k` rejects an asterisk.
        sharing = "shared" if self.is_shared else "plain"
        return f"{self.operation.__name__}-{kind}-{self.state}-{sharing}"

    def apply(self, layout: Layout) -> int:
        """Apply the operation to every file of the kind, and return their number."""
        paths = [layout.store] if self.kind == DIRECTORY else sorted(layout.store.glob(self.kind))
        for path in paths:
            try:
                self.operation(layout, path)
            except FileNotFoundError:
                assert not os.path.lexists(path), "only the store may have deleted the file"
        return len(paths)


def all_cases() -> Iterator[Case]:
    for is_shared, state in product((False, True), State):
        kinds = (DIRECTORY, CONTENTS, *STORE_KINDS, *(SHARED_KINDS if is_shared else ()))
        if state == State.CLOSED:
            kinds = tuple(kind for kind in kinds if kind not in ONLY_WHILE_OPEN)
        for kind, operation in product(kinds, OPERATIONS):
            # A program that starts after the link was switched is meant to open the other store.
            if (operation, kind, state) != (switch_link, DIRECTORY, State.CLOSED):
                yield Case(operation, kind, state, is_shared)
        if state != State.CLOSED:
            yield Case(replace_with_other_store, DIRECTORY, state, is_shared)
