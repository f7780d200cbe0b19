"""Spells the options that import and export messages recommend, as the user would type them."""

from collections.abc import Callable

OptionSyntax = Callable[[str, int | str], str]
"""Spells an option, given its Python name and its value. An empty value is the user's to choose."""


def as_flag(name: str, value: int | str) -> str:
    """Spell an option for the command line, such as `--no-header` or `--format jsonl`."""
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{flag}" if value else f"--no-{flag}"
    return f"--{flag} {value}" if value != "" else f"--{flag}"


def as_keyword(name: str, value: int | str) -> str:
    """Spell an option for Python, such as `header=False` or `format="jsonl"`."""
    if isinstance(value, str) and value:
        return f'{name}="{value}"'
    return f"{name}={value}"
