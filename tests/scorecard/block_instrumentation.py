"""Instruments each block of the product to set a flag when it runs.

A *block* is an indented suite: a function body, branch, loop or exception handler. A test that does
not run a block cannot detect a mutation in it. A tracer would make each test several times slower,
whereas the cost of a flag is negligible.
"""

import ast
import builtins
import importlib
import pkgutil
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from tests.scorecard.edits import replace_functions

ROOT: Final = Path(__file__).parents[2]
PACKAGES: Final = ("raft", "labrpc", "shardctrler", "shardkv", "simulator", "labs")
FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_FLAGS: Final = "__blocks_that_ran__"
_LISTS: Final = ("body", "orelse", "finalbody")


class Block(NamedTuple):
    """Its lines, counted from 1, with those of the blocks within it."""

    path: str
    name: str
    """The function's, and which block of it: so it is known again when others have changed."""
    first: int
    last: int

    @property
    def key(self) -> str:
        return f"{self.path}:{self.name}"


def blocks() -> list[Block]:
    """Those of all modules."""
    modules = [(path, ast.parse(path.read_text())) for path in _files()]
    return [block for path, module in modules for block, _ in _blocks_of(path, module)]


def _blocks_of(path: Path, module: ast.Module) -> Iterator[tuple[Block, list[ast.stmt]]]:
    """A module's blocks, an outer one before those within it, each with its statements."""
    seen: Counter[str] = Counter()
    for function in [each for each in ast.walk(module) if isinstance(each, FUNCTIONS)]:
        for body in _bodies(function):
            seen[function.name] += 1
            name = f"{function.name}.{seen[function.name]}"
            yield (
                Block(str(path.relative_to(ROOT)), name, body[0].lineno, body[-1].end_lineno or 0),
                body,
            )


def block_at(every: Sequence[Block], path: Path, line: int) -> Block | None:
    """The smallest block that has the line."""
    name = str(path.relative_to(ROOT)) if path.is_relative_to(ROOT) else ""
    those = [block for block in every if block.path == name and block.first <= line <= block.last]
    return min(those, key=lambda block: block.last - block.first, default=None)


def _bodies(function: ast.AST) -> Iterator[list[ast.stmt]]:
    """Those of a function, but for what belongs to functions within it."""
    left = [function]
    while left:
        node = left.pop(0)
        bodies = [getattr(node, name, None) for name in _LISTS]
        yield from [body for body in bodies if isinstance(body, list) and body]
        left += [
            one
            for one in ast.iter_child_nodes(node)
            if not isinstance(one, (*FUNCTIONS, ast.ClassDef))
        ]


class Flags:
    """The blocks of all modules, from now on with flags."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.blocks: list[Block] = []
        versions = []
        for path in _files():
            source = path.read_text()
            marked = ast.parse(source)
            for block, body in [*_blocks_of(path, marked)]:
                body.insert(0, _raise_flag(len(self.blocks), body[0]))
                self.blocks.append(block)
            ast.fix_missing_locations(marked)
            versions.append((compile(source, path, "exec"), compile(marked, path, "exec")))
        self._flags = bytearray(len(self.blocks))
        vars(builtins)[_FLAGS] = self._flags
        replace_functions(patch, *versions)

    def take(self) -> list[str]:
        """The keys of those that have run since the last call."""
        ran = [self.blocks[number].key for number, flag in enumerate(self._flags) if flag]
        self._flags[:] = bytes(len(self._flags))
        return ran


def _raise_flag(number: int, before: ast.stmt) -> ast.stmt:
    flag = ast.parse(f"{_FLAGS}[{number}] = 1").body[0]
    for node in ast.walk(flag):
        if hasattr(node, "lineno"):
            ast.copy_location(node, before)
    return flag


def _files() -> Iterator[Path]:
    """The sources of the product; all of them are imported."""
    for package in PACKAGES:
        top = importlib.import_module(package)
        for found in pkgutil.walk_packages(top.__path__, f"{package}."):
            if not found.name.endswith("__main__"):
                yield Path(importlib.import_module(found.name).__file__ or "")
