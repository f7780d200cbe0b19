"""Tests that run new simulation seeds, derived from the commit so that they are reproducible.

Add a failing seed to the corpus, together with its cause.

`make test` runs seeds for SIM_SECONDS on each of two cores, in a separate process alongside the
other tests. `make fresh-sim` runs only these seeds. Invoking pytest directly runs just a few.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

SECONDS = 2 * int(os.environ.get("SIM_SECONDS", "2"))


@pytest.mark.timeout(SECONDS + 300)
def test_fresh_seeds_pass() -> None:
    command = [sys.executable, "-m", "labs", "simulate", "--fresh", "--budget", str(SECONDS)]
    done = subprocess.run(
        [*command, "--jobs", "1"],
        cwd=Path(__file__).parents[2],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    print(done.stdout)

    assert done.returncode == 0, "see the output above for the seed and its replay command"
