"""Generic commands for keys of any type, including expiration."""

from shardkv.redis.commands.arguments import NO_KEY, Args, parse_integer, parse_options
from shardkv.redis.commands.strings import expiry_time
from shardkv.redis.data.matching import compile_glob
from shardkv.redis.data.replies import OK, ErrorReply, Reply, SimpleString
from shardkv.redis.data.rows import DATABASES, CachedRow, Rows
from shardkv.redis.data.structures import Hash, Set, SortedSet, Value
from shardkv.redis.data.values import pack_effects, type_of

BAD_DATABASE = "ERR DB index is out of range"
SAME = "ERR source and destination objects are the same"


def delete(rows: Rows, args: Args) -> Reply:
    rows.prefetch(args)  # Load all keys together, or a script would rerun once per key.
    return sum([rows.delete(key) for key in dict.fromkeys(args)])


def exists(rows: Rows, args: Args) -> Reply:
    return sum([rows.get(key) is not None for key in args])


def type_(rows: Rows, args: Args) -> Reply:
    entry = rows.get(args[0])
    return SimpleString(b"none" if entry is None else type_of(entry.value))


def keys(rows: Rows, args: Args) -> list[bytes]:
    changed = rows.changed_keys()
    stored = [key for key in rows.query_keyspace("keys", args) if key not in changed]
    matches = compile_glob(args[0]).fullmatch
    return stored + [key for key, entry in changed.items() if entry and matches(key)]


def scan(rows: Rows, args: Args) -> Reply:
    """Return the keys that the run has written with the last page."""
    changed = rows.changed_keys()
    cursor, stored = rows.query_keyspace("scan", args)
    found = [key for key in stored if key not in changed]
    if cursor == b"0":
        options = dict(zip(map(bytes.upper, args[1::2]), args[2::2], strict=True))
        matches, kind = compile_glob(options.get(b"MATCH", b"*")).fullmatch, options.get(b"TYPE")
        for key, entry in changed.items():
            if entry and matches(key) and (not kind or kind.lower() == type_of(entry.value)):
                found.append(key)
    return [cursor, found]


def dbsize(rows: Rows, args: Args) -> Reply:
    changed = rows.changed_keys()
    added = sum([entry is not None for entry in changed.values()]) - rows.count_stored(changed)
    return rows.query_keyspace("dbsize", args) + added


def randomkey(rows: Rows, args: Args) -> Reply:
    key = rows.query_keyspace("randomkey", args)
    if key is not None and rows.changed_keys().get(key, True):
        return key
    return rows.rng.choice(keys(rows, [b"*"]) or [None])


def pubsub(rows: Rows, args: Args) -> Reply:
    return rows.query_keyspace("pubsub", args)


def rename(rows: Rows, args: Args, if_new: bool = False) -> Reply:
    source, target = args
    entry = rows.get(source)
    if entry is None:
        raise ErrorReply(NO_KEY)
    if if_new and rows.get(target) is not None:
        return 0
    if source != target:
        rows.put(target, entry.value, entry.expires_at)
        rows.delete(source)
    return 1 if if_new else OK


def copy(rows: Rows, args: Args) -> Reply:
    source, target, *words = args
    db, replaces = rows.db, False
    for word, operands in parse_options(words, {b"REPLACE": 0, b"DB": 1}):
        if word == b"DB":
            db = parse_database(operands[0])
        else:
            replaces = True
    if source == target and db == rows.db:
        raise ErrorReply(SAME)
    entry, existing = rows.get(source), rows.get(target, db)
    if entry is None or (existing is not None and not replaces):
        return 0
    value = entry.value.copy() if isinstance(entry.value, Value) else entry.value
    rows.put(target, value, entry.expires_at, db)
    return 1


def move(rows: Rows, args: Args) -> Reply:
    db = parse_database(args[1])
    if db == rows.db:
        raise ErrorReply(SAME)
    entry, existing = rows.get(args[0]), rows.get(args[0], db)
    if entry is None or existing is not None:
        return 0
    rows.put(args[0], entry.value, entry.expires_at, db)
    rows.delete(args[0])
    return 1


def parse_database(text: bytes) -> int:
    """Parse a database index.

    Raises:
        ErrorReply: The index is invalid or out of range.
    """
    number = parse_integer(text)
    if not 0 <= number < DATABASES:
        raise ErrorReply(BAD_DATABASE)
    return number


def expire(rows: Rows, args: Args, unit: bytes, name: str) -> int:
    key, text, *words = args
    options = {word.upper() for word in words}
    if unknown := [word for word in words if word.upper() not in (b"NX", b"XX", b"GT", b"LT")]:
        raise ErrorReply(f"ERR Unsupported option {unknown[0].decode('utf-8', 'replace')}")
    if b"NX" in options and len(options) > 1:
        raise ErrorReply("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= options:
        raise ErrorReply("ERR GT and LT options at the same time are not compatible")
    expires_at = expiry_time(unit, parse_integer(text), rows.now, name)
    entry = rows.get(key)
    if entry is None or not _allows_expiry(options, entry, expires_at):
        return 0
    rows.put(key, entry.value, expires_at)
    return 1


def _allows_expiry(options: set[bytes], entry: CachedRow, expires_at: float) -> bool:
    """Return whether the options allow this new expiry time. No TTL counts as infinite."""
    if entry.expires_at is None:
        return not options & {b"XX", b"GT"}
    return not (
        b"NX" in options
        or (b"GT" in options and expires_at <= entry.expires_at)
        or (b"LT" in options and expires_at >= entry.expires_at)
    )


def persist(rows: Rows, args: Args) -> Reply:
    entry = rows.get(args[0])
    if entry is None or entry.expires_at is None:
        return 0
    rows.put(args[0], entry.value)
    return 1


def ttl(rows: Rows, args: Args, in_ms: bool = False, is_absolute: bool = False) -> Reply:
    """Return the time until a key expires, or with `is_absolute`, the time at which it does."""
    entry = rows.get(args[0])
    if entry is None:
        return -2
    if entry.expires_at is None:
        return -1
    ms = round((entry.expires_at - (0 if is_absolute else rows.now)) * 1000)
    return ms if in_ms else (ms + 500) // 1000


def object_(rows: Rows, args: Args) -> Reply:
    """Handle `OBJECT`, for tools that call it."""
    word = args[0].upper()
    if word == b"HELP":
        return [SimpleString(b"OBJECT (ENCODING | FREQ | IDLETIME | REFCOUNT) <key>")]
    if word not in (b"ENCODING", b"FREQ", b"IDLETIME", b"REFCOUNT") or len(args) != 2:
        shown = args[0].decode("utf-8", "replace")
        raise ErrorReply(
            f"ERR unknown subcommand or wrong number of arguments for '{shown}'. Try OBJECT HELP."
        )
    entry = rows.get(args[1])
    if entry is None:
        return None
    if word == b"FREQ":
        raise ErrorReply(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked."
        )
    if word == b"IDLETIME":
        raise ErrorReply("ERR OBJECT IDLETIME is not supported, because accesses are not tracked")
    return encoding_of(entry.value) if word == b"ENCODING" else 1


def memory(rows: Rows, args: Args) -> Reply:
    """Handle `MEMORY USAGE`: return the size of the key and its value in the store."""
    if args[0].upper() != b"USAGE" or len(args) not in (2, 4):
        raise ErrorReply(
            "ERR unknown subcommand or wrong number of arguments. MEMORY supports only USAGE."
        )
    entry = rows.get(args[1])
    if entry is None:
        return None
    value = entry.value
    if isinstance(value, bytes):
        return len(args[1]) + len(value)
    if value.home:
        return len(args[1]) + len(value.data or b"") + value.segment_bytes
    return len(args[1]) + len(pack_effects(value.as_effects()))


def encoding_of(value: bytes | Value) -> bytes:
    """Return the encoding that Redis would use. Some applications' tests check it."""
    if not isinstance(value, bytes):
        return _collection_encoding(value)
    if _is_integer(value):
        return b"int"
    return b"embstr" if len(value) <= 44 else b"raw"


def _collection_encoding(value: Value) -> bytes:
    """Return the encoding of a collection, based on Redis's default size thresholds."""
    if isinstance(value, Set):
        is_small = len(value) <= 512 and all(map(_is_integer, value.members.all()))
        return b"intset" if is_small else b"hashtable"
    if isinstance(value, Hash):
        is_small = len(value) <= 512 and all(
            len(text) <= 64 for pair in value.members.all().items() for text in pair
        )
        return b"listpack" if is_small else b"hashtable"
    if isinstance(value, SortedSet):
        is_small = len(value) <= 128 and max(map(len, value.members.all())) <= 64
        return b"listpack" if is_small else b"skiplist"
    return b"quicklist" if value.kind == b"list" else value.kind


def _is_integer(text: bytes) -> bool:
    try:
        parse_integer(text)
    except ErrorReply:
        return False
    return True
