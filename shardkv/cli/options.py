"""Options and arguments that several commands have, and how they are read.

Commands that read have `--consistency` and `--max-age`. Commands that write accept `--consistency`
as well, as other stores do. It matters only to `put` and `delete`, where writes are kept.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any, Final, TypedDict, TypeVar

import click

from labrpc.errors import AddressInUse
from shardkv.cli.request import Seconds
from shardkv.consistency import ONE, STALE_SECONDS_MAX
from shardkv.settings.values import boolean
from shardkv.util.text import quoted, unescaped

C = TypeVar("C", bound=Callable[..., Any] | click.Command)

escaped_option: Final = click.option(
    "--escaped",
    is_flag=True,
    help="Interpret keys as `shardkv list` prints them, with escapes such as \\n, \\x1b, "
    "\\u202e and \\\\.",
)


class Switch(click.Choice[str]):
    """A choice between two words, each of which can also be given as a boolean."""

    def __init__(self, *, on: str, off: str) -> None:
        super().__init__((on, off), case_sensitive=False)
        self._words: dict[bool | None, str] = {True: on, False: off}

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        return super().convert(self._words.get(boolean(str(value)), value), param, ctx)


def single_option(*names: str, absent: Any = None, **attributes: Any) -> Callable[[C], C]:
    """An option that decides what is written. Where it is given twice, no order tells which one
    was meant, so it is refused. (Of other options the last one counts.)

    Args:
        absent: The value where it is not given.
    """

    def only(context: click.Context, option: click.Parameter, given: tuple[Any, ...]) -> Any:
        if len(given) > 1:
            flags = " or ".join(option.opts)
            raise click.UsageError(
                f"{flags} was given {len(given)} times but is allowed only once", context
            )
        return given[0] if given else absent

    return click.option(*names, multiple=True, callback=only, **attributes)


@contextmanager
def port_conflict_hint(way: str) -> Iterator[None]:
    """Where a port of the command is in use, say by which way others are chosen."""
    try:
        yield
    except AddressInUse as error:
        from shardkv.cli.failures import Exit, Failure

        hint = f"stop the process that uses the port, or choose another port {way}"
        raise Failure(Exit.IN_USE, str(error), type(error).__name__, hint) from error


class WrapperCommand(click.Command):
    """A command with a name or key, and another program's command line behind that. Options there
    are taken by this one, unless `--` stands before them: whoever leaves it out is told."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        taken = self._taken(args)
        try:
            rest = super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            if error.option_name not in taken:
                raise
            raise click.UsageError(f"{error.format_message()} {_BEHIND}", ctx) from None
        if taken:
            click.echo(
                f"{ctx.command_path}: interpreted {', '.join(taken)} as its own option; {_BEHIND}",
                err=True,
            )
        return rest

    @property
    def own_arguments(self) -> int:
        """The number of arguments that precede the other program's command line."""
        return sum(isinstance(one, click.Argument) and one.nargs == 1 for one in self.params)

    def _taken(self, args: list[str]) -> list[str]:
        """Options that stand behind the first word of the other command line."""
        own = self.own_arguments
        options = {name: one for one in self.params for name in one.opts if name.startswith("-")}
        words, taken = 0, []
        waiting = iter(args)
        for word in waiting:
            if word == "--":
                break
            if not word.startswith("-") or word == "-":
                words += 1
                continue
            if words > own:
                taken.append(word.partition("=")[0])
            option = options.get(word)
            if isinstance(option, click.Option) and not option.is_flag:
                next(waiting, None)
        return taken


_BEHIND: Final = "put -- before COMMAND to pass options to it"


def key_bytes(text: str, *, escaped: bool = False) -> bytes:
    """The bytes of an argument just as they were typed, whether they are UTF-8 or not (PEP 383).

    Args:
        escaped: Whether it was typed as `shardkv list` prints keys.

    Raises:
        UsageError: `list` prints no key like this.
    """
    if not escaped:
        return os.fsencode(text)
    try:
        return unescaped(text)
    except ValueError as error:
        raise click.UsageError(f"--escaped: {quoted(text)} {error}") from error


OWN: Final = ("linearizable", "spread", "stale")
REPLICAS: Final[dict[str, str]] = {"one": "stale", "quorum": "linearizable", "all": "linearizable"}
"""Words of stores where one says how many replicas must answer, and the read of ours that promises
the same."""
READS_HELP: Final = (
    "Read consistency. linearizable reads from the leader and sees every acknowledged write. "
    "spread gives the same guarantee from any replica. stale reads any replica's local state, "
    "up to --max-age old. one is an alias for stale; quorum and all are aliases for "
    "linearizable. For keys under hinted_handoff_prefixes, one reads from a single node with "
    "no age limit."
)
KEEPS_HELP: Final = (
    "With one, a single node stores the write as a hinted write if the quorum is unavailable, "
    "and delivers it later. This applies only to keys under hinted_handoff_prefixes and to "
    "writes without other options. In all other cases, including all, a write is acknowledged "
    "once a majority of replicas has it on disk."
)
WRITES_HELP: Final = (
    "Accepted for compatibility and ignored. Every write is acknowledged once a majority of "
    "replicas has it on disk, and is then visible to every linearizable read."
)


class ReadOptions(TypedDict):
    """Arguments for the clerk's reads."""

    consistency: str
    max_age: float | None


def read_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command the options of a read, and hand it a `ReadOptions` as `how`."""

    @click.option(
        "--consistency",
        type=click.Choice((*OWN, *REPLICAS), case_sensitive=False),
        default=OWN[0],
        show_default=True,
        help=READS_HELP,
    )
    @click.option(
        "--max-age",
        type=Seconds(STALE_SECONDS_MAX, may_be_0=True),
        metavar="SECONDS",
        help="Maximum staleness with --consistency stale or one.  [default: 10]",
    )
    @wraps(command)
    def reading(*args: Any, consistency: str, max_age: float | None, **kwargs: Any) -> Any:
        chosen = REPLICAS.get(consistency, consistency)
        if max_age is not None and chosen != "stale":
            raise click.UsageError("--max-age requires --consistency stale (or one)")
        how = ReadOptions(consistency=ONE if consistency == ONE else chosen, max_age=max_age)
        return command(*args, how=how, **kwargs)

    return reading


_OF_A_WRITE: Final = click.Choice(tuple(REPLICAS), case_sensitive=False)
hinted_handoff_option: Final = click.option("--consistency", type=_OF_A_WRITE, help=KEEPS_HELP)


def write_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command that writes `--consistency`, which is accepted and ignored."""

    @click.option("--consistency", type=_OF_A_WRITE, help=WRITES_HELP)
    @wraps(command)
    def writing(*args: Any, consistency: str | None, **kwargs: Any) -> Any:
        return command(*args, **kwargs)

    return writing
