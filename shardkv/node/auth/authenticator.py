"""Authentication for all endpoints of a node, based on the latest user table received."""

from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from typing import NamedTuple

from shardkv.access.table import ANYBODY, TIME_MAX, SecretKind, User, UserIndex
from shardkv.access.tokens import ANONYMOUS, Credential
from shardkv.errors import InvalidCredentials, TokenExpired, Unavailable
from shardkv.node.auth.audit import AuditEndpoint, AuditEvent, AuditLog
from shardkv.protocol.access import CALLERS_MAX, REMEMBERED_SECONDS, ConnectedClient
from shardkv.protocol.admin import NO_USER_TABLE


def no_clock() -> float:
    """Return a time at which every token with an expiry has expired, which is the safe default."""
    return TIME_MAX


class _CallerActivity(NamedTuple):
    first: float
    last: float
    what: str


class AnonymousCallers:
    """Recent HTTP and typed gRPC callers that presented no credentials.

    They hold no connection that `shardkv access who` could list, but `access on` would lock them
    out.
    """

    def __init__(self) -> None:
        self._activity: dict[tuple[str, AuditEndpoint], _CallerActivity] = {}  # most recent last

    def record(self, audit_event: AuditEvent, now: float) -> None:
        before = self._activity.pop((audit_event.address, audit_event.door), None)
        first = before.first if before and now - before.last < REMEMBERED_SECONDS else now
        self._activity[audit_event.address, audit_event.door] = _CallerActivity(
            first, now, audit_event.what
        )
        if len(self._activity) > CALLERS_MAX:
            del self._activity[next(iter(self._activity))]

    def recent(self, now: float) -> list[ConnectedClient]:
        """Return one entry per address and endpoint, with its most recent request."""
        return [
            ConnectedClient(
                ANYBODY, address, f"{endpoint}: {activity.what}", int(now - activity.first), 0
            )
            for (address, endpoint), activity in self._activity.items()
            if now - activity.last < REMEMBERED_SECONDS
        ]


class Authenticator:
    """Maps credentials to users. One instance is shared by all endpoints of a node.

    Args:
        users: The last known user table, or None if the node has not received one.
        refresh: Fetches the latest table from the controller and passes it to `replace`. It returns
            normally if the controller is unavailable.
        bootstrapping: See `is_bootstrapping`.
        wall_clock: Returns seconds since the epoch. Tokens expire by this clock.
    """

    def __init__(
        self,
        users: UserIndex | None,
        refresh: Callable[[], Awaitable[None]],
        *,
        bootstrapping: bool = False,
        wall_clock: Callable[[], float] = no_clock,
    ) -> None:
        self.current = users
        """The user table, or None until it is known. Every change replaces the object."""
        self.wall_clock = wall_clock
        self.last_used: dict[bytes, int] = {}
        """When each token was last accepted, by token ID (`token_monitor.py`)."""
        self._refresh = refresh
        self._bootstrapping = bootstrapping
        self._needs_refresh = False  # the bootstrap just ended, and the table is being fetched
        self.audit = AuditLog()
        """The audit log. Until the node sets its own, rejections are only counted."""
        self.anonymous = AnonymousCallers()
        self._listeners: dict[object, Callable[[], None]] = {}

    @property
    def users(self) -> UserIndex:
        """The user table. Raises `Unavailable` until it is known, which rejects all clients."""
        if self.current is None:
            raise Unavailable(NO_USER_TABLE)
        return self.current

    @property
    def has_table(self) -> bool:
        """Whether the user table is known."""
        return self.current is not None

    @property
    def is_bootstrapping(self) -> bool:
        """Whether the node is new and has seen no configuration, so that it has nothing to protect.

        The process that bootstraps the cluster needs no credentials during this time.
        """
        return self._bootstrapping and self.current is None

    @property
    def has_users(self) -> bool:
        """Whether the cluster has, or may have, a user table."""
        return not self.is_bootstrapping and (self.current is None or self.current.version > 0)

    def known_name(self, name: str) -> str:
        """Return `name` if such a user exists, else "". An unknown name may be a secret."""
        return name if self.current is not None and self.current.by_name(name) else ""

    def end_bootstrap(self) -> None:
        """Leave the bootstrap state, because a configuration now exists."""
        was_bootstrapping, self._bootstrapping = self.is_bootstrapping, False
        if was_bootstrapping:
            self._needs_refresh = True
            self._notify_listeners()

    def close(self) -> None:
        """Admit only nodes until the next `replace`."""
        self.current = None
        self._notify_listeners()

    def replace(self, users: UserIndex) -> None:
        """Switch to a new user table, including for existing connections.

        All listeners run within this event loop iteration, so no two endpoints ever use different
        tables.
        """
        self.current, self._needs_refresh = users, False
        self._notify_listeners()

    def reauthenticate(self) -> None:
        """Make all endpoints discard cached logins and check their open connections again."""
        if self.current is not None:
            self.current = copy(self.current)
        self._notify_listeners()

    def _notify_listeners(self) -> None:
        for changed in tuple(self._listeners.values()):
            changed()

    def listen(self, changed: Callable[[], None]) -> Callable[[], None]:
        """Call `changed` whenever the user table changes. Return a function that unsubscribes."""
        handle = object()
        self._listeners[handle] = changed

        def unsubscribe() -> None:
            self._listeners.pop(handle, None)

        return unsubscribe

    async def authenticate(
        self, credential: Credential | None, certificate: Sequence[str] = ()
    ) -> User:
        """Return the user that a credential or certificate authenticates.

        A credential takes precedence, so a wrong one is rejected even with a valid certificate.
        While authentication is not enforced, a wrong credential is ignored, so that programs can be
        given their tokens before these are required.

        Args:
            credential: The credential sent with the request or connection, if any.
            certificate: The names in the client's certificate.

        Raises:
            InvalidCredentials: No user has this name and secret.
            TokenExpired: The token is correct but has expired.
            Unavailable: The user table has not been received yet.
        """
        if self._needs_refresh:  # otherwise the first request to a new cluster might be rejected
            await self._refresh()
            self._needs_refresh = False
        try:
            return self.authenticate_locally(credential, certificate)
        except TokenExpired:  # an expiry time never changes, so the controller cannot help
            raise
        except InvalidCredentials:  # the user may be so new that only the controller knows it
            await self._refresh()
            return self.authenticate_locally(credential, certificate)

    def authenticate_locally(
        self, credential: Credential | None, certificate: Sequence[str] = ()
    ) -> User:
        """Like `authenticate`, but use only the local user table."""
        users = self.users
        if credential is None:
            return users.by_certificate(certificate) or users.table.anybody
        if found := users.match(credential):
            (user, secret), now = found, self.wall_clock()
            if not secret.is_expired(now):
                if secret.kind is SecretKind.TOKEN:
                    self.last_used[secret.id] = int(now)
                return user
        if users.is_open or credential == ANONYMOUS:
            return users.table.anybody
        wrong = TokenExpired() if found else InvalidCredentials()
        wrong.known_name = self.known_name(credential.name)
        raise wrong
