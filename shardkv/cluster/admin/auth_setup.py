"""Authentication setup for a cluster without users, and for a node that joins a cluster.

*A node with `admin_password_file` never serves a cluster that has no users.* It admits only other
nodes (`node/auth/access_feed.py`) until it, or another such node, has created the operator `admin`
and turned authentication on. A cluster that has users is never changed, so one whose operator has
turned authentication off stays open.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

from labrpc.errors import Refused, RpcError
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.transport import Address, Transport
from shardkv.access import tokens
from shardkv.access.rules import from_rpc_refusal
from shardkv.access.table import ANYBODY, User, UserTable
from shardkv.cluster.admin.users import UserAdmin, with_password
from shardkv.errors import InvalidArgument
from shardkv.protocol.access import TABLE
from shardkv.settings import secret_files
from shardkv.settings.values import ConfigError

log = logging.getLogger("shardkv.access")
ADMIN: Final = "admin"
RPC_SECONDS: Final = 2.0
ACCESS_IS_OFF: Final = (
    "the cluster has users, but unauthenticated clients have full access until you run `shardkv "
    "access on`"
)
ADMIN_NEEDS_NODE_AUTH: Final = (
    "admin_password_file requires node_secret_file, with the same secret on every node, so that "
    "the nodes can authenticate each other; generate one with `openssl rand -hex 32`. To keep the "
    "cluster open, remove admin_password_file"
)
NODE_AUTH_REQUIRED: Final = (
    "this cluster requires authentication, so a node must prove its identity: give it the "
    "node secret (node_secret_file: a copy of node.secret from another node's directory) or, "
    "if the nodes have no secret, a certificate that covers the host of another node"
)


def read_admin_password(file: Path) -> str:
    """Return the password in `admin_password_file`.

    Raises:
        ConfigError: The file has no valid password. The message never quotes the password.
    """
    try:
        return tokens.check_password(secret_files.read_line(file, "admin_password_file"))
    except ConfigError:
        raise
    except InvalidArgument as error:
        why = str(error)
    raise ConfigError(f"admin_password_file: {secret_files.display_name(file)}: {why}")


async def create_admin(users: UserAdmin, file: Path, random_bytes: Callable[[int], bytes]) -> None:
    """Restrict access to the user `admin`, with the password in `file`, unless there are users.

    Args:
        random_bytes: Returns the given number of random bytes.

    Raises:
        ConfigError: The file has no valid password.
        ShardKVError, ShardCtrlerError: As for `UserAdmin.change`.
    """
    before = (await users.users()).table
    if before.has_users:
        return
    password = read_admin_password(file)
    if invisible := secret_files.describe_invisible(password):
        log.warning("admin_password_file: %s", invisible)
    salt = before.salt or random_bytes(tokens.SALT_BYTES)
    table = UserTable(salt, (User(ANYBODY), User(ADMIN, is_operator=True)))
    loop = asyncio.get_running_loop()
    protected = await loop.run_in_executor(None, with_password, table, ADMIN, password)
    await users.change(lambda newest: newest if newest.has_users else protected)
    log.info(
        "admin_password_file has turned authentication on. If clients without credentials need "
        "the keys, run `shardkv login %s` and `shardkv access on --keep-keys`",
        ADMIN,
    )


async def check_join_auth(
    transport: Transport, address: str, found: ClusterInfo, *, proves: bool
) -> None:
    """Check that the cluster will authenticate a new node. No response counts as success.

    Args:
        transport: Presents the credentials that the new node will use.
        address: The address of the cluster node that returned `found`.
        proves: Whether the new node has the node secret, or a certificate that the cluster
            requests.

    Raises:
        ConfigError: The new node lacks valid credentials.
    """
    if found.salt and not proves:  # Only a cluster with a user table has a salt.
        raise ConfigError(NODE_AUTH_REQUIRED)
    try:
        await transport.call(Address(address), TABLE, b"", timeout=RPC_SECONDS)
    except RpcError as error:
        if isinstance(error, Refused) and from_rpc_refusal(error) is not None:
            message = f"{NODE_AUTH_REQUIRED}; {address} rejected this node's credentials"
            raise ConfigError(message) from None
