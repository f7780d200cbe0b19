"""The reference model of the Python, HTTP and gRPC APIs. See `model.py`."""

from collections.abc import Hashable, Sequence
from math import inf
from typing import Any, Final

from tests.robustness.model import (
    DELETION,
    DENIED,
    ENCODED,
    FILE,
    KEEP,
    MISMATCH,
    ROUNDING_SECONDS,
    Between,
    Entry,
    Error,
    Export,
    Range,
    Store,
)

_RESERVED_PREFIX: Final = "\xff\xffshardkv\xff"
_NOT_A_VALUE: Final = (Error("is-a-file"), Error("is-a-redis-collection"))

# Values


def get(store: Store, key: str, consistency: str = "linearizable") -> Hashable:
    if (entry := store.get(key)) is None:
        return None
    if entry.kind != "string":
        raise Error("is-a-file" if entry.kind == "file" else "is-a-redis-collection")
    return entry.value


def get_with_ttl(store: Store, key: str) -> list[Any]:
    value, deadline = get(store, key), store.deadline(key, KEEP)
    return [value, deadline and Between(*store.remaining(deadline).shifted(0, ROUNDING_SECONDS))]


def put(store: Store, key: str, value: str, ttl: Any, if_version: int | None) -> None:
    store.authorize(key, write=True)
    store.check_version(key, if_version)
    store.put(key, "string", value, ttl)


def append(store: Store, key: str, value: str, ttl: Any) -> None:
    store.authorize(key, write=True)
    if key in store.entries and store.entries[key].kind != "string":
        raise Error("value-too-long")
    store.put(key, "string", f"{get(store, key) or ''}{value}", ttl or KEEP)


def modify(store: Store, key: str, value: str) -> None:
    """Append in a read-modify-write transaction."""
    get(store, key)
    append(store, key, value, KEEP)


def add(store: Store, key: str, number: int, ttl: Any) -> int:
    store.authorize(key, write=True)
    entry = store.get(key) or Entry("string", "0")
    if entry.kind != "string" or not str(entry.value).isdigit():
        raise Error("not-a-number")
    total = int(str(entry.value)) + number
    store.put(key, "string", str(total), ttl or KEEP)
    return total


def delete(store: Store, key: str, if_version: int | None) -> None:
    store.authorize(key, write=True)
    store.check_version(key, if_version)
    store.delete(key)


def pop(store: Store, key: str) -> Hashable:
    if (value := get(store, key)) is not None:
        store.delete(key)
    return value


def setdefault(store: Store, key: str, value: str, ttl: Any) -> Hashable:
    if get(store, key) is None:
        store.put(key, "string", value, ttl)
    return get(store, key)


def txn(store: Store, checks: Sequence[Any], writes: Sequence[Any]) -> None:
    """Run checks, and then writes that are each an operation's name and its arguments.

    If several of them fail, the product may report any one.
    """
    errors = []
    for name, *args in [*[("_check", *check) for check in checks], *writes]:
        try:
            globals()[name](store, *args)
        except Error as error:
            errors.append(error)
    if errors:
        raise store.observed if store.observed in errors else errors[0]


def _check(store: Store, kind: str, key: str, wanted: Any) -> None:
    entry = store.get(key)
    if kind == "version":
        store.check_version(key, wanted)
    elif kind == "value" and (entry or ())[:2] != ("string", wanted):
        raise MISMATCH
    elif kind == "at_least":
        text = "0" if entry is None else str(entry.value) if entry.kind == "string" else ""
        if not text.isdigit() or int(text) < wanted:
            raise MISMATCH


def batch(store: Store, writes: Sequence[Any]) -> None:
    txn(store, (), writes)


def once(store: Store, key: str, name: str, op: str, *args: Any) -> Hashable:
    """Write with an idempotency key. A retry gets the first result, even if that was an error."""
    store.authorize(key, write=True)
    if (name, key) not in store.pending:
        store.pending[name, key] = None
        try:
            globals()[op](store, key, *args)
        except Error as error:
            store.pending[name, key] = error.with_traceback(None)
    return store.pending[name, key]


def at_level(store: Store, key: str, consistency: str, op: str, *args: Any) -> None:
    """Write with a consistency level. While there is a quorum, it changes only the latency."""
    globals()[op](store, key, *args)


def expire(store: Store, key: str, ttl: float | None) -> bool:
    """Set the TTL, or remove it if `ttl` is None. The version does not change."""
    store.authorize(key, write=key in store.entries or store.observed == DENIED)
    if (entry := store.get(key)) is not None:
        store.entries[key] = entry._replace(deadline=store.deadline(key, ttl), duration=ttl)
        if store.watched.get(key) == "no":  # `EXEC` misses a change that is concurrent with it.
            store.watched[key] = "maybe"
    return entry is not None


def renew(store: Store, key: str, version: int) -> bool:
    if version == 0:
        raise Error("bad-request")
    store.authorize(key, write=True)
    if store.deadline(key, KEEP) is None:
        return False
    is_current = store.is_unchanged(key, version, is_claimed=store.observed is True)
    return is_current and expire(store, key, store.entries[key].duration)


def _remember_version(store: Store, purpose: str, key: str) -> Any:
    """Return the version that the product reported, if it is possible, and keep it for later."""
    store.pending[purpose, key] = version = store.observed
    return version if isinstance(version, int) and store.accepts_version(key, version) else None


def lease(store: Store, key: str, value: str, ttl: float) -> Any:
    """Write a key through a new lease, and return its version."""
    store.put(key, "string", value, ttl)
    return _remember_version(store, "lease", key)


def end_lease(store: Store, key: str) -> bool:
    """Delete the key unless somebody else has written it, and return whether it still exists."""
    version: Any = store.pending.pop(("lease", key))
    if store.is_unchanged(key, version, is_claimed=store.observed is False):
        store.delete(key)
    return key in store.entries


# Many keys


def list_keys(store: Store, prefix: str) -> list[str]:
    return store.keys(prefix)


def scan(store: Store, prefix: str, *options: Any) -> list[tuple[str, Hashable]]:
    """List keys with their values. The options change only how the product finds them."""
    return scan_range(store, *Range.of_prefix(prefix))


def scan_range(store: Store, start: str, end: str | None, *options: Any) -> list[Any]:
    entries = {key: store.entries[key] for key in store.select(Range(start, end))}
    return [
        (key, {"string": entry.value, "file": FILE}.get(entry.kind, ENCODED))
        for key, entry in entries.items()
    ]


def scan_in_transaction(store: Store, start: str, end: str | None, reverse: bool) -> list[Any]:
    if Range(start, end).prefix.startswith(_RESERVED_PREFIX):
        raise Error("bad-request")
    return scan_range(store, start, end)


def put_if_empty(store: Store, key: str, value: str) -> None:
    """Write a key if no key starts with its name."""
    store.authorize(key, write=True)
    if store.select(Range.of_prefix(key)):
        raise MISMATCH
    store.put(key, "string", value)


watch_prefix = scan
"""Return what a watch has reported since it began, once that stops changing."""


def snapshot(store: Store, *keys: str) -> list[Hashable]:
    if store.observed in _NOT_A_VALUE:  # If another key is forbidden, either error may win.
        keys = tuple(sorted(keys, key=lambda key: not store.may_read(key)))
    else:
        store.authorize(*keys)
    return [get(store, key) for key in keys]


get_many = snapshot
get_cached = get


def put_many(store: Store, value: str, ttl: Any, *keys: str) -> None:
    for key in keys:
        store.put(key, "string", value, ttl)


def delete_range(store: Store, start: str, end: str | None, dry_run: bool) -> int | Between:
    """Delete or count the keys in a range. Siblings count as keys, and internal rows do not."""
    selected = Range(start, end)
    keys = store.select(selected, write=not dry_run)
    siblings = {each for each in store.siblings if selected.holds(f"{{{each[0]}}}/copy/")}
    if not dry_run:
        if selected.prefix in ("", "{"):
            siblings = {each for each in siblings if selected.holds(each[0])}
        store.siblings -= siblings
        for key in keys:
            store.drop(key)
    # The model merges equal siblings, and a count shows the segments that it explicitly asks for.
    is_exact = not siblings and not (dry_run and "}/list/" in selected.prefix)
    return len(keys) if is_exact else Between(len(keys), inf)


def delete_many(store: Store, *keys: str) -> list[bool]:
    store.authorize(*keys, write=True)
    return [store.delete(key) for key in keys]


def delete_prefix(store: Store, prefix: str, dry_run: bool) -> int | Between:
    return delete_range(store, *Range.of_prefix(prefix), dry_run)


def misplace_option(store: Store, request: str, key: str, place: str) -> None:
    """Send an HTTP write with a safety option in the wrong place."""
    raise Error("bad-request")


def export(store: Store, prefix: str, format: str, keep_ttl: bool) -> list[str]:
    """Return the keys in the file."""
    entries = {key: store.entries[key] for key in store.keys(prefix)}
    written = store.observed if isinstance(store.observed, list) else ()
    entries = {
        key: e
        for key, e in entries.items()
        # A key whose TTL has elapsed is skipped, even if the store has not removed it yet.
        if e.deadline is None
        or (keep_ttl and (e.deadline.earliest > store.ended or key in written))
    }
    values = [store.entries[key] for key in store.keys(prefix)]
    values = [e for e in values if keep_ttl or not e.deadline]
    if format != "native" and store.observed == Error("bad-request"):
        is_text = all(map(str.isascii, [*store.keys(prefix), *dict(store.siblings)]))
        is_text = is_text and all(_is_text(e) and not e.deadline for e in values)
        if any(e.kind == "file" for e in values) or (format == "json" and not is_text):
            raise store.observed
    if format != "native" and any(e.kind == "file" for e in entries.values()):
        raise Error("bad-request")
    store.exported = Export(
        tuple(
            (key, Entry(e.kind, e.value, e.deadline and store.remaining(e.deadline)))
            for key, e in entries.items()
        ),
        frozenset(each for each in store.siblings if each[0].startswith(prefix)),
    )
    return list(entries)


def _is_text(entry: Entry) -> bool:
    return entry.kind == "string" and str(entry.value).isascii()


def import_(store: Store, prefix: str) -> None:
    """Import the file of the last successful export."""
    assert store.exported is not None
    for key, (kind, value, left, *_) in store.exported.entries:
        deadline = left and left.shifted(store.began, store.ended + ROUNDING_SECONDS)
        store.put(prefix + key, kind, value, deadline)
    store.siblings |= {(prefix + key, value) for key, value in store.exported.siblings}


# Files


def write_file(store: Store, key: str, content: str, if_version: int | None) -> None:
    store.authorize(key, write=store.observed != MISMATCH)  # It may look at the key first.
    store.check_version(key, if_version)
    store.put(key, "file", content)


def begin_upload(store: Store, key: str, content: str, if_version: int | None) -> None:
    """Send a file's bytes. Nothing is visible until the upload ends."""
    if if_version == 0:
        store.check_version(key, 0)
    store.pending["upload", key] = content, if_version


def end_upload(store: Store, key: str, commit: bool) -> Error | None:
    arguments: Any = store.pending.pop(("upload", key))
    try:
        return write_file(store, key, *arguments) if commit else None
    except Error as error:
        return error.with_traceback(None)


def list_files(store: Store, prefix: str) -> list[str]:
    return [key for key in store.keys(prefix) if store.entries[key].kind == "file"]


def read_file(store: Store, key: str, split_at: int = 0) -> Hashable:
    """Read a file, as two ranges if `split_at` is set."""
    if (entry := store.get(key)) is None:
        raise Error("key-not-found")
    if entry.kind != "file":
        raise Error("not-a-file")
    return entry.value


def delete_file(store: Store, key: str) -> None:
    store.authorize(key, write=store.observed == DENIED)  # It may look at the key first.
    read_file(store, key)
    store.delete(key)


# Locks


def acquire(store: Store, name: str, owner: str) -> bool:
    """Take a free lock. A restored claim blocks even a client with the same owner's name."""
    is_free = name not in store.locks
    store.locks.setdefault(name, owner)
    return is_free


def release(store: Store, name: str, owner: str) -> None:
    if store.locks.get(name) == owner:
        del store.locks[name]


def revoke(store: Store, name: str, owner: str) -> None:
    """Delete the owner's claim, which takes the lock away without telling the owner."""
    release(store, name, owner)


def holder(store: Store, name: str) -> str | None:
    return store.locks.get(name)


def fenced(store: Store, name: str, owner: str, op: str, *args: Any) -> Any:
    """Make a write through a lock. The write may have an error of its own besides a lost lock."""
    try:
        result = globals()[op](store, *args)
    except Error as error:
        if store.locks.get(name) == owner or error == store.observed:
            raise
    if store.locks.get(name) != owner:
        raise Error("lock-lost")
    return result


# Siblings


def hinted_put(store: Store, key: str, value: str | None, rival: str | None) -> None:
    """Write or delete on a node without a quorum, while another node's client writes `rival`."""
    if rival is not None:
        store.put(key, "string", rival)
        store.siblings |= {(key, DELETION if value is None else value)}
    elif value is None:
        store.delete(key)
    else:
        store.put(key, "string", value)


def write_at_one(store: Store, key: str, op: str, *args: Any) -> None:
    """Make a conditional write with `consistency="one"`. It is rejected, or the condition holds."""
    if store.observed == Error("bad-request"):
        raise store.observed
    globals()[op](store, key, *args)


def siblings(store: Store, key: str) -> Sequence[str]:
    store.authorize(key)
    if store.observed == Error("is-a-file"):  # Over HTTP and gRPC, this also reads the key.
        get(store, key)
    return sorted(value for name, value in store.siblings if name == key)


def merge(store: Store, key: str, value: str | None) -> None:
    """Delete a key's siblings, and write the key unless `value` is None."""
    found = siblings(store, key)
    if value is not None or store.observed == DENIED:
        store.authorize(key, write=True)
    elif found and not store.may_write(key):  # The Python client then writes only the siblings.
        store.authorize(f"{{{key}}}/copy/", write=True)
    if value is not None:
        store.put(key, "string", value, KEEP)
    store.siblings = frozenset(each for each in store.siblings if each[0] != key)


def begin_merge(store: Store, key: str) -> Any:
    """Read a key and its siblings, and return its version."""
    get(store, key)
    store.pending["siblings", key] = tuple(siblings(store, key))
    return _remember_version(store, "merge", key)


def end_merge(store: Store, key: str, value: str) -> Error | None:
    """Merge, unless the key or its siblings have changed since `begin_merge`."""
    version: Any = store.pending.pop(("merge", key))
    try:
        if store.pending.pop(("siblings", key)) != tuple(siblings(store, key)):
            raise MISMATCH
        store.check_version(key, version)
    except Error as error:
        return error.with_traceback(None)
    return merge(store, key, value)
