"""`shardkv login`, `logout` and `whoami`: manage the saved credentials of the local user.

One login is saved per cluster, as the token derived from the password. The password itself is never
stored.
"""

import asyncio
import getpass
import sys
from pathlib import Path
from typing import Final

import click

from labrpc.errors import RpcError
from labrpc.grpc.client.discovery import ClusterInfo, fetch_cluster_info
from labrpc.transport import Address
from raft import file_checks
from shardkv.access.table import ALL, ANYBODY, User
from shardkv.access.tokens import Credential, check_name, derive_credential, parse_token
from shardkv.cli.connection import connect_cluster, discover_cluster
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import refused, usage_error
from shardkv.cli.output import note
from shardkv.cli.request import Request, cluster_options, print_result, run
from shardkv.client import credentials
from shardkv.client.credentials import Login, fetch_identity
from shardkv.datadir.atomic_file import replace_file
from shardkv.errors import InvalidCredentials, Unavailable
from shardkv.protocol.access import Identity
from shardkv.settings import sources
from shardkv.settings.secret_files import path_of, read_stream
from shardkv.util.text import plural, shown
from shardkv.util.text_files import BOM

NO_USERS: Final = (
    "this cluster has no users; create one with `shardkv user add NAME --operate --password`. "
    "If the cluster was just started with admin_password_file, add `--timeout 60` to wait"
)
POLL_SECONDS: Final = 0.25
NODE_SECONDS: Final = 4.0
"""How long one node may take to report whether it has users."""


class PasswordCommand(click.Command):
    """A command that rejects extra arguments without echoing them, since they may be passwords."""

    allow_extra_args = True

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if super().parse_args(ctx, args) and not ctx.resilient_parsing:
            raise click.UsageError(
                "unexpected extra argument; enter the password at the prompt or on standard "
                "input, because other users can see command lines",
                ctx,
            )
        return []


@cli_command(
    "shardkv login ops                      # prompts for the password",
    "shardkv login ops < password.txt",
    "shardkv login --token-file web.token",
    cls=PasswordCommand,
)
@click.argument("name", required=False)
@cluster_options
def login(request: Request, name: str | None) -> None:
    """Log in to the cluster and save the credentials for later commands.

    The login is saved as a token in ~/.config/shardkv/CLUSTER, which only you can read. The token
    is valid until the password changes. --token-file and credentials in the environment take
    precedence over it.

    With --timeout, the command waits for a new cluster to create its first user.
    """
    if name is None and request.token_file is None:
        raise usage_error(
            "specify a user: `shardkv login NAME` or `shardkv login --token-file FILE`"
        )
    found = run(_discover_users(request))
    if not found.salt:
        raise refused(NO_USERS)
    if request.token_file is not None:
        token = credentials.read_token_file(path_of(request.token_file, "--token-file"))
    else:
        assert name is not None
        typed = read_password(f"Password for {check_name(name)}: ")
        token = parse_token(typed) or derive_credential(name, typed, found.salt)
    if name not in (None, token.name):
        raise usage_error(f"the token belongs to another user, {token.name}")
    clear = credentials.allows_cleartext_login(sources.environment())
    identity = run(current_identity(request, Login(token, allow_cleartext=clear)))
    if identity.name != token.name:  # A cluster without authentication ignores a wrong secret.
        raise InvalidCredentials
    save_token(found.cluster, token)
    print_result(
        request,
        user_json(identity),
        f"logged in as {identity.name}, who may {format_permissions(identity)}\n",
    )
    _warn_if_env_overrides()


async def _discover_users(request: Request) -> ClusterInfo:
    """Discover the cluster. With --timeout, wait until every responding endpoint knows of a user.

    The nodes receive the first user at different times, and any of them may verify the login.
    """
    found = await discover_cluster(request)
    if found.salt or not request.retries_connect:
        return found
    note("waiting for the cluster to create its first user")
    files = request.tls()
    tls = files.dialling() if files else None

    async def lacks_users(address: str) -> bool:
        try:
            found = await fetch_cluster_info(Address(address), timeout=NODE_SECONDS, tls=tls)
        except RpcError:
            return False  # The login does not need this node.
        return not found.salt

    loop = asyncio.get_running_loop()
    deadline = loop.time() + request.timeout
    while loop.time() < deadline:
        if not any(await asyncio.gather(*map(lacks_users, request.addresses()))):
            break
        await asyncio.sleep(POLL_SECONDS)
    return await discover_cluster(request)


@cli_command("shardkv logout")
@cluster_options
def logout(request: Request) -> None:
    """Delete the saved login for this cluster.

    Copies of the token file remain valid. To revoke them, run `shardkv user password NAME`.
    """
    file = token_file(run(discover_cluster(request)).cluster)
    existed = file_checks.exists(file)
    file.unlink(missing_ok=True)
    print_result(request, {"logged_out": existed}, "logged out\n" if existed else "not logged in\n")
    _warn_if_env_overrides()


@cli_command("shardkv whoami --token-file web.token")
@cluster_options
def whoami(request: Request) -> None:
    """Show the authenticated user and its permissions."""
    identity = run(current_identity(request))
    why = " (not logged in)" if identity.name == ANYBODY else ""
    print_result(
        request, user_json(identity), f"{identity.name}{why} may {format_permissions(identity)}\n"
    )


async def current_identity(request: Request, login: Login | None = None) -> Identity:
    """Return the caller's authenticated identity. Raises Unauthenticated or Unavailable."""
    async with connect_cluster(request, "whoami", login) as conn:
        identity = conn.identity or await fetch_identity(
            conn.transport, conn.addresses, request.timeout
        )
    if identity is None:
        raise Unavailable("the node did not report your identity; it is still starting")
    return identity


def read_password(prompt: str) -> str:
    """Read a password from the terminal without echo, or else from standard input."""
    if sys.stdin is not None and sys.stdin.isatty():
        try:
            text = getpass.getpass(prompt)
            text.encode()
        except EOFError:
            raise click.Abort from None
        except UnicodeError:
            raise usage_error(
                "the terminal sent text that is not UTF-8; check its encoding"
            ) from None
        return text.lstrip(BOM)
    typed = None if sys.stdin is None else read_stream(sys.stdin.buffer)
    if typed is None:
        raise usage_error(
            "no password given; enter it at a terminal or pass it as a line on standard input"
        )
    return typed


def token_file(cluster: bytes) -> Path:
    return credentials.saved_login_path(sources.environment(), cluster)


def save_token(cluster: bytes, token: Credential) -> None:
    """Save a token as the local user's login for a cluster. Raises OSError."""
    file = token_file(cluster)
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(file, token.token + "\n", mode=0o600)


def _warn_if_env_overrides() -> None:
    environment = sources.environment()
    names = (credentials.TOKEN_FILE, credentials.TOKEN, credentials.USER)
    if name := next((name for name in names if environment.get(name)), None):
        note(f"warning: {name} is set and takes precedence over the saved login")


def format_permissions(user: User | Identity) -> str:
    """Describe a user's permissions as a phrase that follows the word "may"."""
    if user.is_operator:
        return "do everything"
    parts = [
        f"{verb} {'all keys' if ALL in prefixes else ', '.join(map(shown, prefixes))}"
        for verb, prefixes in (("write", user.writes), ("read", user.reads))
        if prefixes
    ]
    for verb, keys in (("write", user.write_keys), ("read", user.read_keys)):
        if keys:
            parts.append(f"{verb} the {plural('key', len(keys))} {', '.join(map(shown, keys))}")
    if user.can_back_up:
        parts.append("take backups")
    if parts:
        return " and ".join(parts)
    return "do nothing" if user.name == ANYBODY else "view the cluster status, but no keys"


def user_json(user: User | Identity) -> dict[str, object]:
    """Convert a user's permissions to JSON. An empty prefix covers every key."""
    return {
        "user": user.name,
        "operates": bool(user.is_operator),
        "backup": bool(user.can_back_up),
        "read": [shown(prefix) for prefix in user.reads],
        "write": [shown(prefix) for prefix in user.writes],
        "read_keys": [shown(key) for key in user.read_keys],
        "write_keys": [shown(key) for key in user.write_keys],
    }
