"""Buggy Raft implementations, each made by changing one place in `docs/examples/compact_raft.py`.

The IDs match those of the scorecard (`tests/scorecard/README.md`), which mutates our own Raft.
IDs that start with `s` are bugs that only a program with `await`s can have.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

EXAMPLE: Final = Path(__file__).resolve().parents[2] / "docs/examples/compact_raft.py"


@dataclass(frozen=True, slots=True)
class BuggyRaft:
    """One bug, and the `raft+` test that detects it."""

    id: str
    what: str
    right: str
    wrong: str
    found_by: str

    def write(self, folder: Path) -> str:
        """Write the buggy class to a file, and return its name for `--impl`."""
        source = EXAMPLE.read_text()
        assert source.count(self.right) == 1, f"{self.id}: the example has changed"
        path = folder / f"wrong_{self.id}.py"
        path.write_text(source.replace(self.right, self.wrong))
        return f"{path}:CompactRaft"


WRONG: Final = (
    BuggyRaft(
        "a03", "two votes in one term",
        "self.vote in (-1, candidate) and up_to_date", "up_to_date", "test_split_votes",
    ),
    BuggyRaft(
        "a06", "up to date by index alone",
        "up_to_date = (last_term, last) >= (self.log[-1][0], self.last)",
        "up_to_date = last >= self.last", "test_laggards",
    ),
    BuggyRaft(
        "a07", "(index, term) compared, not (term, index)",
        "(last_term, last) >= (self.log[-1][0], self.last)",
        "(last, last_term) >= (self.last, self.log[-1][0])", "test_laggards",
    ),
    BuggyRaft(
        "a11", "half is a majority",
        "if 2 * len(self.votes) > len(self.peers):",
        "if 2 * len(self.votes) >= len(self.peers) - 1:",
        "test_split_votes",
    ),
    BuggyRaft(
        "a14", "any request for a vote restarts the election timer",
        "        granted = term == self.term and",
        "        self.heard()\n        granted = term == self.term and", "test_stale_candidate",
    ),
    BuggyRaft(
        "a18", "a vote is not saved",
        "            self.vote = candidate\n            self.save()\n",
        "            self.vote = candidate\n", "test_crashes_in_elections",
    ),
    BuggyRaft(
        "b02", "commit is the highest match",
        "sorted([*self.match.values(), self.last])[(len(self.peers) - 1) // 2]",
        "max(self.match.values())", "test_laggards",
    ),
    BuggyRaft(
        "b07", "truncated without a conflict",
        "            if index > self.last or self.term_at(index) != entry[0]:\n",
        "            if True:\n", "test_old_requests",
    ),
    BuggyRaft(
        "b12", "appends of an old term are taken",
        "        if term < self.term:\n            return msgpack.packb([self.term, False, 0])\n",
        "", "test_old_requests",
    ),
    BuggyRaft(
        "b13", "acknowledgements of an old term count",
        "        if self.role != LEADER or self.term != term:\n            return\n"
        "        if answer is None:",
        "        if self.role != LEADER:\n            return\n        if answer is None:",
        "test_late_acknowledgement",
    ),
    BuggyRaft(
        "b14", "the log before an append is not compared",
        "        elif self.term_at(prev) != prev_term:\n", "        elif False:\n", "test_laggards",
    ),
    BuggyRaft(
        "c01", "an old snapshot is installed",
        "        if index > self.commit:  # An older snapshot would roll the service back.\n",
        "        if True:\n", "test_old_snapshots",
    ),
    BuggyRaft(
        "s01", "an answer to an older campaign counts as a vote",
        "if answer is None or self.role != CANDIDATE or self.term != term:",
        "if answer is None or self.role != CANDIDATE:", "test_late_votes",
    ),
    BuggyRaft(
        "s02", "the entries sent are counted again when the answer is there",
        "            self.acknowledged(peer, prev + len(entries))\n",
        "            self.acknowledged(peer, self.next[peer] - 1)\n", "test_late_appends",
    ),
)  # fmt: skip

RIGHT: Final = {
    "as it is": ("ELECTION_SECONDS = (0.4, 0.8)", "ELECTION_SECONDS = (0.4, 0.8)"),
    "quick time-outs": ("ELECTION_SECONDS = (0.4, 0.8)", "ELECTION_SECONDS = (0.25, 0.4)"),
    "slow time-outs": ("ELECTION_SECONDS = (0.4, 0.8)", "ELECTION_SECONDS = (1.0, 2.0)"),
    "entries with heartbeats only": (
        "            self.loop.call_soon(self.send_gathered)\n",
        "            self.gathering = False\n",
    ),
    "one entry back a refusal": (
        "max(self.match[peer] + 1, min(answer[2], prev))",
        "max(self.match[peer] + 1, prev)",
    ),
}
"""Correct design variants, as replacements in the example. `raft+` must accept them."""


def write_variant(name: str, folder: Path) -> str:
    """Write a correct variant to a file, and return its name for `--impl`."""
    old, new = RIGHT[name]
    source = EXAMPLE.read_text()
    assert source.count(old) == 1, f"{name}: the example has changed"
    path = folder / f"{name.replace(' ', '_')}.py"
    path.write_text(source.replace(old, new))
    return f"{path}:CompactRaft"
