"""What each call needs, whichever door it comes by, and how it is refused (pure).

Each door has a table of its calls, with a rule for each. What has no rule is refused: a call that
somebody adds is closed until somebody has thought about it.
"""

from enum import Enum
from typing import Final

from labrpc.errors import Refused
from shardkv.access.permissions import KeyPermissions, RequiredPermission
from shardkv.access.table import ANYBODY, User
from shardkv.errors import NotAllowed, NotLoggedIn, ShardKVError, Unavailable, WrongLogin
from shardkv.util.text import shown

KEY_CHARACTERS_MAX: Final = 64
"""Of a key that a refusal shows."""


class AccessRule(Enum):
    """What somebody needs for a call."""

    OPEN = "no authentication"
    USER = "an authenticated user, with any or no permissions"
    KEYS = "an authenticated user with permission for the keys in the call"
    OPERATE = "the operate permission"


def check(rule: AccessRule | None, user: User) -> None:
    """Refuse somebody who lacks what a call needs, as far as that can be said without its keys.

    Args:
        rule: None: nobody has said what the call needs.

    Raises:
        NotLoggedIn: whoever shows nothing may not do this.
        NotAllowed: this user may not.
    """
    if user.operates or rule is AccessRule.OPEN:
        return
    if user.name == ANYBODY and (
        rule is None or rule is AccessRule.OPERATE or not user.reach.reads
    ):
        raise NotLoggedIn
    if rule is None or rule is AccessRule.OPERATE:
        raise denial_message(user.name, "operate this cluster")


def is_allowed(rule: AccessRule | None, user: User) -> bool:
    """Whether `check` lets somebody pass."""
    try:
        check(rule, user)
    except NotAllowed:
        return False
    return True


def require_permission(reach: KeyPermissions, need: RequiredPermission, key: bytes) -> None:
    """Raise NotAllowed if a user lacks a right to a key, or to a prefix."""
    if not need.may(reach, key):
        raise denial_message(reach.name, need.what, key)


def denial_message(user: str, what: str, key: bytes | None = None) -> NotAllowed:
    """Why a user may not do something. It tells nothing that the request does not.

    Args:
        what: What he or she may not do, such as "write".
        key: To what.
    """
    if user == ANYBODY:
        return NotLoggedIn()
    to = "" if key is None else f" '{shown(key, KEY_CHARACTERS_MAX)}'"
    return NotAllowed(
        f"user {user} may not {what}{to}; run `shardkv whoami` to see the user's permissions"
    )


_ASKED_WHO: Final = "UNAUTHENTICATED"
_DENIED: Final = "PERMISSION_DENIED"


def to_rpc_refusal(error: ShardKVError, version: int) -> Refused:
    """How our own protocol refuses a whole call, or a partner.

    Args:
        version: Of the protocol that the partner speaks. Clients of version 1 take UNAUTHENTICATED
            for a call that may have been carried out.
    """
    if isinstance(error, Unavailable):
        return Refused("UNAVAILABLE", str(error))
    if isinstance(error, NotLoggedIn) and version > 1:
        return Refused(_ASKED_WHO, str(error))
    return Refused(_DENIED, str(error))


def parse_denial(why: str) -> NotAllowed:
    """What a refusal was made of whose text alone has come."""
    known = (error for error in (NotLoggedIn(), WrongLogin()) if str(error) == why)
    return next(known, NotAllowed(why))


def from_rpc_refusal(said: Refused) -> NotAllowed | None:
    """What `refused` was made of; None: it was refused for another reason."""
    if said.code == _DENIED:
        return NotAllowed(said.message)
    if said.code != _ASKED_WHO:
        return None
    wrong = WrongLogin()
    return wrong if said.message == str(wrong) else NotLoggedIn(said.message)
