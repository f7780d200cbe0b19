"""Run a simulated cluster under faults, for one seed or for a campaign of seeds."""

import argparse
import sys
from typing import Final

from simulator import cli
from simulator.entry_point import exit_status, run_command

_EXAMPLES: Final = """\
examples:
  python -m simulator --seed 4711 --trace trace.txt --history operations.jsonl
  python -m simulator --seeds 1..200 --jobs 2
"""


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m simulator",
        description=__doc__,
        epilog=_EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    cli.add_arguments(parser)
    return run_command(cli.simulate, parser.parse_args())


if __name__ == "__main__":
    sys.exit(exit_status(main))
