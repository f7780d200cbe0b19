"""The packages of the source tree, and the order in which they may import each other."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]

MAY_IMPORT: Final[Mapping[str, frozenset[str]]] = {
    "raft": frozenset(),
    "labrpc": frozenset(),
    "shardctrler": frozenset({"raft", "labrpc"}),
    "shardkv": frozenset({"raft", "labrpc", "shardctrler"}),
    "simulator": frozenset({"raft", "labrpc", "shardctrler", "shardkv"}),
    "labs": frozenset({"raft", "labrpc", "shardctrler", "shardkv", "simulator"}),
}
"""The packages that each package may import. 

`raft` and `labrpc` are independent, except that `raft/disk/` uses `labrpc/system/`.
"""

LAYERS: Final = (
    ("errors", "common", "util"),
    ("upgrade",),
    ("protocol", "settings"),
    ("access", "diagnosis"),
    ("client", "group/statemachine"),
    ("records", "recipes", "transfer/formats", "datadir", "group/server"),
    ("transfer", "cluster/admin", "group/migration"),
    ("store",),
    (
        "cluster/backup",
        "cluster/healing",
        "node/hinted_handoff",
        "cluster/recovery",
        "cluster/verify",
    ),
    ("upgrade/previous_release",),
    ("node",),
    ("embedded", "frontend"),
    ("http", "grpc_api", "redis", "rescue", "api"),  # "api" is `shardkv`, `shardkv.aio` and so on
    ("process",),
    ("cli",),
)
"""The subpackages of `shardkv/`, lowest layer first. Each may import only from lower layers."""


def sources(*packages: str) -> list[str]:
    """Return the sorted paths of these packages' Python files, relative to the repository root."""
    return sorted(
        path.relative_to(ROOT).as_posix()
        for package in packages
        for path in (ROOT / package).rglob("*.py")
        if not path.name.endswith(("_pb2.py", "_pb2_grpc.py"))
    )
