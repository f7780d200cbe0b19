"""Lists the documented interface: calls, commands, routes, settings, metrics and loggers.

`python -m tests.formats.interface` prints one fact per line. `interface.txt` is its output for the
previous release, which `test_interface.py` compares with the current code. Each fact is minimal, so
that an addition to the interface never changes an existing line.
"""

import contextlib
import enum
import inspect
import io
import re
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import click

import shardkv
from docs.public_api import MEMBERS, exports
from labs.__main__ import parser
from shardkv.cli.main import shardkv as program
from shardkv.http.openapi import build_document
from shardkv.http.routes import ROUTES
from tests.formats.python_api import is_ours, members
from tests.support.http import World, with_world

ROOT: Final = Path(__file__).parents[2]
WORDS_MAX: Final = 4
METHODS: Final = ("get", "put", "post", "patch", "delete", "head", "options")
LABS: Final = ("list", "run", "simulate")


def facts() -> list[str]:
    """Return all facts in order."""
    parts = (public_api(), commands(), labs(), routes(), settings(), loggers(), metrics())
    return sorted({fact for part in parts for fact in part})


def public_api() -> Iterator[str]:
    """Yield the names, members and parameters that `docs/public_api.py` declares public."""
    exported = exports()
    for name, value in exported.items():
        yield f"python {name}"
        if not inspect.isclass(value):
            if inspect.isfunction(value):
                yield from _of_call(name, value)
            continue
        for other, kind in exported.items():
            if other != name and kind in value.__mro__:
                relation = "is the same class as" if kind is value else "extends"
                yield f"python {name} {relation} {other}"
        if issubclass(value, BaseException):
            yield f"python {name}.retriable = {getattr(value, 'retriable', False)}"
        elif name not in MEMBERS or value is shardkv.TlsFiles:
            yield from _of_call(name, value)
        for own, member in members(name, value).items():
            yield f"python {name}.{own}"
            if inspect.isfunction(member) and is_ours(member):
                yield from _of_call(f"{name}.{own}", member)
            if inspect.iscoroutinefunction(member):
                yield f"python {name}.{own} is a coroutine function"


def _of_call(name: str, value: Any) -> Iterator[str]:
    value = getattr(value, "__func__", value)
    if not callable(value) or isinstance(value, enum.EnumType):
        return
    try:
        parameters = list(inspect.signature(value).parameters.values())
    except TypeError, ValueError:
        return
    needed = [one.name for one in parameters if one.default is one.empty and one.kind < 2]
    needed += [one.name for one in parameters if one.default is one.empty and one.kind == 3]
    yield f"python {name} needs ({', '.join(needed)})"
    for at, one in enumerate(parameters):
        place = f"argument {at}" if one.kind < 2 else one.kind.description
        if one.default is not one.empty:
            text = re.sub(r" at 0x[0-9a-f]+", "", repr(one.default))
            yield f"python {name} takes {one.name} ({place}), else {text}"
        else:
            yield f"python {name} takes {one.name} ({place})"


def commands() -> Iterator[str]:
    """Yield the facts about `shardkv` and its subcommands."""
    with click.Context(program, info_name="shardkv") as context:
        yield from _of_command("shardkv", program, context)


def _of_command(name: str, command: click.Command, context: click.Context) -> Iterator[str]:
    yield f"command {name}"
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    options = [one for one in command.params if isinstance(one, click.Option)]
    needed = [one.opts[0] for one in options if one.required]
    yield f"command {name} needs options ({', '.join(needed)})"
    least = sum(max(one.nargs, 1) for one in arguments if one.required)
    any_number = any(one.nargs < 0 for one in arguments)
    most = WORDS_MAX if any_number else sum(one.nargs for one in arguments)
    for count in range(least, most + 1):
        yield f"command {name} takes {count} words"
    for one in options:
        kind = "a flag" if one.is_flag or one.count else "a value"
        for flag in (*one.opts, *one.secondary_opts):
            yield f"command {name} takes {flag}, {kind}"
            if one.multiple:
                yield f"command {name} takes {flag} again and again"
        for variable in [one.envvar] if isinstance(one.envvar, str) else one.envvar or ():
            yield f"command {name} reads {variable}"
    if isinstance(command, click.Group):
        for below in command.list_commands(context):
            found = command.get_command(context, below)
            assert found is not None, below
            with click.Context(found, info_name=below, parent=context) as inner:
                yield from _of_command(f"{name} {below}", found, inner)


def labs() -> Iterator[str]:
    """Yield the facts about `python -m labs`."""
    for word in LABS:
        said = io.StringIO()
        with contextlib.redirect_stdout(said), contextlib.suppress(SystemExit):
            parser().parse_args([word, "--help"])
        for flag in re.findall(r"--[a-z][a-z-]*", said.getvalue()):
            yield f"command labs {word} takes {flag}"


def routes() -> Iterator[str]:
    """Yield the HTTP routes, from the API's own description."""
    made = build_document(ROUTES)
    for path, methods in made["paths"].items():
        for method in METHODS:
            if method in methods:
                yield from _of_route(f"http {method.upper()} {path}", methods[method])
    for name, schema in made.get("components", {}).get("schemas", {}).items():
        yield from _of_schema(f"http document {name}", schema)


def _of_route(name: str, operation: Mapping[str, Any]) -> Iterator[str]:
    yield name
    parameters = operation.get("parameters", ())
    needed = sorted(one["name"] for one in parameters if one.get("required"))
    yield f"{name} needs ({', '.join(needed)})"
    for one in parameters:
        yield f"{name} takes {one['name']} ({one['in']})"
    for kind in operation.get("requestBody", {}).get("content", ()):
        yield f"{name} takes a body of {kind}"
    for status, answer in operation["responses"].items():
        for kind in answer.get("content", {"nothing": None}):
            if status[0] in "23":
                yield f"{name} answers {status} with {kind}"


def _of_schema(name: str, schema: Mapping[str, Any]) -> Iterator[str]:
    for key, value in schema.get("properties", {}).items():
        yield f"{name} has {key}"
        yield from _of_schema(f"{name}.{key}", value)
    if "items" in schema:
        yield from _of_schema(f"{name}[]", schema["items"])


def settings() -> Iterator[str]:
    """Yield a node's settings with their defaults, environment variables and flags."""
    text = (ROOT / "config.example.yaml").read_text()
    for key, value in re.findall(r"^#?([a-z_]+): (.*)$", text, re.MULTILINE):
        yield f"setting {key}, else {value}"
    for variable, flag in re.findall(r"(SHARDKV_[A-Z_]+), (--[a-z-]+)\)", text):
        yield f"setting {variable}, {flag}"


def loggers() -> Iterator[str]:
    """Yield the logger names, which operators use to set levels and to search logs."""
    for package in ("raft", "labrpc", "shardctrler", "shardkv"):
        for path in (ROOT / package).rglob("*.py"):
            own = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            for name in re.findall(r"getLogger\((__name__|\"[^\"]+\")\)", path.read_text()):
                yield f"logger {own if name == '__name__' else name.strip(chr(34))}"


def metrics() -> Iterator[str]:
    """Yield the Prometheus metrics with their labels."""

    async def scenario(world: World) -> str:
        await world.http.put("/kv/k", "v")
        await world.http.get("/kv/k")
        body = (await world.http.get("/metrics")).body
        return body.decode() if isinstance(body, bytes) else str(body)

    with tempfile.TemporaryDirectory() as directory:
        text = with_world(Path(directory), scenario)
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE):
        yield f"metric {name}, a {kind}"
    for name, labels in re.findall(r"^([a-z_]+)\{([^}]*)\}", text, re.MULTILINE):
        for label in re.findall(r'([a-z_]+)="', labels):
            yield f"metric {name} by {label}"


def documented_facts() -> list[str]:
    """Return the facts, without the loggers that the manual does not mention."""
    manual = "".join(page.read_text() for page in (ROOT / "docs").glob("*.md"))
    return [
        fact
        for fact in facts()
        if not fact.startswith("logger ") or f"`{fact.removeprefix('logger ')}`" in manual
    ]


if __name__ == "__main__":
    sys.stdout.write("\n".join(documented_facts()) + "\n")
