"""`shardkv indexes`: list the indexes of records, drop one, or finish an interrupted drop."""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

import click

from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit, Failure, Interrupted, report_for, usage_error
from shardkv.cli.options import KEY, escaped_option
from shardkv.cli.output import note
from shardkv.cli.request import Request, cluster_options, print_result, run_on_store
from shardkv.cli.terminal import confirm, progress_line, yes_option
from shardkv.client.fenced_by_env import is_under_lock
from shardkv.client.internals import internals_of
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.errors import InvalidArgument, PermissionDenied, ShardKVError, Unauthenticated
from shardkv.protocol.index_advice import create_call, describe_index
from shardkv.protocol.indexes import IndexState, check_fields, check_prefix
from shardkv.records.indexes.builds import PrefixIndexes
from shardkv.records.indexes.reports import DROPPING, IndexReport, find_indexes, measure_indexes
from shardkv.util.text import byte_size, plural, quoted, shown, table_text, text_fields

if TYPE_CHECKING:
    from shardkv.store.async_store import AsyncStore


@cli_command(
    "shardkv indexes",
    "shardkv indexes user/ --json",
    "shardkv indexes user/ --drop team --drop joined",
    "shardkv indexes user/ --drop email --unique --yes",
)
@click.argument("prefix", default="", type=KEY)
@click.option(
    "--drop",
    "fields",
    multiple=True,
    metavar="FIELD",
    help="Drop the index of PREFIX on this field. For one index on several fields, repeat the "
    "option in their order. The name of a list ends with [].",
)
@click.option("--unique", is_flag=True, help="With --drop, select the unique index.")
@click.option("--clean-up", is_flag=True, help="Finish the interrupted drops of PREFIX.")
@yes_option
@escaped_option
@cluster_options
def indexes(
    request: Request,
    prefix: bytes,
    fields: tuple[str, ...],
    unique: bool,
    clean_up: bool,
    yes: bool,
) -> None:
    """List the indexes of all prefixes that start with PREFIX, or drop one.

    Without PREFIX, list all indexes that the user may read. The nodes measure them in small steps;
    --timeout applies to each step. Programs create indexes, with `create_index`.

    --drop asks for confirmation and never changes a record. If it is interrupted, run it again.
    Exits with status 1 if there is no such index.
    """
    if not fields and (unique or yes):
        raise click.UsageError(f"{'--unique' if unique else '--yes'} requires --drop")
    if not (fields or clean_up):
        _list(request, prefix)
        return
    if not prefix:
        raise click.UsageError(f"{'--drop' if fields else '--clean-up'} requires a PREFIX")
    try:
        check_prefix(prefix)
        if fields:
            check_fields(fields)
    except InvalidArgument as error:
        raise click.UsageError(str(error)) from None
    if is_under_lock():
        raise usage_error("an index cannot be dropped under `shardkv lock`, which cannot fence it")
    if fields:
        _drop(request, prefix, fields, unique, is_confirmed=yes)
    else:
        _clean_up(request, prefix)


def _list(request: Request, start: bytes) -> None:
    async def measure(kv: "AsyncStore") -> list[IndexReport]:
        def progress(rows: int) -> None:
            show(f"scanned {rows:,} rows")

        try:
            return await measure_indexes(internals_of(kv), [start], progress)
        except PermissionDenied as error:
            if start or isinstance(error, Unauthenticated):
                raise
        from shardkv.cli.login import current_identity

        identity = await current_identity(request)
        readable = {*identity.reads, *identity.writes}
        return await measure_indexes(internals_of(kv), readable, progress)

    with progress_line() as show:
        found = run_on_store(request, measure)
    print_result(request, {"indexes": [*map(_document, found)]}, _table(found))
    if not request.as_json:
        for line in dict.fromkeys(filter(None, map(_advice, found))):
            note(line)


def _drop(
    request: Request, prefix: bytes, fields: tuple[str, ...], unique: bool, *, is_confirmed: bool
) -> None:
    below = run_on_store(request, lambda kv: find_indexes(internals_of(kv), prefix))
    found = [each for each in below.values() if each.prefix == prefix]
    what = describe_index(prefix, fields, unique)
    if not any((each.fields, each.unique) == (fields, unique) for each in found):
        if any(each.state == DROPPING for each in found):  # The earlier run was interrupted.
            _clean_up(request, prefix)
            return
        hint = "`shardkv indexes` lists them"
        if any(each.fields == fields for each in found):
            hint = "omit --unique" if unique else "add --unique"
        raise Failure(Exit.REFUSED, f"{what} does not exist", "NotFound", hint)
    if not is_confirmed:
        effect = ", and duplicates will be accepted" if unique else ""
        confirm(f"Drop {what}? Queries that need it will fail{effect}.")
    dropped = _change(request, prefix, lambda target: target.drop(fields, unique))
    print_result(request, {"dropped": dropped}, f"dropped {what}\n")


def _clean_up(request: Request, prefix: bytes) -> None:
    count = _change(request, prefix, PrefixIndexes.finish_cleanups)
    text = f"finished {count} interrupted {plural('drop', count)} of {quoted(prefix)}\n"
    print_result(request, {"dropped": False, "cleaned_up": count}, text)


def _change[T](request: Request, prefix: bytes, act: Callable[[PrefixIndexes], Awaitable[T]]) -> T:
    """Run a drop or a cleanup, and show its progress."""
    with progress_line() as show:

        def progress(rows: int) -> None:
            show(f"deleted {rows:,} rows")

        try:
            return run_on_store(
                request,
                lambda kv: act(PrefixIndexes(internals_of(kv), prefix, None, progress)),
                write=True,
            )
        except (ShardKVError, Interrupted) as error:
            end = report_for(error)
            if end.status is not Exit.UNKNOWN:
                raise
            raise end.reworded(hint="run the command again to continue") from None


def _document(index: IndexReport) -> dict[str, object]:
    is_known = index.state != DROPPING
    return {
        **text_fields("prefix", index.prefix),
        "id": index.id.decode(),
        "fields": index.fields if is_known else None,
        "unique": index.unique if is_known else None,
        "ignore_case": index.folded if is_known else None,
        "state": index.state,
        "entries": index.entries,
        "size": index.size,
        "shards": index.shards,
        "shards_left": index.shards_left,
    }


def _table(found: Sequence[IndexReport]) -> str:
    if not found:
        return "no indexes\n"
    heading = ("prefix", "fields", "unique", "entries", "size", "state")
    return table_text(heading, map(_cells, found), "<<<>>")


def _cells(index: IndexReport) -> tuple[str, ...]:
    state = index.state
    if index.shards_left:
        state += f", {index.shards_left} of {index.shards} {plural('shard', index.shards)} left"
    unique = "-" if index.state == DROPPING else "yes" if index.unique else "no"
    fields = [name + " (ignores case)" * (name in index.folded) for name in index.fields]
    return (
        shown(index.prefix, KEY_BYTES_MAX), ", ".join(fields) or "-", unique,
        f"{index.entries:,}", byte_size(index.size), state,
    )  # fmt: skip


def _advice(index: IndexReport) -> str:
    """Return how to continue the work on an index, or "" if it is ready."""
    if index.state == IndexState.READY:
        return ""
    if index.state == DROPPING:
        return f"if the drop in {quoted(index.prefix)} was interrupted, finish it with --clean-up"
    call = create_call(index.prefix, index.fields, index.unique, index.folded)
    return f"if no program is building the index, continue with {call}"
