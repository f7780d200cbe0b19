"""A failure in one line, with the moment, and a hint that a student can use. Pure.

The hints stand here together, each with the place in the paper that it comes from: *Raft* is Ongaro
and Ousterhout, "In search of an understandable consensus algorithm (extended version)".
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
    """What may be wrong where a text like this is the finding."""

    pattern: str
    text: str
    source: str


VOTES: Final = Hint(
    r"both lead term|leads term \d+, which",
    "a server gives one vote a term, and saves term and vote before it answers; a candidate counts "
    "an answer only in the term in which it asked",
    "Raft, section 5.2 and figure 2",
)
ORDER: Final = Hint(
    r"no legal order|overwritten|nobody wrote|is there twice|against the clocks",
    "each operation takes effect once, at one instant between call and answer: reads go through "
    "the log, too, and a repeated request is recognised by its client's number",
    "Raft, section 8",
)
NO_LEADER: Final = Hint(
    r"expected one leader, got none",
    "a server that hears no leader for its time-out begins an election; each time-out is drawn "
    "anew, and is a few times as long as the pause between heartbeats",
    "Raft, sections 5.2 and 5.6",
)
AGREEMENT: Final = Hint(
    r"failed to reach agreement|decided for index",
    "a leader sends AppendEntries again until it is answered, goes back in a log that does not "
    "match, and tells of the new commitIndex in the next message",
    "Raft, section 5.3 and figure 2",
)
HINTS: Final = (
    VOTES,
    Hint(
        r"index \d+ is .* at server|committed values",
        "two servers have committed different entries at one index: a leader commits by counting "
        "only entries of its own term, a vote goes only to a log that is up to date, and a "
        "follower takes entries only behind one that matches",
        "Raft, sections 5.3, 5.4.1 and 5.4.2, figure 8",
    ),
    Hint(
        r"a command that was committed is gone",
        "what was committed must be in the log of every later leader: look at who gets a vote, and "
        "at what is saved before an answer",
        "Raft, section 5.4.1 and figure 2",
    ),
    Hint(
        r"committed without a majority",
        "commitIndex rises only to what a majority has acknowledged, the leader counted once",
        "Raft, section 5.3 and figure 2",
    ),
    Hint(
        r"each command comes once",
        "lastApplied never falls while a server lives; one task alone puts into the queue",
        "Raft, figure 2",
    ),
    Hint(
        r"applies \d+(, and| after)",
        "commands are put into the queue in the order of the log, and a snapshot never takes the "
        "service back behind what it has applied",
        "Raft, figures 2 and 13",
    ),
    Hint(
        r"storm of messages",
        "whoever is refused asks again at once, and each answer starts more than one call: have "
        "one call under way to each peer, and leave the rest to the next heartbeat",
        "Raft, section 5.3",
    ),
    Hint(
        r"cannot win, and holds",
        "a request for a vote that is refused does not restart the election timer: only a granted "
        "vote and the present leader do",
        "Raft, figure 2, rules for followers",
    ),
    NO_LEADER,
    Hint(
        r"QueueFull",
        "the queue holds one message: wait until the service has taken it, with await "
        "apply_queue.put(...)",
        "docs/labs-interface.md",
    ),
    Hint(
        r"expected no leader",
        "a minority elects nobody: a candidate needs the votes of more than half of all servers, "
        "not of those that it reaches",
        "Raft, section 5.2",
    ),
    Hint(
        r"disagree on the term|the term changed",
        "whoever sees a higher term takes it and follows; heartbeats keep the others from "
        "campaigning",
        "Raft, section 5.1",
    ),
    Hint(
        r"have applied index \d+, as",
        "another command stands where start() had promised this one: is an entry's index its place "
        "in your list, also when it is applied?",
        "Raft, figure 2",
    ),
    AGREEMENT,
    Hint(
        r"too many( or too few)? RPCs",
        "send what is new once, not entry by entry; an idle leader sends a heartbeat every 100 ms",
        "Raft, section 5.3; docs/labs-interface.md has the bounds",
    ),
    Hint(
        r"log is too large|log was not cut",
        "after snapshot(index) drop the entries up to index, and save the shorter state with the "
        "snapshot",
        "Raft, section 7",
    ),
    ORDER,
    Hint(
        r"is at version|brought ",
        "a request that comes again after its answer was lost must not be done again",
        "Raft, section 8",
    ),
)

BESIDES: Final = "besides: "
"""Begins what `labrpc.sim.loop` notes on an error of what else went wrong."""
ASKED_SECONDS: Final = 3.0
BACK_STEPS: Final = Hint(
    "",
    "Going back by one entry a refusal is right by the paper's rules, and too slow for this test: "
    "let the follower say where its conflicting term begins, and go back a term at a time",
    "Raft, end of section 5.3",
)


def hint_for(text: str) -> Hint | None:
    return next((hint for hint in HINTS if re.search(hint.pattern, text)), None)


def findings_of(error: BaseException, recorder: Recorder | None) -> list[Finding]:
    """What a run has failed of, the most important first.

    Args:
        recorder: Of the run: what it saw may say how it came to this.
    """
    text = describe_error(error)
    hint = hint_for(text)
    earlier = [] if recorder is None else [*_rivals(recorder), *_without_place(recorder)]
    at = None if recorder is None else recorder.seconds
    for one in earlier:
        if one.text in text:  # a test may look only a while later
            at = one.at
    if isinstance(error, NotLinearizable) and earlier:
        return earlier  # it says the same, in one line
    first = Finding(text=text, at=at) if hint is None else _with(text, at, hint)
    if hint is AGREEMENT and recorder is not None:
        first = _behind(recorder, first) or first
    if hint is NO_LEADER and recorder is not None:
        first = _leaderless(recorder, first)
    besides = [note for note in getattr(error, "__notes__", ()) if note.startswith(BESIDES)]
    if besides and not earlier:
        reason = besides[0].removeprefix(BESIDES)
        why = f"a task or callback of yours has failed, and that may be why: {reason:.300}"
        first = replace(first, hint=why, source="")
    return [first, *(one for one in earlier if one.text not in text)]


def _leaderless(recorder: Recorder, finding: Finding) -> Finding:
    """Nobody leads: because nobody asks, because several ask at once, or because nobody wins."""
    for group in recorder.groups.values():
        terms = group.campaigns(recorder.seconds - ASKED_SECONDS)
        if not terms:
            hint = (
                f"nobody has asked for votes for {ASKED_SECONDS:g} s: does the time-out end, and "
                "does the task that looks at it still run?"
            )
        elif 2 * sum(len(asking) > 1 for asking in terms.values()) > len(terms):
            hint = (
                f"in most of the last {len(terms)} terms several servers asked for votes at once, "
                "and shared them: draw each time-out anew, from a range that is wide enough"
            )
        else:
            hint = (
                f"servers asked for votes in each of the last {len(terms)} terms, and nobody won: "
                "a new term begins without a vote given (votedFor), a vote is refused only for a "
                "reason, and each answer is counted"
            )
        return replace(finding, hint=hint, source="Raft, section 5.2 and figure 2")
    return finding


def _behind(recorder: Recorder, finding: Finding) -> Finding | None:
    """Nobody agrees because a server does not catch up, though it hears the leader."""
    for group in recorder.groups.values():
        found = group.behind()
        if found is not None:
            hint = (
                f"{found.server} has answered {found.answered} messages of {found.leader}, which "
                f"leads, and still lacks {found.lacks} entries. {BACK_STEPS.text}"
            )
            return replace(finding, hint=hint, source=BACK_STEPS.source)
    return None


def describe_error(error: BaseException) -> str:
    """An error's first line, in a student's words."""
    cause = error.__cause__
    if cause is not None and not isinstance(error, AssertionError):
        error = cause
    lines = str(error).splitlines() or [""]
    if isinstance(error, LabFailure) or (isinstance(error, AssertionError) and lines[0]):
        return lines[0]
    if isinstance(error, Deadlock):
        return "everybody waits, and no timer is left that could wake anybody"
    if isinstance(error, Stalled):
        return "a task spins: it goes on and on, and the clock does not move"
    if type(error).__name__ == "Failed" and lines[0].startswith("Timeout"):
        return f"{lines[0]}: no time passes in the run, or it does far too much"
    return f"{type(error).__name__}{_place(error)}{': ' * bool(lines[0])}{lines[0]}"


def _place(error: BaseException) -> str:
    """The last line of the class that is tested."""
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
    """Two leaders of one term: whatever failed later, it began there."""
    for group in recorder.groups.values():
        for at, term, one, other in group.rivals[:1]:
            first, second = sorted((one, other))
            text = f"servers {_number(first)} and {_number(second)} both lead term {term}"
            yield _with(text, at, VOTES)


def _without_place(recorder: Recorder) -> Iterable[Finding]:
    """The answer that no order explains: later ones may follow from it."""
    for span in recorder.operations():
        if span.blame is Blame.WITHOUT_PLACE:
            at = recorder.since(span.began if span.ended is None else span.ended)
            yield _with(f"{span.client}: {span.text} has no place in any legal order", at, ORDER)


def _number(server: str) -> str:
    return server.removeprefix("server ")


def lines(findings: Sequence[Finding]) -> list[str]:
    """As they are printed."""
    shown = []
    for number, one in enumerate(findings):
        moment = "" if one.at is None else f"{one.at:.3f} s: "
        earlier = "it began before that: " if number and one.at is not None else ""
        shown.append(f"{earlier}{moment}{one.text}")
    hinted = [one for one in findings if one.hint]
    for one in hinted[-1:]:  # of where it began
        shown.append(f"hint: {one.hint}{f' ({one.source})' * bool(one.source)}")
    return shown
