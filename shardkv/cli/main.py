"""The groups `shardkv` and `shardkv ctl`, and the one place where all failures are reported.

A command is imported only when it is called: `COMMANDS` says where each is.
"""

import importlib
import json
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import click

from shardkv.cli import hints, output, spellings
from shardkv.process.startup import reduce_garbage_collection, restore_sigterm, silence_grpc
from shardkv.settings.env import environment
from shardkv.settings.values import boolean
from shardkv.version import __version__

if TYPE_CHECKING:
    from shardkv.cli.failures import ErrorReport


class LazyGroup(click.Group):
    """Finds commands without importing all of them, and guesses what was meant.

    Args:
        table: For each command where it is, and its line in the list: so nothing is imported to
            print that.
        sections: The names under each heading of the list; None: all under one.
        meant: For words that are no commands, the one that does what they say elsewhere; several
            stand in quotes, with words between them.
    """

    def __init__(
        self,
        *args: Any,
        table: Mapping[str, tuple[str, str]],
        sections: Mapping[str, Sequence[str]] | None = None,
        meant: Mapping[str, str] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._table, self._meant = table, meant or {}
        self._sections = sections or {"Commands": tuple(table)}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self._table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._table:
            return None
        module, _, name = self._table[cmd_name][0].partition(":")
        return cast(click.Command, getattr(importlib.import_module(module), name))

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, spellings.normalized(ctx, args))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] not in self._table and not args[0].startswith("-"):
            raise click.UsageError(hints.unknown_command(args[0], self._table, self._meant), ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        wide = max(map(len, self._table))
        for heading, names in self._sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(wide), self._table[name][1]) for name in names])


COMMANDS: Final = {
    "put": ("shardkv.cli.keys:put", "Write a key."),
    "get": ("shardkv.cli.keys:get", "Print a key's value."),
    "append": ("shardkv.cli.keys:append", "Add to the end of a key's value."),
    "delete": ("shardkv.cli.keys:delete", "Make a key absent."),
    "merge": ("shardkv.cli.keys:merge", "Make one value of a key and its copies."),
    "add": ("shardkv.cli.transactions:add", "Add to the number that a key's value is."),
    "expire": ("shardkv.cli.keys:expire", "Let a key end by itself, or see when it does."),
    "persist": ("shardkv.cli.keys:persist", "Let a key stay that was to end."),
    "batch": ("shardkv.cli.transactions:batch", "Write several keys: all of them, or none."),
    "txn": ("shardkv.cli.transactions:txn", "Check keys, and write others if all is true."),
    "snapshot": ("shardkv.cli.transactions:snapshot", "Print keys as they are at one instant."),
    "list": ("shardkv.cli.keys:list_", "Print keys in order."),
    "lock": ("shardkv.cli.locks:lock", "Run a command while holding a lock."),
    "lease": ("shardkv.cli.locks:lease", "Keep a key for as long as a command runs."),
    "watch": ("shardkv.cli.watch:watch", "Print changes, or run a command for each."),
    "files": ("shardkv.cli.files:files", "Put, get and list files of any size."),
    "import": ("shardkv.cli.import_command:import_", "Write files to keys, or an export back."),
    "export": ("shardkv.cli.export_command:export", "Write keys and values to a file."),
    "status": ("shardkv.cli.status:status", "Show nodes, groups, members and shards."),
    "top": ("shardkv.cli.top:top", "Watch nodes, leaders, rates, latencies and moves."),
    "ctl": ("shardkv.cli.main:ctl", "Join and leave groups, move shards, see configurations."),
    "backup": ("shardkv.cli.backup:backup", "Make a backup of a running cluster, or verify one."),
    "restore": ("shardkv.cli.backup:restore", "Make a new cluster's data from a backup."),
    "user": ("shardkv.cli.users:user", "Add users, and say what each may do."),
    "access": ("shardkv.cli.users:access", "Ask everybody who they are, or stop asking."),
    "login": ("shardkv.cli.login:login", "Say who you are, for all later commands."),
    "logout": ("shardkv.cli.login:logout", "Forget the login."),
    "whoami": ("shardkv.cli.login:whoami", "Show who you are here, and what you may do."),
    "up": ("shardkv.cli.nodes:up", "Run a whole cluster on this machine."),
    "node": ("shardkv.cli.nodes:node", "Run one node on its directory."),
    "auto": ("shardkv.cli.nodes:auto", "Run a node that forms its cluster with others."),
    "server": ("shardkv.cli.server:server", "The same, with the flags of other stores."),
    "redis": ("shardkv.cli.redis:redis", "Serve programs that speak the Redis protocol."),
    "probe": ("shardkv.cli.probe:probe", "Ask a node whether it is live or ready."),
    "init": ("shardkv.cli.nodes:init", "Make a node's directory."),
    "demo": ("shardkv.cli.demo:demo", "See a cluster survive; every byte is checked."),
    "bench": ("shardkv.cli.bench:bench", "Put load on a cluster, and print figures."),
    "version": ("shardkv.cli.main:version", "Print the version."),
    "help": ("shardkv.cli.main:help_", "Show this, or a command's help."),
}
"""For each command where it is, and its line in the list: so nothing is imported to print that."""

SECTIONS: Final = {
    "Keys": (
        *("put", "get", "append", "delete", "add", "expire", "persist"),
        *("batch", "txn", "snapshot", "merge"),
        *("list", "watch", "lock", "lease", "files", "import", "export"),
    ),
    "Clusters": ("status", "top", "ctl", "backup", "restore", "bench"),
    "Users": ("user", "access", "login", "logout", "whoami"),
    "Nodes": ("up", "node", "auto", "server", "redis", "probe", "init"),
    "About": ("demo", "version", "help"),
}

SERVERS: Final = ("up", "node", "auto", "server", "redis")
"""Commands whose standard error is a log, so gRPC may write to it, too."""

MAKERS: Final = (*SERVERS, "init", "export", "backup", "restore")
"""Commands that make something on this machine, and whose output tells of it."""

HELP: Final = """A sharded, replicated key/value store: linearizable, each write exactly once.

\b
  shardkv up                        a cluster of 3 nodes, data in ./data
  shardkv put greeting hello        in another terminal
  shardkv get greeting
  shardkv put -- temperature -5     after -- nothing is an option
  shardkv status --watch

The cluster is found by --endpoints, else SHARDKV_ENDPOINTS, else ./data/cluster.yaml, else
SHARDKV_SEEDS, else by the directories of its nodes, if they are here.

Exit status: 0 done, 1 refused or not found, 2 usage or configuration, 3 no answer in time (the
outcome of a write is then unknown), 4 data unusable, 5 in use.

Shell completion: eval "$(_SHARDKV_COMPLETE=bash_source shardkv)" (or zsh_source, fish_source).
"""

CTL_COMMANDS: Final = {
    "query": ("shardkv.cli.configuration:query", "Show a configuration."),
    "join": ("shardkv.cli.configuration:join", "Let groups take part."),
    "leave": ("shardkv.cli.configuration:leave", "Let groups take part no more."),
    "move": ("shardkv.cli.configuration:move", "Give one shard to one group."),
    "replace": ("shardkv.cli.replicas:replace", "Move a node's replicas to another node."),
    "cordon": ("shardkv.cli.node_states:cordon", "Place no new replicas on nodes."),
    "uncordon": (
        "shardkv.cli.node_states:uncordon",
        "Return cordoned or drained nodes to service.",
    ),
    "drain": ("shardkv.cli.node_states:drain", "Move all replicas off nodes, to stop them."),
    "add-replica": ("shardkv.cli.replicas:add_replica", "Give a group one replica more."),
    "remove-replica": ("shardkv.cli.replicas:remove_replica", "Take a replica out of a group."),
    "copies": (
        "shardkv.cli.configuration:copies",
        "Show or set how many copies of all there are to be.",
    ),
    "growth": (
        "shardkv.cli.configuration:growth",
        "Show or set whether new nodes get their share.",
    ),
    "plan": (
        "shardkv.cli.explain:plan",
        "Show what the cluster does next to mend itself, and why.",
    ),
    "verify": ("shardkv.cli.verify:verify", "Compare the replicas of each group, shard by shard."),
    "explain": ("shardkv.cli.explain:explain", "Say where a key, shard, group or node is."),
    "transfer": ("shardkv.cli.replicas:transfer", "Let a node lead a group."),
    "wait": ("shardkv.cli.replicas:wait", "Wait until every group has all its voters."),
    "forget": ("shardkv.cli.replicas:forget", "Forget a node that is gone for good."),
    "pre-rollout": ("shardkv.cli.rollout:pre_rollout", "Check a Kubernetes rollout for safety."),
    "post-rollout": ("shardkv.cli.rollout:post_rollout", "Forget the pods that a rollout removed."),
    "recover": ("shardkv.cli.recover:recover", "Go on where a majority is lost: plan, apply."),
    "abandon": ("shardkv.cli.recover:abandon", "Give up a group of which nothing is left."),
    "salvage": ("shardkv.cli.salvage:salvage", "Deliver the hinted writes of a damaged node."),
    "retire": ("shardkv.cli.recover:retire", "Delete what a node holds of a former group."),
}
"""For each command where it is, and its line in the list: so nothing is imported to print that."""


@click.group(
    cls=LazyGroup,
    table=COMMANDS,
    sections=SECTIONS,
    meant={verb: f"ctl {verb}" for verb in CTL_COMMANDS} | hints.COMMANDS_MEANT,
    help=HELP,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, "--version", message="shardkv %(version)s")
def shardkv() -> None:
    """Defined by `HELP`."""


@click.group(
    cls=LazyGroup,
    table=CTL_COMMANDS,
    meant=hints.CTL_COMMANDS_MEANT,
    epilog="""\b
Examples:
  shardkv ctl query
  shardkv ctl join 3=n1,n2,n3
  shardkv ctl plan
  shardkv ctl replace n2 n7 --dry-run
  shardkv ctl explain s12
""",
)
def ctl() -> None:
    """Change which groups take part, which shards they own, and which nodes hold them.

    Each change of groups or shards makes one numbered configuration; `ctl query` shows them.
    Every command may be cut off anywhere, and finished by running it again.
    """


USER_COMMANDS: Final = {
    "add": ("shardkv.cli.users:add", "Make a user."),
    "set": ("shardkv.cli.users:set_", "Give a user other rights."),
    "token": ("shardkv.cli.users:token", "Give a user a new token, or end the old ones."),
    "password": ("shardkv.cli.users:password", "Give a user a new password."),
    "remove": ("shardkv.cli.users:remove", "Remove a user, also where it is connected."),
    "list": ("shardkv.cli.users:list_", "Show all users, and what each may do."),
}
ACCESS_COMMANDS: Final = {
    "on": ("shardkv.cli.users:on", "Refuse whoever is no user."),
    "off": ("shardkv.cli.users:off", "Let everybody do everything again."),
    "who": ("shardkv.cli.users:who", "Show who is connected, and who would be refused."),
}


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command line, and exit with its status."""
    restore_sigterm()
    output.wrap_standard_streams()
    arguments = sys.argv[1:] if arguments is None else arguments
    if _command_in(arguments) not in SERVERS:
        reduce_garbage_collection()
    sys.exit(run(arguments))


def _command_in(arguments: Sequence[str]) -> str:
    return next((word for word in arguments if word in COMMANDS), "")


class _Outcome(NamedTuple):
    """How a command ended."""

    status: int
    failure: "ErrorReport | None" = None
    command: str = ""


def run(arguments: Sequence[str]) -> int:
    """Run a command line; returns its exit status."""
    name = _command_in(arguments)
    if name not in SERVERS:
        silence_grpc()
    if name in MAKERS:
        output.defer_output_errors()
    end = _carry_out(arguments)
    lost = output.finish()
    if lost is not None:
        if lost.nobody_reads and not lost.is_report:
            return output.NOBODY_READS
        if not lost.nobody_reads:
            done = "done, but " if lost.is_report and end.status == 0 else ""
            _tell_lost(f"{done}the answer could not be written: {lost.why}", arguments)
        if not lost.is_report:
            return 1
    if end.failure is not None:
        _tell(end.failure, end.command, arguments)
    return end.status


def _carry_out(arguments: Sequence[str]) -> _Outcome:
    """Run a command line. Its failure is not told yet."""
    try:
        result = shardkv.main(
            args=list(arguments), prog_name="shardkv", standalone_mode=False
        )  # raises instead of exiting
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help() if error.ctx else str(error), err=True)
        return _Outcome(2)
    except click.ClickException as error:
        return _misused(error, arguments)
    except click.exceptions.Exit as ended:
        return _Outcome(ended.exit_code)
    except output.OutputLost:
        return _Outcome(1)  # `run` says why
    except (click.Abort, KeyboardInterrupt):
        return _failed(KeyboardInterrupt(), arguments)
    except Exception as error:
        return _failed(error, arguments)
    return _Outcome(result if isinstance(result, int) else 0)


def _misused(error: click.ClickException, arguments: Sequence[str]) -> _Outcome:
    from shardkv.cli.failures import ErrorReport, Exit

    context = getattr(error, "ctx", None)
    command = context.command_path if context is not None else _named(arguments)
    message = " ".join(error.format_message().split()).rstrip(".")
    hint = f"see `{command} --help`"
    meant = None
    if context is not None and isinstance(error, click.NoSuchOption):
        meant = hints.for_option(error.option_name, context)
        # Click's own suggestions go by spelling alone, so they are left out.
        message = error.message.rstrip(".") + (f"; {meant}" if meant else "")
    if context is not None and not meant and (about := hints.for_stray_words(error, context)):
        hint += f"; {about}"
    return _Outcome(Exit.USAGE, ErrorReport(Exit.USAGE, "UsageError", message, hint), command)


def _failed(error: BaseException, arguments: Sequence[str]) -> _Outcome:
    from shardkv.cli.failures import report_for

    if boolean(environment().get("SHARDKV_TRACEBACK", "")):
        traceback.print_exception(error)
    failure = report_for(error)
    return _Outcome(failure.status, failure, _named(arguments))


def _named(arguments: Sequence[str]) -> str:
    """The command's name, for messages: `shardkv put`, `shardkv ctl join`."""
    at = next((at for at, word in enumerate(arguments) if word in COMMANDS), len(arguments))
    words = [*arguments[at : at + 1]]
    below = {"ctl": CTL_COMMANDS, "user": USER_COMMANDS, "access": ACCESS_COMMANDS}
    if words and words[0] in below:
        words += [word for word in arguments[at + 1 :] if word in below[words[0]]][:1]
    return " ".join(["shardkv", *words])


def _tell_lost(message: str, arguments: Sequence[str]) -> None:
    from shardkv.cli.failures import ErrorReport, Exit

    _tell(ErrorReport(Exit.REFUSED, "AnswerLost", message, ""), _named(arguments), arguments)


def _tell(failure: "ErrorReport", command: str, arguments: Sequence[str]) -> None:
    from shardkv.cli.failures import MESSAGE_CHARACTERS_MAX, format_report
    from shardkv.util.text import one_line

    if spellings.wants_json(arguments):
        text = json.dumps(
            {
                "error": one_line(failure.message, MESSAGE_CHARACTERS_MAX),
                "code": failure.code,
                "hint": failure.hint,
            }
        )
    else:
        text = format_report(failure, command)
    click.echo(text, err=True)


@click.command(epilog="Example: shardkv version")
def version() -> None:
    """Print the version."""
    click.echo(f"shardkv {__version__}")


@click.command(
    "help",
    epilog="""\b
Examples:
  shardkv help
  shardkv help batch
  shardkv help ctl join
""",
)
@click.argument("command", nargs=-1)
@click.pass_context
def help_(context: click.Context, command: tuple[str, ...]) -> None:
    """Show the list of commands, or one command's help."""
    shown = context.parent
    assert shown is not None
    for word in command:
        if not isinstance(shown.command, click.Group):
            raise click.UsageError(f"`{shown.command_path}` has no commands of its own", context)
        _, found, _ = shown.command.resolve_command(shown, [word])
        assert found is not None
        shown = click.Context(found, info_name=word, parent=shown)
    click.echo(shown.get_help())
