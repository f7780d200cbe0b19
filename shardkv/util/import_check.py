"""Clear errors for two common causes of import failures.

The packages `raft`, `labrpc` and `shardctrler` are installed next to `shardkv`. Python searches the
script's directory first, so a `raft.py` there, which is common in coursework, shadows the package
and would cause a misleading error later.

The `shardkv-client` distribution contains only some of the modules. Importing one of the others
raises an error that explains how to install it.
"""

# ruff: noqa: PTH112, PTH118, PTH120 - `pathlib` is slow to import
import os
import sys
from importlib.util import find_spec

TYPE_CHECKING = False  # `import shardkv` loads this module, and `typing` is slow to import.
if TYPE_CHECKING:
    from typing import Final

PACKAGES: Final = ("raft", "labrpc", "shardctrler")
SERVER: Final = "node"
"""A subpackage of `shardkv` that the client distribution does not include."""
_SHARDKV: Final = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))


def check_packages_not_shadowed(packages: tuple[str, ...] = PACKAGES) -> None:
    """Raise `ImportError`, with the offending file and a remedy, if a package is shadowed."""
    for name in packages:
        try:
            spec = find_spec(name)
        except ValueError:  # a manually created module without a spec
            continue
        ours = os.path.join(os.path.dirname(_SHARDKV), name)
        if spec is None or not os.path.isdir(ours):
            continue
        if ours not in map(os.path.realpath, spec.submodule_search_locations or ()):
            raise ImportError(
                f"{spec.origin} shadows the package {name!r}, which shardkv needs; rename it, "
                "or start the program from another directory",
                name=name,
                path=spec.origin,
            )


class MissingServerFinder:
    """A meta path finder that runs last, for modules that no other finder has found.

    It does not inherit from `importlib.abc.MetaPathFinder`, which is slow to import.
    """

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        if path is not None and name.partition(".")[0] in {"shardkv", *PACKAGES}:
            raise ModuleNotFoundError(
                f"{name!r} is not part of the installed distribution `shardkv-client`; to run a "
                "store, install `shardkv` from the same URL, without `#subdirectory=client`",
                name=name,
            )


def install_missing_server_hint() -> None:
    """If only the client is installed, make import errors for server modules say so."""
    if not os.path.isdir(os.path.join(_SHARDKV, SERVER)):
        sys.meta_path.append(MissingServerFinder())
