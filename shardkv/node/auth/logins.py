"""Token and password authentication for HTTP, typed gRPC and the web UI.

shardkv's own clients derive a token from a password. The clients of these endpoints send the
password itself, so the node derives the token and throttles guessing (`access/passwords.py`).
Tokens cannot be guessed, so they are never throttled.

These clients send their credentials with every request, so a successful login is cached. The cache
never changes an outcome, because it maintains these invariants:

- An entry is valid only for the user table that it was verified against. The table object is also
  replaced when a token expires (`token_monitor.py`).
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
from shardkv.access.passwords import GuessSource, PasswordChecker, RunInThread
from shardkv.access.table import ANYBODY, User, UserIndex
from shardkv.errors import InvalidArgument, InvalidCredentials, TooManyLogins, Unauthenticated
from shardkv.node.auth.authenticator import Authenticator

CACHED_MAX: Final = 4096
"""Maximum number of (credential, address) pairs whose login is cached."""


class CredentialVerifier:
    """Verifies `Authorization` headers. One instance is shared by all endpoints of a node.

    Args:
        run_in_thread: Runs a slow function in a thread.
        now: Returns monotonic time in seconds.
        random_bytes: Returns the given number of random bytes.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        run_in_thread: RunInThread,
        now: Callable[[], float],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self.authenticator = authenticator
        self.now = now
        self.random_bytes = random_bytes
        self._key = random_bytes(32)
        self._passwords = PasswordChecker(run_in_thread, now, self._key)
        self._cache: dict[tuple[bytes, str], tuple[User, GuessSource | None]] = {}
        self._cached_for: UserIndex | None = None

    async def authenticate(
        self, authorization: Sequence[bytes], address: str, certificate: Sequence[str] = ()
    ) -> User:
        """Return the user that the `Authorization` header values authenticate.

        This also raises the errors of `verify_login`.

        Args:
            address: The client's address.
            certificate: The names in the client's certificate.

        Raises:
            InvalidArgument: There are several headers. A proxy might have checked a different one.
            Unauthenticated: The authentication scheme is not supported.
        """
        if not authorization:
            return await self.authenticator.authenticate(None, certificate)
        if len(authorization) > 1:
            raise InvalidArgument("a request must not have more than one Authorization header")
        users = self.authenticator.current
        if users is not self._cached_for:
            self._cache.clear()
            self._cached_for = users
        tag = blake2s(authorization[0], key=self._key).digest(), address
        if (cached := self._cache.get(tag)) is not None:
            user, source = cached
            if source is None or not self._passwords.is_throttled(source):
                return user
        user, source = await self._verify(authorization[0], address)
        if user.name != ANYBODY and users is self.authenticator.current is self._cached_for:
            if len(self._cache) >= CACHED_MAX:
                del self._cache[next(iter(self._cache))]
            self._cache[tag] = user, source
        return user

    async def _verify(self, authorization: bytes, address: str) -> tuple[User, GuessSource | None]:
        """Return the user, and the source to throttle if the credential is a password."""
        kind, _, rest = authorization.strip().partition(b" ")
        match kind.lower():
            case b"bearer":
                return await self.verify_token(rest.decode(errors="replace")), None
            case b"basic":
                name, secret = _decode_basic_auth(rest.strip())
                user = await self.verify_login(name, secret, address)
                is_token = tokens.parse_token(secret) is not None
                return user, None if is_token else self._passwords.source(name, address)
        raise Unauthenticated

    async def verify_token(self, text: str) -> User:
        """Return a token's user, or raise `InvalidCredentials` or `Unavailable`."""
        credential = tokens.parse_token(text)
        if credential is None:
            raise InvalidCredentials
        return await self.authenticator.authenticate(credential)

    async def verify_login(self, name: str, secret: str, address: str) -> User:
        """Return the user with this name if `secret` is their token or password.

        Raises:
            InvalidCredentials: No user has this name and secret.
            TooManyLogins: There were too many wrong passwords, so this one was not checked.
            Overloaded: Too many passwords are waiting to be checked.
            Unavailable: The user table has not been received yet.
        """
        try:
            return await self._verify_secret(name, secret, address)
        except (InvalidCredentials, TooManyLogins) as error:
            error.known_name = self.authenticator.known_name(name)
            raise

    async def _verify_secret(self, name: str, secret: str, address: str) -> User:
        if (token := tokens.parse_token(secret)) is not None:
            if token.name != name:
                raise InvalidCredentials
            return await self.authenticator.authenticate(token)
        salt = self.authenticator.users.table.salt
        if not salt:  # No user has a password.
            return await self.authenticator.authenticate(None)
        authenticate = self.authenticator.authenticate
        return await self._passwords.check(name, secret, salt, address, authenticate)


def _decode_basic_auth(encoded: bytes) -> tuple[str, str]:
    """Decode a Basic name and secret (RFC 7617), or raise `InvalidCredentials`."""
    try:
        name, colon, secret = b64decode(encoded, validate=True).decode().partition(":")
    except binascii.Error, ValueError:
        raise InvalidCredentials from None
    if not colon:
        raise InvalidCredentials
    return name, secret
