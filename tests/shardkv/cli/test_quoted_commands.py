"""Tests that the real CLI parses every command that the product tells its users to run.

The commands come from Python strings, including help texts and f-strings, the deployment files
and the web UI. A value that is filled in later, such as `{node}` or `NODE`, matches any type.

A command must be complete if it has a value, or follows a word such as "run". Otherwise it is a
reference, as in "the output of `shardkv backup --keep`", and only its names must exist.
"""

import ast
import re
import shlex
from collections.abc import Iterator
from itertools import product, takewhile
from pathlib import Path

import click
import pytest

from shardkv.cli import hints, spellings
from shardkv.cli.main import COMMANDS, CTL_COMMANDS, shardkv

ROOT = Path(__file__).parents[3]
PACKAGES = ("shardkv", "shardctrler", "raft", "labrpc", "simulator", "pytest_shardkv")
OTHER_FILES = ("deploy/**/*", "web/src/**/*.ts*", "*.yaml", "labrpc/grpc/*.proto")

VALUE = "VALUE_"
"""Stands for an interpolated expression."""
PLACEHOLDER = re.compile(rf"{VALUE}|\$|\.\.\.|\b[A-Z][A-Z_]*\b")
START = "|".join([*COMMANDS, *CTL_COMMANDS])
COMMAND = re.compile(
    rf"`(?P<quoted>(?:shardkv\s|ctl\s|(?:{'|'.join(COMMANDS)})(?: [a-z]+)? --)[^`]+)`"
    rf"|(?P<plain>(?:shardkv (?:{START})(?![\w-])|(?<=[Rr]un )shardkv |\bctl [a-z])[^`\n]*)"
)
COMPUTED_NAMES = {
    "shardkv/cli/demo.py: `shardkv ctl VALUE_`",  # the command that the demo runs
    "shardkv/cli/hints.py: `shardkv VALUE_ KEY - < FILE`",  # the command that the user ran
    "shardkv/cluster/healing/preconditions.py: `shardkv ctl VALUE_ VALUE_`",  # the blocked step
}
TEXT = ast.Constant | ast.JoinedStr | ast.BinOp | ast.FormattedValue | ast.IfExp
IMPERATIVE = re.compile(r"\b(run|try|type)\W+$", re.IGNORECASE)


def assigned(name: str, scope: ast.AST) -> Iterator[ast.AST]:
    """Yield the expressions that a function assigns to a variable."""
    for node in ast.walk(scope):
        match node:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                pairs = zip(targets, values, strict=False)
                yield from (value for target, value in pairs if getattr(target, "id", "") == name)
            case ast.Assign([ast.Name(target)], value) if target == name:
                yield value


def renderings(node: ast.AST, scope: ast.AST | None, seen: tuple[str, ...] = ()) -> list[str]:
    """Return the texts that an expression can produce, with `VALUE` for what is not literal."""
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.JoinedStr(parts):
            return [
                "".join(each) for each in product(*[renderings(one, scope, seen) for one in parts])
            ]
        case ast.BinOp(left, ast.Add(), right):
            return renderings(ast.JoinedStr([left, right]), scope, seen)
        case ast.FormattedValue(value):
            return renderings(value, scope, seen)
        case ast.IfExp(_, one, other):
            return renderings(one, scope, seen) + renderings(other, scope, seen)
        case ast.Name(name) if (
            scope and name not in seen and (values := list(assigned(name, scope)))
        ):
            return [text for value in values for text in renderings(value, scope, (*seen, name))]
    return [VALUE]


def python_strings(source: str) -> Iterator[str]:
    """Yield the strings that may hold a command. Of the docstrings, only help texts count."""
    lines = [at for at, line in enumerate(source.split("\n"), 1) if mentions_program(line)]

    def visit(parent: ast.AST, scope: ast.AST | None) -> Iterator[str]:
        for node in ast.iter_child_nodes(parent):
            first = (getattr(node, "decorator_list", None) or [node])[0]
            if hasattr(node, "lineno") and not any(
                first.lineno <= at <= node.end_lineno for at in lines
            ):
                continue
            is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
            if is_docstring and not getattr(parent, "decorator_list", None):
                continue
            if isinstance(node, TEXT) and not isinstance(parent, TEXT):
                yield from renderings(node, scope)
            is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            yield from visit(node, node if is_function else scope)

    if lines:
        yield from visit(ast.parse(source), None)


def mentions_program(text: str) -> bool:
    return (
        "ctl " in text or "shardkv " in text or text.endswith(("`shardkv", "`ctl")) or " --" in text
    )


def plain_text(source: str) -> str:
    source = re.sub(r"</?code>|\\`", "`", source)
    source = re.sub(r"\{\{.*?\}\}|\$?\{[\w.]+\}", VALUE, source)
    return re.sub(r"(?m)^\s*(#|//|\*) ", "", source)


def commands_in(text: str) -> Iterator[tuple[str, bool]]:
    """Yield each command, and whether the text tells the reader to run it."""
    text = re.sub(r"\$\(\(.*?\)\)|\$\((?!shardkv).*?\)", VALUE, text)
    for found in COMMAND.finditer(text):
        before = text[max(0, found.start() - 20) : found.start()]
        if command := found["quoted"]:
            is_advice = IMPERATIVE.search(before) and not text.startswith(" again", found.end())
            first, *rest = " ".join(command.split()).split(" && ", 1)
            yield first, bool(is_advice)
            yield from commands_in("".join(rest))
        else:  # It ends where a comment or the rest of the sentence begins.
            command, *rest = re.split(
                r"  |[:,.;](?: |$)| \(|\)| && | \| ", found["plain"], maxsplit=1
            )
            yield command, bool(IMPERATIVE.search(before))
            yield from commands_in("".join(rest))


def problem(line: str, is_advice: bool) -> str | None:
    """Return why the CLI rejects a command line, or None."""
    lexer, words = shlex.shlex(line, posix=True, punctuation_chars=";&|<>"), []
    lexer.whitespace_split = True
    try:
        words += takewhile(lambda word: not word or word.strip(";&|<>"), lexer)
    except ValueError:  # The quote that enclosed the command ends here.
        return problem(re.sub(r"""["'][^"']*$|\\$""", "", line), is_advice)
    words = words[words[0] == "shardkv" :]
    context = click.Context(shardkv, **shardkv.context_settings)
    try:
        words = spellings.normalized(context, words)
        while isinstance(context.command, click.Group) and words and words[0][0] != "-":
            name, command, words = context.command.resolve_command(context, words)
            context = click.Context(command, context, name, **command.context_settings)
        if "--help" in words or not (is_advice or any(word[:2] != "--" for word in words)):
            options = spellings._options(context)
            return next((f"no option {w}" for w in words if w.split("=")[0] not in options), None)
        context.command.make_context(context.info_name, words, context.parent)
    except click.UsageError as error:
        return error.format_message()
    except click.exceptions.Exit:  # An option such as --version has done its work.
        return None
    return None


def problems(texts: list[str]) -> list[str]:
    commands = sorted({command for text in texts for command in commands_in(text)})
    return [f"`{each[0]}`: {why}" for each in commands if (why := problem(*each))]


@pytest.fixture(autouse=True)
def placeholders_match_any_type(monkeypatch: pytest.MonkeyPatch) -> None:
    convert = click.ParamType.__call__

    def unless_placeholder(self: click.ParamType, value: object, *more, **named) -> object:
        is_placeholder = isinstance(value, str) and PLACEHOLDER.search(value)
        return value if is_placeholder else convert(self, value, *more, **named)

    monkeypatch.setattr(click.ParamType, "__call__", unless_placeholder)


@pytest.mark.long
def test_every_command_in_a_message_parses() -> None:
    texts = {
        file: list(python_strings(file.read_text()))
        for package in PACKAGES
        for file in (ROOT / package).rglob("*.py")
    } | {
        file: [plain_text(file.read_text())]
        for pattern in OTHER_FILES
        for file in ROOT.glob(pattern)
        if file.is_file() and file.suffix != ".pyc" and ".test." not in file.name
    }

    found = [f"{file.relative_to(ROOT)}: {why}" for file in texts for why in problems(texts[file])]
    found = [line for line in found if not line.startswith(tuple(COMPUTED_NAMES))]

    assert not found, "\n".join(found)
    assert sum(len(COMMAND.findall(text)) for each in texts.values() for text in each) > 300


@pytest.mark.parametrize(
    "source",
    [
        '"see `shardkv ctl status`"',
        '"see `shardkv drain`"',
        '"run shardkv usage"',
        '"see `backup --forever`"',
        'def f(name): return f"see `shardkv {name}`"',
        'def f(): name = "hot" if busy else "usage"; return f"see `shardkv {name}`"',
        '"see `ctl wait --forever`"',
        '"run `shardkv ctl forget`"',
        'f"use `shardkv ctl replace {old}`"',
        'f"use `shardkv ctl " + f"move {shard} {gid} {extra}`"',
        '''f"use `shardkv ctl {'plan' if dry else 'heal'}`"''',
        '"set it with `shardkv ctl growth sometimes`"',
        '"Example: shardkv put a b && shardkv get a --timeout soon"',
    ],
)
def test_wrong_command_is_found(source: str) -> None:
    source = source if source.startswith("def") else f"print({source})"
    assert len(problems(list(python_strings(source)))) == 1


def test_every_suggestion_for_an_unknown_command_parses() -> None:
    for prefix, table in (("", hints.COMMAND_SUGGESTIONS), ("ctl ", hints.CTL_COMMAND_SUGGESTIONS)):
        for text in table.values():
            for line in re.findall("'(.+?)'", text) or [text]:
                assert not problem(line if "shardkv" in line else prefix + line, False), line
