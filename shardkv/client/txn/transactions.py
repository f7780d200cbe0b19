"""The part of a clerk that does transactions: a client of its own, made for the first one.

Where one group serves all the keys, the transaction goes there as one command, under a number of
the clerk's session in its *home*, the highest of its shards. It is repeated under that number with
the very same content until its answer is certain; so it is done once. While shards move it may be
that the group does not serve them all for a moment: it says `ELSEWHERE`, nothing is done, and the
same command comes again.

Where several groups serve the keys a `Coordinator` goes on (`coordinator.py`), once nothing can
come of such a command any more.

Transactions travel by methods of their own, in frames of their own. An older node refuses these
whole; plain operations notice nothing, since their links, sessions and pauses are others.
"""

from collections.abc import Sequence
from functools import partial

from raft.mypyc_attributes import mypyc_attr
from raft.types import GroupId
from shardctrler.types import NO_GROUP
from shardkv.client.engine.leader_link import LeaderLink
from shardkv.client.engine.operation import NO_SHARD, Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.txn.coordinator import LINGER_SECONDS, Coordinator
from shardkv.client.txn.snapshots import STILL_SECONDS, LockedSnapshot, Read
from shardkv.client.txn.transaction import ControlPending, TransactionPending, refusal
from shardkv.client.txn.transaction_link import TransactionLink
from shardkv.client.txn.transaction_runner import ControlOperations, TransactionRunner
from shardkv.errors import CheckFailed, OutcomeUnknown, ShardKVError
from shardkv.protocol.commands import Settle
from shardkv.protocol.kv import KV_2, KV_3, Result
from shardkv.transactions import Done
from shardkv.types import Answer, Code, Row


class _PlanAnew(ShardKVError):
    """The command was not done, and never will be: a coordinator may do it."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Transactions(Operations):
    """Carries out a clerk's transactions, as `Operations` does all else."""

    _method = KV_2
    _link_kind: type[TransactionLink] = TransactionLink
    _runner: TransactionRunner | None = (
        None  # there from the first one on that one command cannot do
    )

    async def transact(self, pending: TransactionPending, timeout: object) -> Done:
        """Returns, or raises, what became of it."""
        if self._tracer is not None and pending not in self._contexts:
            with self._tracer.span(pending, self._contexts):
                return await self.transact(pending, timeout)
        begun = self._loop.time()
        seconds = self.seconds(timeout)
        if not self._is_known_apart(pending) or not seconds > 0:
            try:
                done: Done = await self.run(pending, timeout)
            except _PlanAnew:
                pass
            else:
                return done
        config = self.config
        assert config is not None, "routing requires a configuration"
        coordinator = Coordinator(
            pending.arranged(config.owner),
            pending.writes,
            clock=self._loop.time,
            deadline=begun + seconds,
            rng=self._rng,
        )
        return await self._coordination().transact(coordinator, pending.marks, pending.size)

    async def snapshot(
        self, keys: Sequence[bytes], seen: Sequence[Row], read: Read, deadline: float
    ) -> Sequence[Row]:
        """Rows of several groups as they are at one instant, however often they change. Raises as
        `transact`.

        Args:
            seen: The rows, as they were read last.
            read: Reads them anew.
            deadline: In loop seconds.
        """
        snapshot = self._locked(keys, seen, read, deadline)
        runner, config = self._coordination(), self.config
        assert config is not None, "routing requires a configuration"
        nshards = len(config.shards)
        try:
            await runner.transact(snapshot, None)
        except CheckFailed:
            if not snapshot.rows or nshards == 1:
                raise  # a key came or went since it was seen
        else:
            return snapshot.rows
        found: list[Sequence[Row]] = []
        again = partial(self._snapshot_again, keys, snapshot.rows, read, deadline, found)
        still = snapshot.still(
            nshards, again, clock=self._loop.time, deadline=deadline, rng=self._rng
        )
        await runner.transact(still, None)
        return found[-1]

    async def _snapshot_again(
        self,
        keys: Sequence[bytes],
        seen: Sequence[Row],
        read: Read,
        deadline: float,
        found: list[Sequence[Row]],
    ) -> None:
        """While the keys of its home are held still."""
        until = min(deadline, self._loop.time() + STILL_SECONDS)
        snapshot = self._locked(keys, seen, read, until)
        await self._coordination().transact(snapshot, None)
        found.append(snapshot.rows)

    def _locked(
        self, keys: Sequence[bytes], seen: Sequence[Row], read: Read, deadline: float
    ) -> LockedSnapshot:
        routing = self._known.routing
        assert routing is not None, "an earlier attempt must have set the routing"
        return LockedSnapshot(
            keys, seen, read, routing, clock=self._loop.time, deadline=deadline, rng=self._rng
        )

    async def close(self) -> None:
        """See `Operations`. What others must know to unlock keys they are still told."""
        if self._runner is not None:
            await self._runner.close()
            await self._runner.edge.close()
        await super().close()

    def _coordination(self) -> TransactionRunner:
        if self._runner is None:
            errands = self.sibling_engine(ControlOperations)
            errands.method = max(KV_3, self._method)
            self._runner = TransactionRunner(errands, self._loop, self._budget)
        return self._runner

    def _new_link(self, gid: GroupId) -> LeaderLink:
        link = self._links[gid] = self._link_kind(
            gid,
            self._transport,
            self._rng,
            self._router,
            self._contexts,
            method=self._method,
        )
        link.members_are(*self._members(gid))
        return link

    def _route(self, pending: Pending) -> None:
        if isinstance(pending, TransactionPending) and self._known.routing is not None:
            if pending.shard == NO_SHARD:
                pending.shard = pending.place(self._known.routing)
            if self._is_apart(pending):
                if pending.unknown:
                    self._coordination().begin(self._settle(pending))
                else:
                    # Not at once: it may be routed from among those that waited for a session, and
                    # its end would send the next of them in the middle of that.
                    self._loop.call_soon(self._fail, pending, _PlanAnew())
                return
        super()._route(pending)

    def _is_known_apart(self, pending: TransactionPending) -> bool:
        """Whether several groups have its keys, so that no single command need be tried."""
        if self._closed or self._known.routing is None or self.config is None:
            return False
        pending.shard = pending.place(self._known.routing)
        return self._is_apart(pending)

    def _is_apart(self, pending: TransactionPending) -> bool:
        """Whether the configuration gives its keys to several groups."""
        config = self.config
        if config is None or config is pending.together_in or pending.is_done:
            return False
        owners = config.shards
        home = owners[pending.shard]
        for share in pending.shares:
            owner = owners[share.part.shard]
            if owner != home and NO_GROUP not in (owner, home):
                return True
        pending.together_in = config
        return False

    async def _settle(self, pending: TransactionPending) -> None:
        """Its keys went to several groups before an answer came, and it may have been done before,
        or may yet be. So its home is asked, which then never does it any more (W3)."""
        session = pending.session
        assert session is not None, "the transaction must have been sent"
        settle = Settle(pending.shard, session.number, pending.seq, session.floor)
        errand = ControlPending(self._loop.create_future(), settle)
        (answer,) = await self._coordination().ask([errand], LINGER_SECONDS)
        if not isinstance(answer, Answer) or answer.code is not Code.OK:
            text = "the transaction's keys moved to different groups before a response arrived"
            self._fail(pending, OutcomeUnknown(text))
        elif answer.facts == (0,):
            self._fail(pending, _PlanAnew())
        elif not pending.future.done():
            pending.is_done = True
            self._route(pending)  # to hear the answer that its home has recorded

    def _not_done(self, gid: GroupId, pending: Pending, result: Result) -> None:
        if not isinstance(pending, TransactionPending) or not isinstance(result, Answer):
            super()._not_done(gid, pending, result)
            return
        match result.code:
            case Code.ELSEWHERE:
                pending.held_up = f"group {gid} does not currently serve shard {result.facts[0]}"
                self._park(pending)
                self._known.refresh()
            case Code.TOO_EARLY:
                pending.held_up = f"group {gid} does not accept transactions yet"
                self._park(pending)
            case _:
                super()._not_done(gid, pending, refusal(pending.shares, result))

    def _trouble(self, pending: Pending) -> str:
        if isinstance(pending, TransactionPending) and pending.held_up:
            return pending.held_up
        config = self.config
        if config is not None and pending.shard != NO_SHARD:
            link = self._links.get(self._redirects.group(config, pending.shard))
            if isinstance(link, TransactionLink) and link.recently_held_up:
                return link.held_up
        return super()._trouble(pending)
