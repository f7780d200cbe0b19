"""Case folding that gives the same result on every version of Python.

**This is a stored format,** under the rules of `index_terms.py`. `str.casefold` follows the Unicode
version of its interpreter, so replicas would disagree about newer letters. `case_folding.txt` is
therefore never updated. It is read on import, so that applying a write needs no I/O.
"""

from functools import cache
from pathlib import Path
from typing import Final

_TABLE: Final = Path(__file__).with_suffix(".txt").read_text(encoding="utf-8")


def fold_case(text: str) -> str:
    """Return what `str.casefold` returns with Unicode 16.0."""
    return text.lower() if text.isascii() else text.translate(_foldings())


@cache
def _foldings() -> dict[int, str]:
    rows = [line.split() for line in _TABLE.splitlines() if not line.startswith("#")]
    return {int(row[0], 16): "".join([chr(int(each, 16)) for each in row[1:]]) for row in rows}
