"""Golden trace files, which contain commands, `----`, the expected output and comments.

    # Comments are preserved.
    campaign 1
    ----
    sync  1: term=1 vote=1

`replay(text, run)` runs every block and returns the text with the actual output. A test compares
that text with the file, or writes it back for review if UPDATE_TRACES=1 is set. The format is based
on cockroachdb/datadriven.
"""

import os
from collections.abc import Callable
from pathlib import Path

SEPARATOR = "----"


def replay(text: str, run: Callable[[str], list[str]]) -> str:
    """Run each command line of each block; a blank line ends a block."""
    replayed = []
    for block in text.strip("\n").split("\n\n"):
        asked = []
        for line in block.split("\n"):
            if line == SEPARATOR:
                break
            asked.append(line)
        commands = [line for line in asked if line and not line.startswith("#")]
        printed = [line for command in commands for line in run(command)]
        replayed.append("\n".join([*asked, SEPARATOR, *printed] if commands else asked))
    return "\n\n".join(replayed) + "\n"


def check(path: Path, run: Callable[[str], list[str]]) -> None:
    """Compare a trace file with the current output of its commands."""
    text = path.read_text()
    replayed = replay(text, run)
    if os.environ.get("UPDATE_TRACES") == "1":
        path.write_text(replayed)
        return
    assert replayed == text, f"the output differs from {path.name}; UPDATE_TRACES=1 rewrites it"
