"""The version of what is installed."""

from typing import Final

__version__: Final = "0.4.0"
