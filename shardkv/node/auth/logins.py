"""Who shows a token or a password to HTTP, to typed gRPC or to the web page.

shardkv's own clients derive a token from a password. These clients send the password itself, so the
node derives the token and throttles guessing (`passwords.py`). Tokens cannot be guessed, so they
are never throttled.

These clients send their credentials with every request, so a successful login is cached. The cache
never changes an outcome, because it maintains these invariants:

- An entry is valid only for the table of users that it was verified against.
- A cached password is not used while its source is throttled. Otherwise an attacker could keep
  guessing, and recognize the correct password by its success.
- The cache holds keyed hashes of the credentials, not the credentials.
"""

import binascii
from base64 import b64decode
from collections.abc import Callable, Sequence
from hashlib import blake2s
from typing import Final

from shardkv.access import tokens
from shardkv.access.table import ANYBODY, User, UserIndex
from shardkv.errors import InvalidArgument, NotLoggedIn, TooManyLogins, WrongLogin
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.passwords import Aside, PasswordChecker, Source

CACHED_MAX: Final = 4096
"""Maximum number of (credential, address) pairs whose login is cached."""


class CredentialVerifier:
    """One for all doors of a node.

    Args:
        aside: Runs long work in a thread.
        now: Seconds that only go forward.
        draw: Gives so many random bytes.
    """

    def __init__(
        self,
        keeper: Authenticator,
        aside: Aside,
        now: Callable[[], float],
        draw: Callable[[int], bytes],
    ) -> None:
        self.keeper, self.now, self.draw = keeper, now, draw
        self._key = draw(32)
        self._passwords = PasswordChecker(aside, now, self._key)
        self._cache: dict[tuple[bytes, str], tuple[User, Source | None]] = {}
        self._cached_for: UserIndex | None = None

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
            raise InvalidArgument("a request must not have more than one Authorization header")
        users = self.keeper.current
        if users is not self._cached_for:
            self._cache.clear()
            self._cached_for = users
        tag = blake2s(authorization[0], key=self._key).digest(), address
        if (cached := self._cache.get(tag)) is not None:
            user, source = cached
            if source is None or not self._passwords.is_throttled(source):
                return user
        user, source = await self._verify(authorization[0], address)
        if user.name != ANYBODY and users is self.keeper.current is self._cached_for:
            if len(self._cache) >= CACHED_MAX:
                del self._cache[next(iter(self._cache))]
            self._cache[tag] = user, source
        return user

    async def _verify(self, authorization: bytes, address: str) -> tuple[User, Source | None]:
        """Return the user, and the source to throttle if the credential is a password."""
        kind, _, rest = authorization.strip().partition(b" ")
        match kind.lower():
            case b"bearer":
                return await self.token(rest.decode(errors="replace")), None
            case b"basic":
                name, secret = _basic(rest.strip())
                user = await self.password(name, secret, address)
                is_token = tokens.read_token(secret) is not None
                return user, None if is_token else self._passwords.source(name, address)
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
