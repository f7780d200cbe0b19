"""Blocking commands, such as `BLPOP`.

Each function makes a single attempt and raises `WouldBlock` if no data is available. `waiters.py`
implements the waiting.
"""

from collections.abc import Mapping
from typing import Final

from shardkv.redis.commands import lists, sorted_sets, streams
from shardkv.redis.commands.arguments import Args, parse_float, split_numkeys
from shardkv.redis.data.lists import List
from shardkv.redis.data.replies import NULL_ARRAY, ErrorReply, NullArray, Reply
from shardkv.redis.data.rows import BlockingAttempt, Rows
from shardkv.redis.data.stream import Stream
from shardkv.redis.data.structures import SortedSet, Value

KINDS: Final[Mapping[str, type[Value]]] = {
    **dict.fromkeys(("blmove", "blmpop", "blpop", "brpop", "brpoplpush"), List),
    **dict.fromkeys(("bzmpop", "bzpopmax", "bzpopmin"), SortedSet),
    **dict.fromkeys(("xread", "xreadgroup"), Stream),
}
"""The commands that can block, and the value type that each waits for."""


class WouldBlock(Exception):
    """Raised when a blocking command finds no data.

    Attributes:
        keys: The keys whose changes should trigger another attempt.
        seconds: The timeout, or None to wait indefinitely.
        empty: The reply on timeout, and in transactions and scripts, which never block.
        retry_args: The command's arguments for later attempts.
    """

    def __init__(self, keys: Args, seconds: float | None, empty: Reply, retry_args: Args) -> None:
        super().__init__()
        self.keys = keys
        self.seconds = seconds
        self.empty = empty
        self.retry_args = retry_args


def can_block(name: str, args: Args) -> bool:
    """Return whether this command can block."""
    kind = KINDS.get(name)
    return kind is not None and (kind is not Stream or b"BLOCK" in map(bytes.upper, args))


def stream_keys(name: str, args: Args) -> Args:
    """Return the keys of `XREAD` or `XREADGROUP`, whose positions vary. Empty for the rest."""
    return streams.parse_read_options(args, name.upper()).keys if KINDS.get(name) is Stream else ()


def undo_command(name: str, args: Args, reply: Reply) -> list[bytes]:
    """Return the command that restores what a blocking command removed.

    The result is empty if nothing was removed, or if the element is still in the store, either in
    another list or as a pending stream entry.
    """
    if type(reply) is not list or KINDS[name] is Stream:
        return []
    key, *taken = reply
    if KINDS[name] is SortedSet:
        pairs = taken[0] if name == "bzmpop" else [taken]
        return [b"zadd", key, b"NX", *[w for text, score in pairs for w in (b"%r" % score, text)]]
    if name == "blmpop":
        is_first = lists.parse_mpop_args(args[1:], (b"LEFT", b"RIGHT"))[1]
        return [b"lpush" if is_first else b"rpush", key, *reversed(taken[0])]
    return [b"lpush" if name == "blpop" else b"rpush", key, *taken]


def _parse_timeout(text: bytes) -> float | None:
    seconds = parse_float(text, "ERR timeout is not a float or out of range")
    if seconds < 0:
        raise ErrorReply("ERR timeout is negative")
    if seconds > 1e15:
        raise ErrorReply("ERR timeout is out of range")
    return seconds or None


def _keys_to_try(rows: Rows, keys: Args, kind: type[Value]) -> Args:
    """Return the keys to try.

    Only the first attempt fails on a key of the wrong type. A client that is already blocked skips
    such a key and keeps waiting.
    """
    rows.prefetch(keys)
    if rows.attempt is not BlockingAttempt.RETRY:
        return keys
    return [key for key in keys if rows.has_type(key, kind)]


def pop(rows: Rows, args: Args, kind: type[Value], is_first: bool) -> Reply:
    """Pop from one end of the first list or sorted set that exists, or raise `WouldBlock`."""
    *keys, text = args
    seconds = _parse_timeout(text)
    for key in _keys_to_try(rows, keys, kind):
        if kind is List and (items := lists.pop_items(rows, key, is_first)):
            return [key, *items]
        if kind is SortedSet and (members := sorted_sets.pop_members(rows, key, is_first)):
            return [key, *members[0]]
    raise WouldBlock(keys, seconds, NULL_ARRAY, args)


def move(rows: Rows, args: Args) -> Reply:
    *words, text = args
    seconds = _parse_timeout(text)
    found = lists.lmove(rows, words) if _keys_to_try(rows, words[:1], List) else None
    if found is None:
        raise WouldBlock(
            words[:1], seconds, None if rows.attempt is BlockingAttempt.ONLY else NULL_ARRAY, args
        )
    return found


def mpop(rows: Rows, args: Args, kind: type[Value]) -> Reply:
    run = lists.lmpop if kind is List else sorted_sets.zmpop
    text, *words = args
    keys, options = split_numkeys(words)
    seconds = _parse_timeout(text)
    usable = _keys_to_try(rows, keys, kind)
    found = run(rows, [b"%d" % len(usable), *usable, *options]) if usable else NULL_ARRAY
    if isinstance(found, NullArray):
        raise WouldBlock(keys, seconds, found, args)
    return found


def xread(rows: Rows, args: Args) -> Reply:
    options = streams.parse_read_options(args, "XREAD")
    usable = _keys_to_try(rows, options.keys, Stream)
    arguments = args
    if len(usable) < len(options.keys):
        ids = [id for key, id in zip(options.keys, options.ids, strict=True) if key in usable]
        arguments = [*args[: len(args) - 2 * len(options.keys)], *usable, *ids]
    found = streams.xread(rows, arguments) if usable else NULL_ARRAY
    if options.block is None or not isinstance(found, NullArray):
        return found
    raise WouldBlock(
        options.keys, options.block / 1000 or None, found, streams.resolve_last_ids(rows, args)
    )


def xreadgroup(rows: Rows, args: Args) -> Reply:
    options = streams.parse_read_options(args, "XREADGROUP")
    if len(_keys_to_try(rows, options.keys, Stream)) < len(options.keys):
        raise ErrorReply("UNBLOCKED the stream key no longer exists")
    found = streams.xreadgroup(rows, args)
    if options.block is None or not isinstance(found, NullArray):
        return found
    raise WouldBlock(options.keys, options.block / 1000 or None, found, args)
