"""Authentication of gateway clients, and the gateway's per-user state.

The cluster authorizes every request; the gateway has no permissions of its own. Each credential
that clients present gets an `Account`, which holds a store client that authenticates to the
cluster with that credential, and everything that is cached or batched through that client. Accounts
share none of this state, so data that one user has read is never served to another, and no write is
committed under another user's name.

An unauthenticated client is the user `anybody`, and its store client says so explicitly. If that
sent no credential, the nodes would fall back to the gateway's certificate and give every client
that certificate's permissions.

Passwords are checked and throttled as on the nodes (`access/passwords.py`). Tokens are never
throttled.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from random import Random
from typing import Final, NamedTuple, Protocol, runtime_checkable

from raft.host.background import (
    cancel_and_wait,
    consume_exception,
    start_background_task,
    wait_shielded,
)
from shardkv.access import tokens
from shardkv.access.passwords import PasswordChecker, RunInThread, is_valid_login
from shardkv.access.table import ANYBODY
from shardkv.access.tokens import Credential
from shardkv.errors import (
    IncompatibleCluster,
    InvalidCredentials,
    Overloaded,
    ShardKVError,
    TokenExpired,
    TooManyLogins,
    Unauthenticated,
    Unavailable,
)
from shardkv.protocol.access import REMEMBERED_SECONDS, Identity
from shardkv.redis.batching import CommandBatcher
from shardkv.redis.counters import Counters
from shardkv.redis.executor import CommandExecutor, LookupCounts
from shardkv.redis.keyspace_commands import KeyspaceScanner
from shardkv.redis.pubsub import Channels
from shardkv.redis.scripts import Scripts, ScriptWorkerPool
from shardkv.redis.segment_gc import sweep_forever
from shardkv.redis.store_client import StoreClient, internals_of
from shardkv.redis.subscriber_counts import LocalCounts, SubscriberCounts
from shardkv.redis.value_cache import CACHE_BYTES_MAX
from shardkv.redis.waiters import Waiters

log = logging.getLogger("shardkv.redis")
ACCOUNTS_MAX: Final = 64
CREDENTIAL_CHECK_SECONDS: Final = 1.0
"""Interval for checking that a credential is still valid.

The cluster authorizes every call anyway; this check closes connections that make no calls.
"""
IDLE_SECONDS: Final = 60.0
"""How long an account stays open without any connections."""
CLOSE_GRACE_SECONDS: Final = 2.0
"""Grace period for the in-flight commands of an account that is being closed."""
DEFAULT_USER: Final = "default"
"""The user name implied by `AUTH PASSWORD`."""


class StoreSession(NamedTuple):
    """A connection to the store under one credential."""

    kv: StoreClient
    fetch_identity: Callable[[bool], Awaitable[Identity | None]]
    """Returns the identity that the cluster now assigns to the credential, or None if no node
    responds.

    Its argument says whether the account has served clients recently. It raises `Unauthenticated`
    if the credential is no longer valid.
    """


@runtime_checkable
class Store(Protocol):
    """The store behind a gateway."""

    def open_session(
        self, credential: Credential
    ) -> AbstractAsyncContextManager[tuple[StoreSession, Identity]]:
        """Open a session with this credential.

        Raises:
            Unauthenticated: The cluster does not accept the credential.
            ShardKVError: The cluster is unreachable.
        """

    async def salt(self) -> bytes:
        """Return the password salt (empty if there are no users), or raise `ShardKVError`."""


class Peer(Protocol):
    """A `Connection`, as its account, the gateway and other connections see it."""

    id: int
    address: bytes

    @property
    def needs_auth(self) -> bool: ...
    @property
    def is_subscribed(self) -> bool: ...
    @property
    def has_run_commands(self) -> bool: ...
    def client_info(self) -> bytes: ...
    def close_after_replies(self) -> None: ...
    def close_gracefully(self) -> None: ...
    def abort(self) -> None: ...


class Account:
    """The gateway's state for one user.

    Attributes:
        identity: The user's name and permissions, as last reported by the cluster.
        connections: The connections that are authenticated as this user.
        was_used: Whether a connection that ran commands has closed since the last check.
        hints: The tuning settings that this user's clients have set with `CONFIG SET`.
    """

    def __init__(
        self,
        session: StoreSession,
        identity: Identity,
        executor: CommandExecutor,
        rng: Random,
        local_counts: LocalCounts,
        clock: Callable[[], float],
    ) -> None:
        self.kv, self.fetch_identity = session
        self.identity = identity
        self.batcher = CommandBatcher(executor)
        self.waiters = Waiters(self.kv, self.batcher)
        self.channels = Channels(self.kv, local_counts, clock)
        self.subscribers = SubscriberCounts(self.kv, local_counts, lambda: self.identity)
        executor.reader.count_subscribers = self.subscribers.count_receivers
        self.counters = Counters(self.kv)
        self._sweeping = start_background_task(
            sweep_forever(self.kv), "garbage collection of list segments has stopped"
        )
        self.keyspace = KeyspaceScanner(
            self.kv, executor.reader.point_reads, rng, self.subscribers.pubsub
        )
        executor.reader.list_keys = self.keyspace.query_as_row
        self.connections: dict[Peer, None] = {}
        self.was_used = False
        self.hints: dict[bytes, bytes] = {}

    async def close(self) -> None:
        await cancel_and_wait(self._sweeping)
        await self.channels.close()
        await self.waiters.close()
        await self.batcher.close()
        await self.subscribers.close()


class Accounts:
    """Authenticates clients and manages the open accounts.

    Args:
        clock: Returns seconds since the epoch.
        run_in_thread: Runs blocking work in a thread.
        scripts: Whether clients may run Lua scripts.

    Attributes:
        anonymous: The account of unauthenticated clients, or None if the cluster rejects them.
        failure: The reason why the cluster has not been reached yet, or None once it has.
        logins: The number of login attempts by outcome.
        lookups: The hits and misses of read commands.
    """

    def __init__(
        self,
        store: Store,
        clock: Callable[[], float],
        rng: Random,
        run_in_thread: RunInThread,
        *,
        scripts: bool = True,
    ) -> None:
        self._store = store
        self._clock = clock
        self._rng = rng
        self.anonymous: Account | None = None
        self.failure: ShardKVError | None = Unavailable("the cluster has not been contacted yet")
        self.logins = dict.fromkeys(("ok", "wrong", "slowed"), 0)
        self.lookups = LookupCounts()
        self._open: dict[Credential, Account] = {}
        self._opening: dict[Credential, asyncio.Future[Account | None]] = {}
        self._account_tasks: dict[asyncio.Task[None], None] = {}
        self._script_workers = ScriptWorkerPool(enabled=scripts)
        self._local_counts = LocalCounts(rng)
        self._passwords = PasswordChecker(run_in_thread, _now, rng.randbytes(32))

    def __len__(self) -> int:
        return len(self._open)

    @property
    def blocked(self) -> int:
        """The number of clients that are blocked on a key."""
        return sum([len(account.waiters) for account in self._open.values()])

    async def check_cluster(self) -> None:
        """Check whether the cluster is reachable and whether it serves unauthenticated clients."""
        if self.anonymous is not None:
            return
        try:
            await self._get_or_open(tokens.ANONYMOUS)
        except Unauthenticated:
            self.failure = None
        except ShardKVError as error:
            self.failure = None if self.failure is None else error
        else:
            self.failure = None

    async def login(self, name: str | None, secret: str, address: str) -> Account | None:
        """Authenticate a client by token or password, and return its account.

        Returns:
            None if the credential matches no user and the cluster does not require authentication.
            Such a cluster ignores the credential, so that clients can be configured before
            authentication is enabled.

        Raises:
            InvalidCredentials: The credential is invalid.
            TooManyLogins: Password attempts are being throttled.
            Overloaded: There are too many concurrent logins or open accounts.
            Unavailable: The cluster is unreachable.
        """
        try:
            token = tokens.parse_token(secret)
            if token is None:
                found = await self._login_with_password(name or DEFAULT_USER, secret, address)
            elif name in (None, DEFAULT_USER, token.name) and token.name != ANYBODY:
                # Clients send `default` if they have no user name.
                found = await self._get_or_open(token)
            else:
                raise InvalidCredentials
            if found is not None and found not in self._open.values():
                raise Unavailable("the account's session closed during login; log in again")
        except Unauthenticated as error:
            self.logins["wrong"] += 1
            if isinstance(error, TokenExpired):
                raise
            raise InvalidCredentials from None
        except TooManyLogins:
            self.logins["slowed"] += 1
            raise
        self.logins["ok"] += 1
        return found

    async def _login_with_password(self, name: str, password: str, address: str) -> Account | None:
        salt = await self._store.salt()
        if not salt:
            return None
        is_open = self.anonymous is not None and self.anonymous.identity.is_operator
        if is_open and not is_valid_login(name, password):
            return None
        # A cluster without authentication ignores a wrong password, but `ACL WHOAMI` reveals that
        # it was wrong. The checker therefore counts a None result as a failed guess.
        return await self._passwords.check(name, password, salt, address, self._get_or_open)

    async def _get_or_open(self, credential: Credential) -> Account | None:
        """Return the credential's account, opening it if necessary. See `login`."""
        if (account := self._open.get(credential)) is not None:
            return account
        opening = self._opening.get(credential)
        if opening is None:
            if len(self._opening) >= ACCOUNTS_MAX:
                raise Overloaded(f"too many concurrent logins (limit: {ACCOUNTS_MAX})")
            opening = self._opening[credential] = asyncio.get_running_loop().create_future()
            opening.add_done_callback(consume_exception)  # All waiters may be canceled.
            task = asyncio.ensure_future(self._run_account(credential, opening))
            self._account_tasks[task] = None
            task.add_done_callback(self._account_tasks.pop)
        return await wait_shielded(opening)

    async def _run_account(
        self, credential: Credential, opening: "asyncio.Future[Account | None]"
    ) -> None:
        """Open an account, monitor it while it is in use, and then close it."""
        async with AsyncExitStack() as stack:
            try:
                opened = self._store.open_session(credential)
                session, identity = await stack.enter_async_context(opened)
                if identity.name != credential.name:
                    opening.set_result(None)
                    return
                if len(self._open) > ACCOUNTS_MAX:
                    raise Overloaded(
                        f"this gateway has reached its limit of {ACCOUNTS_MAX} logged-in users"
                    )
            except Exception as error:
                opening.set_exception(error)
                return
            except asyncio.CancelledError:
                opening.cancel()
                raise
            finally:
                del self._opening[credential]
            executor = CommandExecutor(session.kv, self._clock, Scripts(self._script_workers))
            executor.lookups = self.lookups
            account = Account(
                session, identity, executor, self._rng, self._local_counts, self._clock
            )
            stack.push_async_callback(account.close)
            self._register(credential, account)
            opening.set_result(account)
            try:
                await self._watch_session(account)
            finally:
                self._register(credential, None)
            await _close_connections(account)

    def _register(self, credential: Credential, account: Account | None) -> None:
        """Register an account, or remove it if None, and split the value cache evenly again."""
        if account is None:
            del self._open[credential]
        else:
            self._open[credential] = account
        self.anonymous = self._open.get(tokens.ANONYMOUS)
        for each in self._open.values():
            each.batcher.cache.resize(CACHE_BYTES_MAX // len(self._open))

    async def _watch_session(self, account: Account) -> None:
        """Return when the account is revoked or idle, or the cluster is replaced."""
        used_at, served_at = _now(), -math.inf
        while True:
            await asyncio.sleep(CREDENTIAL_CHECK_SECONDS)
            if account.connections or account is self.anonymous:
                used_at = _now()
            elif _now() - used_at > IDLE_SECONDS:
                return
            if account.was_used or any(each.has_run_commands for each in account.connections):
                served_at, account.was_used = _now(), False
            try:
                identity = await account.fetch_identity(_now() - served_at < REMEMBERED_SECONDS)
                if identity is None:
                    await internals_of(account.kv).check_cluster()
                    continue
            except IncompatibleCluster as error:
                # Clients reconnect, and their new account connects to the new cluster.
                log.warning("closing the connections of %s: %s", account.identity.name, error)
                if account is self.anonymous:
                    self.failure = error
                return
            except Unauthenticated as error:
                log.info("the login of %s is no longer valid: %s", account.identity.name, error)
                return
            if identity.name != account.identity.name:
                return
            account.identity = identity

    async def close(self) -> None:
        await cancel_and_wait(*self._account_tasks)
        await self._script_workers.close()


async def _close_connections(account: Account) -> None:
    """Close an account's connections, as Redis does when a user is deleted.

    In-flight commands get their replies first, because clients retry any command that a broken
    connection left unanswered.
    """
    for connection in [*account.connections]:
        connection.close_gracefully()
    if account.connections:
        await asyncio.sleep(CLOSE_GRACE_SECONDS)
    for connection in [*account.connections]:
        connection.abort()


def _now() -> float:
    return asyncio.get_running_loop().time()
