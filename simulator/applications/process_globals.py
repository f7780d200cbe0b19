"""Gives each simulated process its own version of a library's global thread pool.

Processes cannot share a pool: its workers would pause and end with the process that started them,
or be real threads of an earlier test. A fork causes the same problem, so libraries such as AnyIO
replace their pool in an `os.register_at_fork` hook. This module calls such a hook once per process,
and swaps the global variables that it assigns whenever another process gets control.

No fork really happens, so a hook that closes or clears something would damage the original. Only
hooks that consist of assignments to global variables are used, in modules that create threads.
"""

import dis
import gc
import os
import sys
import threading
from collections.abc import Iterator
from functools import cache
from types import FunctionType
from typing import Any, Final

SIDE_EFFECTS: Final = ("POP_TOP", "STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_")
"""Prefixes of the instructions of other statements. `POP_TOP` discards the result of a call."""
EXCLUDED_PACKAGES: Final = sys.stdlib_module_names | {"labrpc", "raft", "shardkv"}


class ProcessGlobals:
    """The values of the hooks' variables in one run. The owner None is all code outside the run."""

    def __init__(self) -> None:
        self._owner: object = None
        self._hooks: list[FunctionType] = []
        self._hooks_seen = 0
        self._saved: dict[tuple[object, FunctionType], dict[str, Any]] = {}

    def switch_to(self, owner: object) -> None:
        """Install the values of `owner`. Call this on its thread, as a hook may start workers."""
        if owner is self._owner:
            return
        # If a module was imported during the run, the importing process keeps its first values.
        for new in _fork_hooks()[self._hooks_seen :]:
            self._hooks_seen += 1
            if isinstance(new, FunctionType) and _pool_variables(new):
                self._hooks.append(new)
        for hook in self._hooks:
            names = _pool_variables(hook) & hook.__globals__.keys()
            self._saved[self._owner, hook] = {name: hook.__globals__[name] for name in names}
        self._owner = owner
        for hook in self._hooks:
            if (owner, hook) in self._saved:
                hook.__globals__.update(self._saved[owner, hook])
            else:
                hook()


@cache
def _fork_hooks() -> list[object]:
    """Return the interpreter's own list of `after_in_child` hooks, for which there is no API."""

    def marker() -> None:
        pass

    os.register_at_fork(after_in_child=marker)
    return next((one for one in gc.get_referrers(marker) if isinstance(one, list)), [])


@cache
def _pool_variables(hook: FunctionType) -> frozenset[str]:
    """Return the variables that a hook assigns, or none if the hook must not be used."""
    module = hook.__globals__.get("__name__", "")
    instructions = list(dis.get_instructions(hook))
    if (
        module.partition(".")[0] in EXCLUDED_PACKAGES
        or any(one.opname.startswith(SIDE_EFFECTS) for one in instructions)
        or not any(map(_creates_threads, _definitions(hook.__globals__)))
    ):
        return frozenset()
    return frozenset(one.argval for one in instructions if one.opname == "STORE_GLOBAL")


def _definitions(variables: dict[str, Any]) -> Iterator[object]:
    """Yield a module's values, and the members of its classes."""
    for value in list(variables.values()):
        yield value
        if issubclass(type(value), type):  # `isinstance` would evaluate a lazy proxy.
            yield from vars(value).values()


def _creates_threads(value: Any) -> bool:
    if type(value) is FunctionType:
        return "Thread" in value.__code__.co_names
    return issubclass(type(value), type) and issubclass(value, threading.Thread)
