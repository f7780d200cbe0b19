"""Access rules and denial errors that all endpoints share.

Each endpoint has a table that assigns a rule to each of its calls. Access is denied by default: a
new call is restricted to operators until it is given a rule.
"""

from enum import Enum
from typing import Final

from labrpc.errors import Refused
from shardkv.access.permissions import WRITE, KeyPermissions, RequiredPermission
from shardkv.access.table import ANYBODY, User
from shardkv.errors import (
    InvalidCredentials,
    PermissionDenied,
    ShardKVError,
    TokenExpired,
    Unauthenticated,
    Unavailable,
)
from shardkv.protocol.indexes import prefix_of, start_of
from shardkv.util.text import shown

KEY_CHARACTERS_MAX: Final = 64
"""Maximum number of key characters shown in a permission error."""


class AccessRule(Enum):
    """The authorization that a call requires."""

    OPEN = "no authentication"
    USER = "an authenticated user, with any or no permissions"
    KEYS = "an authenticated user with permission for the keys in the call"
    BACKUP = "the backup or operate permission"
    OPERATE = "the operate permission"


def check_access(rule: AccessRule | None, user: User) -> None:
    """Check that a user meets a call's access rule. Permissions on keys are checked separately.

    Args:
        rule: The call's rule, or None if it has not been assigned one.

    Raises:
        Unauthenticated: The call is not allowed without authentication.
        PermissionDenied: The user lacks the required permission.
    """
    if user.is_operator or rule is AccessRule.OPEN:
        return
    if user.name == ANYBODY and (
        rule in (None, AccessRule.OPERATE, AccessRule.BACKUP) or not user.permissions.reads
    ):
        raise Unauthenticated
    if rule is None or rule is AccessRule.OPERATE:
        raise denial_error(user.name, "operate this cluster")
    if not user.can_back_up and rule is AccessRule.BACKUP:
        raise denial_error(user.name, "back up this cluster")


def is_allowed(rule: AccessRule | None, user: User) -> bool:
    """Return whether the user passes `check_access`."""
    try:
        check_access(rule, user)
    except PermissionDenied:
        return False
    return True


def require_permission(permissions: KeyPermissions, need: RequiredPermission, key: bytes) -> None:
    """Raise `PermissionDenied` if the user lacks a permission on a key or prefix."""
    if need.is_granted(permissions, key):
        return
    if (indexed := prefix_of(key) or start_of(key)) is not None:
        action = "write" if need is WRITE else "read"
        what = f"use an index, which needs permission to {action} all keys with prefix"
        raise denial_error(permissions.name, what, indexed)
    raise denial_error(permissions.name, need.verb, key)


def denial_error(user: str, what: str, key: bytes | None = None) -> PermissionDenied:
    """Return the error for a denied action. It reveals nothing that is not in the request.

    Args:
        what: The denied action, such as "write".
        key: The key that the action was attempted on.
    """
    if user == ANYBODY:
        return Unauthenticated()
    to = "" if key is None else f" '{shown(key, KEY_CHARACTERS_MAX)}'"
    return PermissionDenied(
        f"user {user} may not {what}{to}; run `shardkv whoami` to see the user's permissions"
    )


_UNAUTHENTICATED: Final = "UNAUTHENTICATED"
_DENIED: Final = "PERMISSION_DENIED"
_CODES: Final = {
    " [token-expired]": TokenExpired,
    " [invalid-credentials]": InvalidCredentials,
    " [unauthenticated]": Unauthenticated,
}
"""The code that ends the reason for each kind of failed authentication. Subclasses come first."""
_CODES_SINCE: Final = 3
"""The first protocol version with codes. Earlier clients compare the errors' default texts."""


def encode_denial(error: ShardKVError, version: int) -> str:
    """Return the reason for a denial, as sent to a client of this protocol version."""
    codes = (code for code, kind in _CODES.items() if isinstance(error, kind))
    return f"{error}{next(codes, '') if version >= _CODES_SINCE else ''}"


def parse_denial(why: str) -> PermissionDenied:
    """Reconstruct the error from the result of `encode_denial`."""
    for code, kind in _CODES.items():
        if why.endswith(code):
            return Unauthenticated(why.removesuffix(code)) if kind is Unauthenticated else kind()
    return PermissionDenied(why)


def to_rpc_refusal(error: ShardKVError, version: int) -> Refused:
    """Convert an error to the native protocol's rejection of a whole call or connection."""
    if isinstance(error, Unavailable):
        return Refused("UNAVAILABLE", str(error))
    status = _UNAUTHENTICATED if isinstance(error, Unauthenticated) else _DENIED
    return Refused(status, encode_denial(error, version))


def from_rpc_refusal(refusal: Refused) -> PermissionDenied | None:
    """Reconstruct the error from an RPC rejection, or return None if it is not an access denial."""
    if refusal.code == _DENIED:
        return PermissionDenied(refusal.message)
    if refusal.code != _UNAUTHENTICATED:
        return None
    error = parse_denial(refusal.message)
    return error if isinstance(error, Unauthenticated) else Unauthenticated(refusal.message)
