"""Overload a simulated cluster, and compare its behavior with the targets."""

import argparse
import logging
import sys
from math import inf

from simulator.entry_point import exit_status
from simulator.spikes.loads import LOADS
from simulator.spikes.run import SPIKE_FACTOR, SPIKE_SECONDS, play


def positive(text: str) -> float:
    if not 0 < float(text) < inf:
        raise argparse.ArgumentTypeError(f"must be a positive number, got {text!r}")
    return float(text)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m simulator.spikes", description=__doc__)
    parser.add_argument(
        "loads", nargs="+", choices=[*LOADS, "all"], metavar="LOAD", help="one of %(choices)s"
    )
    parser.add_argument("--seed", default="1", help="default: %(default)s")
    parser.add_argument(
        "--seconds",
        type=positive,
        default=SPIKE_SECONDS,
        help="the duration of the spike (default: %(default)g)",
    )
    parser.add_argument(
        "--factor",
        type=positive,
        default=SPIKE_FACTOR,
        help="the load as a multiple of the capacity (default: %(default)g)",
    )
    parser.add_argument("--timeline", action="store_true", help="also print a line per second")
    arguments = parser.parse_args()
    logging.basicConfig(level=logging.ERROR)
    status = 0
    for name in LOADS if "all" in arguments.loads else arguments.loads:
        sys.stdout.write(f"{name}, seed {arguments.seed}\n")
        report = play(arguments.seed, LOADS[name], arguments.seconds, arguments.factor)
        if arguments.timeline:
            for at, second in enumerate(report.timeline):
                sys.stdout.write(
                    f"{at:3} s  goodput {second.goodput:4.0%}  successes {second.success:4.0%}  "
                    f"work held {second.backlog_seconds:.2f} s\n"
                )
        sys.stdout.write(f"{report.table()}\n\n")
        sys.stdout.flush()
        if not all(row.holds for row in report.findings()):
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(exit_status(main))
