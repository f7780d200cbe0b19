"""Transactions of one clerk on their way to one group, in frames of their own.

Those over several groups take three steps, and a step costs its group about the same whether it
comes alone or with a hundred others. So callers that are answered together should stay together:

- One frame is away at a time, and what comes meanwhile leaves with the next.
- All transactions over the same two groups prepare in the one and commit in the other
  (`TransactionPending.arranged`). So they never wait for each other's other steps.
- What unlocks keys waits for some turns of the loop, since its caller has its answer already. If
  this goes on at once, its next transaction prepares in the same frame. Where nothing comes it
  leaves alone, and then it is in nobody's way.
- Who has met a lock, and begun again, would go between two crowds from then on, and double the
  number of frames. So a few wait for the next crowd, for a round at most, and go on with it.

With a hundred callers that is two frames for a hundred transactions, where it were fifteen.
"""

from collections.abc import Sequence
from typing import Any, Final

from labrpc.errors import Refused
from labrpc.transport import Address
from shardctrler.rejections import is_rejection
from shardkv.client.engine.leader_link import FRAME_OPERATIONS, LeaderLink, reveals_state
from shardkv.client.engine.link import TROUBLE_SECONDS
from shardkv.client.engine.operation import Pending
from shardkv.client.txn.transaction import CommitPending, FinishPending, shards_of
from shardkv.limits import RETRY_SECONDS
from shardkv.protocol.kv import KV_2, TOO_EARLY, Reply

AT_ONCE: Final = 3
"""Frames that leave beside each other where others may wait for what they do, as for the end of a
lock."""


class TransactionLink(LeaderLink):
    """Args:
    method: What the frames travel by. A node that does not know it refuses them whole.
    """

    def __init__(self, *args: Any, method: str, **more: Any) -> None:
        super().__init__(*args, **more)
        self.method = method
        self.held_up = ""
        """Why the group takes no such frames at all. (`trouble` changes with each redirection.)"""
        self.takes = False
        """Whether it has taken one."""
        self._held_up_at = 0.0

    @property
    def recently_held_up(self) -> str:
        """`held_up` if the group said so recently enough to explain a timeout, and "" otherwise."""
        return self.held_up if self._loop.time() - self._held_up_at < TROUBLE_SECONDS else ""

    def _may_pipeline(self) -> bool:
        """What others wait for must not be held up by whatever came before."""
        if self.method != KV_2 and self._frames < AT_ONCE:
            return True
        return super()._may_pipeline()

    def _on_results(self, to: Address, batch: list[Pending], reply: Reply) -> None:
        if any(map(reveals_state, reply.results)):
            # Else the group may only have said who has the shard: that it says at any level.
            self.held_up = ""
            self.takes = True
        super()._on_results(to, batch, reply)

    def _on_refused(self, to: Address, batch: list[Pending], refusal: Refused) -> None:
        # A rejected handshake has the same code, but calls for another member.
        if refusal.code == TOO_EARLY and not is_rejection(refusal):
            self.trouble = refusal.message
        elif refusal.code == "UNIMPLEMENTED":
            self.trouble = (
                f"{to} runs an older version that does not support this operation; upgrade the node"
            )
        else:
            super()._on_refused(to, batch, refusal)
            return
        self.held_up = self.trouble
        self._held_up_at = self._loop.time()
        self._again(batch)
        if refusal.code == TOO_EARLY:  # of the leader: nobody else would say anything else
            self._wait(RETRY_SECONDS)
        else:
            self._next_member(to)

    def _marked(self, batch: Sequence[Pending]) -> int:
        return sum([len(shards_of(pending)) for pending in batch])

    def _note(self, batch: Sequence[Pending], reply: Reply) -> None:
        at = 0
        for pending, result in zip(batch, reply.results, strict=True):
            for shard in shards_of(pending):
                if pending.marks is not None and reveals_state(result):
                    pending.marks.note(shard, reply.epochs[at], reply.applied)
                at += 1


PATIENT_TURNS: Final = 3
"""So many turns of the loop what unlocks keys waits for company: a caller that goes on at once has
asked for more by then."""

ROUND_SECONDS_MAX: Final = 0.05
FEW: Final = 4
"""A frame with less than this part of the last one's operations carries a few."""
ROUND: Final = 2.5
"""Answers that a transaction takes from one `Prepare` to the next, and a little more."""


class ControlLink(TransactionLink):
    """Args: as a `TransactionLink`'s."""

    def __init__(self, *args: Any, **more: Any) -> None:
        super().__init__(*args, **more)
        self._patient: list[Pending] = []  # what unlocks keys, and goes with the next frame
        self._unheeded = 0  # frames that are away with nothing else
        self._crowd = 0  # operations of the last frame
        self._round_seconds = 0.0  # from one step of a transaction here to the next one's

    def put(self, pending: Pending) -> None:
        if type(pending) is not FinishPending or pending.sent:
            super().put(pending)
            return
        if not self._patient:
            self._loop.call_soon(self._hurry, PATIENT_TURNS)
        self._patient.append(pending)

    def _hurry(self, turns: int) -> None:
        """Nothing else has left for so many turns."""
        if self._patient:
            if turns:
                self._loop.call_soon(self._hurry, turns - 1)
            else:
                self._gather()
                self._kick()

    def _gather(self) -> None:
        """What unlocks keys goes before all that waits: that may need these very keys."""
        self._queue.extendleft(reversed(self._patient))
        self._patient.clear()

    def take_back(self) -> list[Pending]:
        self._gather()
        return super().take_back()

    def _next_batch(self) -> list[Pending]:
        if self._patient:
            self._gather()
        batch = super()._next_batch()
        self._unheeded += _is_unheeded(batch)
        self._crowd = len(batch)
        return batch

    async def _exchange(self, to: Address, batch: list[Pending]) -> None:
        try:
            await super()._exchange(to, batch)
        finally:
            self._unheeded -= _is_unheeded(batch)

    def _may_send(self) -> bool:
        """A few do not go between two crowds: they join the next, if it comes about when it should.
        Who has locked keys, and is about to commit, never waits for that."""
        few = len(self._queue) < self._crowd // FEW
        if few and not [one for one in self._queue if type(one) is CommitPending]:
            return self._is_due(self._round_seconds) and super()._may_send()
        return super()._may_send()

    def _may_pipeline(self) -> bool:
        if self._frames == self._unheeded or len(self._queue) >= FRAME_OPERATIONS:
            return True
        return self._is_due(self._late_seconds)

    def _on_reply(self, to: Address, batch: list[Pending], reply: Reply, took: float) -> None:
        self._round_seconds = min(ROUND * took, ROUND_SECONDS_MAX)
        super()._on_reply(to, batch, reply, took)


def _is_unheeded(batch: Sequence[Pending]) -> bool:
    """Whether no caller waits for what a frame carries."""
    if not batch or type(batch[-1]) is not FinishPending:
        return False
    return not [pending for pending in batch if type(pending) is not FinishPending]
