"""Says who comes to this node, whichever door is taken, by the newest table of users heard here."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from shardkv.access.table import ANYBODY, User, UserIndex
from shardkv.access.tokens import NOBODY, Credential
from shardkv.errors import Unavailable, WrongLogin
from shardkv.node.auth.audit import AuditEvent, AuditLog, Door
from shardkv.protocol.access import CALLERS_MAX, ConnectedClient

REMEMBERED_SECONDS: Final = 120.0
"""Longer than most monitors pause between two requests."""


class _CallerActivity(NamedTuple):
    first: float
    last: float
    what: str


class AnonymousCallers:
    """Who was served lately over HTTP or typed gRPC without showing anything. Such callers hold no
    connection that `shardkv access who` could show, and `access on` would refuse them."""

    def __init__(self) -> None:
        self._visits: dict[tuple[str, Door], _CallerActivity] = {}  # the latest comes last

    def note(self, deed: AuditEvent, now: float) -> None:
        before = self._visits.pop((deed.address, deed.door), None)
        first = before.first if before and now - before.last < REMEMBERED_SECONDS else now
        self._visits[deed.address, deed.door] = _CallerActivity(first, now, deed.what)
        if len(self._visits) > CALLERS_MAX:
            del self._visits[next(iter(self._visits))]

    def lately(self, now: float) -> list[ConnectedClient]:
        """One for each address and door, with what it asked for last."""
        return [
            ConnectedClient(ANYBODY, address, f"{door}: {visits.what}", int(now - visits.first), 0)
            for (address, door), visits in self._visits.items()
            if now - visits.last < REMEMBERED_SECONDS
        ]


class Authenticator:
    """One for all doors of a node.

    Args:
        users: As this node knew them last; None: it has yet to hear who may do what.
        ask: Asks the controller for the newest table, and hands it to `replace`. Returns without an
            error if the controller is silent.
        founding: See `is_bootstrapping`.
    """

    def __init__(
        self, users: UserIndex | None, ask: Callable[[], Awaitable[None]], *, founding: bool = False
    ) -> None:
        self.current = users
        """The table of users, or None until it is known. Every change replaces the object."""
        self._ask = ask
        self._founding = founding
        self._is_due = False  # the founding has just ended, and the table is being asked for
        self.audit = AuditLog()
        """Told by the doors who came. Until the node sets its own, refusals are only counted."""
        self.nameless = AnonymousCallers()
        self._listeners: dict[object, Callable[[], None]] = {}

    @property
    def users(self) -> UserIndex:
        """Raises Unavailable: nobody but nodes is let in until the table is heard."""
        if self.current is None:
            raise Unavailable("this node has not received the user table from the controller yet")
        return self.current

    @property
    def is_heard(self) -> bool:
        """Whether it is known who may do what."""
        return self.current is not None

    @property
    def is_bootstrapping(self) -> bool:
        """Whether nothing needs protecting here: the node is new, and has heard of no configuration
        yet. Whoever founds the cluster need not show anything then."""
        return self._founding and self.current is None

    @property
    def has_users(self) -> bool:
        """Whether the cluster has a table of users, or may have one."""
        return not self.is_bootstrapping and (self.current is None or self.current.version > 0)

    def known_name(self, name: str) -> str:
        """`name` if a user has it, else "": any other may be a secret in the wrong place."""
        return name if self.current is not None and self.current.called(name) else ""

    def end_bootstrap(self) -> None:
        """There is a configuration."""
        was_founding, self._founding = self.is_bootstrapping, False
        if was_founding:
            self._is_due = True
            self._tell()

    def close(self) -> None:
        """Let nobody but nodes in, until `replace`."""
        self.current = None
        self._tell()

    def replace(self, users: UserIndex) -> None:
        """From here on these hold, for whoever is connected, too: all within this turn of the loop,
        so that no door judges by another table than the next one."""
        self.current, self._is_due = users, False
        self._tell()

    def _tell(self) -> None:
        for changed in tuple(self._listeners.values()):
            changed()

    def listen(self, changed: Callable[[], None]) -> Callable[[], None]:
        """Call `changed` whenever the users have; what is returned ends that."""
        place = object()
        self._listeners[place] = changed

        def end() -> None:
            self._listeners.pop(place, None)

        return end

    async def who(self, shown: Credential | None, certificate: Sequence[str] = ()) -> User:
        """Who shows this.

        A secret decides alone: a wrong one is refused even beside a good certificate. While the
        cluster is open it is passed over, so that programs have their tokens before they are asked.

        Args:
            shown: What came with the request or connection, if anything did.
            certificate: The names in the partner's certificate.

        Raises:
            WrongLogin: nobody has this name and secret.
            Unavailable: the table was not heard yet.
        """
        if self._is_due:  # or the first request to a new cluster might be refused
            await self._ask()
            self._is_due = False
        try:
            return self.known(shown, certificate)
        except WrongLogin:  # the user may be so new that only the controller knows of it
            await self._ask()
            return self.known(shown, certificate)

    def known(self, shown: Credential | None, certificate: Sequence[str] = ()) -> User:
        """As `who`, by the users that are known here already."""
        users = self.users
        if shown is None:
            return users.named(certificate) or users.table.anybody
        if user := users.shown(shown):
            return user
        if users.is_open or shown == NOBODY:
            return users.table.anybody
        wrong = WrongLogin()
        wrong.known_name = self.known_name(shown.name)
        raise wrong
