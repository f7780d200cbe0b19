"""The data commands of the CLI and their parameters, from Click.

The commands run in this process. Only their connection, event loop and child process are replaced.
"""

import asyncio
import json
import re
from collections.abc import Iterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any

import click
import pytest
from click.testing import CliRunner

from shardkv import KEEP, aio
from shardkv.cli import locks, request
from shardkv.cli.main import SECTIONS, run, shardkv
from shardkv.client.fenced_by_env import enclosing_locks
from shardkv.settings import env
from tests.support.options.cluster import ABSENT_CLAIM, Cluster
from tests.support.options.endpoint import WATCH_SECONDS, Endpoint, Rejected, Reply, json_reply

OPERATIONS = {
    "delete": "delete delete_range", "snapshot": "get list", "expire": "expire remaining",
    "batch": "put append delete", "txn": "put append delete add check check_range",
    "du": "usage", "files put": "upload",
    "files get": "download", "files ls": "list_files", "files rm": "delete_file",
    "import": "import_file", "export": "export_file",
}  # fmt: skip
NAMES = {
    "keys": "key", "name": "key", "request_id": "idempotency_key", "escaped": "encoded",
    "shows_ttl": "with_ttl", "seconds": "ttl", "place": "path", "kind": "format",
}  # fmt: skip
COMMAND_NAMES = {
    "batch": {"pairs": "value", "append": "value", "delete": "key"},
    "txn": {
        "put": "value", "append": "value", "add": "number", "delete": "key",
        "if_version": "version", "if_value": "equals", "if_at_least": "at_least",
        "if_there": "exists", "if_absent": "absent", "if_empty": "prefix",
    },
    "files put": {"source": "value", "prefix": "key"},
    "files get": {"to": "key"},
}  # fmt: skip
CONNECTION = ("endpoints", "tls_ca", "tls_cert", "tls_key", "token_file")
"""One decorator gives these to all commands, and `test_connection_options.py` tests them."""
KEY_OPTIONS = ("key", "prefix", "start", "end", "after")


def endpoints() -> Iterator[Endpoint]:
    for name, command in _commands(shardkv, [*SECTIONS["Keys"], "du", "hot"]):
        names = NAMES | COMMAND_NAMES.get(name, {})
        options = {
            each.name: "key" if "--key" in each.opts else names.get(each.name, each.name)
            for each in command.params
            if each.name not in (*CONNECTION, "as_json")  # Every reply is parsed as JSON.
        }
        operations = OPERATIONS.get(name, name).split()
        for operation in operations:
            send = partial(_send, name, command, operation, options)
            variant = operation if len(operations) > 1 and operation != name else ""
            if (name, operation) == ("snapshot", "list"):
                options = {option: to for option, to in options.items() if to != "key"}
            yield Endpoint(f"cli {name}", operation, options, send, variant)
            if name in ("put", "append", "delete", "expire", "persist"):
                kept = {
                    k: v
                    for k, v in options.items()
                    if k not in ("request_id", "consistency", "escaped")
                }
                fenced = partial(send, lock=f"0:{ABSENT_CLAIM}")
                yield Endpoint(
                    f"cli {name}", operation, kept, fenced, f"{variant} under a lock".strip()
                )


def _commands(group: click.Group, names: list[str]) -> Iterator[tuple[str, click.Command]]:
    for name in names:
        command = group.get_command(click.Context(group), name)
        if isinstance(command, click.Group):
            for below, each in _commands(command, command.list_commands(click.Context(command))):
                yield f"{name} {below}", each
        else:
            yield name, command


def _operands(name: str, operation: str, cluster: Cluster, given: dict[str, Any]) -> list[Any]:
    """Remove the options that do not have the usual form from `given`, and return their words."""
    match name:
        case "txn" if operation == "check_range":
            return ["--if-empty", given.pop("prefix")]
        case "snapshot" if operation == "list":
            return ["--prefix", given.pop("prefix", "")]
        case "batch" | "txn":
            key, words = given.pop("key"), []
            if operation != "check":
                words += [key] if (name, operation) == ("batch", "put") else [f"--{operation}", key]
                words += [given.pop(each) for each in ("value", "number") if each in given]
            for flag, option in (*COMMAND_NAMES["txn"].items(), ("if_version", "if_version")):
                if option in given:
                    value = given.pop(option)
                    words += [f"--{flag.replace('_', '-')}", key, *[value] * (value is not True)]
            return words
        case "watch" if "key" in given:
            return [given.pop("key"), "--key"]
        case "export":
            return [given.pop("prefix"), given.pop("path")]
        case "files put":
            key = given.pop("key")
            (cluster.directory / key[1:]).write_text(given.pop("value"))
            return [cluster.directory / key[1:], key[:1]]
        case "files get":
            return [given.pop("key"), cluster.directory / "download"]
    return []


def _send(
    name: str,
    command: click.Command,
    operation: str,
    names: dict[str, str],
    cluster: Cluster,
    given: dict[str, Any],
    lock: str = "",
) -> Reply:
    is_endless = operation == "watch" and "timeout" not in given
    as_json = not given.pop("as_text", False)
    during, more_words = given.pop("during", None), given.pop("more_words", [])
    child = ["--", "child"] if operation in ("lock", "lease") else []
    if given.get("encoded"):
        for option in given.keys() & KEY_OPTIONS:
            given[option] = "".join(f"\\x{byte:02x}" for byte in given[option].encode())
    words = [*name.split(), *_operands(name, operation, cluster, given), *more_words]
    for parameter in command.params:
        if names.get(parameter.name) in given:
            value = given.pop(names[parameter.name])
            if isinstance(parameter, click.Option):
                words.append((parameter.secondary_opts if value is False else parameter.opts)[0])
            if not isinstance(value, bool):
                words.append("keep" if value is KEEP else value)
    assert not given, f"`shardkv {name}` has no such options: {given}"

    async def until_interrupted(work: Any) -> Any:
        try:
            return await asyncio.wait_for(work, WATCH_SECONDS if is_endless else None)
        except TimeoutError:
            return 0

    @asynccontextmanager
    async def connected(_: Any, timeout: float, *__: Any, fenced: bool, **___: Any) -> Any:
        async with cluster.connect(timeout) as kv:
            with enclosing_locks(kv._internals, b"") if fenced and lock else nullcontext():
                yield kv

    async def run_child(_: Any, command: tuple[str, ...], *__: Any, **___: Any) -> int:
        assert command == ("child",)
        await during()
        return 0

    with pytest.MonkeyPatch.context() as patch, CliRunner().isolation() as (out, err, *_):
        patch.setattr(aio, "connected", connected)
        patch.setattr(request, "_run_in_new_loop", partial(cluster.run, until_interrupted))
        patch.setattr(locks, "run_while", run_child)
        patch.setenv(env.LOCK, lock)
        status = run(
            [*map(str, words), "--endpoints", "simulated.invalid:1", *["--json"] * as_json, *child]
        )
        text, errors = out.getvalue().decode(), err.getvalue().decode()
    if status and not errors:
        raise Rejected(f"exit status {status}")
    if status:
        failure = json.loads(errors.splitlines()[-1])
        kind = re.sub(r"(?<=.)(?=[A-Z])", "-", failure["code"]).lower()
        raise Rejected(f"{kind}: {failure['error']}")
    lines = [json.loads(line) for line in text.splitlines() if as_json]
    reply = json_reply(lines[-1] if lines else {}, lines)
    reply.text = text
    if operation == "download":
        reply.value = (cluster.directory / "download").read_text()
    return reply
