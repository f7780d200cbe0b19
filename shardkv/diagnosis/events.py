"""Cluster events and the log that holds them. This module performs no I/O.

An event may be detected several times and by several nodes. It has the same *key* each time, which
the event log uses for deduplication.
"""

import json
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from shardkv.protocol.admin import TEXT_CHARACTERS_MAX

EVENTS_MAX: Final = 500
"""The number of past events that a node retains for clients that connect later."""

UNIQUE_KINDS: Final = ("leader", "config")
"""The event kinds whose text is unique, because it contains a number that is never reused."""

ASPECTS: Final = {
    **dict.fromkeys(("silent", "back"), "away"),
    **dict.fromkeys(("full", "roomy"), "room"),
    **dict.fromkeys(("slow", "quick"), "speed"),
    **dict.fromkeys(("seen", "forgotten"), "registration"),
}
"""The aspect of a node that each state describes."""
NORMAL_STATES: Final = ("back", "roomy", "quick")
"""The states that a node is assumed to be in until an event says otherwise."""

KINDS: Final = (
    *("leader", "leaderless", "config", "shard", "node", "members", "replica", "disk"),
    *("repair", "rebalancing"),
)

Key = tuple[str | int, ...]


class Event(NamedTuple):
    """A cluster event. `kind` is one of `KINDS`."""

    key: Key
    kind: str
    text: str
    details: Mapping[str, Any] = {}


def unique_event(event_id: str, kind: str, text: str, details: Mapping[str, Any]) -> Event:
    """Return an event whose ID is stored with it, and so identifies it after a restart too."""
    return Event((event_id,), kind, text, {"id": event_id, **details})


class EventLog:
    """The most recent events, numbered from 1.

    Several sources may detect that a node is unresponsive, at slightly different times. Node, disk
    and membership events are therefore recorded only when the state changes.

    Args:
        saved: The events saved before the node restarted.
    """

    def __init__(
        self, events_max: int = EVENTS_MAX, saved: Iterable[Mapping[str, Any]] = ()
    ) -> None:
        self._documents: deque[dict[str, Any]] = deque(map(dict, saved), maxlen=events_max)
        self.last: int = self._documents[-1]["number"] if self._documents else 0
        self._keys_max = 4 * events_max
        self._keys: dict[Key, None] = {}  # oldest first
        self._node_states: dict[tuple[str, str], str] = {}  # (node, aspect) -> last state
        self._voters: dict[str, object] = {}  # gid -> last voters
        for document in self._documents:
            self._update_state(document["kind"], document)
            if "id" in document:
                self._keys[(str(document["id"]),)] = None
        self._texts = {document["text"] for document in self._documents}

    def add(self, events: Iterable[Event], at: str) -> list[Event]:
        """Add the events that are new, and return them. `at` is their formatted timestamp."""
        added = []
        for event in events:
            key = tuple(map(str, event.key))
            if key in self._keys or (event.kind in UNIQUE_KINDS and event.text in self._texts):
                continue
            if not self._update_state(event.kind, event.details):
                continue
            if len(self._keys) >= self._keys_max:
                del self._keys[next(iter(self._keys))]
            self._keys[key] = None
            self.last += 1
            head = {"number": self.last, "at": at, "kind": event.kind, "text": event.text}
            self._documents.append({**head, **event.details, **head})
            added.append(event)
        return added

    def has(self, event_id: str) -> bool:
        """Return whether the `unique_event` with this ID has been recorded recently."""
        return (event_id,) in self._keys

    def _update_state(self, kind: str, details: Mapping[str, Any]) -> bool:
        """Adopt the state that an event reports. Return False if it was already known."""
        if kind == "members":
            gid, voters = str(details.get("gid")), details.get("voters")
            known, self._voters[gid] = self._voters.get(gid), voters
            return known != voters
        if (aspect := aspect_of(details)) is None:
            return True
        before, self._node_states[aspect] = self._node_states.get(aspect), details["is"]
        return details["is"] not in (NORMAL_STATES if before is None else (before,))

    def after(self, number: int) -> list[dict[str, Any]]:
        """Return the retained events after `number`.

        If `number` is beyond the last event, it predates a restart, and all events are returned.
        """
        if number > self.last:
            number = 0
        return [document for document in self._documents if document["number"] > number]


def aspect_of(details: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the node and the aspect whose state an event reports, or None for other events."""
    aspect = ASPECTS.get(str(details.get("is")))
    return None if aspect is None else (str(details.get("node")), aspect)


def encode_event(fields: Mapping[str, Any]) -> str:
    """Encode an event's fields as JSON, omitting the lists if they make it too long for an RPC."""
    text = json.dumps(fields, ensure_ascii=False)
    if len(text) <= TEXT_CHARACTERS_MAX:
        return text
    short = {name: value for name, value in fields.items() if not isinstance(value, list)}
    return json.dumps(short, ensure_ascii=False)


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
    # The texts of these events identify them in stored logs and across nodes, so they must stay.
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


def joined_event(node: str, *key: int) -> Event:
    """Return the event for a node that has registered with the controller."""
    return _node_event(node, "seen", "has joined the cluster", *key)


def forgotten_event(node: str, *key: int) -> Event:
    """Return the event for a node that was removed from the controller's directory."""
    return _node_event(node, "forgotten", "was removed from the cluster", *key)


def restarted_event(node: str, version: str, boot: int) -> Event:
    """Return the event for a new process of a registered node. `boot` identifies the process."""
    text = f"{node} has restarted and runs version {version}"
    details = {"node": node, "is": "restarted", "version": version}
    return unique_event(f"restart/{node}/{boot:x}", "node", text, details)


def _node_event(name: str, what: str, words: str, *key: int) -> Event:
    return Event(("node", name, what, *key), "node", f"{name} {words}", {"node": name, "is": what})


def _members_event(gid: int, voters: Sequence[str], at: int) -> Event:
    details = {"gid": gid, "voters": list(voters)}
    return Event(
        ("members", gid, at), "members", f"group {gid} is {', '.join(voters)} now", details
    )


def _leaderless_event(gid: int, term: int) -> Event:
    """Return the event for a group whose last known leader was in `term`."""
    return Event(
        ("leaderless", gid, term), "leaderless", f"group {gid} has no leader", {"gid": gid}
    )


def _leader_event(gid: int, node: str, term: int) -> Event:
    details = {"gid": gid, "node": node, "term": term}
    return Event(
        ("leader", gid, term), "leader", f"{node} leads group {gid} in term {term}", details
    )


def _stopped_event(node: str, gid: int, why: str) -> Event:
    return Event(
        ("replica", node, gid, why),
        "replica",
        f"the replica of group {gid} on {node} has stopped",
        {"node": node, "gid": gid},
    )


def _config_event(number: int) -> Event:
    return Event(("config", number), "config", f"configuration {number}", {"config": number})
