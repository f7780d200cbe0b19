"""Whoever has asked for something over HTTP or typed gRPC, judged again when the users change."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

from shardkv.access.rules import AccessRule, check
from shardkv.access.table import ANYBODY, OPEN, User, UserIndex
from shardkv.client.clerk import Clerk
from shardkv.errors import NotAllowed, ShardKVError, TooManyLogins, Unavailable
from shardkv.node.auth.audit import AuditEvent, AuditLog
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.authorized_store import AuthorizedClerk, Store

NOBODY: Final = User(ANYBODY)
_OPEN: Final = AccessRule.OPEN  # Looking up an enum member is slow, and every request needs it.
_FOUNDING: Final = UserIndex(0, OPEN)


class Principal:
    """Who asks for one thing, and what serves it.

    What takes long, such as a stream, calls `still` before each piece, and waits for one within
    `waiting`. So who is removed hears no more and is told at once. Nobody else notices anything.

    Args:
        rule: What the call needs.
        who: Says who asks, by what came with the request. It is asked again when the users have
            changed, and not at all while the cluster is open.
        deed: Returns the audit record for a user name and an action. An empty action stands for
            the request itself.
    """

    __slots__ = ("_audit_event", "_clerk", "_judged", "_keeper", "_rule", "_who", "lasts", "user")

    def __init__(
        self,
        keeper: Authenticator,
        rule: AccessRule | None,
        who: Callable[[], Awaitable[User]],
        deed: Callable[[str, str], AuditEvent],
    ) -> None:
        self._keeper, self._rule, self._who, self._audit_event = keeper, rule, who, deed
        self._judged: UserIndex | None = None
        self._clerk: Store | None = None
        self.lasts = False
        """Whether what is asked for may go on for long. Then its keys are noted even of who may do
        everything, to be judged if that changes. To be set before `store` is called."""
        self.user = NOBODY
        """Who it is. For an open call nobody is asked, and it is who shows nothing."""

    @property
    def users(self) -> UserIndex | None:
        """The present ones; None: they were not heard of yet."""
        try:
            return self._present()
        except Unavailable:
            return None

    def _present(self) -> UserIndex:
        if self._keeper.is_bootstrapping and self._rule in (AccessRule.OPEN, AccessRule.USER):
            return _FOUNDING  # how the node is may be looked at while there is no cluster yet
        return self._keeper.users

    async def still(self) -> None:
        """Judge the visitor, if that was not done by the present users.

        Raises:
            NotAllowed: this is not, or no longer, allowed.
            Unavailable: the users were not heard of yet.
            And what `who` raises.
        """
        if self._rule is _OPEN:
            if self.users is not None:
                self.user = self.users.table.anybody
            return
        while (users := self._keeper.current or self._present()) is not self._judged:
            if users.is_open:
                self.user = users.table.anybody
            else:
                self.user = await self._who()
                if self._judged is None and self.user.name != ANYBODY:
                    self.logged_in(self.user)
                check(self._rule, self.user)
                if self.user.name == ANYBODY:
                    self._keeper.nameless.note(self.deed, asyncio.get_running_loop().time())
            if type(self._clerk) is AuthorizedClerk:
                self._clerk.reach = self.user.reach
                self._clerk.still()
            self._judged = users

    @asynccontextmanager
    async def waiting(self) -> AsyncIterator[None]:
        """Wait inside for as long as the visitor is allowed. It is judged before, afterwards, and
        whenever the users change meanwhile. A generator must not yield inside.

        Raises:
            What `still` raises.
        """
        await self.still()
        loop = asyncio.get_running_loop()
        judging: asyncio.Task[BaseException | None] | None = None

        async def judge() -> BaseException | None:
            try:
                await self.still()
            except NotAllowed as refusal:
                allowed.reschedule(loop.time())
                return refusal
            except ShardKVError:  # "later": nothing leaves until `still` has an answer
                pass
            return None

        def changed() -> None:
            nonlocal judging
            if judging is None or (
                judging.done() and not judging.cancelled() and not judging.result()
            ):
                judging = loop.create_task(judge())

        end = self._keeper.listen(changed)
        try:
            async with asyncio.timeout(None) as allowed:
                yield
        except TimeoutError:
            if allowed.expired() and judging is not None and (refusal := judging.result()):
                raise refusal from None
            raise
        finally:
            end()
            if judging is not None:
                judging.cancel()
        await self.still()

    @property
    def audit(self) -> AuditLog:
        return self._keeper.audit

    @property
    def deed(self) -> AuditEvent:
        """What the audit says of this visit."""
        return self._audit_event(self.user.name, "")

    def logged_in(self, user: User) -> None:
        """Tell the audit that the visitor has proved to be this user."""
        self._keeper.audit.login(self._audit_event(user.name, "login"))

    def failed(self, error: BaseException) -> None:
        """Tell the audit of an error that ends the call, if it is a refusal."""
        if isinstance(error, NotAllowed | TooManyLogins):
            self.audit.refused(self.deed, error)

    def store(self, clerk: Clerk) -> Store:
        """What serves the visitor: the node's own clerk only if that may do everything."""
        if self._clerk is None:
            is_free = self.user.operates and not self.lasts
            self._clerk = clerk if is_free else AuthorizedClerk(clerk, self.user.reach)
        return self._clerk


ClerkOf = Callable[[Principal], Store]
"""Gives a visitor what serves it, or raises: the node is starting."""
