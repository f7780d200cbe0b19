"""What the Python programs share: their configuration, their job and their command line.

`JOBS_URL` is the URL of the Redis server. The programs record what happens in local files, outside
the store, with one job number per line:

- `JOBS_FILE` gets a line for each run of a job.
- `JOBS_ACKNOWLEDGED` gets a line when an enqueue returns.
- `JOBS_UNACKNOWLEDGED` gets a line when an enqueue raises an error. Such a job may still run.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

URL = os.environ["JOBS_URL"]
REPLACEMENT_OFFSET = 1_000_000


def record(variable: str, numbers: Iterable[int]) -> None:
    """Append numbers to the file that an environment variable names."""
    with Path(os.environ[variable]).open("a") as file:
        file.write("".join(f"{number}\n" for number in numbers))


def square(number: int) -> int:
    """Record that the job has run, and return its result."""
    record("JOBS_FILE", [number])
    return number * number


def enqueue_until_acknowledged(
    enqueue: Callable[[Sequence[int]], object],
    numbers: Sequence[int],
    errors: tuple[type[Exception], ...],
) -> None:
    """Enqueue jobs, and replace them with new ones for as long as that raises one of `errors`.

    No number is submitted twice, so a repeated run is never the work of this function.
    """
    while True:
        try:
            enqueue(numbers)
        except errors as error:
            sys.stderr.write(f"jobs {numbers} were not acknowledged: {error!r}\n")
            record("JOBS_UNACKNOWLEDGED", numbers)
            numbers = [number + REPLACEMENT_OFFSET for number in numbers]
        else:
            record("JOBS_ACKNOWLEDGED", numbers)
            return


def acknowledged() -> list[list[int]]:
    """Return the numbers of the acknowledged jobs, in batches."""
    numbers = [*map(int, Path(os.environ["JOBS_ACKNOWLEDGED"]).read_text().split())]
    return [numbers[at : at + 500] for at in range(0, len(numbers), 500)]


def main(*commands: Callable[..., object]) -> None:
    """Call the function that the command line names with its numbers; print the result as JSON."""
    name, *numbers = sys.argv[1:]
    command = {each.__name__: each for each in commands}[name]
    print(json.dumps(command(*map(int, numbers))))
