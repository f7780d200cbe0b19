"""What a clerk's two ways to a group have in common: operations wait, and leave in frames.

What gathers while a frame is on its way is the next one. Another leaves beside it only when as many
operations wait as are away, or when the answer is late, so that a slow one holds up nobody. Without
that a clerk of several groups would send ever smaller frames: what one group answers goes on to all
of them, and each frame costs its group as much as some twenty operations.
Whom a frame goes to, and what an answer means, is for `leader_link` and `replica_link` to say.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from random import Random
from typing import Any, Final, Generic, NamedTuple, TypeVar

from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardkv.client.engine.operation import Pending
from shardkv.errors import NotAllowed, ShardKVError
from shardkv.protocol.kv import Result
from shardkv.util.backoff import Backoff

EAGER_OPERATIONS: Final = 64
"""With this many waiting, and as many as are away, a frame leaves beside others ..."""
LINGER_SECONDS: Final = 0.005
LATE_SECONDS_MAX: Final = 0.1
"""... and so does whatever waits once the last frame left twice as long ago as an answer took last,
within these bounds."""
ROUNDING_SECONDS: Final = 0.001
"""How early a timer may ring, since uvloop counts in milliseconds. That counts as in time: set for
the rest it would ring at once, again and again."""
FRAME_HEAD_BYTES: Final = 64
QUEUED_MIN: Final = 1_024
"""While no more than this wait, those that have ended are left among them."""
TROUBLE_SECONDS: Final = 10.0
"""How long a failure is quoted in timeout errors, unless a successful reply clears it earlier."""

P = TypeVar("P", bound=Pending)


class Router(NamedTuple):
    """Where the links of a clerk bring its operations back to: calls of its `Operations`."""

    answered: Callable[[GroupId, Pending, Result], None]
    """The group gave this result."""
    failed: Callable[[Pending, ShardKVError], None]
    """The operation cannot succeed."""
    refused: Callable[[Pending, str], None]
    """A server would not read the operation's frame, and said why."""
    rerouted: Callable[[GroupId, Pending], bool]
    """Whether the operation went on to another group, to which it belongs by now; else it stays."""
    denied: Callable[[Pending, NotAllowed], None]
    """This client has no right to the operation, by whatever replica."""
    in_vain: Callable[[GroupId, bool], None]
    """Every member of the group was asked in vain: the members may have changed. Told whether any
    of them said something."""


class Link(Generic[P]):
    """Operations of one clerk on their way to one group."""

    def __init__(
        self,
        gid: GroupId,
        transport: Transport,
        rng: Random,
        router: Router,
    ) -> None:
        self.gid = gid
        self.config_number = 0  # the number that this clerk routes by
        self._trouble = ""
        self._trouble_at = 0.0
        self._transport = transport
        self._router = router
        self._answered = router.answered  # of all of them the one that each operation needs
        self._loop = asyncio.get_running_loop()
        self._backoff = Backoff(rng)
        self._members: tuple[Address, ...] = ()
        self._heard = False  # whether a member said anything since a round failed last
        self._queue: deque[P] = deque()
        self._queued_max = QUEUED_MIN  # with more, those that have ended are let go
        self._flushing = False
        self._last_sent = 0.0
        self._away = 0  # operations in frames
        self._late_seconds = LINGER_SECONDS  # after which an answer holds up nobody any more
        self._linger: asyncio.TimerHandle | None = None
        self._pause: asyncio.TimerHandle | None = None
        self._tasks: dict[asyncio.Task[None], None] = {}

    @property
    def trouble(self) -> str:
        """The latest failure, for the error of an operation that times out; "" if it is old."""
        return self._trouble if self._loop.time() - self._trouble_at < TROUBLE_SECONDS else ""

    @trouble.setter
    def trouble(self, text: str) -> None:
        self._trouble = text
        self._trouble_at = self._loop.time()

    def put(self, pending: P) -> None:
        """Send the operation soon."""
        self._queue.append(pending)
        if len(self._queue) > self._queued_max:
            # A frame takes as many as fit: behind a few that are patient the others would stay.
            self._queue = deque([each for each in self._queue if not each.future.done()])
            self._queued_max = 2 * len(self._queue) + QUEUED_MIN
        if not self._flushing:
            self._kick()

    def take_back(self) -> list[P]:
        """Every operation that waits here and is not in flight, in order."""
        waiting = list(self._queue)
        self._queue.clear()
        return waiting

    def close(self) -> list["asyncio.Task[None]"]:
        """Send nothing more; returns the cancelled tasks to wait for."""
        self._members = ()
        for timer in (self._linger, self._pause):
            if timer is not None:
                timer.cancel()
        self._linger = self._pause = None
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        return tasks

    # When a frame leaves

    def _flush(self) -> None:
        """Send what may leave now; begin with `_flushing = False`."""
        raise NotImplementedError

    def _frame_ended(self, to: Address) -> None:
        """A frame to this member is over, however."""
        raise NotImplementedError

    def _kick(self) -> None:
        """Look once at the end of this loop turn: what the turn brings leaves together."""
        if not self._flushing and self._queue:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def _may_pipeline(self) -> bool:
        """Whether a frame may leave beside one that is away; if not, it is looked at again when it
        may."""
        many = max(EAGER_OPERATIONS, self._away)
        return len(self._queue) >= many or self._is_due(self._late_seconds)

    def _answer_took(self, seconds: float) -> None:
        self._late_seconds = min(max(LINGER_SECONDS, 2 * seconds), LATE_SECONDS_MAX)

    def _is_due(self, seconds: float) -> bool:
        """Whether the last frame left so long ago; if not, it is looked at again then."""
        due = self._last_sent + seconds
        if self._loop.time() > due - ROUNDING_SECONDS:
            return True
        if self._linger is None:
            self._linger = self._loop.call_at(due, self._on_linger)
        return False

    def _on_linger(self) -> None:
        self._linger = None
        self._kick()

    def _send(self, to: Address, exchange: Coroutine[Any, Any, None]) -> None:
        self._last_sent = self._loop.time()
        task = self._loop.create_task(exchange)
        self._tasks[task] = None
        task.add_done_callback(partial(self._ended, to))

    def _ended(self, to: Address, task: "asyncio.Task[None]") -> None:
        del self._tasks[task]
        self._frame_ended(to)
        if task.cancelled():
            return  # The link or the event loop is closing, so a new task would never run.
        if (error := task.exception()) is not None:
            raise error  # a mistake of ours: let the loop's handler report it
        if self._queue:
            # Callers that this frame has just answered may come back through a socket, as HTTP
            # clients do. One more loop iteration lets those that are already back join the next
            # frame. Otherwise they would settle into two groups that take turns, at twice the
            # number of replication rounds.
            self._loop.call_soon(self._kick)

    # What was not answered

    def _again(self, batch: Sequence[P]) -> None:
        """Before all that waits; it leaves when this frame is over, or the pause."""
        stay = [p for p in batch if not p.future.done() and not self._router.rerouted(self.gid, p)]
        self._queue.extendleft(reversed(stay))

    def _send_apart(self, to: Address, batch: list[P]) -> None:
        """Send these operations now, in a frame of their own."""
        raise NotImplementedError

    def _isolate(self, to: Address, batch: list[P], reason: str) -> None:
        """Handle a frame that was refused as invalid, so that only the invalid operations fail.

        The refusal does not say which operation caused it, so the halves are sent separately until
        that operation is alone. This is safe because nothing of a refused frame was done, and each
        write keeps its sequence number.
        """
        if len(batch) == 1:
            self._router.refused(batch[0], reason)
            return
        middle = len(batch) // 2
        self._send_apart(to, batch[:middle])
        self._send_apart(to, batch[middle:])

    def _report_failed_round(self) -> None:
        """Every member was asked in vain."""
        heard, self._heard = self._heard, False
        self._router.in_vain(self.gid, heard)

    def _wait(self, least: float = 0.0) -> None:
        """Send nothing for a while."""
        self._pause_for(least + self._backoff.next())

    def _pause_for(self, seconds: float) -> None:
        if self._pause is None:
            self._pause = self._loop.call_later(seconds, self._on_pause)

    def _on_pause(self) -> None:
        self._pause = None
        self._kick()
