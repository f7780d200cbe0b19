"""Applies a mutation by editing the source line of a safeguard.

The edit is made in memory. The module's source is recompiled, and each function whose code differs
receives the new code object, so the mutation also affects modules that have already imported the
function.
"""

import ast
import gc
import importlib
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple

import pytest


class Edit(NamedTuple):
    """A text substitution in a module's source. Calling it applies the mutation.

    Args:
        module: The module's import name.
        old: The text to replace. It must occur exactly once, so it may include more of the line
            than the part that changes.
    """

    module: str
    old: str
    new: str

    def sources(self) -> tuple[str, str]:
        """Return the module's source before and after the edit.

        Raises:
            LookupError: `old` is missing or occurs more than once. Update the edit to match the
                code.
        """
        source = Path(importlib.import_module(self.module).__file__ or "").read_text()
        if (count := source.count(self.old)) != 1:
            raise LookupError(f"{self.old!r} occurs {count} times in {self.module}, expected once")
        return source, source.replace(self.old, self.new)

    def __call__(self, patch: pytest.MonkeyPatch) -> None:
        replace(patch, importlib.import_module(self.module), *self.sources())


def replace(patch: pytest.MonkeyPatch, module: ModuleType, before: str, after: str) -> None:
    """Patch a module's functions and constants to match the source `after`.

    Raises:
        LookupError: No function or constant changed.
    """
    name = module.__file__ or ""
    old, new = [compile(source, name, "exec") for source in (before, after)]
    changed = replace_functions(patch, (old, new))
    old_values, new_values = _constants(before), _constants(after)
    for constant in [
        key for key in old_values if new_values.get(key, old_values[key]) != old_values[key]
    ]:
        value, original = eval(new_values[constant], dict(vars(module))), vars(module)[constant]
        for other in [
            loaded for loaded in sys.modules.values() if vars(loaded).get(constant) is original
        ]:
            patch.setitem(vars(other), constant, value)
            changed += 1
    if not changed:
        raise LookupError(f"the edit changes no function or constant in {module.__name__}")


def replace_functions(
    patch: pytest.MonkeyPatch,
    *modules: tuple[CodeType, CodeType],
    among: Iterable[object] | None = None,
) -> int:
    """Give each function the code that it has in another version of its module.

    Args:
        modules: The current and the replacement code of each module.
        among: The objects to search for the functions. Defaults to the whole heap.

    Returns:
        The number of functions that changed.
    """
    codes = {}
    for before, after in modules:
        new = dict(_code_objects(after))
        for key, code in _code_objects(before):
            if new.get(key, code) != code:
                codes[code.co_filename, code.co_firstlineno, code.co_qualname] = new[key]
    changed = 0
    for obj in gc.get_objects() if among is None else among:
        if type(obj) is FunctionType:
            current = obj.__code__
            code = codes.get((current.co_filename, current.co_firstlineno, current.co_qualname))
            if code is not None:
                patch.setattr(obj, "__code__", code)
                changed += 1
    return changed


def _code_objects(module: CodeType) -> Iterator[tuple[tuple[str, int], CodeType]]:
    """Yield a module's code objects, keyed by qualified name and occurrence of that name."""
    seen: Counter[str] = Counter()
    stack = [module]
    while stack:
        code = stack.pop()
        yield (code.co_qualname, seen[code.co_qualname]), code
        seen[code.co_qualname] += 1
        stack += [const for const in reversed(code.co_consts) if isinstance(const, CodeType)]


def _constants(source: str) -> dict[str, str]:
    """Return the source expression of each top-level constant with an uppercase name."""
    found = {}
    for node in ast.parse(source).body:
        target = node.target if isinstance(node, ast.AnnAssign) else None
        if isinstance(node, ast.Assign):
            (target, *_) = node.targets
        if isinstance(target, ast.Name) and target.id.isupper() and node.value is not None:
            found[target.id] = ast.unparse(node.value)
    return found
