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
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple

import pytest


class Edit(NamedTuple):
    """A text of a module, and what stands there instead. To call it is to break the safeguard.

    Args:
        module: Its name, as for `import`.
        old: It stands there once; so it may have more of the line than changes.
    """

    module: str
    old: str
    new: str

    def sources(self) -> tuple[str, str]:
        """The module before and after.

        Raises:
            LookupError: The text is not there, or more than once: the row is to follow the code.
        """
        source = Path(importlib.import_module(self.module).__file__ or "").read_text()
        if (times := source.count(self.old)) != 1:
            raise LookupError(f"{self.old!r} stands {times} times in {self.module}")
        return source, source.replace(self.old, self.new)

    def __call__(self, patch: pytest.MonkeyPatch) -> None:
        replace(patch, importlib.import_module(self.module), *self.sources())


def replace(patch: pytest.MonkeyPatch, module: ModuleType, before: str, after: str) -> None:
    """Give a module's functions and constants what another source makes of them.

    Raises:
        LookupError: Nothing comes out otherwise.
    """
    name = module.__file__ or ""
    old, new = [compile(source, name, "exec") for source in (before, after)]
    changed = replace_functions(patch, (old, new))
    was, constants = _constants(before), _constants(after)
    for constant in [one for one in was if constants.get(one, was[one]) != was[one]]:
        value, known = eval(constants[constant], dict(vars(module))), vars(module)[constant]
        for other in [one for one in sys.modules.values() if vars(one).get(constant) is known]:
            patch.setitem(vars(other), constant, value)
            changed += 1
    if not changed:
        raise LookupError(f"nothing in {module.__name__} comes out otherwise")


def replace_functions(patch: pytest.MonkeyPatch, *modules: tuple[CodeType, CodeType]) -> int:
    """Give all functions the code that they have in another version of their module; returns how
    many came out otherwise.

    Args:
        modules: Each as it is, and the other version.
    """
    codes = {}
    for before, after in modules:
        new = dict(_codes(after))
        for key, code in _codes(before):
            if new.get(key, code) != code:
                codes[code.co_filename, code.co_firstlineno, code.co_qualname] = new[key]
    changed = 0
    for each in gc.get_objects():
        if type(each) is FunctionType:
            now = each.__code__
            code = codes.get((now.co_filename, now.co_firstlineno, now.co_qualname))
            if code is not None:
                patch.setattr(each, "__code__", code)
                changed += 1
    return changed


def _codes(module: CodeType) -> Iterator[tuple[tuple[str, int], CodeType]]:
    """A module's functions, by their names and how often each name stood there before."""
    seen: Counter[str] = Counter()
    left = [module]
    while left:
        code = left.pop()
        yield (code.co_qualname, seen[code.co_qualname]), code
        seen[code.co_qualname] += 1
        left += [each for each in reversed(code.co_consts) if isinstance(each, CodeType)]


def _constants(source: str) -> dict[str, str]:
    """What the top level calls by a name in capitals."""
    found = {}
    for node in ast.parse(source).body:
        target = node.target if isinstance(node, ast.AnnAssign) else None
        if isinstance(node, ast.Assign):
            (target, *_) = node.targets
        if isinstance(target, ast.Name) and target.id.isupper() and node.value is not None:
            found[target.id] = ast.unparse(node.value)
    return found
