"""Run the MIT 6.5840 lab tests and the simulator: `python -m labs list|run|table|simulate`."""

import argparse
import importlib
import shlex
import sys
from importlib.util import find_spec
from typing import Final

from labs.cli.checkout import find_checkout
from simulator import cli
from simulator.entry_point import Command, exit_status, run_command

_EPILOGUE: Final = """\
examples:
  python -m labs list 3B
  python -m labs run 3B --jobs 2
  python -m labs run 3C figure8_unreliable --edition 2025 --repeat 100 --jobs 2
  python -m labs run raft --impl mymodule:MyRaft        (docs/labs-interface.md)
  python -m labs run kvraft --impl mymodule:MyServer --edition 2025
  python -m labs simulate --seed 4711 --trace trace.txt --history operations.jsonl
  python -m labs simulate --seeds 1..200 --jobs 2
  python -m labs simulate --seeds 1..40 --also quorum-loss --seconds 8   (or: group-loss, death)
"""

_TEST_MODULES: Final = ("pytest", "pytest_timeout", "xdist", "uvloop")


def _verb(name: str) -> Command:
    """Return a command that needs the lab tests and pytest, and imports them only when called."""

    def call(arguments: argparse.Namespace) -> int:
        checkout = find_checkout()
        if not all(find_spec(module) for module in _TEST_MODULES):
            wanted = shlex.quote(f"{checkout}[labs]")
            raise SystemExit(f"the lab tests require pytest and other tools: pip install {wanted}")
        verb: Command = getattr(importlib.import_module("labs.cli.suites"), name)
        return verb(arguments)

    return call


def _at_least_1(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def _add_selection(verb: argparse.ArgumentParser, part: str | None) -> None:
    help_part = "lab or lab part, such as 3B, raft, kvraft1, 4, mr or all"
    verb.add_argument("part", nargs="?" if part else None, default=part, help=help_part)
    verb.add_argument("test", nargs="?", help="select only tests whose name contains this text")
    verb.add_argument(
        "--edition", choices=["2024", "2025"], help="edition of the test suites (default: both)"
    )


def _add_timeout(verb: argparse.ArgumentParser) -> None:
    verb.add_argument(
        "--timeout",
        type=_at_least_1,
        metavar="SECONDS",
        help="limit on the real time of each run (default: 120); the limits on simulated time "
        "do not change",
    )


def parser() -> argparse.ArgumentParser:
    whole = argparse.ArgumentParser(
        prog="python -m labs",
        description=__doc__,
        epilog=_EPILOGUE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    verbs = whole.add_subparsers(dest="verb", required=True)

    verb = verbs.add_parser("list", help="list the official lab tests")
    _add_selection(verb, "all")
    verb.set_defaults(call=_verb("list_tests"))

    verb = verbs.add_parser("run", help="run lab tests and print one line per run")
    _add_selection(verb, None)
    verb.add_argument("--seed", help="random seed; with --repeat, the seed of the first run")
    verb.add_argument(
        "--repeat",
        type=_at_least_1,
        default=1,
        help="run each test this many times, each with a different seed",
    )
    verb.add_argument(
        "--jobs", type=_at_least_1, default=1, help="number of parallel processes (default: 1)"
    )
    verb.add_argument(
        "--impl",
        dest="implementation",
        metavar="MODULE:CLASS",
        help="test your own Raft (3A to 3D) or key/value server (kvraft) instead of the "
        "project's; see docs/labs-interface.md",
    )
    verb.add_argument(
        "--real-time", action="store_true", help="run in real time instead of virtual time"
    )
    _add_timeout(verb)
    verb.add_argument(
        "--traceback", action="store_true", help="show the full traceback of a failure"
    )
    verb.add_argument(
        "--page",
        metavar="FILE",
        help="write an HTML visualization to FILE even if the run passes; a failed run "
        "always writes one, by default to labs-pages/",
    )
    verb.set_defaults(call=_verb("run_tests"))

    verb = verbs.add_parser(
        "table", help="run all tests and print a table of results and durations"
    )
    verb.add_argument(
        "--jobs", type=_at_least_1, default=1, help="number of parallel processes (default: 1)"
    )
    _add_timeout(verb)
    verb.set_defaults(call=_verb("write_table"))

    verb = verbs.add_parser(
        "simulate", help="run a deterministic simulation of a cluster under faults"
    )
    cli.add_arguments(verb)
    verb.set_defaults(call=cli.simulate)
    return whole


def main() -> int:
    arguments = parser().parse_args()
    return run_command(arguments.call, arguments)


if __name__ == "__main__":
    sys.exit(exit_status(main))
