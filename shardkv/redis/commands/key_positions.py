"""All keys of a command, for `COMMAND GETKEYS`, including those that the table cannot describe."""

from collections.abc import Mapping, Sequence
from typing import Final

from shardkv.redis.commands.table import Call

_OPERANDS: Final[Mapping[bytes, int]] = {
    b"BY": 1,
    b"COUNT": 1,
    b"GET": 1,
    b"LIMIT": 2,
    b"BLOCK": 1,
    b"GROUP": 2,
}
"""The number of arguments that follow an option, and so are not options themselves."""
_OPTIONS_AT: Final[Mapping[str, int]] = {"sort": 1, "georadius": 5, "georadiusbymember": 4}
"""Where the options start, for commands that take their destination key as an option."""


def all_keys(call: Call) -> list[bytes]:
    """Return the keys that a command reads or writes, in the order that Redis reports them."""
    name, args = call.name, call.args
    if name in ("zdiffstore", "zinterstore", "zunionstore"):
        return [args[0], *Call("zunion", args[1:]).declared_keys()]
    if name in ("xread", "xreadgroup"):
        at = _position_after(args, 0, (b"STREAMS",))
        return [*args[at : at + (len(args) - at) // 2]]
    if name in _OPTIONS_AT:
        at, target = _OPTIONS_AT[name], []
        while (at := _position_after(args, at, (b"STORE", b"STOREDIST"))) < len(args):
            target, at = [args[at]], at + 1  # The last destination is the one that is used.
        return [args[0], *target]
    return [*call.declared_keys()]


def _position_after(args: Sequence[bytes], at: int, options: Sequence[bytes]) -> int:
    """Return the position after the next of these options, or the end if there is none."""
    while at < len(args):
        word = args[at].upper()
        if word in options:
            return at + 1
        at += 1 + _OPERANDS.get(word, 0)
    return len(args)
