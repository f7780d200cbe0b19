"""One-line summaries of lab test failures, with their time and a hint for the student.

All hints are defined here, each with a reference to the paper. *Raft* is Ongaro and Ousterhout, "In
search of an understandable consensus algorithm (extended version)". This module performs no I/O.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import labrpc
import labs
from labrpc.sim.loop import LIBRARIES, Deadlock, Stalled
from labs.harness.edition import LabFailure
from simulator.linearizability import NotLinearizable
from simulator.page.record import Blame, Finding, Recorder

OURS: Final = (labrpc.__path__[0], labs.__path__[0])


class Hint(NamedTuple):
    """The likely cause of a failure whose message matches `pattern`."""

    pattern: str
    text: str
    source: str


VOTES: Final = Hint(
    r"both lead term|leads term \d+, which",
    "a server must vote at most once per term and persist currentTerm and votedFor before "
    "replying; a candidate must count a vote only in the term in which it requested it",
    "Raft, section 5.2 and figure 2",
)
ORDER: Final = Hint(
    r"no legal order|overwritten|no client wrote|appears twice|real-time order",
    "each operation must take effect exactly once, between its invocation and its response: "
    "send reads through the log too, and detect duplicate requests by client ID and sequence "
    "number",
    "Raft, section 8",
)
NO_LEADER: Final = Hint(
    r"expected one leader, got none",
    "a server must start an election when its election timeout elapses without hearing from a "
    "leader; pick a new random timeout each time, several times longer than the heartbeat "
    "interval",
    "Raft, sections 5.2 and 5.6",
)
AGREEMENT: Final = Hint(
    r"failed to reach agreement|decided for index",
    "the leader must retry AppendEntries until it gets a reply, decrease nextIndex when the "
    "follower's log does not match, and send the new commitIndex in its next message",
    "Raft, section 5.3 and figure 2",
)
INDEXES: Final = (
    "after a success, set matchIndex to the request's prevLogIndex + len(entries) and nextIndex to "
    "matchIndex + 1; after a rejection, nextIndex must decrease; and a follower must truncate its "
    "log only at an entry whose term conflicts"
)
HINTS: Final = (
    VOTES,
    Hint(
        r"index \d+ is .* at server|committed values",
        "two servers committed different entries at the same index. Check that the leader "
        "commits by counting replicas only for entries of its current term, that a server "
        "votes only for a candidate with an up-to-date log, and that a follower appends only "
        "if prevLogIndex and prevLogTerm match",
        "Raft, sections 5.3, 5.4.1 and 5.4.2, figure 8",
    ),
    Hint(
        r"a command that was committed is gone",
        "a committed entry must be in the log of every later leader; check the election "
        "restriction in RequestVote, and that you persist state before replying",
        "Raft, section 5.4.1 and figure 2",
    ),
    Hint(
        r"committed without a majority",
        "advance commitIndex only to an index that a majority has acknowledged, and count the "
        "leader only once",
        "Raft, section 5.3 and figure 2",
    ),
    Hint(
        r"must be applied only once",
        "lastApplied must never decrease while a server is running; send to the apply queue "
        "from a single task",
        "Raft, figure 2",
    ),
    Hint(
        r"applied index \d+ (after|without)",
        "send commands to the apply queue in log order, and never deliver a snapshot that is "
        "older than what the service has already applied",
        "Raft, figures 2 and 13",
    ),
    Hint(
        r"RPC storm: server \d+ .* in a retry loop",
        "the same entries are probably rejected or resent again and again, so check the index "
        f"bookkeeping: {INDEXES}",
        "Raft, section 5.3 and figure 2",
    ),
    Hint(
        r"RPC storm: .* in a retry loop",
        "the client retries as soon as it gets a reply; pause after it has tried every server",
        "Raft, section 8",
    ),
    Hint(
        r"RPC storm",
        "each reply triggers more than one new RPC. If the same entries are rejected or resent "
        f"again and again, first check the index bookkeeping: {INDEXES}. Then keep one RPC in "
        "flight per peer and leave the rest to the next heartbeat",
        "Raft, section 5.3 and figure 2",
    ),
    Hint(
        r"cannot win an election",
        "do not reset the election timer when you reject a RequestVote; reset it only when "
        "you grant a vote or hear from the current leader",
        "Raft, figure 2, rules for followers",
    ),
    NO_LEADER,
    Hint(
        r"QueueFull",
        "the apply queue holds only one message; use await apply_queue.put(...) to wait until "
        "the service has read it",
        "docs/labs-interface.md",
    ),
    Hint(
        r"expected no leader",
        "a minority must not elect a leader: a candidate needs votes from a majority of all "
        "servers, not just of those it can reach",
        "Raft, section 5.2",
    ),
    Hint(
        r"disagree on the term|the term changed",
        "a server that sees a higher term must adopt it and become a follower; the leader's "
        "heartbeats must keep the other servers from starting elections",
        "Raft, section 5.1",
    ),
    Hint(
        r"have applied index \d+, with command",
        "a different command was applied at the index that start() returned; check that "
        "start() and the apply loop map list positions to log indexes in the same way",
        "Raft, figure 2",
    ),
    AGREEMENT,
    Hint(
        r"too many( or too few)? RPCs",
        "send new entries once and in batches, not one RPC per entry; an idle leader should "
        "send a heartbeat every 100 ms",
        "Raft, section 5.3; see docs/labs-interface.md for the limits",
    ),
    Hint(
        r"log is too large|log was not trimmed",
        "in snapshot(index), discard the log entries up to index and persist the trimmed "
        "state together with the snapshot",
        "Raft, section 7",
    ),
    ORDER,
    Hint(
        r"is at version|(Get\(.*\)|minority partition) returned ",
        "a request that is retried after a lost reply must not be executed again",
        "Raft, section 8",
    ),
)

BESIDES: Final = "besides: "
"""The prefix of the notes in which `labrpc.sim.loop` lists additional errors."""
ASKED_SECONDS: Final = 3.0
BACK_STEPS: Final = Hint(
    "",
    "Backing up nextIndex by one entry per rejection is correct, but too slow for this test: "
    "have the follower return the first index of its conflicting term, and back up one term "
    "at a time",
    "Raft, end of section 5.3",
)


def hint_for(text: str) -> Hint | None:
    return next((hint for hint in HINTS if re.search(hint.pattern, text)), None)


def findings_of(error: BaseException, recorder: Recorder | None) -> list[Finding]:
    """Return the findings for a failed run, most important first.

    Args:
        recorder: The run's recorder, whose events may reveal an earlier cause.
    """
    text = describe_error(error)
    hint = hint_for(text)
    earlier = [] if recorder is None else [*_rivals(recorder), *_without_place(recorder)]
    at = None if recorder is None else recorder.seconds
    for one in earlier:
        if one.text in text:  # the test may have noticed it only later
            at = one.at
    if isinstance(error, NotLinearizable) and earlier:
        return earlier  # the same information, in one line
    first = Finding(text=text, at=at) if hint is None else _with(text, at, hint)
    if hint is AGREEMENT and recorder is not None:
        first = _behind(recorder, first) or first
    if hint is NO_LEADER and recorder is not None:
        first = _leaderless(recorder, first)
    besides = [note for note in getattr(error, "__notes__", ()) if note.startswith(BESIDES)]
    if besides and not earlier:
        reason = besides[0].removeprefix(BESIDES)
        why = (
            "one of your tasks or callbacks raised an exception, which may be the cause: "
            f"{reason:.300}"
        )
        first = replace(first, hint=why, source="")
    return [first, *(one for one in earlier if one.text not in text)]


def _leaderless(recorder: Recorder, finding: Finding) -> Finding:
    """Explain why there is no leader: no candidates, split votes, or no candidate winning."""
    for group in recorder.groups.values():
        terms = group.candidates_since(recorder.seconds - ASKED_SECONDS)
        if not terms:
            hint = (
                f"no server has requested votes for {ASKED_SECONDS:g} s; check that the "
                "election timeout expires and that the task that checks it is still running"
            )
        elif 2 * sum(len(asking) > 1 for asking in terms.values()) > len(terms):
            hint = (
                f"most of the last {len(terms)} terms ended in a split vote, because several "
                "servers became candidates at once; pick a new random election timeout each "
                "time, from a wide enough range"
            )
        else:
            hint = (
                f"servers requested votes in each of the last {len(terms)} terms, but none "
                "won; check that you reset votedFor in a new term, reject a vote only for a "
                "valid reason, and count every reply"
            )
        return replace(finding, hint=hint, source="Raft, section 5.2 and figure 2")
    return finding


def _behind(recorder: Recorder, finding: Finding) -> Finding | None:
    """Explain a lack of agreement by a follower that replies but does not catch up."""
    for group in recorder.groups.values():
        found = group.find_lagging()
        if found is not None:
            hint = (
                f"{found.server} has replied to {found.answered} messages from the leader, "
                f"{found.leader}, but is still missing {found.lag} entries. {BACK_STEPS.text}"
            )
            return replace(finding, hint=hint, source=BACK_STEPS.source)
    return None


def describe_error(error: BaseException) -> str:
    """Summarize an error in one line for a student."""
    cause = error.__cause__
    if cause is not None and not isinstance(error, AssertionError):
        error = cause
    lines = str(error).splitlines() or [""]
    if isinstance(error, LabFailure) or (isinstance(error, AssertionError) and lines[0]):
        return lines[0]
    if isinstance(error, Deadlock):
        return "deadlock: all tasks are blocked and no timer is pending"
    if isinstance(error, Stalled):
        return "livelock: a task keeps running without letting virtual time advance"
    if type(error).__name__ == "Failed" and lines[0].startswith("Timeout"):
        return (
            f"{lines[0].rstrip('.')}: the run reached its limit of real time{_place(error)}. "
            "If no loop runs without awaiting, the machine may be busy or the run is doing too "
            "much work; raise the limit with --timeout SECONDS"
        )
    message = f": {lines[0]}" if lines[0] else ""
    return f"{type(error).__name__}{_place(error)}{message}"


def _place(error: BaseException) -> str:
    """Return the innermost location in the traceback that is in the student's code."""
    place, traceback = "", error.__traceback__
    while traceback is not None:
        code = traceback.tb_frame.f_code
        if not code.co_filename.startswith((*LIBRARIES, *OURS)):
            name = code.co_filename.rpartition("/")[2]
            place = f" in {name}, line {traceback.tb_lineno}, {code.co_name}()"
        traceback = traceback.tb_next
    return place


def _with(text: str, at: float | None, hint: Hint) -> Finding:
    return Finding(text=text, at=at, hint=hint.text, source=hint.source)


def _rivals(recorder: Recorder) -> Iterable[Finding]:
    """Yield the first term with two leaders, the root cause of any later failure."""
    for group in recorder.groups.values():
        for at, term, one, other in group.double_leaders[:1]:
            first, second = sorted((one, other))
            text = f"servers {_number(first)} and {_number(second)} both lead term {term}"
            yield _with(text, at, VOTES)


def _without_place(recorder: Recorder) -> Iterable[Finding]:
    """Yield the operation that cannot be linearized, which may explain later failures."""
    for span in recorder.operations():
        if span.blame is Blame.UNPLACEABLE:
            at = recorder.elapsed(span.began if span.ended is None else span.ended)
            yield _with(f"{span.client}: {span.text} cannot be linearized", at, ORDER)


def _number(server: str) -> str:
    return server.removeprefix("server ")


def lines(findings: Sequence[Finding]) -> list[str]:
    """Format the findings for printing."""
    shown = []
    for number, one in enumerate(findings):
        moment = "" if one.at is None else f"{one.at:.3f} s: "
        earlier = "earlier, at " if number and one.at is not None else ""
        shown.append(f"{earlier}{moment}{one.text}")
    hinted = [one for one in findings if one.hint]
    for one in hinted[-1:]:  # show the hint for the root cause
        source = f" ({one.source})" if one.source else ""
        shown.append(f"hint: {one.hint}{source}")
    return shown
