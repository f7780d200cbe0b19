"""The Makefile and the file that it includes."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]
MAKEFILES: Final = ("Makefile", "tools/maintainers.mk")


def makefile_text() -> str:
    """Return the text of all makefiles, in the order in which make reads them."""
    return "\n".join((ROOT / name).read_text() for name in MAKEFILES)
