"""Checker for the rows of indexes, after each command in the canonical order.

- S14: A shard's entries and reverse rows are a function of its records. Only those beyond the
  cursor of an unfinished build may be missing.
- S15: A dropped index has no row in a shard once its cleanup has finished there.
- S16: From feature level 9 on, no command writes a misfit. An index with definitions has none once
  it is built.
- X11: No two records of the map have the same value in a ready unique index.
- X12: The guards of a ready unique index hold the fingerprint of every value in the map.

It does nothing until the first index is created.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from hashlib import blake2b
from typing import Final

from raft.ports import Reader
from shardkv.common.routing import hash_tag
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES, after_prefix, decode_row
from shardkv.protocol.indexes import CATALOG, INDEX_ROWS, LOSS_REPORT
from simulator.commit_checker import State
from simulator.index_model import UNBUILT_STATES, IndexCopy, IndexModel, indexes_in
from simulator.observer import Observer

ROWS_PER_COMMAND: Final = 100
"""A shard with more rows is not scanned after every command, which would take quadratic time."""
LARGE_VALUE_BYTES: Final = 2048 - ROW_OVERHEAD_BYTES
"""A record with a longer value has reverse rows."""
FULL_GUARD_BYTES: Final = 512
MISFITS_LEVEL: Final = 9

Rows = dict[bytes, tuple[bytes, int]]
"""The value and the version of each key."""


class IndexChecker:
    """Checks the stored rows of each shard, and the unique values in the map.

    Args:
        keys: Every key that the map knows.

    Attributes:
        on_change: Called with the keys whose state in the map a command has changed.
    """

    def __init__(
        self,
        observer: Observer,
        model: IndexModel,
        keys: Collection[bytes],
        state_of: Callable[[bytes], State],
        shard_of: Callable[[bytes], int],
        nshards: int,
    ) -> None:
        self._observer, self._model, self._keys = observer, model, keys
        self._state_of, self._shard_of, self._nshards = state_of, shard_of, nshards
        self.on_change: Callable[[Collection[bytes]], None] | None = None
        self._changed: dict[bytes, None] = {}
        self._unscanned_rows: Counter[int] = Counter()
        self._holders: dict[IndexCopy, dict[bytes, bytes]] = {}
        """For each ready unique index, the record that last had each value."""

    @property
    def is_active(self) -> bool:
        return bool(self._model.catalog_keys) or self.on_change is not None

    def on_state(self, key: bytes) -> None:
        """Note that a key has a new state in the map."""
        if key.startswith(CATALOG):
            self._model.catalog_keys.setdefault(self._shard_of(key), {})[key] = None
        if self.is_active:
            self._changed[key] = None

    def before_command(self, bases: Mapping[int, bytes], rows: Reader) -> None:
        """Read the catalogs of a command's shards, given the prefixes of their data rows."""
        for shard, base in bases.items():
            self._model.stored[shard] = _indexes_of(_scan(rows, base, CATALOG))

    def check_written(self, keys: Iterable[bytes], level: int) -> None:
        """Check S16 for the keys that a command names as its writes, before `after_command`."""
        for key in keys:
            if level >= MISFITS_LEVEL and key in self._changed:
                for index in self._model.stored.get(self._shard_of(key), ()):
                    self._check_fit(index, key, self._state_of(key)[0])

    def _check_fit(self, index: IndexCopy, key: bytes, value: bytes | None) -> None:
        if index.is_misfit(key, value):
            self._observer.fail("S16", f"{index} cannot hold {key!r}: {value!r:.200}")

    def after_command(self, bases: Mapping[int, bytes], rows: Reader, *, is_lossless: bool) -> None:
        """Check a command's shards, and the map.

        Args:
            is_lossless: Whether no group has lost data. Guards may be lost too.
        """
        changed, self._changed = self._changed, {}
        if changed and self.on_change is not None:
            self.on_change(changed)
        if is_lossless:
            self._check_map(changed)
        for shard, base in bases.items():
            self._unscanned_rows[shard] -= ROWS_PER_COMMAND
            if self._unscanned_rows[shard] <= 0:
                self._unscanned_rows[shard] = self._check_shard(shard, base, rows)

    # The rows of one shard

    def _check_shard(self, shard: int, base: bytes, rows: Reader) -> int:
        """Check S14 to S16, and return the number of rows read."""
        stored = _scan(rows, base, INDEX_ROWS)
        count = len(stored)
        for index in _indexes_of(stored):
            records = _scan(rows, base, index.prefix)
            count += len(records)
            own = {kind: _take(stored, index.head(kind)) for kind in (b"e", b"g", b"p", b"r")}
            if wrong := _find_wrong_row(index, records, own):
                self._observer.fail("S14", f"shard {shard}, {index}: {wrong}")
            if index.definitions and index.state in ("enforced", "ready"):
                for key, (value, _) in records.items():
                    self._check_fit(index, key, value)
        for key in _take(stored, INDEX_ROWS + b"p"):
            self._observer.probe("index cleanup unfinished")
            name = key[len(INDEX_ROWS) + 1 : key.rindex(b"{")]
            for kind in (b"e", b"g", b"r"):
                _take(stored, INDEX_ROWS + kind + name)
        _take(stored, CATALOG)
        _take(stored, LOSS_REPORT)
        if stored:
            self._observer.fail("S15", f"shard {shard} has {min(stored)!r}, but not its index")
        return count

    # Unique values in the map

    def _check_map(self, changed: Collection[bytes]) -> None:
        known = self._holders
        if any(key.startswith(CATALOG) for key in changed):
            self._holders = {index: known.get(index, {}) for index in self._ready_unique()}
        for index, holders in self._holders.items():
            keys = changed if index in known else [*self._keys]
            for key in keys:
                if key.startswith(index.prefix):
                    self._check_record(index, holders, key)

    def _ready_unique(self) -> list[IndexCopy]:
        """Return the unique indexes that are ready in all of their shards."""
        copies = Counter(
            index._replace(tag=b"")
            for shard in self._model.catalog_keys
            for index in self._model.committed(shard)
            if index.is_unique and index.state == "ready"
        )
        return [
            index
            for index, count in copies.items()
            if count == self._nshards or hash_tag(index.prefix) != index.prefix
        ]

    def _check_record(self, index: IndexCopy, holders: dict[bytes, bytes], key: bytes) -> None:
        value = self._state_of(key)[0]
        if not (unique := index.unique_value(key, value)):
            return
        self._observer.probe("unique value checked")
        other, holders[unique] = holders.get(unique, key), key
        if other != key and index.unique_value(other, self._state_of(other)[0]) == unique:
            self._observer.fail("X11", f"{key!r} and {other!r} have the same value in {index}")
        digest = blake2b(unique, digest_size=4).digest()
        guard = self._state_of(index.head(b"g") + digest[:2].hex().encode())[0] or b""
        fingerprints = [guard[at : at + 2] for at in range(0, len(guard), 2)]
        if len(guard) < FULL_GUARD_BYTES and digest[2:] not in fingerprints:
            self._observer.fail("X12", f"no guard of {index} covers {key!r}: {value!r:.200}")


def _find_wrong_row(index: IndexCopy, records: Rows, own: Mapping[bytes, Rows]) -> str:
    """Describe how an index's rows, given by their kind, differ from its records, or return ""."""
    cursor = next((value for value, _ in own[b"p"].values()), None)
    if cursor is not None and index.state not in UNBUILT_STATES:
        return f"its build has only reached {cursor!r}"
    found, expected = own[b"e"] | own[b"r"], Rows()
    for key, (value, version) in records.items():
        entries = index.entries(key, value)
        if entries and (cursor is None or key < cursor or entries[0] in found):
            expected |= dict.fromkeys(entries, (key, version))
            if len(value) > LARGE_VALUE_BYTES:
                rests = [entry.removeprefix(index.head(b"e")) for entry in entries[1:]]
                expected[index.reverse_key(key)] = b"".join([entries[0], *rests]), version
    for key in sorted(found.keys() | expected.keys()) if found != expected else ():
        if found.get(key) != expected.get(key):
            return f"{key!r} is {found.get(key)}, but the records imply {expected.get(key)}"
    return ""


def _scan(rows: Reader, base: bytes, prefix: bytes) -> Rows:
    found = Rows()
    for row_key, row in rows.range(base + prefix, after_prefix(base + prefix)):
        value, version = decode_row(row_key, row)
        found[row_key[len(base) :]] = value or b"", version
    return found


def _take(rows: Rows, prefix: bytes) -> Rows:
    """Remove the rows with a prefix, and return them."""
    keys = [key for key in rows if key.startswith(prefix)]
    return {key: rows.pop(key) for key in keys}


def _indexes_of(rows: Rows) -> list[IndexCopy]:
    catalogs = [(key, value) for key, (value, _) in rows.items() if key.startswith(CATALOG)]
    return [index for key, value in catalogs for index in indexes_in(key, value)]
