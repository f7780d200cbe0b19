"""`shardkv watch`: print changes as they happen, or run a command for each."""

import signal
import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

import click

from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Interrupted
from shardkv.cli.options import (
    KEY,
    WrapperCommand,
    escaped_option,
    row_line,
)
from shardkv.cli.output import print_json
from shardkv.cli.request import BoundedInt, Request, cluster_options, run
from shardkv.cli.run_command import (
    SignalInterceptor,
    exit_like_child,
    no_deadline,
    run_while,
    with_signals,
)
from shardkv.client.fenced_by_env import for_environment
from shardkv.common.limits import INTEGER_MAX, KEY_BYTES_MAX
from shardkv.util.text import row_fields, shown

if TYPE_CHECKING:
    from shardkv.common.coordination import Change


CHANGE_BATCH_SIZE: Final = 100
KILL_GRACE_SECONDS: Final = 5.0
"""Grace period between SIGTERM and SIGKILL for the command if `shardkv watch` is killed."""


@cli_command(
    "shardkv watch config/",
    "shardkv watch config/ --existing --json | jq -r .key",
    "shardkv watch boss --key --limit 1               # wait for one change",
    "shardkv watch nginx.conf --key -- sh -c 'cat > nginx.conf && nginx -s reload'",
    cls=WrapperCommand,
)
@click.argument("prefix", type=KEY)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option("--key", "whole", is_flag=True, help="Treat PREFIX as an exact key.")
@click.option("--existing", is_flag=True, help="Report the existing keys first.")
@click.option("--limit", type=BoundedInt(1, INTEGER_MAX), metavar="N", help="Exit after N changes.")
@escaped_option
@cluster_options
def watch(
    request: Request,
    prefix: bytes,
    command: tuple[str, ...],
    whole: bool,
    existing: bool,
    limit: int | None,
) -> None:
    """Watch the keys that start with PREFIX and print their changes until Ctrl-C.

    Each line has tab-separated fields: `put`, the key and its latest value, or `gone` and the key.
    Unprintable characters are escaped as in `list`. Intermediate values may be skipped, but every
    changed key is reported.

    With COMMAND, run it for each change, one at a time. It receives the value on standard input,
    the key in SHARDKV_KEY and the version in SHARDKV_VERSION (0 if the key was deleted). If COMMAND
    fails, the watch exits with its status.
    """

    async def work(signals: SignalInterceptor | None) -> int:
        left = limit
        async with request.store() as store:
            watching = store.watch(
                b"" if whole else prefix, key=prefix if whole else None, existing=existing
            )
            async with watching as watch:
                while left is None or left > 0:
                    changes = await watch.next_batch(
                        CHANGE_BATCH_SIZE if left is None else min(left, CHANGE_BATCH_SIZE)
                    )
                    left = None if left is None else left - len(changes)
                    for change in changes:
                        if signals is None:
                            _print_change(change, request.as_json)
                        elif status := await _run_for_change(
                            command, request.child_env(), change, signals
                        ):
                            return status
                    sys.stdout.flush()  # A pipe's reader gets each change immediately.
        return 0

    try:
        status = run(with_signals(work) if command else work(None))
    except Interrupted:
        return  # Ctrl-C is the normal way to exit.
    if status not in (0, -signal.SIGINT):
        exit_like_child(status)


def _print_change(change: "Change", as_json: bool) -> None:
    if as_json:
        print_json(row_fields(change.key, change.version, change.value))
    else:
        verb = "gone" if change.value is None else "put"
        sys.stdout.write(f"{verb}\t{row_line(change.key, change.value)}")


async def _run_for_change(
    command: Sequence[str], cluster: Mapping[str, str], change: "Change", signals: SignalInterceptor
) -> int:
    """Run the command for one change.

    Returns its exit status, or the negated signal number if a signal should stop the watch.
    """
    variables = {
        **cluster,
        "SHARDKV_KEY": for_environment(change.key),
        "SHARDKV_KEY_ESCAPED": shown(change.key, KEY_BYTES_MAX),
        "SHARDKV_VERSION": str(change.version),
    }
    code = await run_while(
        no_deadline, command, variables, signals, KILL_GRACE_SECONDS, change.value or b""
    )
    signals.cancel_on_signal()
    assert code is not None, "a command without a deadline cannot time out"
    return code if signals.last_signal is None else -signals.last_signal
