"""The MIT 6.5840 labs, implemented with this project's components.

Students' files have names such as `raft.py`, and `python -m labs` searches the current directory
first. When this package is run as a program, it therefore makes sure that `raft` and the other
top-level names import the project's packages.
"""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Final

OURS: Final = ("raft", "labrpc", "shardctrler", "shardkv")


def _is_the_program() -> bool:
    """Return whether this package is the main program, including in `multiprocessing` workers."""
    begun = Path(sys.argv[0]) if sys.argv else Path()
    return sys.orig_argv[1:3] == ["-m", "labs"] or begun.parts[-2:] == ("labs", "__main__.py")


def _take_ours() -> None:
    here = str(Path(__file__).resolve().parents[1])
    for name in OURS:
        spec = PathFinder.find_spec(name, [here])
        if name not in sys.modules and spec is not None and spec.loader is not None:
            module = sys.modules[name] = module_from_spec(spec)
            spec.loader.exec_module(module)


if _is_the_program():
    _take_ours()

from labrpc.system.support import refuse_import_on_windows  # noqa: E402 - after `_take_ours`

refuse_import_on_windows("running the labs", __name__)
