"""How messages name an index and its rows, and the commands that create and drop it."""

import shlex
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.indexes import Index, prefix_of
from shardkv.util.text import plural, quoted, shown

KEYS_SHOWN_MAX: Final = 3


def describe_keys(keys: Iterable[bytes]) -> str:
    """List the first few keys. A hidden key is replaced by what it belongs to."""
    distinct = [*dict.fromkeys([_owner(key) if key.startswith(HIDDEN) else key for key in keys])]
    names = [each if isinstance(each, str) else quoted(each) for each in distinct[:KEYS_SHOWN_MAX]]
    others = len(distinct) - len(names)
    return ", ".join(names) + (f" and {others} other {plural('key', others)}" if others else "")


def _owner(hidden: bytes) -> str:
    prefix = prefix_of(hidden)
    return "a stored file" if prefix is None else f"an index of {quoted(prefix)}"


def describe_index(prefix: bytes, fields: Sequence[str], is_unique: bool) -> str:
    kind = "unique index" if is_unique else "index"
    return f"the {kind} of {quoted(prefix)} on {', '.join(fields)}"


def index_arguments(
    fields: Sequence[str],
    is_unique: bool,
    folded: Sequence[str],
    quote: Callable[[str], str] = repr,
) -> str:
    """Return the arguments of `create_index`, given the fields that ignore case."""
    arguments = [*map(quote, fields), *["unique=True"] * is_unique]
    if folded:
        names = quote(folded[0]) if len(folded) == 1 else f"[{', '.join(map(quote, folded))}]"
        arguments.append(f"ignore_case={len(folded) == len(fields) or names}")
    return ", ".join(arguments)


def create_call(
    prefix: bytes,
    fields: Sequence[str],
    is_unique: bool,
    folded: Sequence[str] = (),
    model: str = "",
) -> str:
    """Return the Python call that creates an index, or continues its build."""
    try:
        name = repr(prefix.decode())
    except UnicodeDecodeError:
        name = repr(prefix)
    arguments = index_arguments(fields, is_unique, folded)
    return f"kv.view({name}{model and ', '}{model}).create_index({arguments})"


def suspension_notice(index: Index) -> str:
    """Return why a suspended index rejects a write, and what to do."""
    names = index.prefix, index.fields, index.is_unique
    return (
        f"{describe_index(*names)} accepts no new values, because the store has lost writes; "
        f"rebuild it with {create_call(*names, index.folded)}"
    )


def drop_command(prefix: bytes, fields: Sequence[str], is_unique: bool) -> str:
    """Return the command line that drops an index."""
    name = shown(prefix, KEY_BYTES_MAX)
    options = [word for field in fields for word in ("--drop", field)]
    options += ["--unique"] * is_unique + ["--escaped"] * (name.encode() != prefix)
    words = [*options, "--", name] if name.startswith("-") else [name, *options]
    return shlex.join(["shardkv", "indexes", *words])
