"""Bugs that can be injected into the product. Each has a plan in `plans/` that detects it."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from shardkv.redis.data.rows import ReadRow, Rows
from tests.robustness.campaign import LENGTH
from tests.robustness.generator import generate
from tests.robustness.steps import Plan
from tests.scorecard.edits import Edit
from tests.support.stored_plans import file_name

PLANS = Path(__file__).with_name("plans")
REDIS = ("redis0", "redis1", "list", "set")
LARGE = (*REDIS, "tiny_segments", "stalls")
UPLOADS = ("files", "collect_files", "stalls")
MOVES = ("move_shard", "stalls", "prefix_deletes", "ttl")
SWEEPS = (*LARGE, "sweep", "exports")
RESTRICTED = ("users", "prefix_deletes")
AUTHORIZED_STORE = "shardkv.frontend.authorized_store"
STORE_MACHINE = "shardkv.group.statemachine.store_machine"
TRACKED = "self.track_changes(held, rows)\n        match"


def forget_versions(patch: pytest.MonkeyPatch) -> None:
    new_epoch = "rows.put(prefix + VERSIONS, encode_versions(highest, highest, start))"
    Edit("shardkv.cluster.backup.restore", new_epoch, "pass")(patch)
    Edit("shardkv.group.server.version_raiser", "bool(self._served())", "False")(patch)


def remember_deadlines(patch: pytest.MonkeyPatch) -> None:
    """Make the gateway treat a key as absent at the first deadline that it saw for that version."""
    get, by_run = Rows.get, WeakKeyDictionary()

    def get_unless_overdue(rows: Rows, key: bytes, db: int | None = None) -> Any:
        row = rows._seen.get(key)
        if row is not None and row.ttl_ms is not None:
            deadlines = by_run.setdefault(asyncio.get_running_loop(), {})
            deadline = deadlines.setdefault(
                (key, row.version, row.data), rows.now + row.ttl_ms / 1e3
            )
            if deadline < rows.now - 0.01:
                rows._seen = {**rows._seen, key: ReadRow(None, row.version, None)}
        return get(rows, key, db)

    patch.setattr(Rows, "get", get_unless_overdue)


def export_bare_heads(patch: pytest.MonkeyPatch) -> None:
    Edit("shardkv.transfer.row_export", "elif head is None:", "elif True:")(patch)
    Edit("shardkv.transfer.row_import", "(head := parse_head(value)) is not None", "False")(patch)
    Edit("shardkv.transfer.row_import", "in self._survey.heads:", "in ():")(patch)


BUGS: dict[str, tuple[Callable[[pytest.MonkeyPatch], None], tuple[str, ...]]] = {
    "the gateway decides that a key has expired": (remember_deadlines, (*REDIS, "ttl")),
    "a replaced key inherits a TTL": (
        Edit(
            "shardkv.redis.data.rows",
            "if not entry.keeps_ttl:",
            "if seen.data is None or seen.ttl_ms or entry.expires_at:",
        ),
        (*REDIS, "ttl", "concurrency", "pause_gateway"),
    ),
    "DEL counts an expired key": (
        Edit(
            "shardkv.redis.fast_path",
            "if not (await internals_of(kv).get_ttl(write.key, timeout=retry_policy.remaining))"
            ".version:",
            "if False:",
        ),
        (*REDIS, "ttl"),
    ),
    "EXPIRE does not conflict with a transaction": (
        Edit(
            "shardkv.redis.fast_path",
            '_write_if_exists(kv, Append(name, b"", None, ttl))',
            "kv.expire(name, ttl)",
        ),
        (*REDIS, "ttl", "watch", "concurrency", "pause_gateway"),
    ),
    "the sweep trusts the name of a segment": (
        Edit("shardkv.redis.segment_gc", "decode_segment(data) is not None", "data is not None"),
        (*REDIS, "sweep"),
    ),
    "the sweep trusts the name of a home": (
        Edit("shardkv.redis.segment_gc", ' and is_home_of(home, owner or b"")', ""),
        (*REDIS, "sweep"),
    ),
    "an export and import copies a head without its segments": (
        export_bare_heads,
        (*REDIS, "exports", "tiny_segments"),
    ),
    "a dry run in the body is ignored": (
        Edit("shardkv.http.app", "options.check_unused_body(unused)", "pass"),
        ("http", "prefix_deletes"),
    ),
    "a shard migration extends TTLs": (
        Edit("shardkv.group.server.transfer_source", "await self._record_time(shard)", "pass"),
        ("ttl", "move_shard", "collect_files"),
    ),
    # Permissions, ranges and interfaces
    "a range delete over HTTP or gRPC needs only read permission": (
        Edit(AUTHORIZED_STORE, "require(DELETE_PREFIX, key_range(", "require(LIST, key_range("),
        (*RESTRICTED, "http"),
    ),
    "a download is denied if its file is replaced and collected while it opens": (
        Edit(AUTHORIZED_STORE, "key is None and not await reader._is_current()", "False"),
        (*UPLOADS, "users", "grpc"),
    ),
    "a range delete over HTTP or gRPC is authorized by its start": (
        Edit(AUTHORIZED_STORE, "key_range(start, end, all_keys).prefix", "start"),
        (*RESTRICTED, "grpc"),
    ),
    "a user who may write somewhere may delete every range that it may read": (
        Edit(
            "shardkv.access.operations",
            "permissions, DELETE_PREFIX, command.prefix",
            "permissions._replace(writes=permissions.writes and permissions.reads), "
            "DELETE_PREFIX, command.prefix",
        ),
        RESTRICTED,
    ),
    "a transaction over HTTP or gRPC needs write permission only for its first key": (
        Edit(
            AUTHORIZED_STORE,
            "self._authorize_all(WRITE, [write.key for write in all_writes])",
            "self._authorize_all(WRITE, [write.key for write in all_writes[:1]]); "
            "self._authorize_all(READ, [write.key for write in all_writes])",
        ),
        ("users", "http"),
    ),
    # Collectors and stalled writers
    "an upload commits after the collector has taken its chunks": (
        Edit(
            "shardkv.recipes.file_writer",
            "checks = [Version(record_key(self._id), self._record[0])]\n"
            "            checks += [Version(key) for key in await self._one_chunk_per_group()]",
            "checks = []",
        ),
        UPLOADS,
    ),
    "the file collector does not read the head again": (
        Edit("shardkv.node.file_gc", "await kv.files.names(record.key, file, None):  # c3", "0:"),
        UPLOADS,
    ),
    "a Redis command commits segments that the sweep has deleted": (
        Edit("shardkv.redis.segment_staging", "checks.append(Version(home, version))", "pass"),
        SWEEPS,
    ),
    "the sweep does not fence off the writers of a home": (
        Edit(
            "shardkv.redis.segment_gc",
            "await kv.put(home, allow_collection(owner), if_version=version)",
            "version",
        ),
        SWEEPS,
    ),
    "an import commits segments that the sweep has deleted": (
        Edit(
            "shardkv.transfer.row_import",
            "allow_collection(key), self._home_version)",
            "allow_collection(key))",
        ),
        SWEEPS,
    ),
    "expiry deletes a key that a transaction has locked": (
        Edit("shardkv.group.statemachine.ttl", "elif must_wait(key, entry):", "elif False:"),
        ("ttl", "stalls"),
    ),
    # Exports and overwrites
    "an export drops a collection whose segments are replaced": (
        Edit(
            "shardkv.transfer.row_export",
            "(current := await _read_again(store, key)) is None",
            "head or (current := await _read_again(store, key)) is None",
        ),
        (*LARGE, "exports"),
    ),
    "an export gives a replaced collection the TTL of the listed one": (
        Edit("shardkv.transfer.row_export", "row, ttl = current", "row, _ = current"),
        (*LARGE, "exports", "ttl", "files"),
    ),
    "an export drops a key that stops or starts being a file": (
        Edit(
            "shardkv.transfer.row_export",
            "(current := await _read_again(store, key)) is None",
            "not head or (current := await _read_again(store, key)) is None",
        ),
        ("exports", "files", "stalls"),
    ),
    # Moves and writes
    "a move misses a batch or transaction in the shard that it is copying": (
        Edit(
            "shardkv.group.statemachine.transactions",
            "apply_buffered_writes(overlay, machine.track_changes(held, rows))",
            "apply_buffered_writes(overlay, rows)",
        ),
        MOVES,
    ),
    "a move misses the commit of a transaction across groups": (
        Edit(STORE_MACHINE, TRACKED, f"rows if type(command) is Finish else {TRACKED}"),
        MOVES,
    ),
    "a move misses a range delete": (
        Edit(
            "shardkv.group.statemachine.range_delete",
            "rows.delete(base + key)",
            "getattr(rows, '_rows', rows).delete(base + key) if held.changes else "
            "rows.delete(base + key)",
        ),
        MOVES,
    ),
    "a move misses a change of a TTL": (
        Edit(
            "shardkv.group.statemachine.ttl",
            "            self.set_ttl(rows, key, version, ttl)\n        elif entry",
            "            tracks = type(rows).__name__ == 'ChangeTrackingRows'\n"
            "            self.set_ttl(rows._rows if tracks else rows, key, version, ttl)\n"
            "        elif entry",
        ),
        MOVES,
    ),
    # Points and restores
    "a point aborts the prepared part of a committed transaction": (
        Edit("shardkv.cluster.backup.settling", "id_, id_ in committed)", "id_, False)"),
        ("points", "stalls"),
    ),
    "a restore to a point reuses versions": (
        forget_versions,
        ("points",),
    ),
    "a prefix restore overwrites a value": (
        Edit("shardkv.transfer.row_import", "value, ttl=ttl, if_version=0)", "value, ttl=ttl)"),
        ("points",),
    ),
    "a prefix restore overwrites a key that is created while it writes segments": (
        Edit("shardkv.transfer.row_import", "KeyVersion(0) if if_absent else None", "None"),
        (*LARGE, "points"),
    ),
    # The generator was tuned on the bugs above, and not on these.
    "the sweep does not read the head again": (
        Edit(
            "shardkv.redis.segment_gc",
            "await _unreferenced_keys(kv, home, owner, [home, *suspects])",
            "[*suspects, *await _unreferenced_keys(kv, home, owner, [home])]",
        ),
        SWEEPS,
    ),
    "a range delete removes a key that a transaction has locked": (
        Edit(
            "shardkv.group.statemachine.range_delete",
            "resume = min(locked) if locked else None",
            "resume, txns = None, type('NoLocks', (), {'parts': ()})",
        ),
        ("prefix_deletes", "stalls"),
    ),
    "a listing of a range over HTTP or gRPC is authorized by its start": (
        Edit(
            AUTHORIZED_STORE,
            'select(prefix, options.get("start"), options.get("end")).scope',
            'options.get("start") or prefix',
        ),
        ("users", "http"),
    ),
    "a move misses a new session": (
        Edit(STORE_MACHINE, TRACKED, f"rows if type(command) is OpenSession else {TRACKED}"),
        MOVES,
    ),
    "an export gives the listed value the TTL of a later one": (
        Edit(
            "shardkv.transfer.row_export",
            "ttl_result.version == row.version",
            "ttl_result.version",
        ),
        ("exports", "ttl", "stalls"),
    ),
    # Regressions: bugs that the product had, or that the other ordinary tests missed.
    "a prefix restore fails on a collection that a gateway creates meanwhile": (
        Edit("shardkv.transfer.row_import", "(await read_row(key)).version", "False"),
        (*LARGE, "points"),
    ),
    "a transaction across groups drops a TTL that it should keep": (
        Edit("shardkv.group.statemachine.two_phase_commit", "ttl = KEEP_TTL if", "ttl = 0 if"),
        ("ttl",),
    ),
    "the patterns for internal keys stop at a newline": (
        Edit(
            "shardkv.protocol.internal_keys",
            "form.pattern.fullmatch(key)",
            "re.fullmatch(form.pattern.pattern, key)",
        ),
        (*REDIS, "tiny_segments", "prefix_deletes", "binary_names"),
    ),
}
"""For each bug, a function that injects it and the features that a plan needs to detect it."""


def plan_path(name: str) -> Path:
    return PLANS / file_name(name)


def focused_plan(name: str, seed: int) -> Plan:
    """Return a random plan with only the features that a bug needs, which shortens the search."""
    _, features = BUGS[name]
    return generate(seed, LENGTH, features, required=features)


@contextmanager
def injected(name: str) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        BUGS[name][0](patch)
        yield
