"""Recording of a tester's servers for visualization.

The project's own Raft is observed from the inside (`simulator/page/replicas.py`). For a student's
Raft, the tester sees only the RPCs, the results of `get_state` and the applied commands. It samples
the state whenever an RPC is sent or completes, because only then can a change affect other servers.
Nothing is traced without a recorder, and tracing does not change the run.
"""

import asyncio
import re
from collections.abc import Hashable, Sequence
from contextlib import redirect_stdout
from io import TextIOBase
from typing import Any, Final

from labrpc.sim.labnet import LabNetwork
from labs.harness.log_reader import LogReader
from simulator.page.record import (
    RECORDER,
    Kind,
    MessageResult,
    ProcessState,
    Role,
    Slot,
    abbreviate,
)

GROUP: Final = "group 1"
"""The name that the project's own Raft uses for the single group in these labs."""
_WAY: Final = re.compile(r"s?(\d+)\.(\d+)->s?(\d+)")


class _NullOutput(TextIOBase):
    """Discards what a student's `get_state` prints when the tracer, not a test, calls it."""

    def write(self, text: str) -> int:
        return len(text)


_NOWHERE: Final = _NullOutput()


def route_of(end: Hashable) -> tuple[int, int, int] | None:
    """Return an endpoint's (source, source incarnation, target), or None if it is a clerk's."""
    found = _WAY.fullmatch(str(end))
    if found is None:
        return None
    source, incarnation, target = map(int, found.groups())
    return source, incarnation, target


def named(number: int) -> str:
    return f"server {number}"


class ClusterTracer:
    """Tracer for one cluster of numbered servers.

    Args:
        servers: The current servers, with None for each one that is down.
    """

    def __init__(self, network: LabNetwork, servers: Sequence[Any]) -> None:
        self._servers = servers
        self._loop = asyncio.get_running_loop()
        self._recorder = RECORDER.get()
        self._logs = LogReader()
        self._asking: dict[int, int] = {}  # the term in which each candidate requested votes
        self._leading: dict[int, bool] = {}
        self._incarnations = [0] * len(servers)
        self._terms: dict[tuple[int, Any], int] = {}  # keyed by index and command
        if self._recorder is not None:
            self._recorder.group(GROUP)
            network.watches.append(self._called)

    # Tester actions

    def ends(self) -> None:
        """Stop recording, so that the teardown is not shown."""
        if self._recorder is not None:
            self._recorder.finished = True

    def link(self, source: int, target: int, open_: bool) -> None:
        if self._recorder is not None:
            self._recorder.record_link(self._loop.time(), named(source), named(target), open_)

    def started(self, number: int, server: Any) -> None:
        if self._recorder is None:
            return
        self._recorder.record_process(self._loop.time(), named(number), ProcessState.RUNNING)
        self._incarnations[number] += 1
        if hasattr(server, "inner"):
            self._logs.forget(number)
            self._asking.pop(number, None)
            self._recorder.group(GROUP).record_applied(self._loop.time(), named(number), 0)

            def took(index: int, term: int, command: Any) -> None:
                self._terms[index, abbreviate(command)] = term
                self._logs.taken(server.inner, index, term, command)
                self._look()

            server.on_start = took  # never called for a key/value server

    def crashed(self, number: int) -> None:
        if self._recorder is not None:
            self._recorder.record_process(self._loop.time(), named(number), ProcessState.DOWN)

    def applied(self, number: int, index: int, command: Any) -> None:
        """Record an applied command, or a snapshot up to `index` if `command` is None."""
        if self._recorder is None or not hasattr(self._servers[number], "inner"):
            return
        now, group, name = self._loop.time(), self._recorder.group(GROUP), named(number)
        self._look()
        base, slots = group.log_of(name)
        if command is None:
            if base < index:
                group.record_log(now, name, index, max(index, base + len(slots)) + 1, [])
        # if the log cannot be read, reconstruct it from what is applied
        elif index > base + len(slots):
            term = self._terms.get((index, abbreviate(command)), 0)
            base = base if index == base + len(slots) + 1 else index - 1
            group.record_log(now, name, base, index, [Slot(term, abbreviate(command))])
        group.record_applied(now, name, index)

    # Server activity

    def _called(
        self, end: Hashable, server: Hashable, method: str, answer: "asyncio.Future[bytes | None]"
    ) -> None:
        way = route_of(end)
        if way is None or not hasattr(self._servers[way[0]], "inner"):
            return
        source, incarnation, target = way
        if incarnation != self._incarnations[source]:
            return  # a killed server is still sending RPCs, which are not delivered
        assert self._recorder is not None, "tracing requires a recorder"
        self._look()
        leads = self._leading.get(source, False)
        group = self._recorder.group(GROUP)
        _, term = group.role_of(named(source))
        if not leads and self._asking.get(source) != term:
            self._asking[source] = term
            self._look()
        kind = Kind.APPEND if leads else Kind.VOTE
        message = group.record_message(self._loop.time(), kind, named(source), named(target), term)

        def ended(answer: "asyncio.Future[bytes | None]") -> None:
            if not answer.cancelled() and answer.result() is not None:
                message.end = MessageResult.ANSWERED
                if leads and self._asking.get(target, term + 1) <= term:
                    del self._asking[target]  # it now follows the winner
            message.ended = self._loop.time()
            self._look()

        answer.add_done_callback(ended)

    def _look(self) -> None:
        assert self._recorder is not None, "tracing requires a recorder"
        now, group = self._loop.time(), self._recorder.group(GROUP)
        for number, server in enumerate(self._servers):
            if not hasattr(server, "inner"):
                continue
            try:
                with redirect_stdout(_NOWHERE):
                    term, leads = server.get_state()
            except Exception:  # noqa: S112 - the tests ask as well, and tell of it
                continue
            self._leading[number] = bool(leads)
            asks = self._asking.get(number) == term
            if leads:
                role = Role.LEADER
            elif asks:
                role = Role.CANDIDATE
            else:
                role = Role.FOLLOWER
            group.record_role(now, named(number), role, term)
            self._look_at_log(now, number, server.inner)

    def _look_at_log(self, now: float, number: int, inner: object) -> None:
        assert self._recorder is not None, "tracing requires a recorder"
        seen = self._logs.read(number, inner)
        if seen is None:
            return
        group, name = self._recorder.group(GROUP), named(number)
        known_base, known = group.log_of(name)
        same, begin = 0, seen.first - known_base - 1
        while same < min(len(seen.slots), len(known) - begin) and (
            begin >= 0 and known[begin + same] == seen.slots[same]
        ):
            same += 1
        group.record_log(now, name, seen.base, seen.first + same, seen.slots[same:])
