"""Declare a command together with the examples that end its help."""

from collections.abc import Callable
from typing import Any

import click


def cli_command(*examples: str, **attributes: Any) -> Callable[[Callable[..., Any]], click.Command]:
    """Like `click.command`, but list these command lines after the options."""
    heading = "Example:" if len(examples) == 1 else "Examples:"
    epilog = "\n  ".join([f"\b\n{heading}", *examples])  # Click does not rewrap after `\b`.
    return click.command(epilog=epilog, **attributes)
