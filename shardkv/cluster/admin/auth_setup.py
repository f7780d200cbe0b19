"""Authentication setup for bootstrapping a cluster and for joining one.

*A cluster with `admin_password_file` never runs without authentication.* Before the first
configuration, the bootstrap node gives the controller a user table that contains the operator
`admin`. Until then, nodes accept only other nodes (`node/auth/access_feed.py`), so an
unauthenticated client cannot install its own table first.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from labrpc.errors import Refused, RpcError
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.transport import Address, Transport
from shardctrler.client import ControllerClient
from shardctrler.errors import AccessChanged
from shardkv.access import tokens
from shardkv.access.rules import from_rpc_refusal
from shardkv.access.table import ANYBODY, SecretKind, StoredSecret, User, UserTable, encode_table
from shardkv.errors import InvalidArgument
from shardkv.protocol.access import TABLE
from shardkv.settings import secret_files
from shardkv.settings.values import ConfigError

log = logging.getLogger("shardkv.access")
ADMIN: Final = "admin"
RPC_SECONDS: Final = 2.0
NODE_AUTH_REQUIRED: Final = (
    "this cluster requires authentication, so a node must prove its identity: give it the "
    "node secret (node_secret_file: a copy of node.secret from another node's directory), or "
    "a certificate that covers the host of another node"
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


async def enable_initial_auth(
    client: ControllerClient,
    file: Path | None,
    random_bytes: Callable[[int], bytes],
    *,
    deadline: float,
) -> None:
    """Restrict access to the user `admin`, with the password in `file`.

    This is idempotent: it does nothing if `file` is None or the cluster already has a configuration
    or a user table.

    Args:
        random_bytes: Returns the given number of random bytes.

    Raises:
        ConfigError: The file has no valid password.
        ShardCtrlerError: The controller is unavailable or rejected the table.
    """
    if file is None:
        return
    loop = asyncio.get_running_loop()
    view = await client.newest(timeout=deadline - loop.time())
    if view.config.number or (await client.access(timeout=deadline - loop.time())).version:
        return
    salt = random_bytes(tokens.SALT_BYTES)
    if invisible := secret_files.describe_invisible(read_admin_password(file)):
        log.warning("admin_password_file: %s", invisible)
    credential = await loop.run_in_executor(
        None, tokens.derive_credential, ADMIN, read_admin_password(file), salt
    )
    stored = StoredSecret(SecretKind.PASSWORD, tokens.digest_of(credential.secret))
    table = UserTable(salt, (User(ANYBODY), User(ADMIN, is_operator=True, secrets=(stored,))))
    with suppress(AccessChanged):  # An earlier attempt succeeded, but its reply was lost.
        await client.set_access(encode_table(table), expected=0, timeout=deadline - loop.time())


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
