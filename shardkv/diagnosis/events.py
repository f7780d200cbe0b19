"""Derive cluster events by comparing node statuses at two points in time, without I/O.

An event may be detected several times and in different ways. It has the same *key* each time, which
the event log uses for deduplication.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Statuses, leader_of

EVENTS_MAX: Final = 500
"""The number of past events that a node retains for clients that connect later."""

UNIQUE_KINDS: Final = ("leader", "config")
"""The event kinds whose text is unique, because it contains a number that is never reused."""

ASPECTS: Final = {
    **dict.fromkeys(("silent", "back"), "away"),
    **dict.fromkeys(("full", "roomy"), "room"),
    **dict.fromkeys(("slow", "quick"), "speed"),
}
"""The aspect of a node (reachability, disk space or disk speed) that each state describes."""
PROBLEM_STATES: Final = ("silent", "full", "slow")

Key = tuple[str | int, ...]


class Event(NamedTuple):
    """A cluster event.

    `kind` is "leader", "leaderless", "config", "shard", "node", "members", "replica" or "disk".
    """

    key: Key
    kind: str
    text: str
    facts: Mapping[str, Any] = {}


class EventLog:
    """The most recent events, numbered from 1.

    Several sources may detect that a node is unresponsive, at slightly different times. Node and
    disk events are therefore recorded only when the state changes.

    Args:
        kept: The events saved before the node restarted.
    """

    def __init__(
        self, events_max: int = EVENTS_MAX, kept: Iterable[Mapping[str, Any]] = ()
    ) -> None:
        self._documents: deque[dict[str, Any]] = deque(map(dict, kept), maxlen=events_max)
        self.last: int = self._documents[-1]["number"] if self._documents else 0
        self._keys: deque[Key] = deque(maxlen=4 * events_max)
        self._known: dict[Key, None] = {}
        self._node_states: dict[tuple[str, str], str] = {}  # (node, aspect) -> last state
        for document in self._documents:
            if document.get("is") in ASPECTS:
                self._node_states[document["node"], ASPECTS[document["is"]]] = document["is"]
        self._texts = {document["text"] for document in self._documents}

    def add(self, events: Iterable[Event], at: str) -> list[Event]:
        """Add the events that are new, and return them. `at` is their formatted timestamp."""
        added = []
        for event in events:
            if event.key in self._known or not self._is_new_event(event):
                continue
            if len(self._keys) == self._keys.maxlen:
                del self._known[self._keys[0]]
            self._keys.append(event.key)
            self._known[event.key] = None
            self.last += 1
            head = {"number": self.last, "at": at, "kind": event.kind, "text": event.text}
            self._documents.append({**head, **event.facts})
            added.append(event)
        return added

    def _is_new_event(self, event: Event) -> bool:
        if event.kind in UNIQUE_KINDS and event.text in self._texts:
            return False  # The event was recorded before the node restarted.
        what = event.facts.get("is", "")
        if what == "restarted":
            self._node_states[event.facts["node"], "away"] = "back"
        if what not in ASPECTS:
            return True
        at = event.facts["node"], ASPECTS[what]
        before, self._node_states[at] = self._node_states.get(at), what
        return before != what if before is not None else what in PROBLEM_STATES

    def after(self, number: int) -> list[dict[str, Any]]:
        """Return the retained events after `number`.

        If `number` is beyond the last event, it predates a restart, and all events are returned.
        """
        if number > self.last:
            number = 0
        return [document for document in self._documents if document["number"] > number]


class LocalGroupView(NamedTuple):
    """What a node knows about a group from its own replica."""

    gid: int
    term: int
    leader: str
    stopped: str
    voters: tuple[str, ...] = ()
    membership_at: int = 0  # the index of the membership entry


def local_events(
    node: str,
    replicas: Iterable[LocalGroupView],
    config: int,
    before: Mapping[int, LocalGroupView] = MappingProxyType({}),
) -> list[Event]:
    """Return the events implied by the current state of the node's own replicas.

    Args:
        before: The previous state of each replica, by group ID.
    """
    # Wire format: `shardkv status` merges the logs of all nodes by the texts of these events, and a
    # restarted node compares them with the texts that it stored.
    events = []
    for replica in replicas:
        was = before.get(replica.gid)
        if replica.stopped:
            events.append(_stopped_event(node, replica.gid, replica.stopped))
        elif replica.leader:
            events.append(_leader_event(replica.gid, replica.leader, replica.term))
        elif was is not None and was.leader:
            events.append(_leaderless_event(replica.gid, was.term))
        if was is not None and was.voters and was.voters != replica.voters:
            events.append(_members_event(replica.gid, replica.voters, replica.membership_at))
    if config:
        events.append(_config_event(config))
    return events


def silent_event(node: str, *key: int) -> Event:
    """Return the event for a node that stopped responding."""
    return _node_event(node, "silent", "is not responding", *key)


def back_event(node: str, *key: int) -> Event:
    """Return the event for a node that is responding again."""
    return _node_event(node, "back", "is responding again", *key)


def disk_event(node: str, what: str, *key: int) -> Event:
    """Return the event for a disk that became "full" or "slow", or "roomy" or "quick" again."""
    words = {
        "full": f"the disk of {node} is full, so the node rejects client writes",
        "roomy": f"the disk of {node} has free space again",
        "slow": f"the disk of {node} is slow, so no leadership is transferred to the node",
        "quick": f"the disk of {node} is no longer slow",
    }
    return Event(("disk", node, what, *key), "disk", words[what], {"node": node, "is": what})


def events_between(before: Statuses, after: Statuses) -> list[Event]:
    """Return the events between two observations of all nodes."""
    events: list[Event] = []
    for name, now in after.items():
        events += _node_events(name, before.get(name), now, known=name in before)
    for gid in sorted(_gids(after)):
        events += _group_events(gid, before, after)
    config = max((status.config_number for status in after.values() if status), default=0)
    if config:
        events.append(_config_event(config))
    return events


def _node_events(
    name: str, before: NodeStatus | None, now: NodeStatus | None, *, known: bool
) -> list[Event]:
    if now is None:
        if before is None:
            return []
        return [silent_event(name, before.boot, before.uptime_ms)]
    if before is not None and before.boot != now.boot:
        return [_node_event(name, "restarted", "has restarted", now.boot)]
    if known and before is None:
        return [back_event(name, now.boot, now.uptime_ms)]
    return [] if known else [_node_event(name, "seen", f"runs version {now.version}", now.boot)]


def _node_event(name: str, what: str, words: str, *key: int) -> Event:
    return Event(("node", name, what, *key), "node", f"{name} {words}", {"node": name, "is": what})


def _group_events(gid: int, before: Statuses, after: Statuses) -> list[Event]:
    events: list[Event] = []
    old, new = leader_of(gid, before), leader_of(gid, after)
    if new is not None:
        events.append(_leader_event(gid, new[0], new[1].term))
        if old is not None:
            events += _membership_events(old[1], new[1])
            events += _shard_events(old[1], new[1])
    elif old is not None:
        events.append(_leaderless_event(gid, old[1].term))
    for name, status in after.items():
        replica = status.replica(gid) if status is not None else None
        if replica is not None and replica.stopped:
            events.append(_stopped_event(name, gid, replica.stopped))
    return events


def _membership_events(old: ReplicaStatus, new: ReplicaStatus) -> list[Event]:
    voters = [member.node for member in new.voters]
    if voters == [member.node for member in old.voters]:
        return []
    return [_members_event(new.gid, voters, new.membership_at)]


def _members_event(gid: int, voters: Sequence[str], at: int) -> Event:
    facts = {"gid": gid, "voters": list(voters)}
    return Event(("members", gid, at), "members", f"group {gid} is {', '.join(voters)} now", facts)


def _shard_events(old: ReplicaStatus, new: ReplicaStatus) -> list[Event]:
    """Return events for shards whose phase changed, one per new phase and peer group."""
    before = {shard.shard: shard for shard in old.shards}
    moved: dict[tuple[str, int], list[int]] = {}
    for shard in new.shards:
        was = before.pop(shard.shard, None)
        if was is None or was.phase != shard.phase:
            moved.setdefault((shard.phase, shard.peer), []).append(shard.shard)
    if before:
        moved["gone", 0] = sorted(before)
    return [_shards_event(new, phase, other, shards) for (phase, other), shards in moved.items()]


def _shards_event(group: ReplicaStatus, phase: str, other: int, shards: list[int]) -> Event:
    named = f"shard {shards[0]}" if len(shards) == 1 else f"{len(shards)} shards"
    verb = "is" if len(shards) == 1 else "are"
    words = f"gone from group {group.gid}" if phase == "gone" else f"{phase} at group {group.gid}"
    beside = f", {'from' if phase == 'arriving' else 'to'} group {other}" if other else ""
    facts = {"gid": group.gid, "phase": phase, "other": other or None, "shards": shards}
    return Event(
        ("shard", group.gid, phase, group.config_number, *shards),
        "shard",
        f"{named} {verb} {words}{beside}",
        facts | {"config": group.config_number},
    )


def _leaderless_event(gid: int, term: int) -> Event:
    """Return the event for a group whose last known leader was in `term`."""
    return Event(
        ("leaderless", gid, term), "leaderless", f"group {gid} has no leader", {"gid": gid}
    )


def _leader_event(gid: int, node: str, term: int) -> Event:
    facts = {"gid": gid, "node": node, "term": term}
    return Event(("leader", gid, term), "leader", f"{node} leads group {gid} in term {term}", facts)


def _stopped_event(node: str, gid: int, why: str) -> Event:
    return Event(
        ("replica", node, gid, why),
        "replica",
        f"the replica of group {gid} on {node} has stopped",
        {"node": node, "gid": gid},
    )


def _config_event(number: int) -> Event:
    return Event(("config", number), "config", f"configuration {number}", {"config": number})


def _gids(seen: Statuses) -> dict[int, None]:
    return {r.gid: None for status in seen.values() if status for r in status.replicas}
