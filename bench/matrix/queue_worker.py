"""One of the processes that work on a queue, each with a client of its own."""

import json
import sys
import time
from typing import Final

from bench.matrix.clients.base import connect

VISIBILITY_SECONDS: Final = 600.0
"""No job returns to the queue during a run."""


def main() -> None:
    """Answer each request for some jobs with their numbers and the CPU time that they took."""
    settings = json.loads(sys.stdin.readline())
    queue = connect(*settings["client"]).queue(settings["queue"])
    for line in sys.stdin:
        _, count = json.loads(line)
        began, finished = time.process_time(), list[int]()
        while len(finished) < count:
            now = time.time()
            if (claimed := queue.claim(now, now + VISIBILITY_SECONDS)) is not None:
                key, ticket = claimed
                queue.finish(key)
                finished.append(ticket.number)
        print(json.dumps([finished, time.process_time() - began]), flush=True)
