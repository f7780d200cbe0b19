"""The modules in which a bug can lose, repeat or reorder a write, and their reviewed mutants."""

import tomllib
from pathlib import Path
from typing import Final

REVIEWED: Final = Path(__file__).with_name("equivalent")
"""Lists the mutants that change no behavior, each with the reason, in one TOML file per area."""

_MACHINE: Final = "shardkv/group/statemachine"


def _modules(directory: str, names: str) -> list[Path]:
    return [Path(directory, f"{name}.py") for name in names.split()]


AREAS: Final = {
    "elections": _modules(
        "raft/core",
        "election election_timeout failover leases membership quorum raft reads ready state",
    ),
    "replication": _modules(
        "raft/core", "disk_wait entry_cache leader log progress replication snapshots"
    ),
    "sessions": [
        *_modules("raft/host", "sessions"),
        *_modules(_MACHINE, "batches execution idempotency"),
    ],
    "log-store": _modules("raft/disk", "group_log log_store promise"),
    "value-files": [
        *_modules("raft/disk", "leveldb_batches"),
        *_modules("raft/disk/large_values", "batch_format references rewriter store"),
    ],
    "ownership": [
        *_modules(_MACHINE, "change_log chunks ownership phases shard store_machine transitions"),
        *_modules("shardkv/group/migration", "plan"),
        *_modules("shardkv/group/server", "transfer_source"),
    ],
    "transactions": [
        *_modules(_MACHINE, "transaction_table transactions two_phase_commit"),
        *_modules("shardkv/client/txn", "coordinator"),
        *_modules("shardkv/group/server", "abandoned_transactions"),
    ],
    "controller": _modules("shardctrler", "assignment machine old_settings rebalance settings"),
}


def core_modules() -> list[Path]:
    return [path for paths in AREAS.values() for path in paths]


def equivalent_mutants() -> dict[tuple[Path, str], str]:
    """Return why each reviewed mutant changes no behavior, by its file and name."""
    return {
        (Path(source), name): reason
        for file in sorted(REVIEWED.glob("*.toml"))
        for source, reasons in tomllib.loads(file.read_text()).items()
        for name, reason in reasons.items()
    }
