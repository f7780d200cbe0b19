"""Measures the cost of every operation, rewrites the ledger, and prints what changed."""

import argparse
from pathlib import Path

from tests.costs import ledger
from tests.costs.measure import measure

parser = argparse.ArgumentParser(prog=ledger.REWRITE, description=__doc__)
parser.add_argument("file", nargs="?", type=Path, default=ledger.LEDGER, help="another ledger")
path = parser.parse_args().file
measured = measure()
if path.exists():
    print("\n".join(ledger.changes(ledger.read(path), measured)) or "no significant change")
ledger.write(path, measured)
