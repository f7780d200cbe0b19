"""Who shows a token or a password to HTTP, to typed gRPC or to the web page.

shardkv's own clients derive a token from a password. These clients send the password itself, so the
node derives the token and throttles guessing (`passwords.py`). Tokens cannot be guessed, so they
are never throttled.
"""

import binascii
from base64 import b64decode
from collections.abc import Callable, Sequence

from shardkv.access import tokens
from shardkv.access.table import User
from shardkv.errors import InvalidArgument, NotLoggedIn, TooManyLogins, WrongLogin
from shardkv.node.doorkeeper import Doorkeeper
from shardkv.node.passwords import Aside, PasswordChecker


class Logins:
    """One for all doors of a node.

    Args:
        aside: Runs long work in a thread.
        now: Seconds that only go forward.
        draw: Gives so many random bytes.
    """

    def __init__(
        self,
        keeper: Doorkeeper,
        aside: Aside,
        now: Callable[[], float],
        draw: Callable[[int], bytes],
    ) -> None:
        self.keeper, self.now, self.draw = keeper, now, draw
        self._passwords = PasswordChecker(aside, now, draw(32))

    async def who(
        self, authorization: Sequence[bytes], address: str, certificate: Sequence[str] = ()
    ) -> User:
        """Who sends these values of the header `Authorization`.

        Args:
            address: Where the request comes from.
            certificate: The names in the certificate that came with it.

        Raises:
            InvalidArgument: There are two of them: a proxy on the way may have looked at the other.
            NotLoggedIn: It is of a kind that is not known here.
            And what `password` raises.
        """
        if not authorization:
            return await self.keeper.who(None, certificate)
        if len(authorization) > 1:
            raise InvalidArgument("a request has one Authorization header")
        kind, _, rest = authorization[0].strip().partition(b" ")
        match kind.lower():
            case b"bearer":
                return await self.token(rest.decode(errors="replace"))
            case b"basic":
                name, secret = _basic(rest.strip())
                return await self.password(name, secret, address)
        raise NotLoggedIn

    async def token(self, text: str) -> User:
        """Whose token this is. Raises WrongLogin, Unavailable."""
        credential = tokens.read_token(text)
        if credential is None:
            raise WrongLogin
        return await self.keeper.who(credential)

    async def password(self, name: str, secret: str, address: str) -> User:
        """Whose name this is, with either of the user's secrets: a token, or a password.

        Raises:
            WrongLogin: Nobody has this name and secret.
            TooManyLogins: There were too many wrong ones before; this one was not looked at.
            Overloaded: Too many passwords wait for their turn.
            Unavailable: The users were not heard of yet.
        """
        try:
            return await self._either(name, secret, address)
        except (WrongLogin, TooManyLogins) as error:
            error.known_name = self.keeper.known_name(name)
            raise

    async def _either(self, name: str, secret: str, address: str) -> User:
        if (shown := tokens.read_token(secret)) is not None:
            if shown.name != name:
                raise WrongLogin
            return await self.keeper.who(shown)
        salt = self.keeper.users.table.salt
        if not salt:  # No user has a password.
            return await self.keeper.who(None)
        return await self._passwords.check(name, secret, salt, address, self.keeper.who)


def _basic(encoded: bytes) -> tuple[str, str]:
    """Name and secret (RFC 7617). Raises WrongLogin."""
    try:
        name, colon, secret = b64decode(encoded, validate=True).decode().partition(":")
    except (binascii.Error, ValueError):
        raise WrongLogin from None
    if not colon:
        raise WrongLogin
    return name, secret
