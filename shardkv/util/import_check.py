"""What keeps our packages from being imported is named.

The packages `raft`, `labrpc` and `shardctrler` are installed beside `shardkv`. Python looks in the
directory of the program first. So a file `raft.py` there, as course work has it, is found in the
place of ours, and what follows would be an error about something else.

The distribution `shardkv-client` has a part of the modules. Who imports another one is told where
that is.
"""

import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NoReturn

PACKAGES: Final = ("raft", "labrpc", "shardctrler")
SERVER: Final = "node"
"""A package of `shardkv` that the client's distribution lacks."""


def check_packages_not_shadowed(packages: tuple[str, ...] = PACKAGES) -> None:
    """Raises ImportError, with the file that hides one, and what to do."""
    here = Path(__file__).resolve().parents[2]
    for name in packages:
        try:
            spec = find_spec(name)
        except ValueError:  # a module that was made by hand, without a spec
            continue
        if spec is None or not (here / name).is_dir():
            continue
        places = [Path(place).resolve() for place in spec.submodule_search_locations or ()]
        if here / name not in places:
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
            _refuse(name)


def _refuse(name: str) -> NoReturn:
    raise ModuleNotFoundError(
        f"{name!r} is not part of the installed distribution `shardkv-client`; to run a store, "
        "install `shardkv` from the same URL, without `#subdirectory=client`",
        name=name,
    )


def install_missing_server_hint() -> None:
    """Where only the client is installed, have errors say so."""
    if not (Path(__file__).parents[1] / SERVER).is_dir():
        sys.meta_path.append(MissingServerFinder())
