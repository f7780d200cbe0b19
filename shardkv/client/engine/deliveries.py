"""Retries hinted writes until the group responds, across process restarts if necessary.

An ordinary write gives up at its timeout and discards its sequence number. A delivery has no
deadline, and its `note` callback lets the owner persist the deduplication ID before the first send.
After a crash the owner resends with the same ID, and the group returns the original result.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from raft.types import GroupId
from shardkv.client.engine.operation import Pending, Session, ShardSessions
from shardkv.client.engine.operations import Operations
from shardkv.errors import ShardKVError
from shardkv.limits import SESSION_WINDOW
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import NO_STAMP, Base, HintedWrite, Op, Stamp
from shardkv.protocol.hinted_handoff import Conflict
from shardkv.protocol.kv import Get, Result
from shardkv.types import Answer, Code, SessionId, Version

Note = Callable[[SessionId, int], "asyncio.Future[None]"]
"""Keeps a write's session and sequence; resolves when they are durable."""


class Superseded(ShardKVError):
    """The same client has written the key since, so this write is obsolete."""


class Withdrawn(ShardKVError):
    """The owner has stopped the delivery."""


class Forgotten(ShardKVError):
    """The group cannot report the outcome. The write may have been applied, but not from now on."""


class Delivery(Pending):
    """One hinted write. Its future resolves to the `Base` in which it left the key.

    Attributes:
        base: The state that it may replace; None for any state.
        is_plain: Whether it is sent as an ordinary conditional write, which every group accepts.
        note: Persists its deduplication ID; None while the owner does not need that.
    """

    __slots__ = ("_noted", "base", "is_plain", "note", "stamp")

    def __init__(
        self,
        future: "asyncio.Future[Any]",
        key: bytes,
        value: bytes | None,
        base: Base | None,
        stamp: Stamp = NO_STAMP,
        is_plain: bool = False,
    ) -> None:
        op = Op.DELETE if value is None else Op.PUT
        super().__init__(future, key, op, value or b"", None if base is None else base.version)
        self.base, self.stamp, self.is_plain = base, stamp, is_plain
        self.note: Note | None = None
        self._noted = (SessionId(0), 0)

    def wire(self) -> Get | bytes:
        if self.is_plain:
            return super().wire()
        session, key = self.session, self.key
        assert session is not None and key is not None, "a write must have a sequence number"
        value = None if self.op is Op.DELETE else self.value
        number = (self.shard, session.number, self.seq, session.floor)
        return encode(HintedWrite(*number, key, value, self.base, self.stamp))

    def outcome(self, answer: Answer) -> Base:
        state = _state_in(answer)
        if state.position or self.base is None:
            return state
        return Base(Version(0), self.base.position)  # a plain delete removed the base's version

    @property
    def number(self) -> tuple[SessionId, int]:
        """Under which it travels."""
        assert self.session is not None, "the delivery has no sequence number yet"
        return self.session.number, self.seq

    @property
    def has_to_be_noted(self) -> bool:
        session = self.session
        return (
            self.note is not None
            and session is not None
            and self._noted != (session.number, self.seq)
        )

    def noted(self) -> None:
        """Its owner knows the number that it has."""
        assert self.session is not None, "the delivery has no sequence number yet"
        self._noted = (self.session.number, self.seq)

    def resume(self, session: SessionId, seq: int, now: float) -> None:
        """An earlier process may have sent it under this number.

        It goes with the lowest floor. So it lets the group forget nothing, and the group's own
        floor, which never falls, is what counts.
        """
        self._go_on(Session(session, now, SESSION_WINDOW), seq)

    def follow(self, before: "Delivery") -> None:
        """Ask anew for what an earlier one of this process has asked."""
        assert before.session is not None, "the earlier delivery must have been sent"
        self._go_on(before.session, before.seq)

    def _go_on(self, session: Session, seq: int) -> None:
        self.session, self.seq = session, seq
        self.doubtful = True
        self.noted()


class Deliveries(Operations):
    """Carries out deliveries, as `Operations` does what a clerk is asked."""

    def begin(self, delivery: Delivery) -> None:
        """Send it, and go on until its future has the answer."""
        self.expect_open()
        self._track(delivery)
        # Its owner may look later, or never: it has the number, and goes on in its next life.
        delivery.future.add_done_callback(lambda ended: ended.cancelled() or ended.exception())
        self._route(delivery)

    def withdraw(self, delivery: Delivery) -> None:
        """Send it no more. Whoever waits for it hears `Withdrawn`."""
        self._fail(delivery, Withdrawn())

    def settle(self, delivery: Delivery) -> None:
        """What came of a write whose number was kept is durable: its group may forget the answer.

        If it might before, a process that dies in between would ask in vain.
        """
        if delivery.session is not None:
            delivery.session.release(delivery.seq)
            sessions = self._sessions[delivery.shard]
            if sessions.waiting and not self._closed:
                self._sessions_changed(delivery.shard, sessions)

    def _forget(self, pending: Pending) -> None:
        if not isinstance(pending, Delivery) or pending.note is None or pending.session is None:
            super()._forget(pending)
        elif pending in self._pending:
            self._untrack(pending)

    def _route(self, pending: Pending) -> None:
        if isinstance(pending, Delivery) and self._known.routing is not None:
            assert pending.key is not None, "a write must have a key"
            pending.shard = self._known.routing(pending.key)
            self._sessions.setdefault(pending.shard, ShardSessions())
            if pending.has_to_be_noted:
                self._note(pending)
                return
        super()._route(pending)

    def _number(self, write: Pending) -> bool:
        if not super()._number(write):
            return False
        if isinstance(write, Delivery) and write.has_to_be_noted:
            self._note(write)
            return False
        return True

    def _note(self, delivery: Delivery) -> None:
        """Send it when its number is durable."""
        session = delivery.session
        assert delivery.note is not None and session is not None, (
            "the delivery needs a callback and a sequence number"
        )

        def go_on(saved: "asyncio.Future[None]") -> None:
            if saved.cancelled() or saved.exception() is not None or delivery.future.done():
                return  # the disk has failed, and the process ends; or it was closed
            delivery.noted()
            self._route(delivery)

        delivery.note(session.number, delivery.seq).add_done_callback(go_on)

    def _not_done(self, gid: GroupId, pending: Pending, result: Result) -> None:
        if not isinstance(pending, Delivery) or not isinstance(result, Answer):
            super()._not_done(gid, pending, result)
        elif result.code is Code.VERSION_MISMATCH:
            self._fail(pending, Conflict(_state_in(result)))
        elif result.code is Code.SUPERSEDED:
            self._fail(pending, Superseded())
        elif result.code in (Code.SEQUENCE_REUSED, Code.SEQUENCE_STALE):
            # An ID is reused if the write was sent in both forms and the other one was answered.
            self._fail(pending, Forgotten())
        elif result.code is Code.TOO_EARLY and not pending.is_plain:
            self._send_plain(pending)
        else:
            super()._not_done(gid, pending, result)

    def _refused(self, pending: Pending, message: str) -> None:
        if isinstance(pending, Delivery) and not pending.is_plain:
            self._send_plain(pending)  # a 0.3.0 node cannot decode the command
        else:
            super()._refused(pending, message)

    def _send_plain(self, delivery: Delivery) -> None:
        """Fall back for a group below level 5. The ID stays, so only one form is applied."""
        delivery.is_plain = True
        self._ask_again(delivery)

    def _session_expired(self, write: Pending) -> None:
        if isinstance(write, Delivery) and write.doubtful and write.session is not None:
            self._sessions[write.shard].forget(write.session)
            self._fail(write, Forgotten())
            return
        super()._session_expired(write)


def _state_in(answer: Answer) -> Base:
    """Return the state of the key that an answer reports. A plain write's may lack the horizon."""
    facts = answer.facts
    return Base(Version(facts[0]), facts[1] if len(facts) > 1 else 0)
