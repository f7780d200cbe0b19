"""The caller of an HTTP or typed gRPC request, authorized again when the user table changes."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from shardkv.access.rules import AccessRule, check_access
from shardkv.access.table import ANYBODY, OPEN, User, UserIndex
from shardkv.errors import PermissionDenied, ShardKVError, TooManyLogins, Unavailable
from shardkv.frontend.authorized_store import AuthorizedStore, Store
from shardkv.node.auth.audit import AuditEvent, AuditLog
from shardkv.node.auth.authenticator import Authenticator
from shardkv.store.async_store import AsyncStore

ANONYMOUS_USER: Final = User(ANYBODY)
_OPEN: Final = AccessRule.OPEN  # Looking up an enum member is slow, and every request needs it.
_BOOTSTRAP_USERS: Final = UserIndex(0, OPEN)


class Principal:
    """The caller of one request, and the client that serves it.

    A long-running request, such as a stream, calls `ensure_authorized` before each message and
    waits for the next one inside `while_authorized`. A removed user therefore receives no more data
    and gets an error immediately, while other users are unaffected.

    Args:
        rule: The access rule of the call.
        authenticate: Authenticates the request's credentials. It is called again when the user
            table changes, and is not called while authentication is not enforced.
        audit_event: Returns the audit record for a user name and an action. An empty action stands
            for the request itself.
    """

    __slots__ = (
        "_audit_event",
        "_authenticate",
        "_authenticator",
        "_checked_users",
        "_rule",
        "_store",
        "is_long_running",
        "is_public",
        "user",
    )

    def __init__(
        self,
        authenticator: Authenticator,
        rule: AccessRule | None,
        authenticate: Callable[[], Awaitable[User]],
        audit_event: Callable[[str, str], AuditEvent],
    ) -> None:
        self._authenticator = authenticator
        self._rule = rule
        self._authenticate = authenticate
        self._audit_event = audit_event
        self._checked_users: UserIndex | None = None
        self._store: Store | None = None
        self.is_long_running = False
        """Whether the request may be long-running. Set it before calling `store`.

        If so, its keys are tracked even for a user with full access, in case that access is
        revoked.
        """
        self.is_public = False
        """Whether the request is answered even if it is not authorized, with fewer details."""
        self.user = ANONYMOUS_USER
        """The authenticated user, or the anonymous user if the call needs no authentication."""

    @property
    def users(self) -> UserIndex | None:
        """The current user table, or None if it has not been received yet."""
        try:
            return self._current_users()
        except Unavailable:
            return None

    def _current_users(self) -> UserIndex:
        if self._authenticator.is_bootstrapping and self._rule in (
            AccessRule.OPEN,
            AccessRule.USER,
        ):
            return _BOOTSTRAP_USERS  # the node's status is public until the cluster exists
        return self._authenticator.users

    async def ensure_authorized(self) -> None:
        """Authorize the request, unless that was already done against the current user table.

        This also raises the errors of `authenticate`.

        Raises:
            PermissionDenied: The request is not allowed, or is no longer allowed.
            Unavailable: The user table has not been received yet.
        """
        if self._rule is _OPEN:
            if self.users is not None:
                self.user = self.users.table.anybody
            return
        while (
            users := self._authenticator.current or self._current_users()
        ) is not self._checked_users:
            if users.is_open:
                self.user = users.table.anybody
            else:
                self.user = await self._authenticate()
                if self._checked_users is None and self.user.name != ANYBODY:
                    self.audit_login(self.user)
                check_access(self._rule, self.user)
                if self.user.name == ANYBODY and not self.is_public:
                    self._authenticator.anonymous.record(
                        self.audit_event, asyncio.get_running_loop().time()
                    )
            if type(self._store) is AuthorizedStore:
                self._store.permissions = self.user.permissions
                self._store.reauthorize()
            self._checked_users = users

    @asynccontextmanager
    async def while_authorized(self) -> AsyncIterator[None]:
        """Run a block that is interrupted if the caller loses its permission.

        The request is authorized before and after the block, and whenever the user table changes in
        between. This raises the same errors as `ensure_authorized`. A generator must not yield
        inside the block.
        """
        await self.ensure_authorized()
        loop = asyncio.get_running_loop()
        check: asyncio.Task[BaseException | None] | None = None

        async def authorize() -> BaseException | None:
            try:
                await self.ensure_authorized()
            except PermissionDenied as refusal:
                allowed.reschedule(loop.time())
                return refusal
            except ShardKVError:  # transient: nothing is sent until `ensure_authorized` succeeds
                pass
            return None

        def changed() -> None:
            nonlocal check
            if check is None or (check.done() and not check.cancelled() and not check.result()):
                check = loop.create_task(authorize())

        unsubscribe = self._authenticator.listen(changed)
        try:
            async with asyncio.timeout(None) as allowed:
                yield
        except TimeoutError:
            if allowed.expired() and check is not None and (refusal := check.result()):
                raise refusal from None
            raise
        finally:
            unsubscribe()
            if check is not None:
                check.cancel()
        await self.ensure_authorized()

    @property
    def audit(self) -> AuditLog:
        return self._authenticator.audit

    @property
    def audit_event(self) -> AuditEvent:
        """The audit record of this request."""
        return self._audit_event(self.user.name, "")

    def audit_login(self, user: User) -> None:
        """Record in the audit log that the caller authenticated as `user`."""
        self._authenticator.audit.record_login(self._audit_event(user.name, "login"))

    def audit_failure(self, error: BaseException) -> None:
        """Record the error that ended the call in the audit log, if it is an access rejection."""
        if isinstance(error, PermissionDenied | TooManyLogins):
            self.audit.record_error(self.audit_event, error)

    def store(self, store: AsyncStore) -> Store:
        """Return the client for this request. Only an operator gets the unrestricted store."""
        if self._store is None:
            is_unrestricted = self.user.is_operator and not self.is_long_running
            self._store = (
                store if is_unrestricted else AuthorizedStore(store, self.user.permissions)
            )
        return self._store
