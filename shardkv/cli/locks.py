"""`shardkv lock` and `lease`: run a command while holding a distributed lock or a leased key."""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from raft.host.background import cancel_and_wait, start_background_task
from shardkv.cli.examples import cli_command
from shardkv.cli.options import BYTES, KEY, WrapperCommand, escaped_option
from shardkv.cli.output import note
from shardkv.cli.request import BoundedInt, Request, Seconds, cluster_options, print_result, run
from shardkv.cli.run_command import (
    SignalInterceptor,
    exit_like_child,
    no_deadline,
    run_while,
    with_signals,
)
from shardkv.client.fenced_by_env import variables_under
from shardkv.client.internals import internals_of
from shardkv.common.limits import KEY_BYTES_MAX, LEASE_SECONDS
from shardkv.errors import LockLost, LockTimeout, ShardKVError
from shardkv.util.text import quoted, shown, text_fields

if TYPE_CHECKING:
    from shardkv.recipes.leases import Lease
    from shardkv.store.async_store import AsyncStore


WAIT_SECONDS_MAX: Final = 365 * 24 * 3600.0
DAY_SECONDS: Final = 24 * 3600.0
KILL_GRACE_FRACTION: Final = 0.15
"""Time from SIGTERM to SIGKILL, as a fraction of the TTL.

No other client can acquire the lock within this time; see `shardkv/recipes/lock_queue.py`.
"""


@cli_command(
    "shardkv lock nightly --wait 0 -- ./report.sh       # skip if already running",
    "shardkv lock nightly --wait 0 -E 0 -- ./report.sh  # skip with status 0",
    "shardkv lock stock -- sh -c 'n=$(shardkv get stock/7); shardkv put stock/7 $((n - 1))'",
    'shardkv lock boss --value "$(hostname)" -- ./lead  # leader election',
    "shardkv lock boss                                  # show holder and waiters",
    "shardkv lock                                       # list all locks",
    cls=WrapperCommand,
)
@click.argument("name", type=KEY, required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--wait",
    type=Seconds(WAIT_SECONDS_MAX, allow_zero=True),
    help="How long to wait for the lock; 0 tries once. [default: no limit]",
)
@click.option(
    "--ttl",
    type=Seconds(DAY_SECONDS),
    default=15.0,
    show_default=True,
    help="How long the lock remains held if this machine fails; at least 5.",
)
@click.option(
    "--conflict-exit-code",
    "-E",
    "conflict",
    type=BoundedInt(0, 255),
    metavar="N",
    help="Exit silently with status N if another client still holds the lock after --wait.",
)
@click.option(
    "--value",
    default="",
    type=BYTES,
    help="Value that identifies the holder to other clients.",
)
@escaped_option
@cluster_options
def lock(
    request: Request,
    name: bytes | None,
    command: tuple[str, ...],
    wait: float | None,
    ttl: float,
    conflict: int | None,
    value: bytes,
) -> None:
    """Run COMMAND while holding the distributed lock NAME.

    Without COMMAND, show the lock's holder and waiters. Without NAME, list all held locks.

    The lock is granted in FIFO order. Writes by `shardkv` commands and Python clients inside
    COMMAND are fenced: they are applied only if the lock is still held. If the lock may have been
    lost, COMMAND and its descendants receive SIGTERM, and then SIGKILL before another client can
    acquire the lock. Signals sent to `shardkv lock` are forwarded to COMMAND.

    Exits with the status of COMMAND, with 1 if the lock was not acquired or was lost, or with 128
    plus the signal number if terminated by a signal. Without COMMAND, exits with status 1 if the
    lock is not held.
    """
    if name is None:
        run(_list_locks(request))
        return
    if not command:
        if not run(_show_queue(request, name)):
            note(f"{quoted(name)} is not held")
            raise click.exceptions.Exit(1)
        return
    try:
        code = run(with_signals(partial(_run_with_lock, request, name, command, wait, ttl, value)))
    except LockTimeout as error:
        if conflict is None or error.holder is None:
            raise
        raise click.exceptions.Exit(conflict) from None
    exit_like_child(code)


async def _list_locks(request: Request) -> None:
    """Print the locks whose claims the group leaders have seen."""
    from shardkv.cli.connection import connect_cluster
    from shardkv.cli.failures import refused
    from shardkv.diagnosis.survey import addresses_of, call_nodes
    from shardkv.protocol.monitoring import DETAILS, DetailsRequest, NodeDetails

    async with connect_cluster(request, "lock") as conn:
        conn.require_operator()
        nodes, with_locks = addresses_of((await conn.survey()).seen), DetailsRequest(locks=1)
        details = await call_nodes(conn.transport, nodes, DETAILS, NodeDetails, request=with_locks)
    answers = [one.locks for one in details.values() if one.locks is not None]
    if len(answers) < len(details):
        raise refused("the locks cannot be listed until every node has been upgraded")
    found = sorted(lock for one in answers for lock in one.listed)
    for lock in found:
        fields = {**text_fields("name", lock.name), **text_fields("value", lock.value)}
        line = f"{shown(lock.name, KEY_BYTES_MAX)}\t{shown(lock.value, KEY_BYTES_MAX)}"
        print_result(
            request,
            {**fields, "token": lock.token, "waiting": lock.waiting},
            [f"{line}\t{lock.waiting} waiting"],
        )
    if more := sum(one.held for one in answers) - len(found):
        note(f"and {more} more")
    if silent := len(nodes) - len(answers):
        note(f"{silent} of {len(nodes)} nodes did not report their locks")


async def _show_queue(request: Request, name: bytes) -> int:
    """Print a lock's queue, holder first, and return its length."""
    from shardkv.recipes.lock_queue import claim_prefix
    from shardkv.recipes.locks import list_claims

    async with request.store() as store:
        claims = await list_claims(store, claim_prefix(name), None)
    for at, claim in enumerate(claims):
        value = claim.value or b""
        fields = {**text_fields("key", claim.key), **text_fields("value", value)}
        line = (
            f"{'waits' if at else 'holds'}\t{shown(value, KEY_BYTES_MAX)}\t{shown(claim.key, 300)}"
        )
        print_result(request, {**fields, "token": claim.version, "holds": at == 0}, [line])
    return len(claims)


async def _run_with_lock(
    request: Request,
    name: bytes,
    command: Sequence[str],
    wait: float | None,
    ttl: float,
    value: bytes,
    signals: SignalInterceptor,
) -> int:
    """Run the command under the lock, and return its status in the form of `Popen.returncode`.

    If a signal interrupts the wait for the lock, the claim is withdrawn.
    """
    async with request.store() as store:
        lock = store.lock(name, wait=wait, ttl=ttl, value=value)
        held = await lock.acquire()
        signals.queue_signals()  # The lock is held, so signals now go to the command.
        code = None
        try:
            variables = variables_under(held, internals_of(store).cluster) | request.child_env()
            code = await run_while(
                lambda: held.sure_until,
                command,
                variables,
                signals,
                grace_seconds=KILL_GRACE_FRACTION * ttl,
            )
        finally:
            # Let a signal interrupt the release if the cluster is unresponsive.
            signals.cancel_on_signal()
            try:
                await lock.end(is_failing=code != 0)
            except LockLost:
                code = None  # Another holder may have run concurrently.
        if code is None:
            raise LockLost
        return code


RETRY_SECONDS: Final = 1.0
"""Delay before retrying a failed attempt to rewrite an expired key."""


@cli_command(
    "shardkv lease service/web/7 10.0.0.7:80 -- ./serve",
    "shardkv list service/web/                  # list the running instances",
    cls=WrapperCommand,
)
@click.argument("key", type=KEY)
@click.argument("value", type=BYTES)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, required=True)
@click.option(
    "--ttl",
    type=Seconds(DAY_SECONDS),
    default=float(LEASE_SECONDS),
    show_default=True,
    help="How long KEY remains if this machine fails; at least 5.",
)
@escaped_option
@cluster_options
def lease(request: Request, key: bytes, value: bytes, command: tuple[str, ...], ttl: float) -> None:
    """Keep KEY set to VALUE while COMMAND runs, for example for service discovery.

    If KEY expires because the cluster was unreachable for a whole TTL, it is written again, unless
    another client has written it in the meantime.

    Signals sent to `shardkv lease` are forwarded to COMMAND. Exits with the status of COMMAND.
    """
    work = partial(_run_with_lease, request, key, value, command, ttl)
    exit_like_child(run(with_signals(work)))


async def _run_with_lease(
    request: Request,
    key: bytes,
    value: bytes,
    command: Sequence[str],
    ttl: float,
    signals: SignalInterceptor,
) -> int:
    """Run the command under a lease, and return its status in the form of `Popen.returncode`."""
    async with request.store(writes=True) as store, store.lease(ttl) as lease:
        await lease.put(key, value)
        signals.queue_signals()  # Signals now go to the command.
        restorer = start_background_task(
            _restore_on_expiry(store, lease, key, value),
            "an expired lease key will not be rewritten",
        )
        code = await run_while(
            no_deadline, command, request.child_env(), signals, grace_seconds=ttl / 4
        )
        # Let a signal interrupt the cleanup if the cluster is unresponsive.
        signals.cancel_on_signal()
        await cancel_and_wait(restorer)
        assert code is not None, "a command without a deadline cannot time out"
        return code


async def _restore_on_expiry(store: "AsyncStore", lease: "Lease", key: bytes, value: bytes) -> None:
    """Rewrite the key whenever it expires, until another client takes it over."""
    may_be_ours = False  # A write with an unknown outcome may have been applied.
    while True:
        await lease.lost.wait()
        try:
            row = await internals_of(store).read_row(key)
            if row.version == lease._held.versions.get(key):  # It has survived an outage.
                lease.lost.clear()
                continue
            if row.version and not (may_be_ours and row.value == value):
                note(f"{quoted(key)} was taken over by another client")
                return
            may_be_ours = True
            await lease.put(key, value)
            may_be_ours = False
            lease.lost.clear()
        except ShardKVError:
            await asyncio.sleep(RETRY_SECONDS)
