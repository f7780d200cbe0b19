"""The forms of `shardkv delete` that count: a prefix, a range, and keys with `--report`."""

import sys
from collections.abc import Sequence

import click

from shardkv.cli.failures import Exit, Failure, report_for
from shardkv.cli.file_transfer import progress
from shardkv.cli.request import Request, print_result, run, run_on_store
from shardkv.client.range_delete import selected_range
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.util.text import shown, text_fields


def delete_selected(
    request: Request, bounds: Sequence[bytes | None], *, all_keys: bool, dry_run: bool
) -> None:
    """Delete or count the keys that `bounds`, a prefix, a start and an end, select."""
    try:
        keys = selected_range(*bounds, all_keys=all_keys, flag="--all-keys")
    except InvalidArgument as error:
        raise click.UsageError(str(error)) from None
    if dry_run:
        count = run_on_store(request, lambda kv: keys.count_in(kv, None))
        print_result(request, {"would_delete": count}, f"would delete {_format_key_count(count)}\n")
        return
    deleted = 0

    async def delete() -> None:
        async with request.store(writes=True) as store:
            total = await keys.count_in(store, None) if sys.stderr.isatty() else 0
            with progress(total, label="deleting") as advance:

                def note(so_far: int) -> None:
                    nonlocal deleted
                    advance(so_far - deleted)
                    deleted = so_far

                await keys.delete_in(store, note, None)

    try:
        run(delete(), write=True)
    except (ShardKVError, Failure) as error:  # Ctrl-C is a `Failure`.
        if not deleted:
            raise
        if isinstance(error, ShardKVError):
            error.deleted = None  # The message below has the count.
        end = report_for(error)
        qualifier = "at least " if end.status is Exit.UNKNOWN else ""
        message = f"stopped after deleting {qualifier}{_format_key_count(deleted)}: {end.message}"
        raise Failure(end.status, message, end.code, "run the command again to continue") from None
    print_result(request, {"deleted": deleted}, f"deleted {_format_key_count(deleted)}\n")


def delete_and_report(request: Request, names: Sequence[bytes]) -> None:
    """Delete keys, and print whether each one existed."""
    existed = run_on_store(request, lambda kv: kv.delete_many(names), write=True)
    rows = [{**text_fields("key", key), "existed": found} for key, found in existed.items()]
    lines = [
        f"{'deleted' if found else 'absent'}\t{shown(key, 4 * len(key))}\n"
        for key, found in existed.items()
    ]
    print_result(request, {"deleted": sum(existed.values()), "keys": rows}, "".join(lines))


def _format_key_count(count: int) -> str:
    return "1 key" if count == 1 else f"{count} keys"
