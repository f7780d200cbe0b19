"""How messages for operators name an index, and the commands that create and drop it."""

import shlex
from collections.abc import Sequence

from shardkv.limits import KEY_BYTES_MAX
from shardkv.util.text import quoted, shown


def describe_index(prefix: bytes, fields: Sequence[str], is_unique: bool) -> str:
    kind = "unique index" if is_unique else "index"
    return f"the {kind} of {quoted(prefix)} on {', '.join(fields)}"


def create_call(prefix: bytes, fields: Sequence[str], is_unique: bool, model: str = "") -> str:
    """Return the Python call that creates an index, or continues its build."""
    try:
        name = repr(prefix.decode())
    except UnicodeDecodeError:
        name = repr(prefix)
    arguments = [*map(repr, fields), *["unique=True"] * is_unique]
    return f"kv.view({name}{model and ', '}{model}).create_index({', '.join(arguments)})"


def drop_command(prefix: bytes, fields: Sequence[str], is_unique: bool) -> str:
    """Return the command line that drops an index."""
    name = shown(prefix, KEY_BYTES_MAX)
    options = [word for field in fields for word in ("--drop", field)]
    options += ["--unique"] * is_unique + ["--escaped"] * (name.encode() != prefix)
    words = [*options, "--", name] if name.startswith("-") else [name, *options]
    return shlex.join(["shardkv", "indexes", *words])
