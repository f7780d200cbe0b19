"""Shared support for client commands: connection options, cluster discovery and Ctrl-C handling.

A cluster created by `shardkv up` is discovered through its cluster file, which also records how to
start each node.
"""

import asyncio
import math
import os
import re
import shlex
import sys
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

import click

from labrpc.system.locks import try_lock
from raft import file_checks
from shardkv.cli import output
from shardkv.cli.failures import Interrupted
from shardkv.errors import InvalidArgument, Unavailable, unavailable
from shardkv.protocol.consistency import ALL
from shardkv.settings import env, secret_files, values
from shardkv.settings.endpoints import check_no_credentials, named_directory
from shardkv.settings.values import ConfigError
from shardkv.store.environment import (
    ENDPOINTS_VARIABLE,
    TLS_KEYS,
    find_cluster_file,
    find_endpoints,
    find_login,
    find_tls,
    parse_endpoints,
    read_cluster_file,
)
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.client.credentials import Login
    from shardkv.common.transactions import Range
    from shardkv.datadir.cluster_file import ClusterFile
    from shardkv.protocol.admin import NodeLocation
    from shardkv.settings.tls import TlsFiles
    from shardkv.store.async_store import AsyncStore


UP_LOCK: Final = "up.lock"


def known_locations(addresses: Sequence[str]) -> tuple["NodeLocation", ...]:
    """Return the nodes in the local cluster file, if that file covers these addresses."""
    from shardkv.datadir.peer_directories import locations_in_cluster_file

    file = _cluster_file_for(addresses)
    if file is None:
        return ()
    return tuple(
        location._replace(directory=display_path(location.directory))
        for location in locations_in_cluster_file(file)
    )


def _cluster_file_for(addresses: Sequence[str]) -> "ClusterFile | None":
    try:
        place = find_cluster_file()
        file = read_cluster_file(place) if place is not None else None
    except ConfigError:
        return None  # Callers that need the file report the error.
    return file if file is not None and set(addresses) & set(file.endpoints) else None


def unreachable_error(addresses: Sequence[str], error: Unavailable) -> Unavailable:
    """Return the error for an unreachable cluster, with its start command if that is known."""
    file = _cluster_file_for(addresses)
    from shardkv.diagnosis.quorum_loss import describe_no_response  # rarely needed

    closed = all(why.endswith("Connection refused") for why in error.silent.values())
    if file is None or not closed:  # The cause may be something else, such as a bad certificate.
        return error
    locations = known_locations(addresses)
    data = Path(next(iter(file.nodes.values())).data).parent
    if _is_up_running(data):  # `up` reports nodes that exit but does not restart them.
        command = " & ".join(location.command for location in locations)
    else:
        command = shlex.join(["shardkv", "up", "--data", display_path(str(data))])
    return unavailable(describe_no_response(len(locations), command))


def _is_up_running(data: Path) -> bool:
    """Return whether `shardkv up` still runs on a directory, even if its nodes have exited."""
    try:
        with (data / UP_LOCK).open() as lock:
            return not try_lock(lock.fileno(), shared=True)
    except OSError:  # It has never run there, or the directory belongs to another user.
        return False


def display_path(directory: str) -> str:
    """Return a directory as a relative path if it is under the current one, else unchanged."""
    relative = os.path.relpath(directory)
    if relative.startswith(".."):
        return directory
    return relative if relative == "." else f"./{relative}"


TIMEOUT_SECONDS: Final = 10.0
TIMEOUT_SECONDS_MAX: Final = 3600.0
REGISTRATION_SECONDS: Final = 5.0
"""How long a command waits by default for a node that it names and that has not registered."""


@dataclass(frozen=True, slots=True)
class Request:
    """The common options of client commands: endpoints, credentials, timeout and format."""

    endpoints: str | None
    timeout: float
    as_json: bool
    given_tls: tuple[str | None, str | None, str | None] = (None, None, None)  # CA, cert, key
    token_file: str | None = None
    retries_connect: bool = False
    """Whether `--timeout` was explicit, which makes the command wait for nodes to start."""
    as_node: Path | None = None
    """Data directory of a node to authenticate as, overriding any login."""

    @property
    def registration_seconds(self) -> float:
        """How long to wait for an unknown node, which may be starting or misspelled."""
        return self.timeout if self.retries_connect else REGISTRATION_SECONDS

    def directory(self) -> Path | None:
        """Return the directory of the local store that the endpoints name, if they do."""
        text = self.endpoints
        directory = named_directory(
            env.environment().get(ENDPOINTS_VARIABLE) if text is None else text
        )
        if directory is not None:
            try:
                check_no_credentials(self.token_file, *self.given_tls)
            except InvalidArgument as error:
                raise ConfigError(str(error)) from None
        return directory

    def targets(self) -> tuple[str, ...]:
        """Like `addresses`, but for commands that also work on a local store."""
        directory = self.directory()
        return self.addresses() if directory is None else (str(directory),)

    def addresses(self) -> tuple[str, ...]:
        """Return the client addresses of the cluster's nodes.

        `--endpoints` takes precedence over the sources that `find_endpoints` reads.

        Raises:
            ConfigError: No address was found, or one is invalid.
        """
        if (directory := self.directory()) is not None:
            raise ConfigError(
                f"this command needs a cluster, but the endpoint {directory} is a directory; run "
                "the store with `shardkv node --data`, and pass that node's address"
            )
        if self.endpoints is not None:
            return parse_endpoints(self.endpoints, "--endpoints")
        return find_endpoints("--endpoints")

    def child_env(self) -> dict[str, str]:
        """Return the variables that let a child `shardkv` reach the same cluster as the same user.

        A token is passed by file name. The child is expected to inherit the rest of this process's
        environment.
        """
        from shardkv.client.credentials import TOKEN_FILE

        given = zip(TLS_KEYS, self.given_tls, strict=True)
        variables = {env.variable(key): text for key, text in given if text is not None}
        if (
            self.endpoints is not None
            or ENDPOINTS_VARIABLE not in env.environment()
            or self.directory()
        ):
            variables[ENDPOINTS_VARIABLE] = ",".join(self.targets())
        if self.token_file is not None:
            variables[TOKEN_FILE] = str(self.login().file)
        return variables

    @asynccontextmanager
    async def store(self, *, writes: bool = False) -> AsyncIterator["AsyncStore"]:
        """Connect to the store for the duration of the block.

        Args:
            writes: Whether to fence writes with the lock of an enclosing `shardkv lock`, if any.
        """
        from shardkv import aio

        addresses = self.targets()
        try:
            async with aio.connected(
                addresses,
                self.timeout,
                self.tls(),
                again=self.retries_connect,
                login=self.login(),
                fenced=writes,
            ) as kv:
                yield kv
        except Unavailable as error:
            if not error.silent:
                raise
            raise unreachable_error(addresses, error) from error

    def tls(self) -> "TlsFiles | None":
        """Return the TLS files, each from its option (such as `--tls-ca`) or else the environment.

        Returns:
            None if none is given, in which case connections are unencrypted.

        Raises:
            ConfigError: A certificate was given without a CA, or a path is invalid.
        """
        return find_tls(env.flag, self.given_tls)

    def login(self) -> "Login":
        """Return the credentials from `--token-file`, else the environment, else the saved login.

        Raises ConfigError.
        """
        from shardkv.client import credentials

        if self.token_file is None:
            return find_login(in_endpoints=self.endpoints is None)
        file = secret_files.path_of(self.token_file, "--token-file").absolute()
        clear = credentials.allows_cleartext_login(env.environment())
        return credentials.Login(file=file, allow_cleartext=clear)


class PathType(click.Path):
    """A non-empty path, with `~` expanded."""

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        if isinstance(value, Path):
            return value
        if value == ":memory:" and not file_checks.exists(value):
            rule = 'only `shardkv.open(":memory:")` in Python runs in memory; name a directory'
            self.fail(rule, param, ctx)
        try:
            return values.path(os.fspath(value))
        except ValueError as error:
            self.fail(f"{quoted(str(value))} {error}", param, ctx)


_SECONDS: Final = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)(ms|s|m|h|d|)", re.ASCII)
_UNITS: Final = {"": 1.0, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}


class ParsedType[R](click.ParamType[R]):
    """A parameter type that parses text. A default that is not text is used as it is."""

    @abstractmethod
    def parse(self, text: str) -> R:
        """Return the value of `text`, or raise `ValueError` with the message for the user."""

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> R:
        try:
            return self.parse(value) if isinstance(value, str) else cast(R, value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Seconds(ParsedType[float]):
    """A duration in seconds, such as `2.5`, `2.5s`, `500ms`, `5m`, `12h` or `7d`."""

    name = "seconds"

    def __init__(self, maximum: float = TIMEOUT_SECONDS_MAX, *, allow_zero: bool = False) -> None:
        self._maximum = maximum
        self._allow_zero = allow_zero

    def parse(self, text: str) -> float:
        found = _SECONDS.fullmatch(text)
        seconds = float(found[1]) * _UNITS[found[2]] if found else math.nan
        if not 0 <= seconds <= self._maximum or (seconds == 0 and not self._allow_zero):
            lower_bound = "from 0" if self._allow_zero else "above 0"
            raise ValueError(
                f"{quoted(text)} must be a number of seconds {lower_bound}, at most "
                f"{self._maximum:.12g}, such as 2.5, or with a unit, such as 500ms, 5m, 12h or 7d"
            )
        return seconds


class BoundedInt(ParsedType[int]):
    """A decimal integer within a range."""

    name = "number"

    def __init__(self, low: int, high: int) -> None:
        self._low = low
        self._high = high

    def parse(self, text: str) -> int:
        try:
            number = values.parse_integer(text)
        except ValueError as error:
            raise ValueError(f"{quoted(text)} {error}") from error
        if not self._low <= number <= self._high:
            raise ValueError(f"{number} must be from {self._low} to {self._high}")
        return number


few_copies_option = click.option(
    "--few-copies",
    is_flag=True,
    help="Allow the group to have fewer than three replicas even if more nodes are available.",
)


def dry_run_option(effect: str = "Show the steps") -> Callable[[Any], Any]:
    """Add `--dry-run` to a command. `effect` says what the command does instead."""
    return click.option("--dry-run", is_flag=True, help=f"{effect}, without changing anything.")


json_option = click.option("--json", "as_json", is_flag=True, help="Print the output as JSON.")


def cluster_options[R](command: Callable[..., R]) -> Callable[..., R]:
    """Add the connection options to a command, and pass them first as a `Request`."""
    return cluster_options_with_timeout(TIMEOUT_SECONDS)(command)


def cluster_options_with_timeout[R](
    seconds: float,
) -> Callable[[Callable[..., R]], Callable[..., R]]:
    """Like `cluster_options`, with a different default for `--timeout`."""

    def decorate(command: Callable[..., R]) -> Callable[..., R]:
        @click.option(
            "--endpoints",
            "--server",
            metavar="HOST:PORT,...",
            help=f"Nodes' client addresses, or a local ./store (env: {ENDPOINTS_VARIABLE}).",
        )
        @click.option(
            "--timeout",
            type=Seconds(),
            default=seconds,
            show_default=True,
            help="How long to wait for a response. If set explicitly, also wait for nodes "
            "to start.",
        )
        @click.option(
            "--tls-ca", metavar="FILE", help="CA certificate for verifying nodes; enables TLS."
        )
        @click.option("--tls-cert", metavar="FILE", help="Client certificate.")
        @click.option("--tls-key", metavar="FILE", help="Private key for --tls-cert.")
        @click.option(
            "--token-file", metavar="FILE", help="Authenticate with the token in this file."
        )
        @json_option
        @wraps(command)
        def with_request(
            *args: Any,
            endpoints: str | None,
            timeout: float,
            as_json: bool,
            tls_ca: str | None,
            tls_cert: str | None,
            tls_key: str | None,
            token_file: str | None,
            **kwargs: Any,
        ) -> R:
            tls = (tls_ca, tls_cert, tls_key)
            source = click.get_current_context().get_parameter_source("timeout")
            retries_connect = source is not click.core.ParameterSource.DEFAULT
            request = Request(endpoints, timeout, as_json, tls, token_file, retries_connect)
            return command(request, *args, **kwargs)

        return with_request

    return decorate


def run[R](work: Coroutine[Any, Any, R], *, write: bool = False) -> R:
    """Run a command's coroutine. Ctrl-C aborts it, leaving the outcome of a write unknown."""
    if write:
        output.defer_output_errors()
    try:
        return _run_in_new_loop(work)
    except KeyboardInterrupt:
        if not write:
            raise Interrupted from None
        raise Interrupted(
            "interrupted; the outcome is unknown: the write may have been applied or may "
            "still be applied"
        ) from None


def _run_in_new_loop[R](work: Coroutine[Any, Any, R]) -> R:
    with asyncio.Runner() as runner:
        runner.get_loop().set_exception_handler(_log_unless_late_grpc_event)
        return runner.run(work)


def is_late_grpc_event(context: dict[str, Any]) -> bool:
    """Return whether an error in a callback is grpcio's failure to reach an earlier event loop.

    Some commands call `run` several times. grpcio completes a canceled call in the background and
    offers no way to wait for that. If the call's loop has closed by then, the next loop fails to
    forward the event, which nothing awaits.
    """
    is_from_grpc = "PollerCompletionQueue._handle_events" in context["message"]
    return is_from_grpc and str(context.get("exception")) == "Event loop is closed"


def _log_unless_late_grpc_event(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    if not is_late_grpc_event(context):
        loop.default_exception_handler(context)


def run_on_store[R](
    request: Request, act: Callable[["AsyncStore"], Awaitable[R]], *, write: bool = False
) -> R:
    """Connect to the store, `run` one action, and disconnect."""

    async def work() -> R:
        async with request.store(writes=write) as store:
            return await act(store)

    return run(work(), write=write)


def run_write[R](
    request: Request,
    consistency: str | None,
    keys: Sequence["bytes | str | Range"],
    write: Callable[["AsyncStore"], Awaitable[R]],
) -> R:
    """Like `run_on_store`, for a write to `keys` that has the `--consistency` option."""
    if consistency != ALL:
        return run_on_store(request, write, write=True)
    from shardkv.client.replica_waits import write_to_all

    return run_on_store(
        request, lambda kv: write_to_all(kv, keys, write(kv), request.timeout), write=True
    )


def print_result(request: Request, details: object, text: str | Iterable[str]) -> None:
    """Print a command's result as JSON, or as a text that may be given as lines."""
    if request.as_json:
        output.print_json(details)
        return
    sys.stdout.write(text if isinstance(text, str) else "".join(f"{line}\n" for line in text))
    sys.stdout.flush()  # Notes on standard error come after the result.
