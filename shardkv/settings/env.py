"""Access to the process environment, and the variable and flag names of settings.

Clients need only this part of the package, so it does not import the table of node settings.
"""

import os
from collections.abc import Mapping
from typing import Final

PREFIX: Final = "SHARDKV_"
LOCK: Final = "SHARDKV_LOCK"
"""The variable that `shardkv lock` sets; see `shardkv/client/fenced_by_env.py`."""


def environment() -> Mapping[str, str]:
    """Return the process environment. No other code reads it directly."""
    return os.environ


def carriage_return_hint(name: str, text: str) -> str:
    """Return advice if a variable's value ends in a carriage return, and "" otherwise.

    The value may be a secret, so it is not quoted. PEM text may have Windows line endings.
    """
    if not text.endswith("\r") or "-----BEGIN" in text:
        return ""
    return (
        f"{name} ends with a carriage return; convert the file that sets it from Windows (CRLF) "
        "to Unix (LF) line endings"
    )


def carriage_return_hint_for(variables: Mapping[str, str]) -> str:
    """Return `carriage_return_hint` for the first `SHARDKV_` variable to which it applies."""
    names = sorted(name for name in variables if name.startswith(PREFIX))
    return next(filter(None, (carriage_return_hint(name, variables[name]) for name in names)), "")


def variable(key: str) -> str:
    """Return the environment variable for a setting."""
    return PREFIX + key.upper()


def flag(key: str) -> str:
    """Return the command-line flag for a setting."""
    return "--" + key.replace("_", "-")
