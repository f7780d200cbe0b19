"""Transaction commands: `shardkv txn`, `add`, `snapshot` and `batch`.

A batch cannot be atomic if it exceeds the size limits, or if it spans shards while a node runs a
version without transactions. In those cases, the writes are sent as one batch per shard, and the
output says so.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from shardkv.cli.failures import Exit, Failure, report_for
from shardkv.cli.keys import ttl_option, value_bytes
from shardkv.cli.options import (
    escaped_option,
    key_bytes,
    row_fields,
    row_line,
    single_option,
    write_options,
)
from shardkv.cli.ranges import explain_empty, optional_key, range_options
from shardkv.cli.request import (
    BoundedInt,
    Request,
    cluster_options,
    print_json,
    print_result,
    run_on_store,
    run_write,
)
from shardkv.errors import (
    BatchCount,
    BatchTooLong,
    CheckFailed,
    InvalidArgument,
    NotOneShard,
    OutcomeUnknown,
    SessionExpired,
    ShardKVError,
)
from shardkv.limits import INTEGER_MAX
from shardkv.transactions import Add, AtLeast, Range, TxnCheck, TxnResult, TxnWrite, Value, Version
from shardkv.types import Append, BatchOperation, Delete, Put
from shardkv.util.error_codes import error_code
from shardkv.util.text import quoted, text_fields

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk
    from shardkv.types import Keep


class Number(BoundedInt):
    """A signed integer with a magnitude of up to 63 bits."""

    def __init__(self) -> None:
        super().__init__(0, INTEGER_MAX)

    def parse(self, text: str) -> int:
        size = super().parse(text.removeprefix("-"))
        return -size if text.startswith("-") else size


def _repeatable(name: str, types: tuple[Any, ...], metavar: str, help_: str) -> Callable[..., Any]:
    """Declare a repeatable option that takes one value for each type in `types`."""
    kind = types[0] if len(types) == 1 else types
    return click.option(
        f"--{name}", name.replace("-", "_"), nargs=len(types), multiple=True, metavar=metavar,
        type=kind, help=help_,
    )  # fmt: skip


_WORD: Final = click.UNPROCESSED


@click.command(
    epilog="""\b
Examples:
  shardkv txn --if-version a 3 --put a 90 --add stock -1
  shardkv txn --if-at-least stock 1 --add stock -1 --put order/7 Ada
  shardkv txn --if-empty job/ --put finished yes
  shardkv txn --if-there leader            # only checks
"""
)
@_repeatable(
    "if-version", (_WORD, BoundedInt(0, INTEGER_MAX)), "KEY N", "Require KEY to be at version N."
)
@_repeatable("if-value", (_WORD, _WORD), "KEY VALUE", "Require KEY to have this value.")
@_repeatable(
    "if-at-least", (_WORD, Number()), "KEY N", "Require KEY to be an integer of at least N."
)
@_repeatable("if-absent", (_WORD,), "KEY", "Require that KEY does not exist.")
@_repeatable("if-there", (_WORD,), "KEY", "Require that KEY exists.")
@_repeatable("if-empty", (_WORD,), "PREFIX", "Require that no key starts with PREFIX.")
@_repeatable("put", (_WORD, _WORD), "KEY VALUE", "Set KEY to VALUE.")
@_repeatable("append", (_WORD, _WORD), "KEY VALUE", "Append VALUE to the value of KEY.")
@_repeatable("add", (_WORD, Number()), "KEY N", "Add N to the integer value of KEY.")
@_repeatable("delete", (_WORD,), "KEY", "Delete KEY.")
@write_options
@cluster_options
def txn(request: Request, consistency: str | None, **given: Any) -> None:
    """Atomically apply all writes if all checks (--if-...) pass. The keys can be in any shards.

    Writes are applied in the order put, append, add, delete. Every option can be repeated. A
    transaction is limited to 32,768 checks and writes and 16 MiB of keys and values. One value can
    be `-`, which reads it from standard input.

    Exits with status 1 if a check fails, and 3 if the outcome is unknown.
    """
    checks: list[TxnCheck] = [
        *[Version(key_bytes(key), version) for key, version in given["if_version"]],
        *[Value(key_bytes(key), value_bytes(value)) for key, value in given["if_value"]],
        *[AtLeast(key_bytes(key), number) for key, number in given["if_at_least"]],
        *[Version(key_bytes(key), 0) for key in given["if_absent"]],
        *[Version(key_bytes(key)) for key in given["if_there"]],
        *[Range(key_bytes(prefix)) for prefix in given["if_empty"]],
    ]
    changes: list[TxnWrite] = [
        *[Put(key_bytes(key), value_bytes(value)) for key, value in given["put"]],
        *[Append(key_bytes(key), value_bytes(value)) for key, value in given["append"]],
        *[Add(key_bytes(key), number) for key, number in given["add"]],
        *[Delete(key_bytes(key)) for key in given["delete"]],
    ]
    if not checks and not changes:
        raise click.UsageError("nothing to do: specify --put, --append, --add, --delete or a check")
    if [value for _, value in (*given["if_value"], *given["put"], *given["append"])].count("-") > 1:
        raise click.UsageError("only one value can be read from standard input")
    done = _run_transaction(request, consistency, checks, changes)
    results = list(zip(changes, done.versions, done.numbers, strict=True))
    rows = [_write_fields(*result) for result in results]
    lines = [_format_write(*result) for result in results]
    text = "".join(f"{line}\n" for line in (lines or ["all checks passed"]))
    print_result(request, {"done": True, "operations": rows}, text)


def _run_transaction(
    request: Request,
    consistency: str | None,
    checks: Sequence[TxnCheck],
    changes: Sequence[TxnWrite],
) -> TxnResult:
    async def commit(store: "Clerk") -> TxnResult:
        try:
            return await store.txn(checks, changes)
        except ShardKVError as error:
            raise _with_key_in_error(error, checks, changes) from error

    keys = [each if isinstance(each, Range) else each.key for each in (*checks, *changes)]
    return run_write(request, consistency, keys, commit)


def _with_key_in_error(
    error: ShardKVError, checks: Sequence[TxnCheck], changes: Sequence[TxnWrite]
) -> Exception:
    """Add the affected key to an error's message."""
    if isinstance(error, CheckFailed):
        message = f"nothing was written: {_describe_failure(checks[error.check], error.version)}"
    elif error.operation is not None:
        message = f"{quoted(changes[error.operation].key)}: {Exception.__str__(error)}"
    else:
        return error
    report = report_for(error)
    return Failure(report.status, message, report.code, report.hint)


def _describe_failure(check: TxnCheck, version: int) -> str:
    if isinstance(check, Range):
        return f"the check on {quoted(check.prefix)} failed; a key starts with that prefix"
    at = f"at version {version}" if version else "absent"
    return f"the check on {quoted(check.key)} failed; the key is {at}"


@click.command(
    context_settings={"ignore_unknown_options": True},  # `-5` is a number
    epilog="""\b
Examples:
  shardkv add visits
  shardkv add stock -5
""",
)
@click.argument("key", type=click.UNPROCESSED)
@click.argument("number", metavar="[N]", type=Number(), default=1)
@ttl_option
@escaped_option
@write_options
@cluster_options
def add(
    request: Request,
    key: str,
    number: int,
    ttl: "float | Keep | None",
    escaped: bool,
    consistency: str | None,
) -> None:
    """Add N (default 1) to the decimal integer stored in KEY, and print the result.

    A missing key is treated as 0.
    """
    name = key_bytes(key, escaped=escaped)
    done = _run_transaction(request, consistency, [], [Add(name, number, ttl=ttl)])
    (total,), (version,) = done.numbers, done.versions
    print_result(request, {"number": total, "version": version}, f"{total}\n")


@click.command(
    epilog="""\b
Examples:
  shardkv snapshot account/1 account/2
  shardkv snapshot account/1 account/2 --json | jq -r .value
  shardkv snapshot --prefix account/
"""
)
@click.argument("keys", metavar="[KEY]...", nargs=-1, type=click.UNPROCESSED)
@single_option(
    "--prefix", type=click.UNPROCESSED, metavar="PREFIX", help="Read the keys with this prefix."
)
@range_options
@escaped_option
@cluster_options
def snapshot(
    request: Request,
    keys: tuple[str, ...],
    prefix: str | None,
    start: str | None,
    end: str | None,
    escaped: bool,
) -> None:
    """Print a consistent snapshot of some keys, or of a range, with their values.

    Name up to 512 keys, or select a range of up to 10,000 with --prefix, --start and --end.

    Prints one key per line, followed by a tab and the value if the key exists. Unprintable
    characters are escaped. --json prints one object per line and preserves every byte.
    """
    begin, low, high = [optional_key(each, escaped) for each in (prefix, start, end)]
    if bool(keys) == ((begin, low, high) != (None, None, None)):
        raise click.UsageError("specify either keys, or a range with --prefix, --start or --end")
    if keys:
        names = [key_bytes(key, escaped=escaped) for key in keys]
        rows = run_on_store(request, lambda kv: kv.snapshot(names))
    else:
        rows = run_on_store(request, lambda kv: kv.snapshot(prefix=begin, start=low, end=high))
    if not rows:
        explain_empty("snapshot", prefix or "", low, high)
    for key, row in rows.items():
        if request.as_json:
            print_json(row_fields(key, row.version, row.value))
        else:
            sys.stdout.write(row_line(key, row.value))


def _write_fields(
    write: TxnWrite, version: int | None, number: int | None = None
) -> dict[str, Any]:
    """Convert a write and its result to JSON. `number` is the sum that an `Add` produced."""
    assert isinstance(write.key, bytes), "keys must already be encoded as bytes"
    fields = {"op": type(write).__name__.lower(), **text_fields("key", write.key)}
    return {**fields, "version": version} | ({} if number is None else {"number": number})


def _format_write(write: TxnWrite, version: int | None, number: int | None = None) -> str:
    line = f"{type(write).__name__.lower()} {quoted(write.key)}"
    line += "" if number is None else f"  {number}"
    return f"{line}  version {version}" if version else line


TAG_HINT: Final = "keys with the same {tag} are in the same shard: {user:7}name, {user:7}mail"


class ShardBatch(NamedTuple):
    """One shard's operations and their outcome. They are applied atomically."""

    shard: int
    operations: tuple[BatchOperation, ...]
    versions: tuple[int, ...] = ()  # one per operation, on success
    error: ShardKVError | None = None
    is_cross_shard: bool = False
    """Whether this part was atomic with the parts of all other shards."""


@click.command(
    epilog="""\b
Examples:
  shardkv batch '{user:7}name' Ada '{user:7}mail' ada@example.org
  shardkv batch '{u}name' Ada --append '{u}log' 'named;' --delete '{u}draft'
  shardkv batch '{u}a' 90 '{u}b' 110 --if-version '{u}a' 3
  shardkv batch greeting hello farewell bye
"""
)
@click.argument("pairs", nargs=-1, metavar="[KEY VALUE]...", type=click.UNPROCESSED)
@click.option(
    "--append", "appends", nargs=2, multiple=True, metavar="KEY VALUE",
    type=click.UNPROCESSED, help="Append VALUE to the value of KEY, after the preceding writes.",
)  # fmt: skip
@click.option(
    "--delete", "deletes", multiple=True, metavar="KEY",
    type=click.UNPROCESSED, help="Delete KEY, after all other writes.",
)  # fmt: skip
@click.option(
    "--if-version", "conditions", nargs=2, multiple=True, metavar="KEY N",
    type=(str, BoundedInt(0, INTEGER_MAX)),
    help="Apply the batch only if KEY is at version N before its first operation; 0 means "
    "that KEY must not exist.",
)  # fmt: skip
@click.option("--atomic", is_flag=True, help="Fail unless the writes fit in one atomic batch.")
@write_options
@cluster_options
def batch(
    request: Request,
    pairs: tuple[str, ...],
    appends: tuple[tuple[str, str], ...],
    deletes: tuple[str, ...],
    conditions: tuple[tuple[str, int], ...],
    atomic: bool,
    consistency: str | None,
) -> None:
    """Set each KEY to its VALUE atomically.

    A batch of up to 128 operations and 1 MiB of keys and values is atomic. A larger batch, or a
    multi-shard batch while any node runs an older version, is atomic only within each shard, and
    the output says so. A failed --if-version then stops only the writes to its shard. If a single
    shard's writes exceed these limits, the whole batch is one transaction, with the limits of
    `shardkv txn`. --atomic rejects all such batches instead.

    One value can be `-`, which reads it from standard input.

    Exits with status 1 if the batch was rejected, and 3 if the outcome is unknown.
    """
    if twice := [key for key, count in Counter(key for key, _ in conditions).items() if count > 1]:
        raise click.UsageError(f"--if-version was given twice for {quoted(twice[0])}")
    operations = _operations(pairs, appends, deletes, dict(conditions))

    async def send(store: "Clerk") -> tuple[ShardBatch, ...]:
        parts = await _send_batches(store, operations, atomic=atomic)
        if any(part.error is not None for part in parts):
            print_result(request, _as_json(parts), _as_text(parts))
            _raise_if_failed(parts)
        return parts

    parts = run_write(request, consistency, [one.key for one in operations], send)
    print_result(request, _as_json(parts), _as_text(parts))


def _operations(
    pairs: Sequence[str],
    appends: Sequence[tuple[str, str]],
    deletes: Sequence[str],
    conditions: dict[str, int],
) -> list[BatchOperation]:
    """Build the operations in order: puts, appends, deletes.

    A key's condition is attached to its first operation.
    """
    if len(pairs) % 2:
        raise click.UsageError(f"the last key, {quoted(pairs[-1])}, has no value")
    values = [*pairs[1::2], *(value for _, value in appends)]
    if values.count("-") > 1:
        raise click.UsageError("only one value can be read from standard input")
    left = dict(conditions)
    found: list[BatchOperation] = [
        Put(key_bytes(key), value_bytes(value), left.pop(key, None))
        for key, value in zip(pairs[::2], pairs[1::2], strict=True)
    ]
    found += [
        Append(key_bytes(key), value_bytes(value), left.pop(key, None)) for key, value in appends
    ]
    found += [Delete(key_bytes(key), left.pop(key, None)) for key in deletes]
    if not found:
        raise click.UsageError("nothing to do: specify KEY VALUE pairs, --append or --delete")
    if left:
        raise click.UsageError(
            f"--if-version {quoted(next(iter(left)))} refers to a key that the batch does not write"
        )
    return found


async def _send_batches(
    store: "Clerk", operations: Sequence[BatchOperation], *, atomic: bool
) -> tuple[ShardBatch, ...]:
    """Send all operations as one batch if possible.

    Otherwise send one batch per shard, sequentially, in the order in which the shards first appear.
    A shard's operations are never split. If they exceed a batch, send one transaction instead.
    """
    from shardkv.client.write_plan import check_batch_operations  # Slow to import.

    shards: Sequence[int] = await store.shards_of([one.key for one in operations])
    by_shard: dict[int, list[BatchOperation]] = {}
    for shard, one in zip(shards, operations, strict=True):
        by_shard.setdefault(shard, []).append(one)
    parts: list[ShardBatch] = []
    try:
        return _split_by_shard(operations, shards, await store.batch(operations))
    except (NotOneShard, BatchCount, BatchTooLong):
        if atomic:
            raise
    except ShardKVError as error:
        return _split_by_shard(operations, shards, error)
    try:
        for shard_operations in by_shard.values():  # Validate all before the first is written.
            check_batch_operations(shard_operations)
    except InvalidArgument:
        try:
            return _split_by_shard(operations, shards, (await store.txn((), operations)).versions)
        except ShardKVError as error:
            return _split_by_shard(operations, shards, error)
    for shard, shard_operations in by_shard.items():
        part = ShardBatch(shard, tuple(shard_operations))
        try:
            parts.append(part._replace(versions=tuple(await store.batch(shard_operations))))
        except ShardKVError as error:
            parts.append(part._replace(error=error))
    return tuple(parts)


def _split_by_shard(
    operations: Sequence[BatchOperation],
    shards: Sequence[int],
    outcome: Sequence[int] | ShardKVError,
) -> tuple[ShardBatch, ...]:
    """Split the outcome of an atomic batch by shard.

    An error about one operation identifies it only in the part that contains it.
    """
    parts: list[ShardBatch] = []
    for shard in dict.fromkeys(shards):
        indexes = [at for at, each in enumerate(shards) if each == shard]
        part = ShardBatch(shard, tuple([operations[at] for at in indexes]), is_cross_shard=True)
        if isinstance(outcome, Sequence):
            part = part._replace(versions=tuple([outcome[at] for at in indexes]))
        else:
            error = copy(outcome)
            error.operation = indexes.index(at) if (at := outcome.operation) in indexes else None
            part = part._replace(error=error)
        parts.append(part)
    return tuple(parts)


def _as_text(parts: Sequence[ShardBatch]) -> str:
    """Format the outcome of each shard's operations for display."""
    lines = []
    if len(parts) > 1 and not parts[0].is_cross_shard:
        lines.append(f"not atomic as a whole: the keys span {len(parts)} shards ({TAG_HINT})")
    elif len(parts) > 1:
        lines.append(f"{len(parts)} shards, whole batch: {_outcome(parts[0])}")
    for part in parts:
        count = len(part.operations)
        many = f"{count} operation" + ("s" if count > 1 else "")
        why = "" if part.error is None else f": {_format_error(part)}"
        lines.append(f"shard {part.shard}: {many}, {_outcome(part)}{why}")
        lines += [f"  {_format_write(*each)}" for each in _operation_results(part)]
    return "".join(f"{line}\n" for line in lines)


def _outcome(part: ShardBatch) -> str:
    if part.error is None:
        return "applied atomically"
    return "outcome unknown (all or nothing)" if _is_unknown(part.error) else "not applied"


def _operation_results(part: ShardBatch) -> Iterable[tuple[BatchOperation, int | None]]:
    """Return each operation with the key's resulting version, if known."""
    return zip(part.operations, part.versions or (None,) * len(part.operations), strict=True)


def _format_error(part: ShardBatch) -> str:
    """Format a part's error, including the key if the error concerns one operation."""
    assert part.error is not None
    if part.error.operation is None:
        return str(part.error)
    key = part.operations[part.error.operation].key
    return f"{quoted(key)}: {Exception.__str__(part.error)}"


def _is_unknown(error: ShardKVError) -> bool:
    return isinstance(error, OutcomeUnknown | SessionExpired)


def _as_json(parts: Sequence[ShardBatch]) -> dict[str, Any]:
    """Convert the outcome to JSON. A shard's `done` is null if its outcome is unknown."""
    return {
        "atomic": len(parts) == 1 or parts[0].is_cross_shard,
        "done": all(part.error is None for part in parts),
        "shards": [
            {
                "shard": part.shard,
                "done": None if part.error and _is_unknown(part.error) else part.error is None,
                "error": None if part.error is None else _format_error(part),
                "code": None if part.error is None else error_code(type(part.error)),
                "operations": [_write_fields(*each) for each in _operation_results(part)],
            }
            for part in parts
        ],
    }


def _raise_if_failed(parts: Sequence[ShardBatch]) -> None:
    """Raise `Failure` if any part failed. An unknown outcome determines the exit status."""
    failed = [
        (report_for(part.error), part.error.operation is not None, part)
        for part in parts
        if part.error is not None
    ]
    if not failed:
        return
    report, names_operation, part = max(
        failed, key=lambda one: (one[0].status is Exit.UNKNOWN, one[1])
    )
    message = _format_error(part) if names_operation else report.message
    if len(parts) > 1 and not part.is_cross_shard:
        message = (
            f"{len(parts) - len(failed)} of {len(parts)} shards succeeded and were not rolled "
            f"back, {len(failed)} failed: {message}"
        )
    raise Failure(report.status, message, report.code, report.hint)
