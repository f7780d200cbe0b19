"""Password checks for nodes and the Redis gateway: hashing, caching and throttling.

A password is turned into a credential with scrypt, which takes 0.2 s of CPU time and 16 MiB. That
runs in a thread, for one password at a time, and the result is cached.

The throttle maintains these invariants:

- *Every new guess is counted before it is answered.* That includes a guess that is rejected because
  the queue is full. Otherwise an immediate rejection would tell a guesser, at no cost, that the
  guess is not the cached correct password. A password that turns out to be correct is refunded.
- *A repeated password is not a new guess.* It is counted once per address, so a program that
  retries an old password does not lock the user out.
- *Past the limit every password is rejected unchecked*, including cached ones, for the same reason
  as in the first point.
- *The verdict is never cached*, only the credential. A password starts and stops working as soon as
  the user's password changes.
- *Memory is bounded and holds no plain text.* Passwords and user names (which may be passwords
  typed into the wrong field) are stored as HMACs under a key that never leaves the process.
"""

import asyncio
import hmac
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import IPv4Address, ip_address, ip_network
from typing import Final

from raft.host.background import wait_shielded
from shardkv.access import tokens
from shardkv.access.table import ANYBODY
from shardkv.access.tokens import Credential
from shardkv.errors import (
    InvalidArgument,
    InvalidCredentials,
    Overloaded,
    TooManyLogins,
    Unauthenticated,
)

GUESSES_MAX: Final = 10
"""Number of different wrong passwords allowed in a burst, per user and address."""
GUESS_SECONDS: Final = 6.0
"""After a burst, one more guess is allowed per this many seconds."""
SOURCES_MAX: Final = 4096
"""Maximum number of (user, address) pairs that have a guess counter."""
COUNTED_MAX: Final = 16_384
"""Maximum number of (password, address) pairs that are recognized when they are repeated."""
WAITING_MAX: Final = 16
"""Maximum number of passwords that wait while another one is hashed."""
CACHED_MAX: Final = 1024
"""Maximum number of credentials in each of the two caches."""

RunInThread = Callable[[Callable[[], Credential]], Awaitable[Credential]]
GuessSource = tuple[bytes, str]
"""The HMAC of a user name, and the network that guesses for this user come from."""


class PasswordChecker:
    """Check passwords at a bounded cost, and throttle guessing.

    Args:
        run_in_thread: Runs a function in a thread.
        now: Returns monotonic time in seconds.
        key: Random bytes for the HMACs.
    """

    def __init__(self, run_in_thread: RunInThread, now: Callable[[], float], key: bytes) -> None:
        self._run_in_thread = run_in_thread
        self._now = now
        self._key = key
        self._guesses = GuessCounters()
        self._counted: dict[tuple[bytes, str], None] = {}
        # There are two caches so that a flood of wrong passwords cannot evict the correct ones.
        self._confirmed: dict[bytes, Credential] = {}
        self._unconfirmed: dict[bytes, Credential] = {}
        self._hashing: dict[bytes, asyncio.Task[Credential]] = {}
        self._hash_lock = asyncio.Lock()

    async def check[T](
        self,
        name: str,
        password: str,
        salt: bytes,
        address: str,
        verify: Callable[[Credential], Awaitable[T]],
    ) -> T:
        """Derive the password's credential and return the result of `verify` for it.

        Args:
            salt: The cluster's salt.
            address: The client's IP address.
            verify: Raises `Unauthenticated` if the credential is wrong. It may return None instead,
                to admit the client without confirming the password, which then counts as a guess.

        Raises:
            InvalidCredentials: No user can have this name and password.
            TooManyLogins: The address sent too many wrong passwords; this one was not checked.
            Overloaded: Too many passwords are waiting to be hashed.
        """
        password = tokens.plain_password(password)
        user, network = source = self.source(name, address)
        if seconds := self._guesses.retry_after(source, self._now()):
            raise TooManyLogins(name, network, max(1.0, round(seconds)))
        tag = self._digest(user + self._digest(salt) + password.encode())
        credential = self._confirmed.get(tag)
        if credential is None:
            self._count_guess(source, tag)
            if not is_valid_login(name, password):
                raise InvalidCredentials
            credential = self._unconfirmed.get(tag) or await self._shared_hash(
                tag, name, password, salt
            )
        try:
            result = await verify(credential)
        except Unauthenticated:
            self._reject(source, tag, credential)
            raise
        if result is None:
            self._reject(source, tag, credential)
        else:
            self._confirm(source, tag, credential)
        return result

    def source(self, name: str, address: str) -> GuessSource:
        """Return the key under which guesses for this user from this address are counted."""
        return self._digest(name.encode()), network_of(address)

    def is_throttled(self, source: GuessSource) -> bool:
        """Return whether `check` would reject every password from this source now."""
        return self._guesses.retry_after(source, self._now()) > 0

    def _digest(self, data: bytes) -> bytes:
        return hmac.digest(self._key, data, "sha256")

    def _count_guess(self, source: GuessSource, tag: bytes) -> None:
        attempt = tag, source[1]
        if attempt not in self._counted:
            self._guesses.add(source, self._now())
        _lru_put(self._counted, attempt, None, COUNTED_MAX)

    def _reject(self, source: GuessSource, tag: bytes, credential: Credential) -> None:
        self._count_guess(source, tag)
        self._confirmed.pop(tag, None)
        _lru_put(self._unconfirmed, tag, credential, CACHED_MAX)

    def _confirm(self, source: GuessSource, tag: bytes, credential: Credential) -> None:
        attempt = tag, source[1]
        if attempt in self._counted:
            del self._counted[attempt]
            self._guesses.refund(source)
        self._unconfirmed.pop(tag, None)
        _lru_put(self._confirmed, tag, credential, CACHED_MAX)

    async def _shared_hash(self, tag: bytes, name: str, password: str, salt: bytes) -> Credential:
        """Derive a credential. Concurrent requests with the same password share the work."""
        work = self._hashing.get(tag)
        if work is None:
            if len(self._hashing) > WAITING_MAX:
                raise Overloaded(f"{WAITING_MAX} passwords are already waiting to be checked")
            work = self._hashing[tag] = asyncio.create_task(self._hash(tag, name, password, salt))
            work.add_done_callback(partial(self._on_hash_done, tag))
        # Without the shield, a disconnecting client would let the next hash start immediately.
        return await wait_shielded(work)

    async def _hash(self, tag: bytes, name: str, password: str, salt: bytes) -> Credential:
        derive = partial(tokens.derive_credential, name, password, salt)
        async with self._hash_lock:
            credential = await self._run_in_thread(derive)
        _lru_put(self._unconfirmed, tag, credential, CACHED_MAX)
        return credential

    def _on_hash_done(self, tag: bytes, work: asyncio.Task[Credential]) -> None:
        del self._hashing[tag]
        if not work.cancelled():
            work.exception()  # Mark it as retrieved: every waiting client may have disconnected.


class GuessCounters:
    """A leaky bucket of guesses for each source."""

    def __init__(self) -> None:
        self._empty_at: dict[GuessSource, float] = {}

    def __len__(self) -> int:
        return len(self._empty_at)

    def retry_after(self, source: GuessSource, now: float) -> float:
        """Return the seconds until the next guess is allowed, or 0 if it is allowed now."""
        backlog = self._empty_at.get(source, now) - now
        # Floating-point error must not reject the last allowed guess.
        return max(0.0, round(backlog - (GUESSES_MAX - 1) * GUESS_SECONDS, 6))

    def add(self, source: GuessSource, now: float) -> None:
        """Count one guess."""
        empty_at = self._empty_at
        if source not in empty_at and len(empty_at) >= SOURCES_MAX:
            # Evicting the oldest bucket would let a guesser reset its own by trying other names.
            del empty_at[min(empty_at, key=empty_at.__getitem__)]
        empty_at[source] = max(empty_at.get(source, now), now) + GUESS_SECONDS

    def refund(self, source: GuessSource) -> None:
        """Refund one guess."""
        if source in self._empty_at:
            self._empty_at[source] -= GUESS_SECONDS


def is_valid_login(name: str, password: str) -> bool:
    """Return whether a user could have this name and password."""
    try:
        tokens.check_password(password)
        return tokens.check_name(name) != ANYBODY
    except InvalidArgument:
        return False


def network_of(address: str) -> str:
    """Return the network whose guesses count together: an IPv4 address, or an IPv6 /64."""
    try:
        ip = ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(ip, IPv4Address):
        return str(ip)
    mapped = ip.ipv4_mapped
    return str(mapped or ip_network((ip, 64), strict=False))


def _lru_put[K, T](cache: dict[K, T], key: K, value: T, size_max: int) -> None:
    """Insert or refresh an entry, and evict the least recently used one if the cache is full."""
    cache.pop(key, None)
    if len(cache) >= size_max:
        del cache[next(iter(cache))]
    cache[key] = value
