"""Names the rare situations that a campaign must reach.

A probe is hit by what happened in a run, not by what its plan intended: a write counts as made
during a move only if the move was really held when the write began.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from tests.robustness import checker
from tests.robustness.model import DENIED, Entry, Range, Store
from tests.robustness.redis_model import RESERVED
from tests.robustness.steps import BACKUP_OPS, Call, Outcome

SEGMENTED_ELEMENTS: Final = 25
"""With tiny segments, a collection of this size does not fit in its head."""
CHUNKED_LINES: Final = 50
_INTERFACES: Final = ("python", "http", "grpc")
_STALLED: Final = {
    "export": "an export",
    "import_": "an import",
    "restore_prefix": "a prefix restore",
    "write_file": "an upload",
    "read_file": "a download",
    "redis": "a Redis command",
    "txn": "a transaction",
    **dict.fromkeys(("delete_range", "delete_prefix"), "a range delete"),
    **dict.fromkeys(("scan", "scan_range", "scan_in_transaction"), "a listing"),
}
_WRITES: Final = {
    "redis": "a Redis command",
    "txn": "a transaction",
    "write_file": "an upload",
    "expire": "a TTL change",
    **dict.fromkeys(("delete_range", "delete_prefix"), "a range delete"),
}
_SHAPES: Final = ("a chunked file", "a segmented collection")
_LEVELS: Final = ("one", "quorum", "all")

REQUIRED: Final = frozenset(
    {
        *[f"{via}: a user may read but not delete the keys of a range" for via in _INTERFACES],
        *[f"{via}: a range starts in a writable prefix and leaves it" for via in _INTERFACES],
        *[f"{via}: a restricted user deletes the keys of a range" for via in _INTERFACES],
        *[f"{via}: a transaction writes a writable and a read-only key" for via in _INTERFACES],
        "a range delete is empty",
        "a range delete selects a key that resembles a segment",
        "a range delete spans the segments of a collection outside it",
        "a range delete spans the chunks of a file outside it",
        "a range delete spans the claim of a lock",
        "a range delete spans a sibling of a key outside it",
        *[f"{write} changes a key that is being copied" for write in _WRITES.values()],
        *[f"a write at {level} changes a key that is being copied" for level in _LEVELS],
        *[f"a {level} read of a key that is being copied" for level in ("spread", "stale")],
        "a write waits for a stalled move",
        *[f"a key changes while {call} is stalled" for call in _STALLED.values()],
        *[
            f"a segmented collection changes while {_STALLED[op]} is stalled"
            for op in ("export", "redis")
        ],
        *[
            f"a chunked file changes while {_STALLED[op]} is stalled"
            for op in ("export", "read_file")
        ],
        *[f"a collector aborts {_STALLED[op]}" for op in ("write_file", "read_file", "import_")],
        "a segmented collection changes while the sweep is stalled",
        "a chunked file changes while the file collector is stalled",
        "an overdue key is written while expiry is stalled",
        *[f"a point is made while {each} is stalled" for each in ("a move", "a transaction")],
        *[f"a prefix restore brings back {each}" for each in _SHAPES],
    }
)


class Context(NamedTuple):
    """The circumstances of a call.

    Attributes:
        before: One of the possible states before the call.
        has_segments: Whether the run uses tiny segments.
        stalled: The call that is stalled meanwhile, if any.
        held: The jobs that were stalled when the call began.
        still_held: Those of them that were still stalled when it returned.
        moving: The key whose shard a stalled move is copying.
    """

    before: Store
    has_segments: bool
    stalled: Call | None
    held: set[str]
    still_held: set[str]
    moving: str | None


def collected(call: Call) -> str:
    return f"a collector aborts {_STALLED[call.op]}"


def hit(outcome: Outcome, context: Context) -> Iterator[str]:
    """Yield the probes that a call hits."""
    call = outcome.call
    if call.op in ("delete_range", "delete_prefix") and not call.args[-1]:
        yield from _range_delete(outcome, context)
    if call.op == "txn" and outcome.result == DENIED:
        user, keys = context.before.users[call.user], [write[1] for write in call.args[1]]
        if all(map(user.covers, keys)) and any(user.covers(key, write=True) for key in keys):
            yield f"{call.via}: a transaction writes a writable and a read-only key"
    if call.op == "restore_prefix":
        after = checker.apply(context.before, outcome)[0].entries
        for key in after.keys() - context.before.entries.keys():
            yield f"a prefix restore brings back {_shape(after[key], context) or 'a value'}"
    if context.held:
        yield from _during_stall(outcome, context)


def _range_delete(outcome: Outcome, context: Context) -> Iterator[str]:
    call, store = outcome.call, context.before
    keys = Range(*call.args[:2]) if call.op == "delete_range" else Range.of_prefix(call.args[0])
    user, selected = store.users[call.user], list(filter(keys.holds, store.entries))
    if keys.is_empty:
        yield "a range delete is empty"
    elif outcome.result == DENIED:
        if selected and user.covers(keys.prefix, is_prefix=True):
            yield f"{call.via}: a user may read but not delete the keys of a range"
        if selected and user.covers(keys.start, write=True):
            yield f"{call.via}: a range starts in a writable prefix and leaves it"
    else:
        if selected and "" not in user.writes:
            yield f"{call.via}: a restricted user deletes the keys of a range"
        if any(map(RESERVED.fullmatch, selected)):
            yield "a range delete selects a key that resembles a segment"
        if any(keys.holds(f"{{{name}}}/lock/0") for name in store.locks if "{" not in name):
            yield "a range delete spans the claim of a lock"
        if any(keys.holds(f"{{{k}}}/copy/0") and not keys.holds(k) for k, _ in store.siblings):
            yield "a range delete spans a sibling of a key outside it"
        for key in store.entries.keys() - selected:
            shape = _shape(store.entries[key], context)
            if shape == "a segmented collection" and keys.holds(f"{{{key}}}/list/0"):
                yield "a range delete spans the segments of a collection outside it"
            if shape == "a chunked file" and keys.holds("\xff\xffshardkv\xff0"):
                yield "a range delete spans the chunks of a file outside it"


def _during_stall(outcome: Outcome, context: Context) -> Iterator[str]:
    call, before = outcome.call, context.before.entries
    if call.op == "get" and call.args[0] == context.moving and "move_shard" in context.still_held:
        yield f"a {call.args[-1]} read of a key that is being copied"
    if call.op == "point":
        if "move_shard" in context.still_held:
            yield "a point is made while a move is stalled"
        if context.stalled is not None and context.stalled.op == "txn":
            yield "a point is made while a transaction is stalled"
    if call.op.startswith(("export", "import_", "end_", *BACKUP_OPS)):
        return
    after = checker.apply(context.before, outcome)[0].entries
    changed = [key for key in {*before, *after} if before.get(key) != after.get(key)]
    shapes = {_shape(before[key], context) for key in changed if key in before} - {""}
    if context.moving in changed and "move_shard" in context.still_held:
        write = f"a write at {call.args[1]}" if call.op == "at_level" else _WRITES.get(call.op)
        yield f"{write or 'a write'} changes a key that is being copied"
    elif context.moving in changed and "move_shard" in context.held:
        yield "a write waits for a stalled move"
    if context.stalled is not None and changed:
        for shape in ("a key", *shapes):
            yield f"{shape} changes while {_STALLED[context.stalled.op]} is stalled"
    for job, name in (("sweep", "the sweep"), ("collect_files", "the file collector")):
        if job in context.still_held:
            yield from (f"{shape} changes while {name} is stalled" for shape in shapes)
    deadlines = [before[key].deadline for key in changed if key in before and key in after]
    if "expire_keys" in context.still_held and any(d and d[0] < outcome.began for d in deadlines):
        yield "an overdue key is written while expiry is stalled"


def _shape(entry: Entry, context: Context) -> str:
    if entry.kind == "file":
        return "a chunked file" * (int(str(entry.value).partition("*")[2]) >= CHUNKED_LINES)
    is_large = entry.kind != "string" and len(entry.value) >= SEGMENTED_ELEMENTS  # type: ignore[arg-type]
    return "a segmented collection" * (is_large and context.has_segments)
