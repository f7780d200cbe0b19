"""Compares what producers and workers recorded outside the store with the library's own records."""

from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field, fields


@dataclass
class Account:
    """The numbers of the jobs, by outcome. Each job is in exactly one list.

    Attributes:
        once: Acknowledged jobs that ran once, and whose correct result is stored.
        repeated: Acknowledged jobs that ran more than once, and whose correct result is stored.
        unfinished: Acknowledged jobs that the library lists as failed, started or waiting.
        lost: Acknowledged jobs with no record, with a wrong result, or with a result but no run.
        unacknowledged_ran: Jobs that ran although their enqueue raised an error.
        unacknowledged_dropped: Jobs whose enqueue raised an error, and which did not run.
        unknown: Jobs that ran although no producer submitted them.
    """

    once: list[int] = field(default_factory=list)
    repeated: list[int] = field(default_factory=list)
    unfinished: list[int] = field(default_factory=list)
    lost: list[int] = field(default_factory=list)
    unacknowledged_ran: list[int] = field(default_factory=list)
    unacknowledged_dropped: list[int] = field(default_factory=list)
    unknown: list[int] = field(default_factory=list)

    def __str__(self) -> str:
        return ", ".join(f"{each.name} {len(getattr(self, each.name))}" for each in fields(self))

    @property
    def ran(self) -> int:
        """The number of distinct jobs that ran to completion."""
        return len(self.once) + len(self.repeated) + len(self.unacknowledged_ran)

    def check(self, count: int, may_repeat: Container[int] = ()) -> None:
        """Assert that `count` acknowledged jobs finished, and only permitted ones repeated."""
        assert not self.lost, f"lost jobs: {self.lost}"
        assert not self.unfinished, f"failed or unfinished jobs: {self.unfinished}"
        assert not self.unknown, f"jobs that were never submitted: {self.unknown}"
        forbidden = [number for number in self.repeated if number not in may_repeat]
        assert not forbidden, f"repeated jobs: {forbidden}"
        assert len(self.once) + len(self.repeated) == count, f"expected {count} jobs: {self}"


def account_for(
    acknowledged: Iterable[int],
    unacknowledged: Iterable[int],
    runs: Iterable[int],
    records: Iterable[tuple[int, bool, object]],
) -> Account:
    """Classify every job.

    Args:
        runs: The number of a job for each time that it ran.
        records: For each job that the library knows: its number, whether it succeeded, and its
            result.
    """
    account, run_counts = Account(), Counter(runs)
    stored = {number: (succeeded, result) for number, succeeded, result in records}
    for number in acknowledged:
        times, record = run_counts.pop(number, 0), stored.get(number)
        if record and not record[0]:
            account.unfinished.append(number)
        elif not times or record != (True, number * number):
            account.lost.append(number)
        else:
            (account.once if times == 1 else account.repeated).append(number)
    for number in unacknowledged:
        ran = run_counts.pop(number, 0)
        (account.unacknowledged_ran if ran else account.unacknowledged_dropped).append(number)
    account.unknown += run_counts
    return account
