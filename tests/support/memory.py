"""Measures the memory that an object retains, for tests of server memory usage."""

import gc
import sys
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

SHARED = (type, ModuleType, FunctionType, BuiltinFunctionType)
"""Types that an object may refer to without owning them."""


def held_bytes(root: Any) -> int:
    """Return the total size of `root` and everything that it keeps alive, counting each once."""
    gc.collect()
    seen: set[int] = set()
    stack: list[Any] = [root]
    total = 0
    while stack:
        one = stack.pop()
        if id(one) in seen or isinstance(one, SHARED):
            continue
        seen.add(id(one))
        total += sys.getsizeof(one)
        if isinstance(one, MethodType) or gc.is_tracked(one):
            stack.extend(gc.get_referents(one))
        elif isinstance(one, dict):  # the GC does not track a dict of plain values
            stack.extend(one)
            stack.extend(one.values())
        elif isinstance(one, tuple):
            stack.extend(one)
    return total
