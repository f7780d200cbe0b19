"""The CLI entry point: the `shardkv` and `shardkv ctl` groups, and central error reporting.

Commands are imported lazily from the modules listed in `COMMANDS`.
"""

import importlib
import json
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import click

from shardkv.cli import hints, output, spellings
from shardkv.cli.examples import cli_command
from shardkv.common.version import __version__
from shardkv.process.startup import reduce_garbage_collection, restore_sigterm, silence_grpc
from shardkv.settings.env import carriage_return_hint_for, environment
from shardkv.settings.values import boolean
from shardkv.util.text import one_line

if TYPE_CHECKING:
    from shardkv.cli.failures import Failure


MESSAGE_CHARACTERS_MAX: Final = 2000


class LazyGroup(click.Group):
    """A command group that imports its commands lazily and suggests alternatives for unknown ones.

    Args:
        table: The import path and summary line of each command, so that printing help imports
            nothing.
        sections: The command names under each help heading, or None for a single list.
        suggestions: Suggestions for commands that other tools have. A suggestion that contains
            quotes is printed verbatim.
    """

    def __init__(
        self,
        *args: Any,
        table: Mapping[str, tuple[str, str]],
        sections: Mapping[str, Sequence[str]] | None = None,
        suggestions: Mapping[str, str] | None = None,
        **kwargs: Any,
    ) -> None:
        super().__init__(*args, **kwargs)
        self._table = table
        self._suggestions = suggestions or {}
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
        if args and args[0] in self._table:
            output.COMMAND.set(f"{ctx.command_path} {args[0]}")
        elif args and not args[0].startswith("-"):
            message = hints.unknown_command(args[0], self._table, self._suggestions)
            raise click.UsageError(message, ctx)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        wide = max(map(len, self._table))
        for heading, names in self._sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(wide), self._table[name][1]) for name in names])


COMMANDS: Final = {
    "put": ("shardkv.cli.keys:put", "Set the value of a key."),
    "get": ("shardkv.cli.keys:get", "Print the value of a key."),
    "append": ("shardkv.cli.keys:append", "Append to the value of a key."),
    "delete": ("shardkv.cli.keys:delete", "Delete keys."),
    "merge": ("shardkv.cli.keys:merge", "Resolve a conflict between a key and its siblings."),
    "add": ("shardkv.cli.transactions:add", "Increment or decrement an integer value."),
    "expire": ("shardkv.cli.keys:expire", "Set or show the TTL of a key."),
    "persist": ("shardkv.cli.keys:persist", "Remove the TTL of a key."),
    "batch": ("shardkv.cli.transactions:batch", "Write several keys atomically."),
    "txn": ("shardkv.cli.transactions:txn", "Run a conditional transaction."),
    "snapshot": ("shardkv.cli.transactions:snapshot", "Read several keys at one point in time."),
    "list": ("shardkv.cli.listing:list_", "List keys in order."),
    "count": ("shardkv.cli.listing:count", "Count keys."),
    "query": ("shardkv.cli.query:query", "Find records by their fields."),
    "indexes": ("shardkv.cli.indexes:indexes", "List the indexes of records, or drop one."),
    "lock": ("shardkv.cli.locks:lock", "Run a command while holding a lock."),
    "lease": ("shardkv.cli.locks:lease", "Keep a key alive while a command runs."),
    "watch": ("shardkv.cli.watch:watch", "Watch keys for changes."),
    "files": ("shardkv.cli.files:files", "Upload, download and list files of any size."),
    "import": ("shardkv.cli.import_command:import_", "Import a directory, an export, CSV or JSON."),
    "export": ("shardkv.cli.export_command:export", "Export keys and values to a file."),
    "status": ("shardkv.cli.status:status", "Show the status of nodes, groups and shards."),
    "top": ("shardkv.cli.top:top", "Monitor throughput, latency and migrations live."),
    "du": ("shardkv.cli.usage:du", "Show the largest prefixes, keys and shards."),
    "hot": ("shardkv.cli.usage:hot", "Show the busiest shards and keys."),
    "ctl": ("shardkv.cli.main:ctl", "Manage groups, shards, replicas and nodes."),
    "backup": (
        "shardkv.cli.backup:backup",
        "Back up a cluster once or continuously, or check backups.",
    ),
    "restore": ("shardkv.cli.restore:restore", "Restore a backup to a new cluster."),
    "rescue": ("shardkv.cli.rescue:rescue", "Copy the readable keys out of a damaged store."),
    "user": ("shardkv.cli.users:user", "Manage users and their permissions."),
    "access": ("shardkv.cli.users:access", "Enable or disable authentication."),
    "login": ("shardkv.cli.login:login", "Log in and save the credentials."),
    "logout": ("shardkv.cli.login:logout", "Delete the saved login."),
    "whoami": ("shardkv.cli.login:whoami", "Show the current user and its permissions."),
    "up": ("shardkv.cli.nodes:up", "Run a whole cluster on this machine."),
    "node": ("shardkv.cli.nodes:node", "Run a node from an existing data directory."),
    "auto": ("shardkv.cli.nodes:auto", "Run a node that bootstraps or joins a cluster."),
    "server": ("shardkv.cli.server:server", "Run a node with Dynamo-style flags."),
    "redis": ("shardkv.cli.redis:redis", "Run a gateway for Redis clients."),
    "probe": ("shardkv.cli.probe:probe", "Check the liveness or readiness of a node."),
    "init": ("shardkv.cli.nodes:init", "Create the data directory for a new node."),
    "demo": ("shardkv.cli.demo:demo", "Run a fault tolerance demo."),
    "bench": ("shardkv.cli.bench:bench", "Measure throughput and latency."),
    "version": ("shardkv.cli.main:version", "Print the version."),
    "help": ("shardkv.cli.main:help_", "Show help for a command."),
}
"""The import path and summary line of each command, so that printing help imports nothing."""

SECTIONS: Final = {
    "Keys": (
        *("put", "get", "append", "delete", "add", "expire", "persist"),
        *("batch", "txn", "snapshot", "merge"),
        *("list", "count", "query", "watch", "lock", "lease", "files", "import", "export"),
    ),
    "Clusters": (
        *("status", "top", "du", "hot", "indexes"),
        *("ctl", "backup", "restore", "rescue", "bench"),
    ),
    "Users": ("user", "access", "login", "logout", "whoami"),
    "Nodes": ("up", "node", "auto", "server", "redis", "probe", "init"),
    "About": ("demo", "version", "help"),
}

SERVER_COMMANDS: Final = ("up", "node", "auto", "server", "redis")
"""Commands that use standard error as a log, so gRPC may also write to it."""

CREATING_COMMANDS: Final = (*SERVER_COMMANDS, "init", "export", "backup", "restore", "rescue")
"""Commands that create something on this machine, and whose output only reports that."""

HELP: Final = """A sharded, replicated key/value store with linearizable reads and exactly-once
writes.

\b
  shardkv up                        start a 3-node cluster in ./data
  shardkv put greeting hello        write a key (in another terminal)
  shardkv get greeting
  shardkv put -- temperature -5     -- ends option parsing
  shardkv status --watch

Commands locate the cluster from the first of these that is available: --endpoints,
SHARDKV_ENDPOINTS, ./data/cluster.yaml, SHARDKV_SEEDS, or node directories under the current
directory.

Exit status: 0 success, 1 rejected or not found, 2 usage or configuration error, 3 timeout (the
outcome of a write is unknown), 4 data unusable, 5 resource in use, 6 partial rescue.

Shell completion: eval "$(_SHARDKV_COMPLETE=bash_source shardkv)" (or zsh_source, fish_source).
"""

CTL_COMMANDS: Final = {
    "query": ("shardkv.cli.configuration:query", "Show a shard configuration."),
    "join": ("shardkv.cli.configuration:join", "Add groups to the configuration."),
    "leave": ("shardkv.cli.configuration:leave", "Remove groups from the configuration."),
    "move": ("shardkv.cli.configuration:move", "Assign a shard to a group."),
    "replace": ("shardkv.cli.replicas:replace", "Move a node's replicas to another node."),
    "cordon": ("shardkv.cli.replicas:cordon", "Place no new replicas on nodes."),
    "uncordon": (
        "shardkv.cli.replicas:uncordon",
        "Return cordoned or drained nodes to service.",
    ),
    "drain": ("shardkv.cli.replicas:drain", "Move all replicas off nodes to decommission them."),
    "add-replica": ("shardkv.cli.replicas:add_replica", "Add a replica to a group."),
    "remove-replica": ("shardkv.cli.replicas:remove_replica", "Remove a replica from a group."),
    "copies": (
        "shardkv.cli.configuration:copies",
        "Show or set the replication factor.",
    ),
    "growth": (
        "shardkv.cli.configuration:growth",
        "Show or set the automatic rebalancing mode.",
    ),
    "move-budget": ("shardkv.cli.configuration:move_budget", "Show or set the pace of moves."),
    "plan": (
        "shardkv.cli.explain:plan",
        "Show the imbalance and the next self-healing step.",
    ),
    "verify": ("shardkv.cli.verify:verify", "Check that the replicas of each group are identical."),
    "compact": ("shardkv.cli.compact:compact", "Free the disk space of deleted data now."),
    "explain": ("shardkv.cli.explain:explain", "Diagnose a key, shard, group or node."),
    "transfer": ("shardkv.cli.replicas:transfer", "Transfer the leadership of a group to a node."),
    "wait": ("shardkv.cli.replicas:wait", "Wait until every group is healthy."),
    "forget": ("shardkv.cli.replicas:forget", "Unregister a permanently removed node."),
    "pre-rollout": ("shardkv.cli.rollout:pre_rollout", "Check a Kubernetes rollout for safety."),
    "post-rollout": ("shardkv.cli.rollout:post_rollout", "Forget the pods that a rollout removed."),
    "recover": ("shardkv.cli.recover:recover", "Recover a group that has lost its quorum."),
    "abandon": ("shardkv.cli.recover:abandon", "Abandon a group that has no surviving replica."),
    "salvage": ("shardkv.cli.salvage:salvage", "Deliver the hinted writes of a damaged node."),
    "retire": ("shardkv.cli.recover:retire", "Delete a node's replica of a former group."),
}
"""The import path and summary line of each `ctl` subcommand."""


@click.group(
    cls=LazyGroup,
    table=COMMANDS,
    sections=SECTIONS,
    suggestions={verb: f"ctl {verb}" for verb in CTL_COMMANDS} | hints.COMMAND_SUGGESTIONS,
    help=HELP,
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, "--version", message="shardkv %(version)s")
def shardkv() -> None:
    """The root command group. Its help text is `HELP`."""


@cli_command(
    "shardkv ctl query",
    "shardkv ctl join 3=n1,n2,n3",
    "shardkv ctl plan",
    "shardkv ctl replace n2 n7 --dry-run",
    "shardkv ctl explain s12",
    cls=LazyGroup,
    table=CTL_COMMANDS,
    suggestions=hints.CTL_COMMAND_SUGGESTIONS,
)
def ctl() -> None:
    """Manage groups, shard assignments and replica placement.

    Every change to groups or shards creates a numbered configuration, which `ctl query` shows. Any
    command can be interrupted safely; run it again to finish.
    """


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command line, and exit with its status."""
    restore_sigterm()
    output.wrap_standard_streams()
    arguments = sys.argv[1:] if arguments is None else arguments
    if _command_in(arguments) not in SERVER_COMMANDS:
        reduce_garbage_collection()
    sys.exit(run(arguments))


def _command_in(arguments: Sequence[str]) -> str:
    return next((word for word in arguments if word in COMMANDS), "")


class _Outcome(NamedTuple):
    """The exit status of a command, and its failure if any."""

    status: int
    failure: "Failure | None" = None


def run(arguments: Sequence[str]) -> int:
    """Run a command line and return its exit status."""
    name = _command_in(arguments)
    if name not in SERVER_COMMANDS or name == "up":  # Its nodes write to the user's terminal.
        silence_grpc()
    if name in CREATING_COMMANDS:
        output.defer_output_errors()
    output.COMMAND.set(f"shardkv {name}".rstrip())
    end = _invoke(arguments)
    lost = output.finish()
    if lost is not None:
        if lost.is_broken_pipe and not lost.is_report:
            return output.BROKEN_PIPE_STATUS
        if not lost.is_broken_pipe:
            from shardkv.cli.failures import Exit, Failure

            done = "the command succeeded, but " if lost.is_report and end.status == 0 else ""
            message = f"{done}the output could not be written: {lost.reason}"
            _print_failure(Failure(Exit.REFUSED, message, "AnswerLost"), arguments)
        if not lost.is_report:
            return 1
    if end.failure is not None:
        _print_failure(end.failure, arguments)
    return end.status


def _invoke(arguments: Sequence[str]) -> _Outcome:
    """Run a command line and return its outcome without reporting a failure."""
    try:
        result = shardkv.main(
            args=list(arguments), prog_name="shardkv", standalone_mode=False
        )  # raises instead of exiting
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help() if error.ctx else str(error), err=True)
        return _Outcome(2)
    except click.ClickException as error:
        return _usage_outcome(error)
    except click.exceptions.Exit as ended:
        return _Outcome(ended.exit_code)
    except output.OutputLost:
        return _Outcome(1)  # `run` reports the cause.
    except (Exception, KeyboardInterrupt) as error:
        from shardkv.cli.failures import report_for

        if boolean(environment().get("SHARDKV_TRACEBACK", "")):
            traceback.print_exception(error)
        failure = report_for(KeyboardInterrupt() if isinstance(error, click.Abort) else error)
        return _Outcome(failure.status, failure)
    return _Outcome(result if isinstance(result, int) else 0)


def _usage_outcome(error: click.ClickException) -> _Outcome:
    from shardkv.cli.failures import Exit, Failure

    context = getattr(error, "ctx", None)
    if context is not None:
        output.COMMAND.set(context.command_path)
    message = " ".join(error.format_message().split()).rstrip(".")
    hint = f"see `{output.COMMAND.get()} --help`"
    suggestion = None
    if context is not None and isinstance(error, click.NoSuchOption):
        suggestion = hints.for_option(error.option_name, context)
        # Omit Click's own suggestions, which are based only on spelling.
        message = error.message.rstrip(".") + (f"; {suggestion}" if suggestion else "")
    if context is not None and not suggestion and (advice := hints.for_stray_words(error, context)):
        hint += f"; {advice}"
    return _Outcome(Exit.USAGE, Failure(Exit.USAGE, message, "UsageError", hint))


def _print_failure(failure: "Failure", arguments: Sequence[str]) -> None:
    message, hint = one_line(failure.message, MESSAGE_CHARACTERS_MAX), failure.hint
    # The invisible character may be the cause of a wrong password, a missing file and much else.
    if "carriage return" not in failure.message:
        hint = "; ".join(filter(None, (hint, carriage_return_hint_for(environment()))))
    if spellings.wants_json(arguments):
        click.echo(json.dumps({"error": message, "code": failure.code, "hint": hint}), err=True)
    else:
        output.note(f"{message} ({hint})" if hint else message)


@cli_command("shardkv version")
def version() -> None:
    """Print the version, and name the LevelDB binding on standard error."""
    from raft.disk.leveldb_binding import binding
    from raft.errors import BindingMissing

    click.echo(f"shardkv {__version__}")  # Scripts parse standard output, so it has only this line.
    try:
        click.echo(f"storage: {binding()}", err=True)
    except BindingMissing as error:
        click.echo(f"storage: none; {error}", err=True)


@cli_command(
    "shardkv help",
    "shardkv help batch",
    "shardkv help ctl join",
    name="help",
)
@click.argument("command", nargs=-1)
@click.pass_context
def help_(context: click.Context, command: tuple[str, ...]) -> None:
    """Show the list of commands, or the help for one command."""
    shown = context.parent
    assert shown is not None
    for word in command:
        if not isinstance(shown.command, click.Group):
            raise click.UsageError(f"`{shown.command_path}` has no subcommands", context)
        _, found, _ = shown.command.resolve_command(shown, [word])
        assert found is not None
        shown = click.Context(found, info_name=word, parent=shown)
    click.echo(shown.get_help())
