"""Cluster events and the log that holds them. This module performs no I/O.

An event may be detected several times and by several nodes. It has the same *key* each time, which
the event log uses for deduplication.
"""

import json
from collections import deque
from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from shardkv.protocol.admin import TEXT_CHARACTERS_MAX

EVENTS_MAX: Final = 500
"""The number of past events that a node retains for clients that connect later."""

UNIQUE_KINDS: Final = ("leader", "config")
"""The event kinds whose text is unique, because it contains a number that is never reused."""

NODE_STATES: Final = {
    "silent": ("node", "away", "{} is not responding"),
    "back": ("node", "away", "{} is responding again"),
    "seen": ("node", "registration", "{} has joined the cluster"),
    "forgotten": ("node", "registration", "{} was removed from the cluster"),
    "full": ("disk", "room", "the disk of {} is full, so the node rejects client writes"),
    "roomy": ("disk", "room", "the disk of {} has free space again"),
    "slow": (
        "disk",
        "speed",
        "the disk of {} is slow, so no leadership is transferred to the node",
    ),
    "quick": ("disk", "speed", "the disk of {} is no longer slow"),
}
"""The kind of each state's event, the aspect of the node that it describes, and its text."""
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
    state = NODE_STATES.get(str(details.get("is")))
    return None if state is None else (str(details.get("node")), state[1])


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
    for gid, term, leader, stopped, voters, membership_at in replicas:
        was = before.get(gid)
        if stopped:
            text = f"the replica of group {gid} on {node} has stopped"
            details = {"node": node, "gid": gid}
            events.append(Event(("replica", node, gid, stopped), "replica", text, details))
        elif leader:
            text = f"{leader} leads group {gid} in term {term}"
            details = {"gid": gid, "node": leader, "term": term}
            events.append(Event(("leader", gid, term), "leader", text, details))
        elif was is not None and was.leader:
            text = f"group {gid} has no leader"
            events.append(Event(("leaderless", gid, was.term), "leaderless", text, {"gid": gid}))
        if was is not None and was.voters and was.voters != voters:
            text = f"group {gid} is {', '.join(voters)} now"
            details = {"gid": gid, "voters": list(voters)}
            events.append(Event(("members", gid, membership_at), "members", text, details))
    if config:
        text = f"configuration {config}"
        events.append(Event(("config", config), "config", text, {"config": config}))
    return events


def state_event(node: str, state: str, *key: int) -> Event:
    """Return the event for a node that has entered one of `NODE_STATES`."""
    kind, _, text = NODE_STATES[state]
    return Event((kind, node, state, *key), kind, text.format(node), {"node": node, "is": state})


def restarted_event(node: str, version: str, boot: int) -> Event:
    """Return the event for a new process of a registered node. `boot` identifies the process."""
    text = f"{node} has restarted and runs version {version}"
    details = {"node": node, "is": "restarted", "version": version}
    return unique_event(f"restart/{node}/{boot:x}", "node", text, details)
