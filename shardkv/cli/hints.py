"""Suggestions for unknown commands and options.

A user who follows a suggestion must get what they asked for. Similar spelling does not imply
similar meaning (`unlock` and `lock`, `--read-only` and `--read-all`), so only simple typos are
corrected automatically. Every other suggestion is listed here, with any difference in behavior.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import click
from click.types import UnprocessedParamType

from shardkv.util.text import quoted

COMMAND_SUGGESTIONS: Final = {
    **dict.fromkeys(("set", "write", "store", "update"), "put"),
    **dict.fromkeys(("insert", "setnx"), "put KEY VALUE --if-version 0"),
    "setex": "put KEY VALUE --ttl SECONDS",
    "cas": "put KEY VALUE --if-version N",
    "save": "'put' for a key, or 'backup' for the cluster",
    **dict.fromkeys(("read", "cat", "show", "fetch", "exists", "has"), "get"),
    "mget": "snapshot",
    **dict.fromkeys(("del", "rm", "unset"), "delete"),
    **dict.fromkeys(
        ("remove", "drop"),
        "'delete' for a key, 'user remove' for a user, or 'ctl drain' for a node",
    ),
    **dict.fromkeys(("ls", "dir"), "list"),
    **dict.fromkeys(
        ("keys", "scan", "range", "find"), "'list', which takes a prefix or a range, not a pattern"
    ),
    **dict.fromkeys(("mset", "mput"), "batch"),
    **dict.fromkeys(("multi", "transaction"), "txn"),
    **dict.fromkeys(("incr", "incrby", "increment"), "add"),
    **dict.fromkeys(("decr", "decrement"), "add KEY -1"),
    "decrby": "add KEY -N",
    "start": "up",
    **dict.fromkeys(("serve", "run"), "'up' for a cluster, or 'node' for one node"),
    "cluster": "'status' to show a cluster, or 'up' to start one",
    **dict.fromkeys(("nodes", "members", "member", "info", "health", "ping"), "status"),
    **dict.fromkeys(("log", "logs", "events"), "status --events"),
    "monitor": "top",
    "auth": "'login' to authenticate, or 'access on' to require authentication",
    **dict.fromkeys(("acl", "role"), "user"),
    "protect": "access on",
    **dict.fromkeys(("grant", "revoke"), "'user set', which replaces the user's permissions"),
    **dict.fromkeys(("passwd", "password"), "user password"),
    "token": "user token",
    "ttl": "expire KEY",
    "pttl": "'expire KEY', which prints seconds",
    "pexpire": "'expire' with a unit, as in 'expire KEY 500ms'",
    **dict.fromkeys(("subscribe", "tail", "follow"), "watch"),
    "load": "import",
    "dump": "export",
    "upload": "files put",
    "download": "files get",
    "join": "'init --join' for a node, or 'ctl join' for a group",
    **dict.fromkeys(("add-node", "new-node"), "init --join"),
    "move": "'ctl move', which moves a shard",
    **dict.fromkeys(("select", "where"), "query"),
    "replace": "'put' for a key, or 'ctl replace' for a node",
    "copies": "'list --copies' for siblings, or 'ctl copies' for the replication factor",
    **dict.fromkeys(("defrag", "vacuum"), "ctl compact"),
    "verify": "'ctl verify' for replicas, or 'backup verify' for a backup",
}
"""Commands of other stores, and their equivalents. An entry with quotes is printed verbatim."""

CTL_COMMAND_SUGGESTIONS: Final = {
    **dict.fromkeys(("status", "members"), "shardkv status"),
    **dict.fromkeys(("defrag", "vacuum"), "compact"),
    "add-node": "shardkv init --join",
    **dict.fromkeys(("remove-node", "decommission"), "'drain', and then 'forget'"),
    "add": "'add-replica' for a replica, or 'join' for a group",
    "remove": "'drain' for a node, 'leave' for a group, or 'remove-replica' for a replica",
}

_BY_PREFIX: Final = ("--prefix", "--recursive", "--recurse", "-r", "-R", "--all", "--pattern")
_INPUT: Final = ("--file", "--input", "--from", "-f")
_OUTPUT: Final = ("--out", "--output", "--to", "-o")
_DIRECTORY: Final = ("--dir", "--directory", "--data-dir", "--path")
_LISTEN: Final = ("--listen", "--bind")
_ADDRESS: Final = ("--addr", "--address", "--host", "--hosts", "--url")


def _each(names: Iterable[str], hint: str) -> dict[str, str]:
    return dict.fromkeys(names, hint)


def _stdin_hints(command: str) -> dict[str, str]:
    return _each(_INPUT, f"to read the value from a file, run `shardkv {command} KEY - < FILE`")


_HINTS_BY_COMMAND: Final[Mapping[str, Mapping[str, str]]] = {
    "delete": _each(
        _BY_PREFIX,
        "to delete every key with a prefix, run `shardkv delete --prefix PREFIX`",
    ),
    "files rm": _each(_BY_PREFIX, "rm takes exact keys; `shardkv files ls PREFIX` lists them"),
    "get": _each(_BY_PREFIX, "to read keys by prefix, run `shardkv list PREFIX --values`")
    | _each((*_OUTPUT, "--file"), "to save the value, run `shardkv get KEY > FILE`"),
    "put": _stdin_hints("put")
    | _each(("--nx", "--if-absent"), "`--if-version 0` writes only if the key does not exist"),
    "append": _stdin_hints("append"),
    "merge": _stdin_hints("merge"),
    "list": _each(("--from",), "`--start KEY` starts at KEY, and `--after KEY` starts after it")
    | _each(("--to", "--until"), "`--end KEY` stops before KEY"),
    "restore": _each(_DIRECTORY, "the backup is the argument DIR, and --data is the destination"),
    "redis": _each(
        (*_ADDRESS, "--port", "-p"),
        "--listen HOST:PORT is the gateway's address, and --endpoints is the cluster's",
    ),
    "user token": {"--token": "--to FILE receives the new token, and --token-file authenticates"},
    "user set": {"--token": "`shardkv user token NAME` issues a token"},
}
"""Hints for options that one command does not have."""

_ARGUMENTS: Final[Mapping[str, tuple[str, ...]]] = {
    "--key": ("KEY",),
    "--value": ("VALUE",),
    "--prefix": ("PREFIX",),
    "--name": ("NAME",),
    "--node": ("NODE",),
    "--shard": ("SHARD",),
    **dict.fromkeys(("--group", "--gid"), ("GID",)),
}
"""Options that are positional arguments here, if the command has an argument of this name."""

_PATH_ARGUMENTS: Final[Mapping[str, tuple[str, ...]]] = {
    **dict.fromkeys(("import", "files put"), (*_INPUT, *_DIRECTORY)),
    **dict.fromkeys(("export", "backup", "files get"), (*_OUTPUT, *_DIRECTORY)),
    "restore": _INPUT,
}
"""For commands that take a path as an argument, the options that mean this path."""

_OWN_ADDRESS: Final = ("--client", "--address")
_EQUIVALENTS: Final[Mapping[str, tuple[str, ...]]] = {
    "--port": ("--base-port", *_OWN_ADDRESS, "--endpoints", "--http"),
    **dict.fromkeys(_ADDRESS, (*_OWN_ADDRESS, "--endpoints")),
    **dict.fromkeys(_LISTEN, ("--listen", "--listen-host", *_OWN_ADDRESS)),
    "--advertise": _OWN_ADDRESS,
    "--connect": ("--endpoints",),
    **dict.fromkeys((*_DIRECTORY, "--data"), ("--data", "--data-dir")),
    **dict.fromkeys(("--name", "--id", "--node"), ("--node", "--node-id")),
    **dict.fromkeys(
        ("--peers", "--initial-cluster", "--join", "--seeds"), ("--join", "--seeds", "--seed-nodes")
    ),
    "--token": ("--token-file",),
    "--dry": ("--dry-run",),
    **dict.fromkeys(("--ex", "--expire", "--expires", "--expiry"), ("--ttl",)),
}
"""Options of other programs, and their equivalents. The first one that the command has is used."""


def unknown_command(name: str, known: Iterable[str], suggestions: Mapping[str, str]) -> str:
    """Return the error message for a command that does not exist."""
    suggestion = suggestions.get(name.lower()) or correct_typo(name, known)
    if suggestion and "'" not in suggestion:
        suggestion = f"'{suggestion}'"
    hint = f"; did you mean {suggestion}?" if suggestion else ""
    return f"unknown command {quoted(name)}{hint}"


def for_option(name: str, context: click.Context) -> str | None:
    """Return what to use instead of an option that the command does not have, if that is known."""
    command = context.command_path.partition(" ")[2]
    if hint := _HINTS_BY_COMMAND.get(command, {}).get(name):
        return hint
    params = context.command.params
    words = [one.make_metavar(context) for one in params if isinstance(one, click.Argument)]
    is_argument = any(word.strip("[].") in _ARGUMENTS.get(name, ()) for word in words)
    if is_argument or name in _PATH_ARGUMENTS.get(command, ()):
        return f"pass the value without a name: `{context.command_path} {' '.join(words)}`"
    options = {
        spelling: one
        for one in params
        if isinstance(one, click.Option) and not one.hidden
        for spelling in (*one.opts, *one.secondary_opts)
    }
    for other in _EQUIVALENTS.get(name, ()):
        # `get --ttl` is a flag that shows the TTL, so it does not replace `--expire 60`.
        if other in options and (other != "--ttl" or not options[other].is_flag):
            metavar = options[other].metavar
            return f"did you mean '{other}'?" + (f" It takes {metavar}" if metavar else "")
    typed = name.removeprefix("--") if name.startswith("--") else ""
    other = correct_typo(typed, [one[2:] for one in options if one.startswith("--")])
    if other and (typed, other) not in _NOT_TYPOS:
        return f"did you mean '--{other}'?"
    return None


_NOT_TYPOS: Final = frozenset(
    {("nodes", "node"), ("shard", "shards"), ("group", "groups"), ("log-file", "log-files")}
)
"""Pairs of options in which one names a thing and the other counts things."""


def correct_typo(typed: str, known: Iterable[str]) -> str:
    """Return the only known word of which `typed` is a misspelling, or an empty string."""
    words = list(known)
    typed = typed.lower().replace("_", "-")
    if typed in words:
        return typed
    near = [word for word in words if len(typed) >= 3 and _is_typo(typed, word)]
    return near[0] if len(near) == 1 else ""


def _is_typo(typed: str, word: str) -> bool:
    """Allow two swapped letters, one wrong or extra letter, or up to two missing ones.

    Except in a swap, the first letter must match: `stop` is not a misspelling of `top`.
    """
    for at in range(len(typed) - 1):
        if typed[:at] + typed[at + 1] + typed[at] + typed[at + 2 :] == word:
            return True
    if typed[0] != word[0]:
        return False
    if len(typed) == len(word):
        return sum(ours != theirs for ours, theirs in zip(typed, word, strict=True)) == 1
    shorter, longer = sorted((typed, word), key=len)
    letters = iter(longer)
    is_contained = all(letter in letters for letter in shorter)
    return is_contained and -1 <= len(word) - len(typed) <= 2


def for_stray_words(error: click.ClickException, context: click.Context) -> str:
    """Return advice for a key or value that was split by the shell or mistaken for an option."""
    free = [
        one.make_metavar(context)
        for one in context.command.params
        if isinstance(one, click.Argument)
        and one.required
        and isinstance(one.type, UnprocessedParamType)
    ]
    if free and isinstance(error, click.NoSuchOption) and not error.option_name.startswith("--"):
        example = f"{context.command_path} -- {' '.join(free)}"
        return f"put -- before a key or value that starts with a dash: `{example}`"
    if "VALUE" in free and "extra argument" in error.message:
        return (
            "quote a value that contains spaces, use --ttl for a TTL, or use `shardkv batch` "
            "to write several keys"
        )
    return ""
