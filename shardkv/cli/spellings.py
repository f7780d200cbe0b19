"""Rewrite the accepted spellings of a command line into the one that click parses.

Options may come before the command, and long options may have one dash, as in Go programs. A
switch may have a value (`--json=false`), and a boolean setting may be negated (`--no-heal`). The
values of options and everything after `--` are never rewritten.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import click

from shardkv.cli.hints import for_option
from shardkv.settings.values import boolean

CONNECTION_OPTIONS: Final = {
    "endpoints": 1, "server": 1, "timeout": 1, "consistency": 1,
    "tls-ca": 1, "tls-cert": 1, "tls-key": 1, "token-file": 1, "json": 0,
}  # fmt: skip
"""Options that most commands have, and the number of values that each takes."""


class _Located(NamedTuple):
    path: list[str]
    """The command's name, such as `["ctl", "join"]`."""
    context: click.Context
    arguments: list[str]


def normalized(context: click.Context, arguments: Sequence[str]) -> list[str]:
    """Return the arguments of a group with the command first and its options in canonical form."""
    found = _find_command(context, list(arguments), 0)
    if found is None:
        return _without_known_command(context, arguments)
    return [*found.path, *_canonicalize(found.context, found.arguments)]


def wants_json(arguments: Sequence[str]) -> bool:
    """Return whether `--json` is on, in a command line that may be invalid."""
    wanted = False
    for word in arguments:
        if word == "--":
            break
        name, equals, value = word.partition("=")
        if name in ("--json", "-json"):
            wanted = not equals or boolean(value) is True
    return wanted


def leading_words(
    context: click.Context, words: Sequence[str]
) -> Iterator[tuple[str, click.Option | None]]:
    """Yield each argument and option up to `--`, with its declaration. Skip options' values."""
    options, at = _options(context), 0
    while at < len(words) and words[at] != "--":
        name, equals, _ = words[at].partition("=")
        option = options.get(name)
        yield words[at], option
        at += 1 + (_values_after(option, bool(equals), words[at + 1 :]) if option else 0)


def _find_command(context: click.Context, words: list[str], start: int) -> _Located | None:
    """Find the command: the first command name that only its own options precede."""
    group = context.command
    if not isinstance(group, click.Group):
        return _Located([], context, words)
    for at in range(start, len(words)):
        if (command := group.get_command(context, words[at])) is not None:
            inner = click.Context(command, context, words[at], **command.context_settings)
            found = _find_command(inner, words[:at] + words[at + 1 :], at)
            if found is not None and _are_options(found.context, words[:at]):
                return found._replace(path=[words[at], *found.path])
        if not words[0].startswith("-"):
            break
    return None


def _are_options(context: click.Context, words: Sequence[str]) -> bool:
    options, at = _options(context), 0
    while at < len(words):
        name, equals, _ = words[at].partition("=")
        option = options.get(name) or options.get(f"-{name}")
        if option is None:
            return False
        at += 1 + _values_after(option, bool(equals), words[at + 1 :])
    return at == len(words)


def _options(context: click.Context) -> Mapping[str, click.Option]:
    return {
        name: option
        for option in context.command.get_params(context)
        if isinstance(option, click.Option)
        for name in (*option.opts, *option.secondary_opts)
    }


def _is_boolean_setting(option: click.Option | None) -> bool:
    return option is not None and option.flag_value == "true"


def _values_after(option: click.Option, has_value: bool, following: Sequence[str]) -> int:
    """Return how many of the following words are values of the option."""
    if option.is_flag:
        return 0
    if _is_boolean_setting(option) and not has_value:
        return int(bool(following) and boolean(following[0]) is not None)
    return option.nargs - 1 if has_value else option.nargs


def _canonicalize(context: click.Context, words: Sequence[str]) -> list[str]:
    options = _options(context)
    own_arguments: int | None = getattr(context.command, "own_arguments", None)
    items: list[list[str]] = []  # each is an argument, or an option with its values
    at = arguments = 0
    while at < len(words) and words[at] != "--":
        word = words[at]
        at += 1
        if not word.startswith("-") or word == "-":
            arguments += 1
            items.append([word])
            continue
        # In `lock NAME find . -limit`, a single-dash word belongs to the other program.
        if own_arguments is None or arguments <= own_arguments:
            word = _with_two_dashes(context, options, word)
        name, equals, value = word.partition("=")
        option = options.get(name)
        if option is None:
            items.append([_translate(context, options, word)])
        elif option.is_flag and (is_on := boolean(value)) is not None:
            opposite = option.secondary_opts if name in option.opts else option.opts
            items = [item for item in items if options.get(item[0]) is not option]
            if is_on or opposite:
                items.append([name if is_on else opposite[0]])
        else:
            count = _values_after(option, bool(equals), words[at:])
            items.append([word, *words[at : at + count]])
            at += count
    return [*(word for item in items for word in item), *words[at:]]


def _with_two_dashes(context: click.Context, options: Mapping[str, click.Option], word: str) -> str:
    """Add a dash to a long option, even a misspelled one, so that the error shows its full name."""
    name = word.partition("=")[0]
    if name.startswith("--") or len(name) <= 2:
        return word
    negated = options.get(f"--{name.removeprefix('-no-')}")
    is_long = f"-{name}" in options or _is_boolean_setting(negated)
    return f"-{word}" if is_long or for_option(f"-{name}", context) else word


def _translate(context: click.Context, options: Mapping[str, click.Option], word: str) -> str:
    """Translate `--no-SETTING`, and leave any other unknown option for click to report."""
    positive = f"--{word.removeprefix('--no-')}"
    if _is_boolean_setting(options.get(positive)):
        return f"{positive}=false"
    # `add` ignores unknown options in order to read `-5`. It must not mistake `--typo` for a key.
    if word.startswith("--") and context.ignore_unknown_options and not context.resilient_parsing:
        raise click.NoSuchOption(word.partition("=")[0], ctx=context)
    return word


def _without_known_command(context: click.Context, arguments: Sequence[str]) -> list[str]:
    """Move connection options after the command, so that the error reports the actual mistake."""
    early: list[str] = []
    rest = list(arguments)
    while rest and rest[0].startswith("-"):
        name, equals, _ = rest[0].lstrip("-").partition("=")
        if name not in CONNECTION_OPTIONS:
            break
        words = 1 if equals else 1 + CONNECTION_OPTIONS[name]
        early += [f"--{rest[0].lstrip('-')}", *rest[1:words]]
        del rest[:words]
    if rest and not rest[0].startswith("-"):
        return [rest[0], *early, *rest[1:]]
    if rest and f"-{rest[0]}" in _options(context):  # -help or -version
        rest[0] = f"-{rest[0]}"
    return rest
