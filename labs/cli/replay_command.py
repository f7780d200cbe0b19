"""The command that replays one run of a lab test."""

import shlex

from labs.cli.catalog import LabTest


def command(test: LabTest, seed: str | None, implementation: str | None, real_time: bool) -> str:
    """Return the replay command, to be run from the same directory as the original."""
    words = ["python", "-m", "labs", "run", test.part, test.official.name]
    if test.edition != "both":
        words += ["--edition", test.edition]
    if seed is not None:
        words += ["--seed", seed]
    if implementation is not None:
        words += ["--impl", implementation]
    if real_time:
        words.append("--real-time")
    return shlex.join(words)
