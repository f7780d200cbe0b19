"""The labs from the command line: `python -m labs list|run|table|simulate`."""

import argparse
import importlib
import shlex
import sys
from pathlib import Path
from typing import Final

from simulator import cli
from simulator.entry_point import Command, exit_status, run_command

_EPILOGUE: Final = """\
examples:
  python -m labs list 3B
  python -m labs run 3B --jobs 2
  python -m labs run 3C figure8_unreliable --edition 2025 --repeat 100 --jobs 2
  python -m labs run raft --impl mymodule:MyRaft        (docs/labs-interface.md)
  python -m labs run kvraft --impl mymodule:MyServer --edition 2025
  python -m labs simulate --seed 4711 --trace story.txt --history operations.jsonl
  python -m labs simulate --seeds 1..200 --jobs 2
  python -m labs simulate --seeds 1..40 --also bereft --seconds 8     (or: extinct, death)
"""


_ROOT: Final = Path(__file__).resolve().parents[1]
_NO_TESTS: Final = """\
the labs' tests are in the sources of the project, and not in the package that pip installs. In a
checkout: make && .venv/bin/python -m labs list
Without one, `python -m labs simulate` works here."""


def _verb(name: str) -> Command:
    """A verb that needs the labs' tests, and with them pytest. Its module is imported when it is
    called."""

    def call(arguments: argparse.Namespace) -> int:
        if not (_ROOT / "tests" / "labs").is_dir():
            raise SystemExit(_NO_TESTS)
        try:
            verb: Command = getattr(importlib.import_module("labs.cli.suites"), name)
        except ModuleNotFoundError as error:
            if error.name != "pytest":
                raise
            wanted = shlex.quote(f"{_ROOT}[dev]")
            raise SystemExit(f"the labs' tests need pytest: pip install {wanted}") from error
        return verb(arguments)

    return call


def _at_least_1(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError("at least 1")
    return number


def _add_selection(verb: argparse.ArgumentParser, part: str | None) -> None:
    help_part = "a lab or a part of one: 3B, raft, kvraft1, 4, mr, all ..."
    verb.add_argument("part", nargs="?" if part else None, default=part, help=help_part)
    verb.add_argument("test", nargs="?", help="only tests with this in their name")
    verb.add_argument("--edition", choices=["2024", "2025"], help="of the suites; both by default")


def parser() -> argparse.ArgumentParser:
    whole = argparse.ArgumentParser(
        prog="python -m labs",
        description=__doc__,
        epilog=_EPILOGUE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    verbs = whole.add_subparsers(dest="verb", required=True)

    verb = verbs.add_parser("list", help="the official tests that are here")
    _add_selection(verb, "all")
    verb.set_defaults(call=_verb("list_tests"))

    verb = verbs.add_parser("run", help="official tests, a line each")
    _add_selection(verb, None)
    verb.add_argument("--seed", help="the seed to play; with --repeat, the first run's")
    verb.add_argument(
        "--repeat",
        type=_at_least_1,
        default=1,
        help="runs of each test, each with a seed of its own",
    )
    verb.add_argument(
        "--jobs", type=_at_least_1, default=1, help="processes that run at the same time"
    )
    verb.add_argument(
        "--impl",
        dest="implementation",
        metavar="MODULE:CLASS",
        help="test this Raft (3A to 3D), or this key/value server (kvraft), instead of the "
        "project's; see docs/labs-interface.md",
    )
    verb.add_argument(
        "--real-time", action="store_true", help="run on the real clock, not in virtual time"
    )
    verb.add_argument(
        "--traceback", action="store_true", help="show the whole traceback of a failure"
    )
    verb.add_argument(
        "--page",
        metavar="FILE",
        help="draw the run on this page, even if it passes; a failed run leaves one in any case, "
        "in labs-pages/",
    )
    verb.set_defaults(call=_verb("run_tests"))

    verb = verbs.add_parser(
        "table", help="run all, and print a table of what passed, with their seconds"
    )
    verb.add_argument(
        "--jobs", type=_at_least_1, default=1, help="processes that run at the same time"
    )
    verb.set_defaults(call=_verb("write_table"))

    verb = verbs.add_parser("simulate", help="a cluster under faults, from a seed")
    cli.add_arguments(verb)
    verb.set_defaults(call=cli.simulate)
    return whole


def main() -> int:
    arguments = parser().parse_args()
    return run_command(arguments.call, arguments)


if __name__ == "__main__":
    sys.exit(exit_status(main))
