"""Stream commands."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from shardkv.redis.commands.arguments import (
    NO_KEY,
    SYNTAX,
    Args,
    check_steps,
    parse_at_least,
    parse_integer,
    parse_options,
)
from shardkv.redis.data.replies import NULL_ARRAY, OK, ErrorReply, NamedPairs, Reply, SimpleString
from shardkv.redis.data.rows import Rows
from shardkv.redis.data.stream import (
    FIRST,
    LAST,
    PART_MAX,
    UNKNOWN,
    Entry,
    Group,
    Id,
    Stream,
    format_id,
)

BAD_ID: Final = "ERR Invalid stream ID specified as stream command argument"
TWO_TRIM_STRATEGIES: Final = (
    "ERR syntax error, MAXLEN and MINID options at the same time are not compatible"
)
NODE_ENTRIES: Final = 100
"""As in Redis, approximate trimming (`~`) removes only whole blocks of this many entries."""
TRIMMED_MAX: Final = 100 * NODE_ENTRIES
OPTIONS_MAX: Final = 16
"""Maximum number of `XADD` options. Any more could only be duplicates."""
ENTRY_STEPS: Final = 8
"""Cost of returning one entry, for `check_steps`."""
ATTEMPTS: Final = 10
"""`XAUTOCLAIM` scans up to this many times `COUNT` pending entries."""
CLAIMED_MAX: Final = (2**63 - 1) // 16
"""The largest `COUNT` that Redis accepts in `XAUTOCLAIM`."""


# IDs


def parse_id(text: bytes, missing: int = 0) -> Id:
    """Parse an entry ID whose sequence number is optional.

    Args:
        missing: The sequence number to use if the ID has none.

    Raises:
        ErrorReply: The ID is invalid.
    """
    ms, dash, number = text.partition(b"-")
    return _parse_id_part(ms), _parse_id_part(number) if dash else missing


def _parse_id_part(text: bytes) -> int:
    if text.isdigit() and len(text) <= 20 and int(text) <= PART_MAX:
        return int(text)
    raise ErrorReply(BAD_ID)


def parse_bound(text: bytes, is_low: bool) -> Id:
    """Parse a range bound: `-`, `+`, an ID, or `(` followed by an exclusive ID."""
    if text in (b"-", b"+"):
        return FIRST if text == b"-" else LAST
    is_exclusive = text[:1] == b"(" and len(text) > 1
    digits = text[1:] if is_exclusive else text
    id = parse_id(digits, 0 if is_low else PART_MAX)
    if not is_exclusive:
        return id
    if id == (LAST if is_low else FIRST):
        raise ErrorReply(f"ERR invalid {'start' if is_low else 'end'} ID for the interval")
    return next_id(id) if is_low else _previous_id(id)


def next_id(id: Id) -> Id:
    return (id[0], id[1] + 1) if id[1] < PART_MAX else (id[0] + 1, 0)


def _previous_id(id: Id) -> Id:
    return (id[0], id[1] - 1) if id[1] else (id[0] - 1, PART_MAX)


def _now_ms(rows: Rows) -> int:
    return int(rows.now * 1000)


def _entries_reply(entries: Sequence[Entry]) -> list[Reply]:
    return [[format_id(id), list(fields)] for id, fields in entries]


# Entries


class TrimOptions(NamedTuple):
    """Options for trimming the oldest entries of a stream."""

    length: int | None
    min_id: Id
    is_approximate: bool
    limit: int

    def count_to_trim(self, stream: Stream) -> int:
        """Return the number of entries to remove."""
        if self.length is not None:
            count = max(len(stream) - self.length, 0)
        else:
            count = stream.rank_range(self.min_id, LAST)[0]
        if self.is_approximate:
            # The first entry's index among all entries ever added.
            first = stream.added - len(stream)
            last = first + min(count, self.limit or count)
            count = max(last // NODE_ENTRIES * NODE_ENTRIES - first, 0)
        return count


def _parse_trim_options(words: Sequence[bytes]) -> tuple[TrimOptions | None, int]:
    """Parse the leading trim options. Return them and the number of words consumed."""
    length: int | None = None
    min_id = FIRST
    limit: int | None = None
    kind = b""
    is_approximate = False
    at = 0
    while at + 1 < len(words) and (word := words[at].upper()) in (b"MAXLEN", b"MINID", b"LIMIT"):
        at += 1
        if word == b"LIMIT":
            limit = parse_at_least(words[at], 0, "ERR The LIMIT argument must be >= 0.")
        else:
            if kind:
                raise ErrorReply(TWO_TRIM_STRATEGIES)
            kind = word
            if words[at] in (b"~", b"=") and at + 1 < len(words):
                is_approximate = words[at] == b"~"
                at += 1
            if word == b"MINID":
                min_id = parse_id(words[at])
            else:
                length = parse_at_least(words[at], 0, "ERR The MAXLEN argument must be >= 0.")
        at += 1
    if limit and not kind:
        raise ErrorReply(
            "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
        )
    if limit is not None and kind and not is_approximate:
        raise ErrorReply("ERR syntax error, LIMIT cannot be used without the special ~ option")
    if not kind:
        return None, at
    return TrimOptions(length, min_id, is_approximate, TRIMMED_MAX if limit is None else limit), at


def _trim(stream: Stream, trimming: TrimOptions) -> int:
    count = trimming.count_to_trim(stream)
    if count:
        stream.apply("XTRIM", count)
    return count


def xadd(rows: Rows, args: Args) -> Reply:
    key, *words = args
    creates_stream = True
    trimming: TrimOptions | None = None
    for _ in range(OPTIONS_MAX):
        if not words or words[0] == b"*":
            break
        if words[0].upper() == b"NOMKSTREAM":
            creates_stream = False
            del words[0]
            continue
        found, count = _parse_trim_options(words)
        if not count:
            break
        if found and trimming:
            raise ErrorReply(TWO_TRIM_STRATEGIES)
        trimming = found or trimming
        del words[:count]
    text = words[0] if words else b"*"
    ms, _dash, number = text.partition(b"-")
    if text == b"*":
        given = None
    elif number == b"*":
        given = (_parse_id_part(ms), 0)
    else:
        given = parse_id(text)
    fields = words[1:]
    if not fields or len(fields) % 2:
        raise ErrorReply("ERR wrong number of arguments for 'xadd' command")
    if given == FIRST and number != b"*":
        raise ErrorReply("ERR The ID specified in XADD must be greater than 0-0")
    stream = rows.get_as(key, Stream)
    if stream is None:
        if not creates_stream:
            return None
        stream = Stream()
    id = _new_entry_id(stream, given, number == b"*", _now_ms(rows))
    stream.apply("XADD", format_id(id), *fields)
    if trimming:
        _trim(stream, trimming)
    rows.save(key, stream)
    return format_id(id)


def _new_entry_id(stream: Stream, given: Id | None, is_partial: bool, now: int) -> Id:
    """Return the ID for a new entry.

    Args:
        is_partial: Whether the client gave only the milliseconds (`MS-*`).
    """
    last = stream.last
    if last == LAST:
        raise ErrorReply(
            "ERR The stream has exhausted the last possible ID, unable to add more items"
        )
    if given is None:
        return (now, 0) if now > last[0] else next_id(last)
    if is_partial and given[0] == last[0] and last[1] < PART_MAX:
        given = next_id(last)
    if given <= last and (last != FIRST or stream.added or not is_partial):
        raise ErrorReply(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item"
        )
    return given


def xtrim(rows: Rows, args: Args) -> Reply:
    key, *words = args
    trimming, count = _parse_trim_options(words)
    if count < len(words):
        raise ErrorReply(SYNTAX)
    if trimming is None:
        raise ErrorReply("ERR syntax error, XTRIM must be called with a trimming strategy")
    stream = rows.get_as(key, Stream)
    if stream is None:
        return 0
    trimmed = _trim(stream, trimming)
    if trimmed:
        rows.save(key, stream)
    return trimmed


def xlen(rows: Rows, args: Args) -> Reply:
    return len(rows.get_as(args[0], Stream) or ())


def xdel(rows: Rows, args: Args) -> Reply:
    key, *texts = args
    stream = rows.get_as(key, Stream)
    if stream is None:
        return 0
    ids = [parse_id(text) for text in texts]
    existing = [format_id(id) for id in stream.entries.find(ids)]
    if existing:
        stream.apply("XDEL", *existing)
        rows.save(key, stream)
    return len(existing)


def xrange(rows: Rows, args: Args, is_reverse: bool = False) -> Reply:
    key, low, high = (args[0], args[2], args[1]) if is_reverse else args[:3]
    first, last = parse_bound(low, True), parse_bound(high, False)
    count: int | None = None
    for _, (text,) in parse_options(args[3:], {b"COUNT": 1}):
        count = max(parse_integer(text), 0)
    stream = rows.get_as(key, Stream)
    if stream is None:
        return []
    if count == 0:
        return NULL_ARRAY
    start, stop = stream.rank_range(first, last)
    if count is not None and count < stop - start:
        start, stop = (stop - count, stop) if is_reverse else (start, start + count)
    entries = stream.entries.slice(start, stop)
    return _entries_reply(entries[::-1] if is_reverse else entries)


def xsetid(rows: Rows, args: Args) -> Reply:
    key, text, *words = args
    last = parse_id(text)
    added: int | None = None
    deleted: Id | None = None
    for word, (option,) in parse_options(words, {b"ENTRIESADDED": 1, b"MAXDELETEDID": 1}):
        if word == b"ENTRIESADDED":
            added = parse_at_least(option, 0, "ERR entries_added must be positive")
        else:
            deleted = parse_id(option)
            if last < deleted:
                raise ErrorReply(
                    "ERR The ID specified in XSETID is smaller than the provided"
                    " max_deleted_entry_id"
                )
    stream = rows.get_as(key, Stream)
    if stream is None:
        raise ErrorReply(NO_KEY)
    if stream.entries_after(last, 1):
        raise ErrorReply(
            "ERR The ID specified in XSETID is smaller than the target stream top item"
        )
    if added is not None and added < len(stream):
        raise ErrorReply(
            "ERR The entries_added specified in XSETID is smaller than the target stream length"
        )
    added = stream.added if added is None else added
    stream.apply("XSETID", format_id(last), added, format_id(deleted or stream.deleted))
    rows.save(key, stream)
    return OK


# Reading


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """The parsed options of `XREAD` and `XREADGROUP`."""

    keys: Args
    ids: Args
    count: int | None = None
    block: int | None = None
    """Timeout in milliseconds. 0 waits indefinitely, and None does not block."""
    group: bytes = b""
    consumer: bytes = b""
    is_noack: bool = False
    """Whether entries are acknowledged on delivery (`NOACK`)."""


def parse_read_options(args: Args, command: str) -> ReadOptions:
    """Parse the arguments of `command`, which is XREAD or XREADGROUP."""
    count: int | None = None
    block: int | None = None
    names: Args = ()
    is_noack = False
    at = 0  # The position after the options so far.
    known = {b"BLOCK": 1, b"COUNT": 1, b"GROUP": 2, b"NOACK": 0, b"STREAMS": 1}
    for word, operands in parse_options(args, known):
        if word == b"STREAMS":
            break
        at += 1 + len(operands)
        if word == b"BLOCK":
            invalid = "ERR timeout is not an integer or out of range"
            block = parse_at_least(operands[0], 0, "ERR timeout is negative", invalid)
        elif word == b"COUNT":
            count = parse_integer(operands[0])
        elif command != "XREADGROUP":
            raise ErrorReply(
                f"ERR The {word.decode()} option is only supported by XREADGROUP. You called XREAD"
                " instead."
            )
        elif word == b"GROUP":
            names = operands
        else:
            is_noack = True
    else:
        raise ErrorReply(SYNTAX)
    named = args[at + 1 :]
    if len(named) % 2:
        raise ErrorReply(
            "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be"
            " specified."
        )
    if command == "XREADGROUP" and not names:
        raise ErrorReply("ERR Missing GROUP option for XREADGROUP")
    half = len(named) // 2
    count = count if count is not None and count > 0 else None
    group, consumer = names or (b"", b"")
    return ReadOptions(named[:half], named[half:], count, block, group, consumer, is_noack)


def xread(rows: Rows, args: Args) -> Reply:
    options = parse_read_options(args, "XREAD")
    rows.prefetch(options.keys)
    found = NamedPairs()
    requested: list[tuple[bytes, Stream | None, Id]] = []
    for key, text in zip(options.keys, options.ids, strict=True):
        stream = rows.get_as(key, Stream)
        if text == b">":
            raise ErrorReply(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP"
                " <group> <consumer> option."
            )
        last = FIRST if stream is None else stream.last
        requested.append((key, stream, last if text == b"$" else parse_id(text)))
    steps = 0
    for key, stream, after in requested:
        if stream is not None and (entries := stream.entries_after(after, options.count)):
            check_steps(steps := steps + ENTRY_STEPS * len(entries))
            found.append((key, _entries_reply(entries)))
    return found or NULL_ARRAY


def resolve_last_ids(rows: Rows, args: Args) -> Args:
    """Replace each `$` with the stream's current last ID, for an `XREAD` that starts to block."""
    options = parse_read_options(args, "XREAD")
    ids = []
    for key, text in zip(options.keys, options.ids, strict=True):
        if text == b"$":
            stream = rows.get_as(key, Stream)
            text = format_id(FIRST if stream is None else stream.last)
        ids.append(text)
    return [*args[: len(args) - len(ids)], *ids]


def xreadgroup(rows: Rows, args: Args) -> Reply:
    options = parse_read_options(args, "XREADGROUP")
    rows.prefetch(options.keys)
    requested: list[tuple[bytes, Stream, Group, Id | None]] = []
    for key, text in zip(options.keys, options.ids, strict=True):
        stream, group = _stream_and_group(
            rows, key, options.group, " in XREADGROUP with GROUP option"
        )
        if text == b"$":
            raise ErrorReply(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the"
                " history of this consumer by specifying a proper ID, or use the > ID to get new"
                " messages. The $ ID would just return an empty result set."
            )
        requested.append((key, stream, group, None if text == b">" else parse_id(text)))
    found = NamedPairs()
    # This is checked in advance, because a command that fails must not have delivered anything.
    counts = [
        _max_deliverable(stream, group, options, after) for _, stream, group, after in requested
    ]
    check_steps(ENTRY_STEPS * sum(counts))
    for key, stream, group, after in requested:
        if after is not None:
            found.append((key, _redeliver(rows, stream, options, after)))
        elif entries := stream.entries_after(group.last, options.count):
            _deliver(rows, stream, group, options, [id for id, _ in entries])
            found.append((key, _entries_reply(entries)))
        else:
            continue
        rows.save(key, stream)
    return found or NULL_ARRAY


def _max_deliverable(stream: Stream, group: Group, options: ReadOptions, after: Id | None) -> int:
    """Return an upper bound on the entries that `XREADGROUP` returns from one stream."""
    if options.count is not None:
        return min(options.count, stream.added)
    if after is not None:
        return stream.pending_count(options.group, options.consumer)
    return 0 if group.last >= stream.last else len(stream) - stream.rank_range(group.last, LAST)[0]


def _redeliver(rows: Rows, stream: Stream, options: ReadOptions, after: Id) -> list[Reply]:
    """Return the consumer's pending entries, and record another delivery of each.

    A deleted entry has no fields, and does not count as delivered.
    """
    pending = stream.pending(options.group, options.consumer, next_id(after), options.count)
    entries = stream.entries.find([id for id, _ in pending])
    by_count: dict[int, list[bytes]] = {}
    for id, each in pending:
        if id in entries:
            by_count.setdefault(each.times + 1, []).append(format_id(id))
    now = _now_ms(rows)
    stream.apply("XCONSUMER", options.group, options.consumer, now)
    for times, texts in by_count.items():
        stream.apply("XCLAIM", options.group, options.consumer, now, times, *texts)
    return [
        [format_id(id), list(entries[id]) if id in entries else NULL_ARRAY] for id, _ in pending
    ]


def _deliver(rows: Rows, stream: Stream, group: Group, options: ReadOptions, ids: list[Id]) -> None:
    """Record the delivery of entries that no consumer in the group has received yet."""
    read = group.read
    for id in ids:
        if read != UNKNOWN and not stream.has_gap_from(id):
            read += 1
        elif stream.added:
            read = stream.count_through(id)
    now = _now_ms(rows)
    stream.apply("XGROUP", options.group, format_id(ids[-1]), read)
    stream.apply("XCONSUMER", options.group, options.consumer, now)
    if not options.is_noack:
        stream.apply("XCLAIM", options.group, options.consumer, now, 1, *map(format_id, ids))


# Consumer groups


def _to_text(name: bytes) -> str:
    return name.decode("utf-8", "replace")


def xgroup(rows: Rows, args: Args) -> Reply:
    word = args[0].upper()
    if word == b"HELP" and len(args) == 1:
        return [
            SimpleString(b"XGROUP (CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER) ...")
        ]
    command, min_args, max_args = _GROUP_COMMANDS.get(word, (None, 0, 0))
    if command is None and word != b"HELP":
        raise ErrorReply(_unknown_subcommand(args[0], "XGROUP"))
    if command is None or not min_args <= len(args) - 1 <= max_args:
        raise ErrorReply(_arity_error(args[0], "xgroup"))
    return command(rows, args[1], args[2], args[3:])


def _arity_error(word: bytes, command: str) -> str:
    return f"ERR wrong number of arguments for '{command}|{_to_text(word).lower()}' command"


def _unknown_subcommand(word: bytes, command: str) -> str:
    return (
        f"ERR unknown subcommand or wrong number of arguments for '{_to_text(word)}'. "
        f"Try {command} HELP."
    )


def _require_stream(rows: Rows, key: bytes) -> Stream:
    stream = rows.get_as(key, Stream)
    if stream is None:
        raise ErrorReply(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want"
            " to use the MKSTREAM option to create an empty stream automatically."
        )
    return stream


def _require_group(rows: Rows, key: bytes, name: bytes) -> tuple[Stream, Group]:
    stream = _require_stream(rows, key)
    group = stream.groups.get(name)
    if group is None:
        raise ErrorReply(
            f"NOGROUP No such consumer group '{_to_text(name)}' for key name '{_to_text(key)}'"
        )
    return stream, group


def _parse_group_options(words: Sequence[bytes]) -> tuple[int, bool]:
    """Parse a group's options into the `ENTRIESREAD` count and the `MKSTREAM` flag."""
    read = UNKNOWN
    creates_stream = False
    known = {b"MKSTREAM": 0, b"ENTRIESREAD": 1}
    for word, operands in parse_options(words, known, _unknown_subcommand(b"CREATE", "XGROUP")):
        if word == b"MKSTREAM":
            creates_stream = True
        else:
            error = "ERR value for ENTRIESREAD must be positive or -1"
            read = parse_at_least(operands[0], UNKNOWN, error)
    return read, creates_stream


def _create_group(rows: Rows, key: bytes, name: bytes, words: Args) -> Reply:
    text, *options = words
    read, creates_stream = _parse_group_options(options)
    stream = rows.get_as(key, Stream)
    if stream is None:
        stream = Stream() if creates_stream else _require_stream(rows, key)
    last = stream.last if text == b"$" else parse_id(text)
    if name in stream.groups:
        # Wire format: Redis clients match this text to ignore an existing group.
        raise ErrorReply("BUSYGROUP Consumer Group name already exists")
    stream.apply("XGROUP", name, format_id(last), read)
    rows.save(key, stream)
    return OK


def _set_group_id(rows: Rows, key: bytes, name: bytes, words: Args) -> Reply:
    text, *options = words
    read, creates_stream = _parse_group_options(options)
    if creates_stream:
        raise ErrorReply(_unknown_subcommand(b"SETID", "XGROUP"))
    stream, _ = _require_group(rows, key, name)
    last = stream.last if text == b"$" else parse_bound(text, True)
    stream.apply("XGROUP", name, format_id(last), read)
    rows.save(key, stream)
    return OK


def _destroy_group(rows: Rows, key: bytes, name: bytes, words: Args) -> Reply:
    stream = _require_stream(rows, key)
    if name not in stream.groups:
        return 0
    stream.apply("XDESTROY", name)
    rows.save(key, stream)
    return 1


def _create_consumer(rows: Rows, key: bytes, name: bytes, words: Args) -> Reply:
    stream, group = _require_group(rows, key, name)
    if words[0] in group.consumers:
        return 0
    stream.apply("XCONSUMER", name, words[0], _now_ms(rows))
    rows.save(key, stream)
    return 1


def _delete_consumer(rows: Rows, key: bytes, name: bytes, words: Args) -> Reply:
    stream, group = _require_group(rows, key, name)
    if words[0] not in group.consumers:
        return 0
    count = stream.pending_count(name, words[0])
    stream.apply("XDELCONSUMER", name, words[0])
    rows.save(key, stream)
    return count


_GROUP_COMMANDS: Final[
    dict[bytes, tuple[Callable[[Rows, bytes, bytes, Args], Reply], int, int]]
] = {
    b"CREATE": (_create_group, 3, 6),
    b"SETID": (_set_group_id, 3, 5),
    b"DESTROY": (_destroy_group, 2, 2),
    b"CREATECONSUMER": (_create_consumer, 3, 3),
    b"DELCONSUMER": (_delete_consumer, 3, 3),
}


def _stream_and_group(rows: Rows, key: bytes, name: bytes, where: str = "") -> tuple[Stream, Group]:
    stream = rows.get_as(key, Stream)
    if stream is None or name not in stream.groups:
        raise ErrorReply(
            f"NOGROUP No such key '{_to_text(key)}' or consumer group '{_to_text(name)}'{where}"
        )
    return stream, stream.groups[name]


def xack(rows: Rows, args: Args) -> Reply:
    key, name, *texts = args
    stream = rows.get_as(key, Stream)
    if stream is None or name not in stream.groups:
        return 0
    ids = [parse_id(text) for text in texts]
    existing = [format_id(id) for id in stream.find_pending(name, ids)]
    if existing:
        stream.apply("XACK", name, *existing)
        rows.save(key, stream)
    return len(existing)


def xpending(rows: Rows, args: Args) -> Reply:
    key, name, *words = args
    if not words:
        return _pending_summary(_stream_and_group(rows, key, name)[0], name)
    idle = 0
    if words[0].upper() == b"IDLE" and len(words) > 1:
        idle = parse_integer(words[1])
        words = words[2:]
    if not 3 <= len(words) <= 4:
        raise ErrorReply(SYNTAX)
    count = max(parse_integer(words[2]), 0)
    first = parse_bound(words[0], True)
    last = parse_bound(words[1], False)
    stream, _ = _stream_and_group(rows, key, name)
    consumer, now = words[3] if len(words) == 4 else None, _now_ms(rows)
    found: list[Reply] = []
    batch = min(count, NODE_ENTRIES)
    while len(found) < count and first <= last:
        some = stream.pending(name, consumer, first, batch)
        for id, pending in some:
            if id <= last and now - pending.since >= idle:
                since = max(now - pending.since, 0)
                found.append([format_id(id), pending.consumer, since, pending.times])
        if len(some) < batch:
            break
        first, batch = next_id(some[-1][0]), 4 * batch
    return found[:count]


def _pending_summary(stream: Stream, name: bytes) -> list[Reply]:
    total = stream.pending_count(name)
    if not total:
        return [0, None, None, NULL_ARRAY]
    counts = {each: stream.pending_count(name, each) for each in stream.groups[name].consumers}
    shown = [[consumer, b"%d" % count] for consumer, count in sorted(counts.items()) if count]
    ((first, _),) = stream.pending(name, count=1)
    return [total, format_id(first), format_id(stream.last_pending(name)), shown]


def xclaim(rows: Rows, args: Args) -> Reply:
    key, name, consumer, min_idle = args[:4]
    words = deque(args[4:])
    stream, group = _stream_and_group(rows, key, name)
    idle = max(parse_integer(min_idle, "ERR Invalid min-idle-time argument for XCLAIM"), 0)
    ids: list[Id] = []
    while words:
        try:
            ids.append(parse_id(words[0]))
        except ErrorReply:
            break
        del words[0]
    now = _now_ms(rows)
    since = now
    times = None
    last = FIRST
    options: set[bytes] = set()
    while words:
        word = words.popleft()
        option = word.upper()
        if option in (b"FORCE", b"JUSTID"):
            options.add(option)
        elif option in (b"IDLE", b"TIME", b"RETRYCOUNT") and words:
            error = f"ERR Invalid {option.decode()} option argument for XCLAIM"
            number = parse_integer(words.popleft(), error)
            if option == b"RETRYCOUNT":
                times = number if number >= 0 else None
            else:
                since = now - number if option == b"IDLE" else number
        elif option == b"LASTID" and words:
            last = parse_id(words.popleft())
        else:
            raise ErrorReply(f"ERR Unrecognized XCLAIM option '{_to_text(word)}'")
    since = since if 0 <= since <= now else now
    if last > group.last:
        stream.apply("XGROUP", name, format_id(last), group.read)
    claimed: list[Id] = []
    entries = stream.entries.find(ids)
    stream.find_pending(name, ids)  # Load their segments together.
    for id in ids:
        pending = stream.find_pending(name, [id]).get(id)
        if id not in entries:
            if pending:
                stream.apply("XACK", name, format_id(id))
            continue
        if pending is None and b"FORCE" not in options:
            continue
        if pending and now - pending.since < idle:
            continue
        deliveries = pending.times if pending else 1  # As in Redis, FORCE counts as a delivery.
        if times is not None:
            count = times
        elif b"JUSTID" in options:
            count = deliveries
        else:
            count = deliveries + 1
        if not claimed:
            stream.apply("XCONSUMER", name, consumer, now)
        stream.apply("XCLAIM", name, consumer, since, count, format_id(id))
        claimed.append(id)
    if stream.effects:
        rows.save(key, stream)
    check_steps(sum([len(entries[id]) for id in claimed]))
    if b"JUSTID" in options:
        return [format_id(id) for id in claimed]
    return _entries_reply([(id, entries[id]) for id in claimed])


def xautoclaim(rows: Rows, args: Args) -> Reply:
    key, name, consumer, min_idle, start, *words = args
    idle = max(parse_integer(min_idle, "ERR Invalid min-idle-time argument for XAUTOCLAIM"), 0)
    first = parse_bound(start, True)
    count, only_ids = 100, False
    for word, operands in parse_options(words, {b"COUNT": 1, b"JUSTID": 0}):
        if word == b"JUSTID":
            only_ids = True
        elif not 1 <= (count := parse_integer(operands[0], "ERR COUNT must be > 0")) <= CLAIMED_MAX:
            raise ErrorReply("ERR COUNT must be > 0")
    stream, _ = _stream_and_group(rows, key, name)
    now = _now_ms(rows)
    claimed: list[Id] = []
    deleted: list[bytes] = []
    todo = stream.pending(name, None, first, count * ATTEMPTS + 1)
    entries = stream.entries.find([id for id, _ in todo])
    at = 0
    while at < min(len(todo), count * ATTEMPTS) and len(claimed) + len(deleted) < count:
        id, pending = todo[at]
        at += 1
        if id not in entries:
            stream.apply("XACK", name, format_id(id))
            deleted.append(format_id(id))
        elif now - pending.since >= idle:
            if not claimed:
                stream.apply("XCONSUMER", name, consumer, now)
            deliveries = pending.times if only_ids else pending.times + 1
            stream.apply("XCLAIM", name, consumer, now, deliveries, format_id(id))
            claimed.append(id)
    if claimed or deleted:
        rows.save(key, stream)
    cursor = format_id(todo[at][0] if at < len(todo) else FIRST)
    if only_ids:
        return [cursor, [format_id(id) for id in claimed], deleted]
    return [cursor, _entries_reply([(id, entries[id]) for id in claimed]), deleted]


# Introspection


def xinfo(rows: Rows, args: Args) -> Reply:
    word = args[0].upper()
    if word == b"HELP" and len(args) == 1:
        return [
            SimpleString(b"XINFO (CONSUMERS <key> <group> | GROUPS <key> | STREAM <key> [FULL])")
        ]
    required = 3 if word == b"CONSUMERS" else 2
    if len(args) < required or word == b"HELP":
        raise ErrorReply(_arity_error(args[0], "xinfo"))
    stream = rows.get_as(args[1], Stream)
    if stream is None:
        raise ErrorReply(NO_KEY)
    if word == b"CONSUMERS" and len(args) == 3:
        _, group = _require_group(rows, args[1], args[2])
        now = _now_ms(rows)
        return [
            {
                b"name": consumer,
                b"pending": stream.pending_count(args[2], consumer),
                b"idle": max(now - seen, 0),
            }
            for consumer, seen in sorted(group.consumers.items())
        ]
    if word == b"GROUPS" and len(args) == 2:
        return [
            {
                b"name": name,
                b"consumers": len(group.consumers),
                b"pending": stream.pending_count(name),
                b"last-delivered-id": format_id(group.last),
                b"entries-read": None if group.read == UNKNOWN else group.read,
                b"lag": stream.lag(group),
            }
            for name, group in sorted(stream.groups.items())
        ]
    if word == b"STREAM":
        return _stream_info(stream, args[2:])
    raise ErrorReply(_unknown_subcommand(args[0], "XINFO"))


def _stream_info(stream: Stream, words: Args) -> Reply:
    count = 10
    if words:
        is_full = words[0].upper() == b"FULL"
        if not is_full or len(words) not in (1, 3) or (words[1:] and words[1].upper() != b"COUNT"):
            raise ErrorReply(_unknown_subcommand(b"STREAM", "XINFO"))
        if len(words) == 3:
            count = parse_integer(words[2])
            count = 10 if count < 0 else count
    described: dict[bytes, Reply] = {
        b"length": len(stream),
        b"radix-tree-keys": -(-len(stream) // NODE_ENTRIES),
        b"radix-tree-nodes": -(-len(stream) // NODE_ENTRIES) + 1,
        b"last-generated-id": format_id(stream.last),
        b"max-deleted-entry-id": format_id(stream.deleted),
        b"entries-added": stream.added,
        b"recorded-first-entry-id": format_id(stream.first),
    }
    if not words:
        ends: Sequence[Reply] = (None, None)
        if length := len(stream):
            ends = _entries_reply(stream.entries.slices([(0, 1), (length - 1, length)]))
        return {
            **described,
            b"groups": len(stream.groups),
            b"first-entry": ends[0],
            b"last-entry": ends[1],
        }
    return {
        **described,
        b"entries": _entries_reply(stream.entries_after(FIRST, count or None)),
        b"groups": [
            _group_info(stream, name, group, count or None)
            for name, group in sorted(stream.groups.items())
        ],
    }


def _group_info(stream: Stream, name: bytes, group: Group, count: int | None) -> Reply:
    return {
        b"name": name,
        b"last-delivered-id": format_id(group.last),
        b"entries-read": None if group.read == UNKNOWN else group.read,
        b"lag": stream.lag(group),
        b"pel-count": stream.pending_count(name),
        b"pending": [
            [format_id(id), each.consumer, each.since, each.times]
            for id, each in stream.pending(name, count=count)
        ],
        b"consumers": [
            {
                b"name": consumer,
                b"seen-time": seen,
                b"pel-count": stream.pending_count(name, consumer),
                b"pending": [
                    [format_id(id), each.since, each.times]
                    for id, each in stream.pending(name, consumer, count=count)
                ],
            }
            for consumer, seen in sorted(group.consumers.items())
        ],
    }
