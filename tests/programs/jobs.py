"""What the Python programs share: their configuration, their job and their command line.

`JOBS_URL` is the URL of the Redis server. Each run of a job appends its number to `JOBS_FILE`.
"""

import json
import os
import sys
from collections.abc import Callable
from pathlib import Path

URL = os.environ["JOBS_URL"]


def square(number: int) -> int:
    """Record that the job has run, and return its result."""
    with Path(os.environ["JOBS_FILE"]).open("a") as file:
        file.write(f"{number}\n")
    return number * number


def main(*commands: Callable[..., object]) -> None:
    """Call the function that the command line names with its numbers; print the result as JSON."""
    name, *numbers = sys.argv[1:]
    command = {each.__name__: each for each in commands}[name]
    print(json.dumps(command(*map(int, numbers))))
