"""The process environment, and what settings are called there and on the command line.

Clients need only this much of the settings, so it does not import the table of a node's settings.
"""

import os
from collections.abc import Mapping
from typing import Final

PREFIX: Final = "SHARDKV_"


def environment() -> Mapping[str, str]:
    """Return the process's environment. This is the one place that reads it."""
    return os.environ


def variable(key: str) -> str:
    """Return the name of a setting in the environment."""
    return PREFIX + key.upper()


def flag(key: str) -> str:
    """Return the name of a setting on the command line."""
    return "--" + key.replace("_", "-")
