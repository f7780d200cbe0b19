"""Reads, writes and compares ledgers of costs."""

import json
from pathlib import Path

Figures = dict[str, float]
Ledger = dict[str, Figures]

LEDGER = Path(__file__).with_name("ledger.json")
REWRITE = "python -m tests.costs"
TOLERANCE_PERCENT = 5
LIMITED = ("requests", "frames", "syncs")
"""The figures that must not increase. The others are recorded only for information."""


def read(path: Path) -> Ledger:
    return json.loads(path.read_text())


def write(path: Path, ledger: Ledger) -> None:
    """Write one row per line, so that a diff shows the operations that changed."""
    rows = [f"  {json.dumps(name)}: {json.dumps(figures)}" for name, figures in ledger.items()]
    path.write_text("{\n" + ",\n".join(rows) + "\n}\n")


def changes(before: Ledger, after: Ledger) -> list[str]:
    """Describe each figure that is new, is gone, or changed by the tolerance or more."""
    found = []
    for name in before | after:
        old_row, new_row = before.get(name, {}), after.get(name, {})
        for figure in old_row | new_row:
            old, new = old_row.get(figure), new_row.get(figure)
            if old is None or new is None:
                found.append(f"{name}: {figure} is {'new' if old is None else 'gone'}")
            elif new != old and _is_significant(old, new):
                found.append(_describe(name, figure, old, new))
    return found


def increases(before: Ledger, after: Ledger) -> list[str]:
    """Describe each count of messages or syncs that grew by the tolerance or more."""
    found = []
    for name, old_row in before.items():
        new_row = after.get(name, {})
        for figure in LIMITED:
            old, new = old_row.get(figure, 0), new_row.get(figure, 0)
            if new > old and _is_significant(old, new):
                found.append(_describe(name, figure, old, new))
    return found


def _is_significant(old: float, new: float) -> bool:
    return 100 * abs(new - old) >= TOLERANCE_PERCENT * old


def _describe(name: str, figure: str, old: float, new: float) -> str:
    percent = f" ({new / old - 1:+.0%})" if old else ""
    return f"{name}: {figure} went from {old:,} to {new:,}{percent}"
