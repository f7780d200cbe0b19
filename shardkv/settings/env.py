"""Access to the process environment, and the variable and flag names of settings.

Clients need only this part of the package, so it does not import the table of node settings.
"""

import os
from collections.abc import Mapping
from typing import Final

PREFIX: Final = "SHARDKV_"


def environment() -> Mapping[str, str]:
    """Return the process environment. No other code reads it directly."""
    return os.environ


def variable(key: str) -> str:
    """Return the environment variable for a setting."""
    return PREFIX + key.upper()


def flag(key: str) -> str:
    """Return the command-line flag for a setting."""
    return "--" + key.replace("_", "-")
