"""Connection and server commands, as used by client handshakes and by tools."""

import resource
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, Protocol

from labrpc.system.resources import resident_bytes
from shardkv.access.table import ANYBODY
from shardkv.common.limits import INTEGER_MAX, VALUE_BYTES_MAX
from shardkv.common.transactions import Range
from shardkv.common.version import __version__
from shardkv.errors import NotEnoughReplicas
from shardkv.redis.accounts import Account, Peer
from shardkv.redis.commands.arguments import SYNTAX, Args, parse_integer
from shardkv.redis.commands.key_positions import all_keys
from shardkv.redis.commands.keys import parse_database
from shardkv.redis.commands.table import COMMANDS, Call, check_arity
from shardkv.redis.data.matching import compile_glob
from shardkv.redis.data.replies import OK, ErrorReply, Reply, SimpleString
from shardkv.redis.errors import NO_AUTH
from shardkv.redis.gateway import Gateway
from shardkv.redis.keyspace_commands import KEYSPACE_COMMANDS
from shardkv.redis.outages import OUTAGE_SECONDS
from shardkv.redis.pubsub import SUBSCRIPTIONS
from shardkv.redis.store_client import internals_of

REDIS_VERSION: Final = b"7.0.15"
"""The Redis version that the gateway reports. Clients avoid commands that are newer."""
NAME_BYTES_MAX: Final = 1024
SKIPPED_REPLIES: Final = {b"ON": 0, b"SKIP": 2, b"OFF": INTEGER_MAX}
"""The number of replies that each `CLIENT REPLY` mode suppresses, including its own."""


class Caller(Peer, Protocol):
    """The `Connection` that sent a command."""

    gateway: Gateway
    user: Account | None
    name: bytes
    library: dict[bytes, bytes]
    db: int
    protocol: int
    replies_to_skip: int

    @property
    def account(self) -> Account: ...
    async def log_in(self, name: bytes | None, secret: bytes) -> None: ...
    def reset(self) -> None: ...


def ping(conn: Caller, args: Args) -> Reply:
    if len(args) > 1:
        raise ErrorReply("ERR wrong number of arguments for 'ping' command")
    if conn.is_subscribed and conn.protocol == 2:
        return [b"pong", args[0] if args else b""]
    return args[0] if args else SimpleString(b"PONG")


def echo(conn: Caller, args: Args) -> Reply:
    return args[0]


def select(conn: Caller, args: Args) -> Reply:
    conn.db = parse_database(args[0])
    return OK


def quit_(conn: Caller, args: Args) -> Reply:
    conn.close_after_replies()
    return OK


def reset(conn: Caller, args: Args) -> Reply:
    conn.reset()
    return SimpleString(b"RESET")


async def hello(conn: Caller, args: Args) -> Reply:
    words = deque(args)
    protocol = conn.protocol
    name = conn.name
    login = None
    if words:
        protocol = parse_integer(
            words.popleft(), "ERR Protocol version is not an integer or out of range"
        )
        if protocol not in (2, 3):
            # Wire format: Redis clients match the first word and then fall back to RESP2.
            raise ErrorReply("NOPROTO unsupported protocol version")
    while words:
        word = words.popleft()
        if word.upper() == b"SETNAME" and words:
            name = _check_client_name(words.popleft())
        elif word.upper() == b"AUTH" and len(words) > 1:
            login = words.popleft(), words.popleft()
        else:
            shown = word.decode("utf-8", "replace")
            raise ErrorReply(f"ERR Syntax error in HELLO option '{shown}'")
    if login is not None:
        await conn.log_in(*login)
    elif conn.needs_auth:
        raise ErrorReply(f"{NO_AUTH[:-1]}: HELLO <proto> AUTH <user> <pass>")
    conn.protocol, conn.name = protocol, name
    return {
        b"server": b"redis",
        b"version": REDIS_VERSION,
        b"proto": protocol,
        b"id": conn.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


async def auth(conn: Caller, args: Args) -> Reply:
    if len(args) > 2:
        raise ErrorReply(SYNTAX)
    await conn.log_in(args[0] if len(args) == 2 else None, args[-1])
    return OK


def acl(conn: Caller, args: Args) -> Reply:
    if args[0].upper() != b"WHOAMI" or len(args) != 1:
        raise ErrorReply(
            "ERR ACL supports only WHOAMI; manage the cluster's users with `shardkv user`"
        )
    return user_name(conn)


def _visible_clients(conn: Caller) -> list[Peer]:
    """Return the connections that this one may list and kill: those of the same user."""
    return [conn] if conn.user is None else [*conn.user.connections]


def _check_client_name(text: bytes) -> bytes:
    if len(text) > NAME_BYTES_MAX:
        raise ErrorReply(f"ERR Client names are limited to {NAME_BYTES_MAX} bytes.")
    if any(not 33 <= byte <= 126 for byte in text):
        raise ErrorReply("ERR Client names cannot contain spaces, newlines or special characters.")
    return text


def user_name(conn: Caller) -> bytes:
    """Return the connection's user name, with Redis's `default` for the anonymous user."""
    name = ANYBODY if conn.user is None else conn.user.identity.name
    return b"default" if name == ANYBODY else name.encode()


def _unknown_subcommand(command: str, word: bytes, supported: str) -> ErrorReply:
    return ErrorReply(
        "ERR unknown subcommand or wrong number of arguments for "
        f"'{word[:128].decode('utf-8', 'replace')}'. {command} supports only {supported}."
    )


def client(conn: Caller, args: Args) -> Reply:
    match args[0].upper(), *args[1:]:
        case [b"ID"]:
            return conn.id
        case [b"GETNAME"]:
            return conn.name or None
        case [b"SETNAME", name]:
            conn.name = _check_client_name(name)
            return OK
        case [b"SETINFO", what, text] if what.upper() in (b"LIB-NAME", b"LIB-VER"):
            conn.library[what.lower()] = _check_client_name(text)
            return OK
        case [b"INFO"]:
            return conn.client_info() + b"\n"
        case [b"LIST", word, *numbers] if word.upper() == b"ID" and numbers:
            wanted = {parse_integer(number, "ERR Invalid client ID") for number in numbers}
            return _client_list([each for each in _visible_clients(conn) if each.id in wanted])
        case [b"LIST", *words]:
            return _client_list(_filter_clients(conn, words, skips_caller=False))
        case [b"KILL", address]:
            if not _kill(conn, _filter_clients(conn, (b"ADDR", address), skips_caller=False)):
                raise ErrorReply("ERR No such client")
            return OK
        case [b"KILL", *words] if words:
            return _kill(conn, _filter_clients(conn, words, skips_caller=True))
        case [b"UNBLOCK", *words] if words and conn.user is not None:
            return conn.user.waiters.unblock(words)
        case [b"REPLY", mode] if mode.upper() in SKIPPED_REPLIES:
            if mode.upper() != b"SKIP" or not conn.replies_to_skip:
                conn.replies_to_skip = SKIPPED_REPLIES[mode.upper()]
            return OK
        case [b"NO-EVICT" | b"NO-TOUCH", mode] if mode.upper() in (b"ON", b"OFF"):
            return OK
        case [b"GETREDIR"]:
            return -1
    supported = "GETNAME, ID, INFO, KILL, LIST, REPLY, SETINFO, SETNAME and UNBLOCK"
    raise _unknown_subcommand("CLIENT", args[0], supported)


def _client_list(connections: Sequence[Peer]) -> bytes:
    return b"".join([each.client_info() + b"\n" for each in connections])


def _kill(conn: Caller, connections: Sequence[Peer]) -> int:
    for each in connections:
        if each is conn:  # A connection that kills itself receives the reply first.
            each.close_after_replies()
        else:
            each.abort()
    return len(connections)


def _filter_clients(conn: Caller, words: Args, *, skips_caller: bool) -> list[Peer]:
    """Return the connections that match all filters in `words`."""
    if len(words) % 2:
        raise ErrorReply(SYNTAX)
    found = _visible_clients(conn)
    for word, text in dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=True)).items():
        if word == b"ID":
            number = parse_integer(text, "ERR client-id should be greater than 0")
            found = [each for each in found if each.id == number]
        elif word == b"ADDR":
            found = [each for each in found if each.address == text]
        elif word == b"USER":
            found = found if user_name(conn) == text else []  # All peers have the same user.
        elif word == b"TYPE":
            if text.lower() not in (b"normal", b"pubsub", b"master", b"replica", b"slave"):
                raise ErrorReply(
                    f"ERR Unknown client type '{text[:128].decode('utf-8', 'replace')}'"
                )
            kinds = {b"normal": False, b"pubsub": True}
            found = [each for each in found if each.is_subscribed is kinds.get(text.lower())]
        elif word == b"SKIPME" and text.lower() in (b"yes", b"no"):
            skips_caller = text.lower() == b"yes"
        else:
            raise ErrorReply(SYNTAX)
    return [each for each in found if not (skips_caller and each is conn)]


def info(conn: Caller, args: Args) -> Reply:
    gateway = conn.gateway
    totals, commands, errors = gateway.statistics()
    sections: dict[str, dict[str, object]] = {
        "Server": {
            "redis_version": REDIS_VERSION.decode(),
            "shardkv_version": __version__,
            "redis_mode": "standalone",
            "arch_bits": 64,
            "process_id": gateway.pid,
            "run_id": gateway.run_id,
            "tcp_port": gateway.port,
            "uptime_in_seconds": int(gateway.uptime),
            "uptime_in_days": int(gateway.uptime) // 86_400,
        },
        "Clients": {
            "connected_clients": len(gateway.connections),
            "blocked_clients": gateway.accounts.blocked,
        },
        "Memory": {
            **_memory_fields(),
            "mem_clients_normal": gateway.held_bytes + gateway.queued_bytes,
            "maxmemory": 0,
            "maxmemory_policy": "noeviction",
            "mem_allocator": "python",
        },
        "Persistence": {
            "loading": int(gateway.accounts.failure is not None),
            "rdb_changes_since_last_save": 0,
        },
        "Stats": {
            **{name: totals[name] for name in gateway.totals},
            "total_commands_processed": commands.total(),
            "total_error_replies": errors.total(),
            "expired_keys": 0,
            "evicted_keys": 0,
            "total_forks": 0,
        },
        "Admission": {
            "shedding_load": int(gateway.admission.control.is_shedding),
            "queued_commands": gateway.admission.control.queued,
            "queue_delay_ms": round(1000 * gateway.admission.control.queue_seconds),
            **{f"rejected_{reason}": n for reason, n in gateway.admission.rejected.items()},
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "CPU": _cpu_fields(),
        "Cluster": {"cluster_enabled": 0},
        "Errorstats": {f"errorstat_{word}": f"count={n}" for word, n in errors.items()},
        "Commandstats": {f"cmdstat_{name}": f"calls={n}" for name, n in commands.items()},
        "Keyspace": {},
    }
    wanted = {word.decode("utf-8", "replace").lower() for word in args}
    if not wanted or "default" in wanted:
        wanted |= {name.lower() for name in sections} - {"commandstats"}
    all_ = wanted & {"all", "everything"}
    return "\r\n".join(
        [
            f"# {name}\r\n" + "".join([f"{key}:{value}\r\n" for key, value in fields.items()])
            for name, fields in sections.items()
            if all_ or name.lower() in wanted
        ]
    ).encode()


def _memory_fields() -> dict[str, object]:
    """Report the resident set size. The data is on the nodes, so none of it is included."""
    resident, peak = resident_bytes()
    sizes = {
        "used_memory": resident,
        "used_memory_rss": resident,
        "used_memory_peak": peak,
    }
    fields: dict[str, object] = {}
    for name, size in sizes.items():
        fields |= {name: size, f"{name}_human": f"{size / 2**20:.2f}M"}
    # Python does not report its allocations, so the used memory is the resident memory.
    return fields | {"mem_fragmentation_ratio": "1.00"}


def _cpu_fields() -> dict[str, object]:
    """Report CPU seconds. Script workers count as children once they have exited."""
    fields: dict[str, object] = {}
    for suffix, who in (("", resource.RUSAGE_SELF), ("_children", resource.RUSAGE_CHILDREN)):
        usage = resource.getrusage(who)
        fields[f"used_cpu_sys{suffix}"] = f"{usage.ru_stime:.6f}"
        fields[f"used_cpu_user{suffix}"] = f"{usage.ru_utime:.6f}"
    return fields


SETTINGS: Final[Mapping[bytes, bytes]] = {
    b"appendfsync": b"always",
    b"appendonly": b"yes",
    b"cluster-enabled": b"no",
    b"databases": b"16",
    b"maxclients": b"2000",
    b"maxmemory": b"0",
    b"maxmemory-policy": b"noeviction",
    b"notify-keyspace-events": b"",
    b"proto-max-bulk-len": b"%d" % VALUE_BYTES_MAX,
    b"save": b"",
    b"slowlog-log-slower-than": b"-1",
    b"timeout": b"0",
}
"""Fixed settings. `CONFIG SET` rejects any other value, because the client would rely on it."""
HINTS: Final[Mapping[bytes, bytes]] = {
    **{
        b"%b-max-%b-%b" % (kind, packing, what): value
        for packing in (b"listpack", b"ziplist")
        for kind, what, value in (
            (b"hash", b"entries", b"512"), (b"hash", b"value", b"64"), (b"list", b"size", b"-2"),
            (b"zset", b"entries", b"128"), (b"zset", b"value", b"64"),
        )
    },
    **{b"lazyfree-lazy-" + what: b"no" for what in (b"expire", b"server-del", b"user-del")},
    b"activerehashing": b"yes",
    b"hll-sparse-max-bytes": b"3000",
    b"hz": b"10",
    b"list-compress-depth": b"0",
    b"set-max-intset-entries": b"512",
    b"stream-node-max-bytes": b"4096",
    b"stream-node-max-entries": b"100",
}  # fmt: skip
"""Redis memory tuning settings. They are accepted and reported back, but have no effect."""


def config(conn: Caller, args: Args) -> Reply:
    hints = {} if conn.user is None else conn.user.hints
    match args[0].upper(), *args[1:]:
        case [b"GET", *patterns] if 0 < len(patterns) <= len(SETTINGS) + len(HINTS):
            matchers = [compile_glob(pattern.lower()) for pattern in patterns]
            return {
                key: value
                for key, value in {**SETTINGS, **HINTS, **hints}.items()
                if any(each.fullmatch(key) for each in matchers)
            }
        case [b"SET", *words] if words and len(words) % 2 == 0:
            given = dict(zip(map(bytes.lower, words[::2]), words[1::2], strict=True))
            for key, value in given.items():
                if SETTINGS.get(key) != value.lower() and not (key in HINTS and len(value) < 32):
                    raise ErrorReply(
                        "ERR CONFIG SET failed (possibly related to argument "
                        f"'{key[:128].decode('utf-8', 'replace')}') - the gateway cannot "
                        "change this setting"
                    )
            hints.update({key: value for key, value in given.items() if key in HINTS})
            return OK
        case [b"RESETSTAT"]:
            conn.gateway.reset_statistics()
            return OK
    raise _unknown_subcommand("CONFIG", args[0], "GET, SET and RESETSTAT")


def command(conn: Caller, args: Args) -> Reply:
    word = args[0].upper() if args else b""
    if word == b"COUNT":
        return len(ARITIES)
    if word == b"LIST":
        return [name.encode() for name in ARITIES]
    if word == b"DOCS":
        return {}
    if word == b"INFO" or not word:
        requested = [name.decode("utf-8", "replace").lower() for name in args[1:]] or [*ARITIES]
        return [_command_info(name) for name in requested]
    if word == b"GETKEYS" and len(args) > 1:
        return _command_getkeys(args[1:])
    raise ErrorReply("ERR COMMAND supports only COUNT, DOCS, GETKEYS, INFO and LIST")


def _command_info(name: str) -> Reply:
    if name not in ARITIES:
        return None
    row = COMMANDS.get(name)
    flags = "fast" if row is None else row.flags
    first, last, step = (row.first, row.last, row.step) if row and row.first else (0, 0, 0)
    positions_and_details: list[Reply] = [first, last, step, [], [], [], []]
    return [name.encode(), ARITIES[name], [SimpleString(flags.encode())], *positions_and_details]


def _command_getkeys(words: Args) -> Reply:
    name = words[0].decode("utf-8", "replace").lower()
    if name not in COMMANDS:
        raise ErrorReply("ERR Invalid command specified")
    check_arity(name, COMMANDS[name].arity, len(words))
    if found := all_keys(Call(name, words[1:])):
        return found
    raise ErrorReply("ERR The command has no key arguments")


def time(conn: Caller, args: Args) -> Reply:
    seconds, micros = divmod(int(conn.gateway.clock() * 1_000_000), 1_000_000)
    return [b"%d" % seconds, b"%d" % micros]


def wait(conn: Caller, args: Args) -> int:
    """Return the number of followers that have every acknowledged write, which is on a quorum."""
    parse_integer(args[0])
    if parse_integer(args[1], "ERR timeout is not an integer or out of range") < 0:
        raise ErrorReply("ERR timeout is negative")
    view = internals_of(conn.account.kv).engine.shared.view.view
    if view is None:
        return 0
    return min([len(view.directory.members(gid)) // 2 for gid in view.config.shards])


async def wait_for_replicas(conn: Caller, args: Args) -> Reply:
    """Handle `WAIT` outside `MULTI`, where it may wait for more followers than a quorum has."""
    count, wanted, ms = wait(conn, args), int(args[0]), int(args[1])
    if count < wanted:
        with suppress(NotEnoughReplicas):
            seconds = ms / 1000 or OUTAGE_SECONDS
            count = await conn.account.kv.wait_for_replicas([Range()], timeout=seconds) - 1
    if count < wanted and not ms:  # Redis would block forever, so no client expects a lower count.
        raise ErrorReply(f"ERR only {count} of the {wanted} replicas have confirmed the writes")
    return count


def role(conn: Caller, args: Args) -> Reply:
    return [b"master", 0, []]


def cluster(conn: Caller, args: Args) -> Reply:
    """Return the error text by which clients detect that Redis Cluster is disabled."""
    raise ErrorReply("ERR This instance has cluster support disabled")


def slowlog(conn: Caller, args: Args) -> Reply:
    """Report an empty slow log, for metrics exporters that query it."""
    replies: dict[bytes, Reply] = {b"GET": [], b"LEN": 0, b"RESET": OK}
    if args[0].upper() not in replies:
        raise _unknown_subcommand("SLOWLOG", args[0], "GET, LEN and RESET")
    return replies[args[0].upper()]


def save(conn: Caller, args: Args) -> Reply:
    raise ErrorReply(
        "ERR the gateway writes no snapshot file. Every acknowledged write is already on disk; "
        "make a copy with `shardkv backup`"
    )


def function(conn: Caller, args: Args) -> Reply:
    """Accept only `FUNCTION FLUSH`, which is a no-op because there are no functions."""
    if args[0].upper() != b"FLUSH":
        raise ErrorReply("ERR functions are not supported")
    return OK


SERVER_COMMANDS: Final[Mapping[str, tuple[Callable[[Caller, Args], Reply], int]]] = {
    "acl": (acl, -2),
    "bgsave": (save, -1),
    "client": (client, -2),
    "cluster": (cluster, -2),
    "command": (command, -1),
    "config": (config, -2),
    "echo": (echo, 2),
    "function": (function, -2),
    "info": (info, -1),
    "lastsave": (save, 1),
    "ping": (ping, -1),
    "quit": (quit_, -1),
    "readonly": (cluster, 1),
    "readwrite": (cluster, 1),
    "reset": (reset, 1),
    "role": (role, 1),
    "save": (save, 1),
    "select": (select, 2),
    "slowlog": (slowlog, -2),
    "time": (time, 1),
    "wait": (wait, 3),
}
"""The server commands, each with its arity as in `table.py`."""
LOGIN_COMMANDS: Final[Mapping[str, tuple[Callable[[Caller, Args], Awaitable[Reply]], int]]] = {
    "auth": (auth, -2),
    "hello": (hello, -1),
}
NO_AUTH_COMMANDS: Final = frozenset({"auth", "hello", "quit", "reset"})
WHILE_LOADING: Final = frozenset({"client", "command", "config", "echo", "info", "select", "time"})
"""Handshake commands that work before the cluster is reachable.

PING is excluded because readiness probes depend on it.
"""
TRANSACTIONS: Final[Mapping[str, int]] = {
    "discard": 1,
    "exec": 1,
    "multi": 1,
    "unwatch": 1,
    "watch": -2,
}
ARITIES: Final[Mapping[str, int]] = {
    **{name: each.arity for name, each in COMMANDS.items()},
    **{name: arity for name, (_, arity) in KEYSPACE_COMMANDS.items()},
    **{name: arity for name, (_, arity) in SERVER_COMMANDS.items()},
    **{name: arity for name, (_, arity) in LOGIN_COMMANDS.items()},
    **TRANSACTIONS,
    **SUBSCRIPTIONS,
}
"""The arity of every supported command."""
