"""`shardkv user` and `shardkv access`: manage users, permissions and authentication.

Secrets are never passed as arguments or printed, because `ps` and the shell history would expose
them. Passwords are read from a prompt or standard input, and tokens are written to new files.
"""

import dataclasses
import math
import os
import secrets
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import click

from labrpc.errors import RpcError
from labrpc.system.durability import sync_directory, sync_file
from raft import file_checks
from shardctrler.errors import OutcomeUnknown as ChangeUnknown
from shardctrler.errors import ShardCtrlerError
from shardkv.access.table import ALL, ANYBODY, SecretKind, User, UserIndex, UserTable
from shardkv.access.tokens import (
    PASSWORD_CHARACTERS_MIN,
    SECRET_BYTES,
    Credential,
    check_name,
    check_password,
    derive_credential,
)
from shardkv.cli.connection import ClusterConnection, connect_cluster
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit, Failure, incomplete, refused, usage_error
from shardkv.cli.login import (
    PasswordCommand,
    format_permissions,
    read_password,
    save_token,
    token_file,
    user_json,
)
from shardkv.cli.main import LazyGroup
from shardkv.cli.options import escaped_option, key_bytes, single_option
from shardkv.cli.output import note
from shardkv.cli.request import PathType, Request, Seconds, cluster_options, print_result, run
from shardkv.cli.terminal import confirm, yes_option
from shardkv.client.credentials import read_token_file
from shardkv.cluster.admin import users as edits
from shardkv.cluster.admin.users import (
    LastUsed,
    TableEdit,
    UserAdmin,
    UserChangeResult,
    UserPermissions,
)
from shardkv.cluster.backup.history.times import format_time
from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.protocol.access import GATEWAY_ITSELF, ConnectedClient, ConnectedClients
from shardkv.settings.secret_files import describe_invisible
from shardkv.settings.values import ConfigError
from shardkv.util.pem import has_token
from shardkv.util.text import quoted, shown, table_text

SENDER: Final = "shardkv-user"
"""The sender name of these commands, used to exclude them from the list of connected clients."""
TOKEN_SECONDS_MAX: Final = 3650 * 86400


@cli_command(
    "shardkv user add ops --operate --password",
    "shardkv user add web --write web/ --read shared/ --token web.token",
    "shardkv user list",
    cls=LazyGroup,
    table={
        "add": ("shardkv.cli.users:add", "Create a user."),
        "set": ("shardkv.cli.users:set_", "Replace a user's permissions."),
        "token": ("shardkv.cli.users:token", "Issue a new token or revoke old ones."),
        "tokens": ("shardkv.cli.users:tokens", "Show when tokens expire and were last used."),
        "password": ("shardkv.cli.users:password", "Change a user's password."),
        "remove": ("shardkv.cli.users:remove", "Remove a user and close its connections."),
        "list": ("shardkv.cli.users:list_", "List users and their permissions."),
    },
    suggestions={
        **dict.fromkeys(("create", "new"), "add"),
        **dict.fromkeys(("delete", "del", "rm"), "remove"),
        **dict.fromkeys(("grant", "revoke"), "'set', which replaces the user's permissions"),
        "passwd": "password",
        **dict.fromkeys(("ls", "get", "show"), "list"),
    },
)
def user() -> None:
    """Manage users and their permissions.

    Unauthenticated clients act as the user `anybody`, which has full access until you create the
    first operator.

    Each command waits until all nodes have applied the change. If some have not, it lists them and
    exits with status 3.
    """


@cli_command(
    "shardkv access on --keep-keys    # protect administration; keys stay open",
    "shardkv access who               # find clients that have no token yet",
    "shardkv access on",
    cls=LazyGroup,
    table={
        "on": ("shardkv.cli.users:on", "Require authentication."),
        "off": ("shardkv.cli.users:off", "Allow full access without authentication."),
        "who": ("shardkv.cli.users:who", "List connected clients and which would be rejected."),
    },
    suggestions={"enable": "on", "disable": "off", "status": "'who', or `shardkv user list`"},
)
def access() -> None:
    """Enable or disable authentication without downtime."""


def operator_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add `cluster_options` and `--as-node` to a command."""

    @click.option(
        "--as-node",
        type=PathType(),
        metavar="DIR",
        help="Authenticate as the node with this data directory, for example to reset a "
        "lost operator password.",
    )
    @cluster_options
    @wraps(command)
    def with_node(request: Request, *args: Any, as_node: Path | None, **kwargs: Any) -> None:
        command(dataclasses.replace(request, as_node=as_node), *args, **kwargs)

    return with_node


certificate_option = click.option(
    "--cert",
    "certificates",
    multiple=True,
    metavar="NAME",
    help="Authenticate as this user any client whose certificate has this subject alternative "
    "name.",
)
keep_keys_option = click.option(
    "--keep-keys",
    is_flag=True,
    help="With the first operator, leave all keys open until `shardkv access on`, for a staged "
    "rollout.",
)


def permission_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the permission options to a command, and pass them as `permissions`."""

    @click.option(
        "--read",
        multiple=True,
        metavar="PREFIX",
        help="Allow getting, listing and watching keys with this prefix. A prefix that ends in "
        "a letter or digit must be followed by *.",
    )
    @click.option(
        "--write",
        multiple=True,
        metavar="PREFIX",
        help="Allow reading and writing keys with this prefix.",
    )
    @click.option("--read-key", multiple=True, metavar="KEY", help="Allow reading this one key.")
    @click.option(
        "--write-key",
        multiple=True,
        metavar="KEY",
        help="Allow reading and writing this one key.",
    )
    @click.option("--read-all", is_flag=True, help="Allow reading every key.")
    @click.option("--write-all", is_flag=True, help="Allow reading and writing every key.")
    @click.option(
        "--backup",
        is_flag=True,
        help="Allow `shardkv backup`. A backup contains all keys and users.",
    )
    @click.option(
        "--operate",
        is_flag=True,
        help="Allow everything, including managing users, nodes and backups.",
    )
    @certificate_option
    @keep_keys_option
    @escaped_option
    @wraps(command)
    def with_permissions(
        *args: Any,
        read: Sequence[str],
        write: Sequence[str],
        read_key: Sequence[str],
        write_key: Sequence[str],
        read_all: bool,
        write_all: bool,
        backup: bool,
        operate: bool,
        **kwargs: Any,
    ) -> None:
        if operate and (read or write or read_key or write_key or read_all or write_all):
            raise usage_error(
                "--operate grants full access and cannot be combined with read or write permissions"
            )
        if operate and backup:
            raise usage_error("--operate grants full access and cannot be combined with --backup")
        if "" in kwargs["certificates"]:
            raise usage_error("--cert: the name must not be empty")
        reads = _prefixes("--read", read, read_all)
        writes = _prefixes("--write", write, write_all)
        read_keys, write_keys = _keys(read_key), _keys(write_key)
        permissions = UserPermissions(operate, reads, writes, backup, read_keys, write_keys)
        command(*args, permissions=permissions, **kwargs)

    return with_permissions


expires_option = single_option(
    "--expires",
    "lifetime",
    type=Seconds(TOKEN_SECONDS_MAX),
    metavar="DURATION",
    help="Make the new token expire after this time, such as 90d or 12h. [default: never]",
)


def _prefixes(option: str, given: Sequence[str], every: bool) -> tuple[bytes, ...]:
    """Return the prefixes of an option. One that may be meant as a whole name must end in `*`."""
    prefixes = []
    for text in given:
        prefix = key_bytes(text.removesuffix("*")) if text.strip("*") else ALL
        if prefix == ALL:  # usually an unset shell variable
            raise usage_error(
                f"{option}: an empty prefix would cover every key; use {option}-all if you intend "
                "that"
            )
        if os.fsdecode(prefix)[-1].isalnum() and not text.endswith("*"):
            raise usage_error(
                f"{option} {quoted(text)} would also cover {quoted(text + '0')}; use "
                f"{option}-key {quoted(text)} for this key, {option} {quoted(text + '/')} for the "
                f"keys below it, or {option} {quoted(text + '*')} for every key that starts with it"
            )
        prefixes.append(prefix)
    return (ALL,) if every else tuple(prefixes)


def _keys(given: Sequence[str]) -> tuple[bytes, ...]:
    if "" in given:
        raise usage_error("--read-key and --write-key: the key must not be empty")
    return tuple(key_bytes(key) for key in given)


def _warn(text: str) -> None:
    note(f"warning: {text}")


@cli_command(
    "shardkv user add ops --operate --password",
    "shardkv user add web --write web/ --read shared/ --token web.token",
    "shardkv user add probe --read-key config/version --token probe.token",
    "shardkv user add nightly --read-all --cert nightly.example",
    "shardkv user add backups --backup --token backups.token --expires 90d",
    "shardkv user add prometheus --token prometheus.token     # metrics, no keys",
    cls=PasswordCommand,
)
@click.argument("name")
@click.option(
    "--password",
    "asks",
    is_flag=True,
    help="Prompt for a password, or read it from standard input.",
)
@single_option(
    "--token",
    "file",
    type=PathType(),
    metavar="FILE",
    help="Generate a token and write it to this new file.",
)
@expires_option
@permission_options
@operator_options
def add(
    request: Request,
    name: str,
    asks: bool,
    file: Path | None,
    lifetime: float | None,
    permissions: UserPermissions,
    certificates: Sequence[str],
    keep_keys: bool,
) -> None:
    """Create a user that authenticates with a password, token or certificate.

    The first user must be an operator, and creating it turns authentication on. If you are not
    logged in and create an operator with a password, you are logged in as that operator. A user
    without permissions can view the cluster status but no keys.
    """
    if not (asks or file or certificates):
        raise usage_error(
            "an authentication method is required: --password for a person, --token FILE for "
            "a program, or --cert NAME"
        )
    if lifetime is not None and file is None:
        raise usage_error("--expires applies only to tokens; specify --token FILE")
    token = _new_token(name)
    typed = secrets.token_hex() if asks else None  # The dry run needs a password.
    expires = _expiry(lifetime)

    def edit(before: UserTable) -> UserTable:
        table = edits.with_new_user(before, name, permissions, certificates)
        table = edits.with_token(table, token, expires) if file is not None else table
        return edits.enforced(before, edits.with_password(table, name, typed), keep_keys=keep_keys)

    with _token_file(file, token) as write_token:
        if asks:
            _dry_run(request, edit)
            typed = _new_password(name)
        write_token()
        done = _change(request, edit)
    lines = _token_lines(file, expires)
    if typed is not None:
        lines += _log_in(request, done, name, typed)
    elif file is not None and done.by_anybody and not done.changed.users.is_open:
        lines.append(f"pass --token-file {shown(file)} to act as {name}")
    _report(request, done, name, lines)


@cli_command(
    "shardkv user set web --write web/ --read shared/ --read public/",
    "shardkv user set anybody --read public/      # allow anonymous reads",
    "shardkv user set nightly --cert nightly.example.org",
    name="set",
)
@click.argument("name")
@click.option(
    "--no-rights", is_flag=True, help="Revoke all permissions except viewing the cluster status."
)
@click.option("--no-cert", is_flag=True, help="Remove all certificate names from the user.")
@permission_options
@operator_options
def set_(
    request: Request,
    name: str,
    no_rights: bool,
    no_cert: bool,
    permissions: UserPermissions,
    certificates: Sequence[str],
    keep_keys: bool,
) -> None:
    """Replace a user's permissions. The change also applies to open connections.

    --cert likewise replaces the user's certificate names. Passwords and tokens do not change.
    """
    if (no_rights and any(permissions)) or (no_cert and certificates):
        raise usage_error(
            "--no-rights cannot be combined with permissions, nor --no-cert with --cert"
        )
    if not (any(permissions) or no_rights or certificates or no_cert):
        raise usage_error(
            "nothing to set: specify --read, --write, --backup, --operate or --no-rights"
        )

    def edit(before: UserTable) -> UserTable:
        table = before
        if any(permissions) or no_rights:
            table = edits.with_permissions(table, name, permissions)
        if certificates or no_cert:
            table = edits.with_certificates(table, name, certificates)
        return edits.enforced(before, table, keep_keys=keep_keys)

    _report(request, _change(request, edit), name)


@cli_command(
    "shardkv user token web --to web.new               # both tokens are valid",
    "shardkv user token web --to web.new --expires 90d",
    "shardkv user token web --drop-old                 # finish the rotation",
    "shardkv user token web --to web.new --drop-old    # replace a stolen token",
)
@click.argument("name")
@single_option(
    "--to",
    "file",
    type=PathType(),
    metavar="FILE",
    help="Generate a token and write it to this new file.",
)
@click.option("--drop-old", is_flag=True, help="Revoke all tokens except the newest valid one.")
@expires_option
@operator_options
def token(
    request: Request, name: str, file: Path | None, drop_old: bool, lifetime: float | None
) -> None:
    """Issue a new token for a user, or revoke the old ones."""
    if lifetime is not None and file is None:
        raise usage_error("--expires applies only to a new token; specify --to FILE")
    if file is None and not drop_old:
        raise usage_error(
            "specify --to FILE to issue a new token, or --drop-old to revoke the old ones"
        )
    new, expires = _new_token(name), _expiry(lifetime)

    def edit(table: UserTable) -> UserTable:
        if file is None:
            return edits.without_old_tokens(table, name, now=time.time())
        table = edits.without_tokens(table, name) if drop_old else table
        return edits.with_token(table, new, expires)

    with _token_file(file, new) as write_token:
        write_token()
        done = _change(request, edit)
    _report(request, done, name, _token_lines(file, expires), show_credentials=True)


@cli_command(
    "shardkv user tokens",
    "shardkv user tokens web --json",
)
@click.argument("name", required=False)
@operator_options
def tokens(request: Request, name: str | None) -> None:
    """Show when each token expires and when it was last used.

    Lists the tokens of user NAME, or of all users, oldest first. The last use is the latest on any
    node, to within a minute. An open connection counts as use.

    Exits with status 3 if a node does not respond, because a token may have been used there.
    """

    async def fetch(admin: UserAdmin) -> tuple[UserIndex, LastUsed]:
        return await admin.users(), await admin.last_used()

    known, used = _query(request, fetch)
    users = known.table.users if name is None else (edits.require_user(known.table, name),)
    now, rows, cells = time.time(), [], []
    for owner, held in [(one.name, held) for one in users for held in one.tokens]:
        expires = format_time(held.expires) if held.expires else None
        last = format_time(used.times[held.id]) if held.id in used.times else None
        is_expired = held.is_expired(now)
        rows.append(
            {
                "user": owner,
                "id": held.id.hex(),
                "expires": expires,
                "expired": is_expired,
                "last_used": last,
            }
        )
        until = f"{expires} (expired)" if is_expired else expires or "never"
        cells.append((owner, held.id.hex(), until, last or "not recorded"))
    text = (
        table_text(("USER", "TOKEN ID", "EXPIRES", "LAST USED"), cells) if cells else "no tokens\n"
    )
    print_result(request, {"tokens": rows, "missing_nodes": used.silent}, text)
    if used.silent:
        why = f"{', '.join(used.silent)} did not respond with them"
        raise incomplete(f"the last-use times are incomplete: {why}")


@cli_command(
    "shardkv user password ops",
    "shardkv user password ops --as-node data/n1    # reset it on a node's machine",
    cls=PasswordCommand,
)
@click.argument("name")
@click.option("--drop", is_flag=True, help="Remove the user's password.")
@operator_options
def password(request: Request, name: str, drop: bool) -> None:
    """Change a user's password, which revokes the old password and all logins made with it.

    On a terminal, prompts for the password twice. Otherwise reads one line from standard input.
    """
    typed = None
    if not drop:
        _dry_run(request, lambda table: table.with_user(edits.require_user(table, name)))
        typed = _new_password(name)
    done = _change(request, lambda table: edits.with_password(table, name, typed))
    lines = _log_in(request, done, name, typed) if typed is not None else []
    _report(request, done, name, lines, show_credentials=True)


@cli_command("shardkv user remove web")
@click.argument("name")
@operator_options
def remove(request: Request, name: str) -> None:
    """Remove a user and close its connections, watches and downloads. Its keys are not deleted."""
    done = _change(request, lambda table: edits.with_user_removed(table, name))
    _finish(request, done, {"user": name, "removed": True}, [f"removed user {name}"])


@cli_command(
    "shardkv user list",
    name="list",
)
@operator_options
def list_(request: Request) -> None:
    """List all users with their permissions and authentication methods."""
    known = _query(request, UserAdmin.users)
    users = known.table.users
    rows = [(one.name, format_permissions(one), _describe_credentials(one)) for one in users]
    details = {"version": known.version, "users": [*map(_user_details, users)]}
    print_result(request, details, table_text(("USER", "PERMISSIONS", "AUTHENTICATION"), rows))


@cli_command(
    "shardkv access on",
    "shardkv access on --keep-keys --yes",
)
@click.option(
    "--keep-keys",
    is_flag=True,
    help="Restrict administration to operators, but leave all keys open.",
)
@yes_option
@operator_options
def on(request: Request, keep_keys: bool, yes: bool) -> None:
    """Require authentication by revoking all permissions of the user `anybody`.

    At least one operator must be able to log in, and every node must respond. Because any client
    could have created a user until now, the command lists the operators and prompts for
    confirmation.
    """
    closed = partial(edits.with_access_on, keep_keys=keep_keys)

    async def preview(admin: UserAdmin) -> tuple[UserTable, list[tuple[str, ConnectedClient]]]:
        table = (await admin.dry_run(closed)).table
        return table, _client_connections(await admin.connected_clients())

    seen, programs = _query(request, preview)
    if closed(seen) != seen:
        click.echo(f"operators: {', '.join(seen.operators)}", err=True)
        if count := sum(not one.stays_connected for _, one in programs):
            outcome = "will lose administrative access" if keep_keys else "will be rejected"
            _warn(
                f"{count} connections are unauthenticated and {outcome}; see `shardkv access who`"
            )
        if not yes:
            confirm(
                "Restrict administration to these operators?"
                if keep_keys
                else "Reject all unauthenticated clients?"
            )

    def edit(table: UserTable) -> UserTable:
        if table.operators != seen.operators:
            raise InvalidArgument(
                "the set of operators changed in the meantime; run the command again"
            )
        return closed(table)

    done = _change(request, edit)
    lines = [_describe_access(done.changed.users)]
    if done.by_anybody:
        lines.append(f"you are not logged in; run `shardkv login {seen.operators[0]}`")
    _finish(request, done, {"access": "keep-keys" if keep_keys else "on"}, lines)


@cli_command("shardkv access off")
@operator_options
def off(request: Request) -> None:
    """Give unauthenticated clients (`anybody`) full access again.

    Existing users and their tokens remain valid.
    """
    done = _change(
        request, lambda table: edits.with_permissions(table, ANYBODY, edits.ALL_PERMISSIONS)
    )
    _finish(request, done, {"access": "off"}, [_describe_access(done.changed.users)])


@cli_command("shardkv access who")
@operator_options
def who(request: Request) -> None:
    """List connected clients, and show which of them `access on` would reject.

    The list covers Python clients and CLI commands. After `access on --keep-keys`, it also includes
    unauthenticated HTTP and typed gRPC clients from the last two minutes. Redis clients appear as
    their gateway, `redis-gateway`.
    """

    async def fetch(admin: UserAdmin) -> dict[str, ConnectedClients | RpcError]:
        await admin.users()  # Rejects non-operators with the usual error.
        return await admin.connected_clients()

    answers = _query(request, fetch)
    rows, cells = [], []
    for at, one in _client_connections(answers):
        address = unquote(one.address).removeprefix("ipv4:").removeprefix("ipv6:")
        rows.append(
            {
                "node": at,
                "user": one.name or None,
                "address": address,
                "program": one.sender,
                "seconds": one.seconds,
                "stays": bool(one.stays_connected),
            }
        )
        verdict = "allowed" if one.stays_connected else "rejected"
        cells.append((at, one.name or "(a node)", address, one.sender, f"{one.seconds} s", verdict))
    text = table_text(("NODE", "USER", "FROM", "PROGRAM", "FOR", "WITH ACCESS ON"), cells)
    print_result(request, {"connections": rows}, text if cells else "no clients are connected\n")
    for node, reply in answers.items():
        if isinstance(reply, ConnectedClients) and reply.total > len(reply.callers):
            _warn(f"{node} has {reply.total - len(reply.callers)} more connections")
    if silent := [node for node, reply in answers.items() if isinstance(reply, RpcError)]:
        raise incomplete(f"no response from {', '.join(silent)}")


def _client_connections(
    answers: Mapping[str, ConnectedClients | RpcError],
) -> list[tuple[str, ConnectedClient]]:
    """Return (node, connection) pairs, excluding connections from nodes and from this command.

    A client that is authenticated as a node because it shares a node's certificate is included.
    """
    return [
        (node, one)
        for node, reply in answers.items()
        if isinstance(reply, ConnectedClients)
        for one in reply.callers
        if one.sender not in (SENDER, "up", GATEWAY_ITSELF)
        and (one.name or one.sender not in answers)
    ]


def _describe_access(users: UserIndex) -> str:
    if users.is_open:
        return "access is off: unauthenticated clients have full access"
    if users.is_protected:
        return "access is on: authentication is required"
    return "access is on: administration is restricted to operators; keys stay open"


def _all_operators_expire(table: UserTable) -> bool:
    return not table.anybody.is_operator and all(
        not one.certificates and all(secret.expires for secret in one.secrets)
        for one in table.users
        if one.is_operator
    )


# Applying changes


class _AppliedChange(NamedTuple):
    """The result of a user table change, and the cluster that it was applied to."""

    changed: UserChangeResult
    cluster: bytes
    by_anybody: bool
    """Whether the caller was unauthenticated."""


def _user_admin(conn: ClusterConnection) -> UserAdmin:
    return UserAdmin(conn.transport, conn.controller, secrets.token_bytes, time.time)


def _query[T](request: Request, act: Callable[[UserAdmin], Awaitable[T]]) -> T:
    """Connect to the controller, run an action that changes nothing, and disconnect."""

    async def work() -> T:
        async with connect_cluster(request, SENDER) as conn:
            return await act(_user_admin(conn))

    return run(work())


def _dry_run(request: Request, edit: TableEdit) -> None:
    """Dry-run an edit, so that it fails before the user is prompted for a password."""
    _query(request, lambda admin: admin.dry_run(edit))


def _change(request: Request, edit: TableEdit) -> _AppliedChange:
    async def work() -> _AppliedChange:
        async with connect_cluster(request, SENDER) as conn:
            changed = await _user_admin(conn).change(edit)
            is_anybody = conn.identity is not None and conn.identity.name == ANYBODY
            return _AppliedChange(changed, conn.cluster, is_anybody)

    return run(work(), write=True)


def _report(
    request: Request,
    done: _AppliedChange,
    name: str,
    more: Sequence[str] = (),
    *,
    show_credentials: bool = False,
) -> None:
    known = done.changed.users
    one = edits.require_user(known.table, name)
    first = (
        f"{name} authenticates with {_describe_credentials(one)}"
        if show_credentials
        else f"{name} may {format_permissions(one)}"
    )
    lines = [first, *more]
    is_first_operator = known.table.operators == [name] and not show_credentials
    if is_first_operator or (known.is_open and name != ANYBODY):
        lines.append(_describe_access(known))
    if name != ANYBODY and not _has_valid_credential(one):
        _warn(f"{name} has no valid credential; run `shardkv user token {name} --to FILE`")
    _finish(request, done, _user_details(one), lines)


def _has_valid_credential(one: User) -> bool:
    return bool(one.certificates) or not all(held.is_expired(time.time()) for held in one.secrets)


def _finish(
    request: Request, done: _AppliedChange, details: dict[str, object], lines: Sequence[str]
) -> None:
    known, lagging = done.changed
    details = {**details, "version": known.version, "lagging": list(lagging)}
    print_result(request, details, lines)
    if _all_operators_expire(known.table):
        _warn(
            "the operators have only expiring tokens; once these expire, you can manage users "
            "only with --as-node"
        )
    if lagging:
        raise Failure(
            Exit.UNKNOWN,
            f"the change is committed but has not reached {', '.join(lagging)}; the old "
            "permissions apply there until contact with the controller is restored",
            "Lagging",
        )


# Secrets


def _new_token(name: str) -> Credential:
    try:
        return Credential(check_name(name), secrets.token_bytes(SECRET_BYTES))
    except InvalidArgument as error:
        raise usage_error(str(error)) from None


def _expiry(lifetime: float | None) -> int:
    """Return the expiry time of a token that is issued now, or 0 if it has no lifetime."""
    return 0 if lifetime is None else math.ceil(time.time() + lifetime)


def _new_password(name: str) -> str:
    if name == ANYBODY:
        raise refused(f"{ANYBODY} represents unauthenticated clients and cannot have credentials")
    minimum = PASSWORD_CHARACTERS_MIN
    typed = read_password(f"New password for {name} (at least {minimum} characters): ")
    try:
        check_password(typed)
    except InvalidArgument as error:
        raise usage_error(f"nothing was changed: {error}") from None
    if sys.stdin.isatty() and read_password("Retype password: ") != typed:
        raise usage_error("nothing was changed: the passwords do not match")
    if invisible := describe_invisible(typed):
        _warn(invisible)
    return typed


def _log_in(request: Request, done: _AppliedChange, name: str, typed: str) -> list[str]:
    """Save a login for a new password if appropriate, and return the lines that report it.

    The login is saved if it replaces a saved login of the same user, or if the user is an operator
    and the caller was unauthenticated or acting as a node.
    """
    table, file = done.changed.users.table, token_file(done.cluster)
    try:
        was_saved = read_token_file(file).name == name
    except ConfigError:
        was_saved = False
    had_no_user = done.by_anybody or request.as_node is not None
    if not was_saved and not (had_no_user and edits.require_user(table, name).is_operator):
        return []
    try:
        save_token(done.cluster, derive_credential(name, typed, table.salt))
    except OSError as error:
        _warn(f"you are not logged in: {file}: {error.strerror}")
        return []
    return [f"logged in as {name}"]


@contextmanager
def _token_file(file: Path | None, token: Credential) -> Iterator[Callable[[], None]]:
    """Yield a function that writes a token to a new file.

    Call it before applying the change, so that a token never becomes valid without having been
    saved. The file is removed if the change definitely failed.
    """
    if file is not None and has_token(str(file)):
        raise usage_error(
            "specify the name of a new file, not a token; the token is generated for you"
        )
    if file is not None and (str(file) == "-" or file_checks.lexists(file)):
        raise usage_error(f"{shown(file)}: a token can only be written to a new file")
    created: list[Path] = []

    def write() -> None:
        if file is not None:
            with os.fdopen(
                os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w"
            ) as stream:
                created.append(file)
                stream.write(token.token + "\n")
                stream.flush()
                sync_file(stream.fileno())
            with suppress(PermissionError):  # A write-only directory cannot be opened to sync it.
                sync_directory(file.absolute().parent)

    try:
        yield write
    except (ShardKVError, ShardCtrlerError, OSError) as error:
        if not isinstance(error, ChangeUnknown):
            for one in created:
                one.unlink()
        raise


def _token_lines(file: Path | None, expires: int) -> list[str]:
    if file is None:
        return []
    written = f"the token was written to {shown(file)}; this is the only copy"
    return [written, f"it expires at {format_time(expires)}"] if expires else [written]


# Formatting


def _count_secrets(one: User, kind: SecretKind) -> int:
    return sum(secret.kind is kind for secret in one.secrets)


def _describe_credentials(one: User) -> str:
    if one.name == ANYBODY:
        return "no credentials"
    held = _count_secrets(one, SecretKind.TOKEN)
    methods = ["a password"] * _count_secrets(one, SecretKind.PASSWORD)
    if held:
        methods.append("a token" if held == 1 else f"{held} tokens")
    if expired := sum(token.is_expired(time.time()) for token in one.tokens):
        methods[-1] += " (expired)" if expired == held else f" ({expired} expired)"
    methods += [f"a certificate for {shown(name)}" for name in one.certificates]
    return ", ".join(methods) or "nothing"


def _user_details(one: User) -> dict[str, object]:
    return {
        **user_json(one),
        "password": bool(_count_secrets(one, SecretKind.PASSWORD)),
        "tokens": _count_secrets(one, SecretKind.TOKEN),
        "certificates": list(one.certificates),
    }
