"""Checks the invariants of one Raft group at every step, with full visibility of all replicas.

The oracle observes each message as it leaves a node, each batch as it becomes durable, each entry
as it is applied, and the cores after every processing round. It compares them with each other and
with the state that a power failure at that moment would leave. Violations are recorded and raised
later by `check`, because an exception during a round would only stop the replica.

It checks these invariants:

- R1: There is at most one leader per term.
- R2, R12: The rules for terms and votes hold.
- R3: Logs match.
- R4: A leader never truncates its log.
- R5: A new leader has all committed entries.
- R6: All replicas apply the same sequence.
- R7: The log indexes satisfy start <= applied <= commit <= last.
- R8: No committed entry is lost.
- R9: State is durable before a message that depends on it is sent.
- R10: The commit rule holds.
- R11: The rules for membership changes hold.
- R14: Reads are not stale.
- R16: Leadership transfers terminate.
- R17: A message carries a term that its sender has reached, and only leaders send appends.
- R18: A restart finds all durable state.
- C3: No command is applied twice.
- C4: Replies to clients are accurate.
"""

from collections import Counter
from collections.abc import Sequence

from labrpc.sim.disk import SimDrive, Write
from raft.core.codec import decode_membership
from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    RequestVote,
    VoteReply,
)
from raft.core.quorum import VoterConfig
from raft.disk.promise import find_promise
from raft.disk.records import (
    ENTRY,
    HARD_STATE,
    REPLICA,
    START,
    TAIL,
    decode_hard_state,
    decode_replica,
    decode_start,
    decode_tail,
    group_key,
    index_of,
    peek_entry,
)
from raft.disk.state_rows import PROGRESS, decode_progress
from raft.errors import Compacted
from raft.host.replica import Replica
from raft.host.rsm import decode_entry
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.types import (
    NO_REPLICA,
    ZERO,
    Entry,
    EntryId,
    EntryKind,
    GroupId,
    HardState,
    Index,
    Membership,
    ReplicaId,
    Role,
    Term,
)


class Durable:
    """The state of one replica that survives a worst-case power failure, updated on each batch."""

    def __init__(self, oracle: "Oracle", name: str, drive: SimDrive, gid: GroupId) -> None:
        self.name = name
        self._oracle, self._drive, self._gid = oracle, drive, gid
        self._keys = {kind: group_key(kind, gid) for kind in (REPLICA, HARD_STATE, START, TAIL)}
        self._entry_prefix = group_key(ENTRY, gid)
        self._progress_key = group_key(PROGRESS, gid)
        self._slots = (_SlotOf(drive, "promise.0"), _SlotOf(drive, "promise.1"))
        self._progress = (0, Index(0))  # the incarnation and its durable applied index
        self._forget()
        drive.watch(self._became_durable)

    def _forget(self) -> None:
        self.replica = NO_REPLICA
        self._incarnation: int | None = None
        self.hard_state = HardState()
        self.start = self.tail = ZERO
        self.terms: dict[int, Term] = {}

    @property
    def applied(self) -> Index:
        """This replica's durable applied index. The state of an earlier replica does not count."""
        incarnation, applied = self._progress
        return applied if incarnation == self._incarnation else Index(0)

    def term_at(self, index: int) -> Term | None:
        """Return the term at an index, or None if it is absent or below the log start."""
        if index == self.start.index:
            return self.start.term
        return self.terms.get(index)

    def holds(self, entry: EntryId) -> bool:
        """Return whether the entry would survive, in the log or in the state below its start."""
        return entry.index < self.start.index or self.term_at(entry.index) == entry.term

    def promised(self) -> HardState:
        """Return this replica's record in the promise file."""
        promise = find_promise(self._slots).promise
        for vow in promise.promises if promise is not None else ():
            if vow.gid == self._gid and vow.replica == self.replica:
                return vow.hard_state
        return HardState()

    def _became_durable(self, name: str, batch: Sequence[Write]) -> None:
        if name == "log":
            for key, value in batch:
                if value is not None:
                    self._put(key, value)
                elif key == self._keys[REPLICA]:
                    self._forget()
                elif key.startswith(self._entry_prefix):
                    self.terms.pop(index_of(key), None)
        elif name == "data":
            for key, value in batch:
                if key == self._progress_key and value is not None:
                    self._put_progress(key, value)

    def _put(self, key: bytes, value: bytes) -> None:
        gid, oracle = self._gid, self._oracle
        if key.startswith(self._entry_prefix):
            index = index_of(key)
            self.terms[index] = peek_entry(gid, index, value)[0]
        elif key == self._keys[REPLICA]:
            self._forget()
            record = decode_replica(key, value)
            self.replica, self._incarnation = record.replica, record.incarnation
        elif key == self._keys[HARD_STATE]:
            old, self.hard_state = self.hard_state, decode_hard_state(gid, value)
            new = self.hard_state
            oracle.must(new.term >= old.term, "R12", f"{self.name}: term {old} -> {new}")
            kept = new.term > old.term or old.vote in (NO_REPLICA, new.vote)
            oracle.must(kept, "R2", f"{self.name}: vote {old} -> {new}")
        elif key == self._keys[START]:
            old_start, self.start = self.start, decode_start(gid, value).meta.last
            oracle.must(
                self.start.index >= old_start.index, "R7",
                f"{self.name}: the durable start falls {old_start} -> {self.start}",
            )  # fmt: skip
            oracle.must(
                self.applied >= self.start.index, "R8",
                f"{self.name}: the log is cut to {self.start}, state is durable to {self.applied}",
            )  # fmt: skip
        elif key == self._keys[TAIL]:
            self.tail = decode_tail(gid, value).last

    def _put_progress(self, key: bytes, value: bytes) -> None:
        progress = decode_progress(self._gid, key, value)
        incarnation, applied = self._progress
        if progress.incarnation == incarnation:
            self._oracle.must(
                progress.applied.index >= applied, "R7",
                f"{self.name}: durably applied falls {applied} -> {progress.applied}",
            )  # fmt: skip
        self._progress = (progress.incarnation, progress.applied.index)


class _SlotOf:
    """A promise slot that the oracle reads directly from the drive."""

    def __init__(self, drive: SimDrive, name: str) -> None:
        self._drive, self._name = drive, name

    def read(self) -> bytes:
        return self._drive.record(self._name)

    def write(self, record: bytes) -> object:
        raise AssertionError("a witness writes nothing")


class _Incarnation:
    """The observed state of one replica since its process started."""

    def __init__(self, name: str, replica: Replica, boot: int) -> None:
        self.name, self.replica, self.boot = name, replica, boot
        self.commit = replica.core.commit
        self.applied = replica.core.applied
        self.led: Term | None = None
        self.led_last = Index(0)
        self.membership = replica.core.membership
        self.proposed = replica.core.log.membership_index
        self.acknowledged = EntryId(Index(0), Term(0))  # the highest match, and the leader's term
        self.transfer_since: tuple[Term, ReplicaId, float] | None = None


class Oracle:
    """The invariant checker of one group."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.probes: Counter[str] = Counter()
        self.durables: dict[str, Durable] = {}
        self.incarnations: dict[str, _Incarnation] = {}
        self.leaders: dict[Term, tuple[str, int]] = {}
        self.canonical: list[Entry] = [Entry(Index(0), Term(0), EntryKind.EMPTY, b"")]
        self.commands: list[bytes] = []
        self._commands_up_to: list[int] = [0]  # the command count up to each canonical index
        self.membership: tuple[Index, Membership] = (Index(0), Membership())
        self.commit = Index(0)  # the highest commit index of any core
        self.acknowledged: dict[bytes, int] = {}
        self.refused: dict[bytes, str] = {}
        self.unknown: dict[bytes, None] = {}
        self.longest: dict[str, float] = {}
        self._seen: dict[EntryId, tuple[Term, EntryKind, bytes]] = {}

    def must(self, holds: bool, invariant: str, scenario: str) -> None:
        if not holds:
            self.violations.append(f"{invariant}: {scenario}")

    def check(self) -> None:
        """Raise the first violation, if there was any."""
        if self.violations:
            more = f" (and {len(self.violations) - 1} more)" if len(self.violations) > 1 else ""
            raise AssertionError(self.violations[0] + more)

    def note(self, what: str, seconds: float) -> None:
        self.longest[what] = max(seconds, self.longest.get(what, 0.0))

    # Events from nodes

    def watch(self, name: str, drive: SimDrive, gid: GroupId) -> None:
        self.durables[name] = Durable(self, name, drive, gid)

    def started(self, name: str, replica: Replica, boot: int) -> None:
        """Check that a newly loaded or created replica matches its durable state (R18)."""
        durable, core = self.durables[name], replica.core
        self.incarnations[name] = _Incarnation(name, replica, boot)
        self.must(
            (core.term, core.vote) == durable.hard_state, "R18",
            f"{name}: loaded {core.term, core.vote}, durable {durable.hard_state}",
        )  # fmt: skip
        self.must(
            (core.log.start.last, core.log.last) == (durable.start, durable.tail), "R18",
            f"{name}: loaded log {core.log.start.last}..{core.log.last}, "
            f"durable {durable.start}..{durable.tail}",
        )  # fmt: skip
        self.must(
            durable.applied <= replica.applied <= core.log.last.index, "R18",
            f"{name}: applied {replica.applied}, durable {durable.applied}, log {core.log.last}",
        )  # fmt: skip
        self.state_is_canonical(name, replica)

    def state_is_canonical(self, name: str, replica: Replica) -> None:
        """Check that the ledger matches the result of applying the canonical log (R6, R13)."""
        applied = replica.applied
        if applied >= len(self.canonical):
            return self.must(False, "R6", f"{name}: state at {applied}, nobody applied that far")
        rows = [value for _, value in replica.store.reader.range(b"", b"\xff" * 9)]
        expected = self.commands[: self._commands_up_to[applied]]
        return self.must(
            rows == expected, "R6",
            f"{name}: the ledger at {applied} holds {len(rows)} commands, not the canonical "
            f"{len(expected)}, or other ones",
        )  # fmt: skip

    def applying(self, name: str, entries: Sequence[Entry]) -> None:
        incarnation = self.incarnations.get(name)
        for entry in entries:
            if entry.index < len(self.canonical):
                known = self.canonical[entry.index]
                if known != entry:
                    self.must(False, "R6", f"{name} applies {entry}, another did {known}")
            elif entry.index == len(self.canonical):
                self._becomes_canonical(name, entry)
            else:
                self.must(False, "R6", f"{name} applies {entry.id}, {len(self.canonical)} is next")
            if incarnation is not None and entry.index > self.durables[name].start.index:
                self.must(
                    self.durables[name].term_at(entry.index) == entry.term, "R7",
                    f"{name} applies {entry.id}, which is not durable there",
                )  # fmt: skip

    def _becomes_canonical(self, name: str, entry: Entry) -> None:
        self.canonical.append(entry)
        if entry.kind is EntryKind.COMMAND:
            self.commands += decode_entry(entry)
        elif entry.kind is EntryKind.MEMBERSHIP:
            self.membership = (entry.index, decode_membership(entry.data))
        self._commands_up_to.append(len(self.commands))
        membership = self.membership[1]
        if membership.voters:
            # In a joint membership, count only the new voters, because the next membership may
            # already be in effect.
            self.must(
                self._majority_holds(membership._replace(outgoing=()), entry.id), "R8",
                f"{name} applies {entry.id}, and no majority holds it durably",
            )  # fmt: skip

    def _majority_holds(self, membership: Membership, entry: EntryId) -> bool:
        holders = {d.replica for d in self.durables.values() if d.holds(entry)}
        return _majority(membership.voters, holders) and (
            not membership.outgoing or _majority(membership.outgoing, holders)
        )

    def sent(self, name: str, replica: Replica, boot: int, message: object) -> None:
        """Check that what an outgoing message promises would survive a power failure (R9, R17)."""
        if isinstance(message, SnapshotChunk | ChunkReply):
            self.probes[f"sent {type(message).__name__}"] += 1
            return
        durable = self.durables[name]
        known: AnyMessage = message  # type: ignore[assignment]
        term, promised = known.term, durable.hard_state
        if isinstance(known, RequestVote) and known.pre:
            term = Term(term - 1)
        promises = not (isinstance(known, VoteReply) and known.pre and known.granted)
        if promises and term > promised.term:
            self.must(False, "R9", f"{name} shows {known}, durable {promised}")
        match known:
            case AppendReply() if not known.rejected and known.match:
                self._acknowledges(name, durable, known)
            case VoteReply() if known.granted and not known.pre:
                self._votes(name, durable, HardState(known.term, known.target))
            case RequestVote() if not known.pre:
                self._votes(name, durable, HardState(known.term, known.source))
            case AppendEntries() | Heartbeat():
                self._leads(name, boot, known.term)
                if isinstance(known, AppendEntries):
                    self._matches(known)
            case _:
                pass

    def _votes(self, name: str, durable: Durable, vote: HardState) -> None:
        self.probes["votes"] += 1
        for where, state in (("log", durable.hard_state), ("promise", durable.promised())):
            kept = state == vote or state.term > vote.term
            self.must(kept, "R9", f"{name} votes {vote}, durable in its {where}: {state}")

    def _acknowledges(self, name: str, durable: Durable, reply: AppendReply) -> None:
        incarnation = self.incarnations.get(name)
        if incarnation is not None:
            acknowledged_id = EntryId(reply.match, reply.term)
            incarnation.acknowledged = max(
                incarnation.acknowledged, acknowledged_id, key=lambda e: (e.term, e.index)
            )
        kept = reply.match <= durable.tail.index
        self.must(kept, "R9", f"{name} acknowledges {reply.match}, durable {durable.tail}")
        if reply.match <= durable.start.index:
            self.must(
                durable.applied >= reply.match, "R9",
                f"{name} acknowledges snapshot {reply.match}, durably applied {durable.applied}",
            )  # fmt: skip
        leader = self.incarnations.get(self.leaders.get(reply.term, ("", 0))[0])
        if not kept or leader is None:
            return
        core = leader.replica.core
        if core.role is not Role.LEADER or core.term != reply.term:
            return
        held = durable.term_at(reply.match)
        if core.log.start.last.index <= reply.match <= core.log.last.index and held is not None:
            self.must(
                core.log.term(reply.match) == held, "R9",
                f"{name} acknowledges {reply.match}, durable in term {held}, its leader has "
                f"{core.log.id_at(reply.match)}",
            )  # fmt: skip

    def _leads(self, name: str, boot: int, term: Term) -> None:
        known = self.leaders.setdefault(term, (name, boot))
        if known != (name, boot):
            self.must(False, "R1", f"term {term}: {known} led, and {name}/{boot}")

    def _matches(self, append: AppendEntries) -> None:
        """Check that entries with equal index and term, and all earlier ones, are equal (R3)."""
        before = append.prev.term
        for index, term, kind, data in append.entries:
            entry = (before, kind, data)
            known = self._seen.setdefault(EntryId(index, term), entry)
            if known != entry:
                self.must(False, "R3", f"entry {index}/{term} is {known} and {entry}")
            before = term

    def after_round(self, name: str, replica: Replica, now: float) -> None:
        """Check a replica after a round. This runs at every step, so messages are built lazily."""
        incarnation = self.incarnations.get(name)
        if (
            incarnation is None
            or incarnation.replica is not replica
            or replica.stop_reason is not None
        ):
            return
        core, log = replica.core, replica.core.log
        if core.commit < incarnation.commit or core.applied < incarnation.applied:
            self.must(False, "R7", f"{name}: commit {core.commit} or applied {core.applied} fell")
        if core._state.installing is None:
            self._look_at_marks(incarnation)
        if core.role is Role.LEADER:
            self._look_at_leader(incarnation, now)
        else:
            incarnation.led = None
        self.commit = max(self.commit, core.commit)
        incarnation.commit, incarnation.applied = core.commit, core.applied
        incarnation.membership = core.membership
        if log.durable > log.last.index:
            self.must(False, "R7", f"{name}: durable past the end")

    def _look_at_marks(self, incarnation: _Incarnation) -> None:
        core, durable, name = (
            incarnation.replica.core,
            self.durables[incarnation.name],
            incarnation.name,
        )
        log = core.log
        if not log.start.last.index <= core.applied <= core.commit <= log.last.index:
            marks = (log.start.last.index, core.applied, core.commit, log.last.index)
            self.must(False, "R7", f"{name}: {marks} are out of order")
        acknowledged_id = incarnation.acknowledged
        if core.term == acknowledged_id.term and log.last.index < acknowledged_id.index:
            self.must(
                False, "R9", f"{name} took back {acknowledged_id}, its log ends at {log.last}"
            )
        if incarnation.replica.applied != core.applied:
            self.must(
                False, "R7", f"{name}: {incarnation.replica.applied} and {core.applied} are applied"
            )
        counted = log.durable
        held = counted <= durable.tail.index and (
            counted <= durable.start.index or log.term(counted) == durable.term_at(counted)
        )
        if not held:
            self.must(False, "R9", f"{name} counts {counted} as durable, it is {durable.tail}")

    def _look_at_leader(self, incarnation: _Incarnation, now: float) -> None:
        core, name = incarnation.replica.core, incarnation.name
        self._leads(name, incarnation.boot, core.term)
        if incarnation.led == core.term:
            if core.log.last.index < incarnation.led_last:
                self.must(False, "R4", f"{name} cut its own log")
            if core.commit > incarnation.commit and core.commit > core.log.start.last.index:
                self._commits(incarnation)
        elif incarnation.led is None:
            self.probes["elections"] += 1
            self._is_complete(incarnation)
        incarnation.led, incarnation.led_last = core.term, core.log.last.index
        if core.lost_replicas:
            self.must(False, "lost", f"{name} counts {core.lost_replicas} out, who lost nothing")
        self._look_at_members(incarnation)
        self._look_at_transfer(incarnation, now)

    def _look_at_members(self, incarnation: _Incarnation) -> None:
        core, name = incarnation.replica.core, incarnation.name
        proposed = core.log.membership_index
        if proposed == incarnation.proposed:
            return
        in_log = proposed > core.log.start.last.index
        if in_log and proposed > incarnation.proposed and core.log.term(proposed) == core.term:
            self.must(
                core.log.term(core.commit) == core.term, "R11",
                f"{name} changes members in term {core.term}, and has committed {core.commit}",
            )  # fmt: skip
        incarnation.proposed = proposed
        uncommitted = [at for at, _ in core.log.memberships if at > max(self.commit, core.commit)]
        self.must(len(uncommitted) <= 1, "R11", f"{name}: changes of members at {uncommitted}")
        before: Membership | None = None
        for at, after in core.log.memberships:
            if before is not None and before.voters:
                self.must(_follows(before, after), "R11", f"{name}: {before} -> {after} at {at}")
            before = after

    def _look_at_transfer(self, incarnation: _Incarnation, now: float) -> None:
        core, name = incarnation.replica.core, incarnation.name
        target = core.transfer_target
        if target == NO_REPLICA:
            incarnation.transfer_since = None
        elif incarnation.transfer_since is None or incarnation.transfer_since[:2] != (
            core.term,
            target,
        ):
            incarnation.transfer_since = (core.term, target, now)
        else:
            lasted = now - incarnation.transfer_since[2]
            limit = core.config.election_seconds_max + core.config.heartbeat_seconds
            self.must(lasted <= limit, "R16", f"{name}: a transfer takes {lasted:.3f} s")

    def _commits(self, incarnation: _Incarnation) -> None:
        core, name = incarnation.replica.core, incarnation.name
        entry = core.log.id_at(core.commit)
        self.must(entry.term == core.term, "R10", f"{name} in {core.term} commits {entry}")
        # A membership change that a commit enables is appended in the same round, so either
        # membership may have decided the commit.
        judged = [core.membership, incarnation.membership]
        self.must(
            any(self._majority_holds(membership, entry) for membership in judged), "R10",
            f"{name} commits {entry}, and no majority of {_ids(core.membership)} holds it durably",
        )  # fmt: skip

    def _is_complete(self, incarnation: _Incarnation) -> None:
        """Check that a new leader has every committed entry (R5)."""
        core = incarnation.replica.core
        last = self.canonical[-1].id
        try:
            held = last.index <= core.log.last.index and core.log.term(last.index) == last.term
        except Compacted:
            held = True
        # A stale leader may lack new commits.
        stale = any(term > core.term for term in self.leaders)
        self.must(held or stale, "R5", f"{incarnation.name} leads {core.term} without {last}")

    # Events from clients

    def answered(self, command: bytes, position: int) -> None:
        self.acknowledged[command] = position
        held = self.commands[position - 1] if position <= len(self.commands) else None
        self.must(held == command, "C4", f"{command!r} answered as number {position}, is {held!r}")

    def is_fresh(self, name: str, count: int, acknowledged: int) -> None:
        self.probes["reads"] += 1
        self.must(
            count >= acknowledged, "R14",
            f"a read on {name} sees {count} commands, {acknowledged} had been acknowledged",
        )  # fmt: skip

    def conclude(self) -> None:
        """Check at the end that replies were accurate (C4) and nothing was applied twice (C3)."""
        times = Counter(self.commands)
        for command in self.acknowledged:
            self.must(times[command] == 1, "C4", f"{command!r} acknowledged, {times[command]} x")
        for command, why in self.refused.items():
            self.must(times[command] == 0, "C4", f"{command!r} refused ({why}), and applied")
        for command in self.unknown:
            self.must(times[command] <= 1, "C3", f"{command!r} {times[command]} x")
            self.probes["unknown, and done" if times[command] else "unknown, not done"] += 1


def _majority(voters: Sequence[object], holders: set[ReplicaId]) -> bool:
    held = sum(1 for member in voters if member.id in holders)  # type: ignore[attr-defined]
    return 2 * held > len(voters)


def _ids(membership: Membership) -> VoterConfig:
    return VoterConfig.of(membership)


def _follows(before: Membership, after: Membership) -> bool:
    """Return whether every quorum of one membership intersects every quorum of the other."""
    if (before.voters, before.outgoing) == (after.voters, after.outgoing):
        return True
    if before.outgoing:
        return after.voters == before.voters and not after.outgoing
    return after.outgoing == before.voters
