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
_BODY_FIELDS: Final = ("body", "orelse", "finalbody")


class Block(NamedTuple):
    """A block and its line range, which is 1-based and includes nested blocks."""

    path: str
    name: str
    """The function's name and the block's number in it, which survive edits to other functions."""
    first: int
    last: int

    @property
    def key(self) -> str:
        return f"{self.path}:{self.name}"


def blocks(path: Path) -> list[Block]:
    """Return the blocks of a module."""
    return [block for block, _ in _blocks_of(path, ast.parse(path.read_text()))]


def _blocks_of(path: Path, module: ast.Module) -> Iterator[tuple[Block, list[ast.stmt]]]:
    """Yield a module's blocks with their statements, outer blocks before nested ones."""
    seen: Counter[str] = Counter()
    for function in [node for node in ast.walk(module) if isinstance(node, FUNCTIONS)]:
        for body in _bodies(function):
            seen[function.name] += 1
            name = f"{function.name}.{seen[function.name]}"
            yield (
                Block(str(path.relative_to(ROOT)), name, body[0].lineno, body[-1].end_lineno or 0),
                body,
            )


def block_at(all_blocks: Sequence[Block], path: Path, line: int) -> Block | None:
    """Return the smallest block that contains the line."""
    name = str(path.relative_to(ROOT)) if path.is_relative_to(ROOT) else ""
    containing = [
        block for block in all_blocks if block.path == name and block.first <= line <= block.last
    ]
    return min(containing, key=lambda block: block.last - block.first, default=None)


def _bodies(function: ast.AST) -> Iterator[list[ast.stmt]]:
    """Yield a function's statement lists, excluding those of nested functions and classes."""
    queue = [function]
    while queue:
        node = queue.pop(0)
        bodies = [getattr(node, name, None) for name in _BODY_FIELDS]
        yield from [body for body in bodies if isinstance(body, list) and body]
        queue += [
            child
            for child in ast.iter_child_nodes(node)
            if not isinstance(child, (*FUNCTIONS, ast.ClassDef))
        ]


class Flags:
    """Instruments all product modules so that each block sets a flag when it runs."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.blocks: list[Block] = []
        versions = []
        for path in _files():
            source = path.read_text()
            instrumented = ast.parse(source)
            for block, body in [*_blocks_of(path, instrumented)]:
                body.insert(0, _flag_assignment(len(self.blocks), body[0]))
                self.blocks.append(block)
            ast.fix_missing_locations(instrumented)
            versions.append((compile(source, path, "exec"), compile(instrumented, path, "exec")))
        self._flags = bytearray(len(self.blocks))
        vars(builtins)[_FLAGS] = self._flags
        replace_functions(patch, *versions)

    def take(self) -> list[str]:
        """Return the keys of the blocks that have run since the last call."""
        ran = [self.blocks[number].key for number, flag in enumerate(self._flags) if flag]
        self._flags[:] = bytes(len(self._flags))
        return ran


def _flag_assignment(number: int, before: ast.stmt) -> ast.stmt:
    flag = ast.parse(f"{_FLAGS}[{number}] = 1").body[0]
    for node in ast.walk(flag):
        if hasattr(node, "lineno"):
            ast.copy_location(node, before)
    return flag


def _files() -> Iterator[Path]:
    """Import every product module and yield the path of its source file."""
    for package in PACKAGES:
        top = importlib.import_module(package)
        for info in pkgutil.walk_packages(top.__path__, f"{package}."):
            if not info.name.endswith("__main__"):
                yield Path(importlib.import_module(info.name).__file__ or "")
