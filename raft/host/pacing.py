"""The interface through which the host lets client requests go before work that can wait."""

import asyncio
from collections.abc import Callable
from typing import Protocol

from raft.core.raft import Raft
from raft.types import Membership, ReplicaId


class Pacer(Protocol):
    """A node's budget for moving data. The application shares it with its own transfers."""

    @property
    def clock(self) -> Callable[[], float]:
        """A clock, in seconds, that also advances within one event loop iteration."""
        ...

    @property
    def is_busy(self) -> bool:
        """Whether the node is handling client requests."""
        ...

    @property
    def is_contended(self) -> bool:
        """Whether the node is moving data while it handles client requests."""
        ...

    def charge(self, seconds: float, size: int) -> object:
        """Charge work on `size` bytes that blocked the event loop for `seconds`."""
        ...

    def reserve(self, size: int, core: Raft | None = None) -> "asyncio.Future[bool] | None":
        """Return a bounded wait if compaction cannot keep up with `size` more bytes, or None.

        Unlike the budget, this also applies to repairs and to idle nodes.

        Args:
            core: The leader that will replicate the bytes, or None if only this node stores them.
        """
        ...

    async def pause(self, seconds: float, size: int) -> None:
        """Charge work, and then wait, for a bounded time, until more may be done."""
        ...


def is_optional_move(
    membership: Membership, follower: ReplicaId, is_active: Callable[[ReplicaId], bool]
) -> bool:
    """Return whether the group tolerates as many failures now as it will once `follower` is ready.

    That is the case if the follower is a learner that takes the place of a voter, and all voters
    are responding. Catching up a voter, replacing a failed one and adding one are repairs.
    """
    return (
        follower in membership.promote
        and len(membership.promote) <= len(membership.leaving)
        and all(is_active(voter.id) for voter in membership.voters)
    )
