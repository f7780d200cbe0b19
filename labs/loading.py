"""Loading of a student's code from `module:Name` or `path/to/file.py:Name`."""

import importlib
import importlib.util
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from labs import OURS


def load(name: str) -> Any:
    """Return the named object. A file is loaded only once and may import its sibling modules.

    Raises:
        LookupError: The object does not exist, or importing its module failed for any reason.
    """
    where, colon, attribute = name.partition(":")
    if not colon:
        raise LookupError(f"expected module:Name or file.py:Name, got {name!r}")
    try:
        module = (
            _load_file(Path(where)) if where.endswith(".py") else importlib.import_module(where)
        )
    except (ImportError, OSError) as error:
        raise LookupError(f"cannot load {name!r}: {error}") from error
    except Exception as error:  # a student's module may raise anything on import
        description = f"{type(error).__name__}: {error}"
        raise LookupError(f"cannot load {name!r}: importing it raised {description}") from error
    if not hasattr(module, attribute):
        raise LookupError(f"cannot load {name!r}: {where} does not define {attribute!r}")
    return getattr(module, attribute)


def _load_file(path: Path) -> Any:
    path = path.resolve()
    key = f"labs.loading:{path}"  # cannot collide with an importable name
    for name in OURS:  # Once they are loaded, no neighbour can shadow them.
        importlib.import_module(name)
    if sys.path[0] != str(path.parent):  # as for a script, also for imports inside functions
        sys.path.insert(0, str(path.parent))
    if key not in sys.modules:
        spec = importlib.util.spec_from_file_location(key, path)
        assert spec is not None and spec.loader is not None, "a .py file always has a loader"
        module = sys.modules[key] = importlib.util.module_from_spec(spec)
        try:
            with _neighbours_first(path.parent):
                spec.loader.exec_module(module)
        except BaseException:
            del sys.modules[key]
            raise
    return sys.modules[key]


@contextmanager
def _neighbours_first(directory: Path) -> Iterator[None]:
    """Make `import raft` load the `raft.py` in `directory` instead of the project's package.

    This applies only within the context. Modules that have already imported either one keep it.
    """
    names = [name for name in OURS if (directory / f"{name}.py").is_file()]

    def are_hidden() -> dict[str, ModuleType]:
        """Remove the modules with these names from `sys.modules` and return them."""
        found = [module for module in sys.modules if module.partition(".")[0] in names]
        return {module: sys.modules.pop(module) for module in found}

    ours = are_hidden()
    try:
        yield
    finally:
        are_hidden()
        sys.modules.update(ours)
