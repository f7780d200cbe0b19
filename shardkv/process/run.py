"""The main function of a node process, including signal handling and the exit status.

Before the node starts, this module locks the directory (exit status 4 if it holds no node, 5 if
another process is using it), loads the settings (2 if invalid), and checks the directory's owner by
reading its promise file (4 if it differs).
"""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from raft.disk.records import NodeIdentity
from raft.host.background import Work, cancel_and_wait, start_background_task
from shardkv import __version__
from shardkv.cluster.backup.replication import complete_restore, pending_plan
from shardkv.datadir import cluster_file, location_check, node_directory, permissions, store_path
from shardkv.node import promotion
from shardkv.process import logs
from shardkv.process.checks import check_start
from shardkv.process.event_loop import loop_factory, tune_garbage_collector
from shardkv.process.node import Node
from shardkv.process.node_auth import acting_as_node
from shardkv.settings import sources
from shardkv.settings.sources import Settings
from shardkv.settings.table import NodeConfig
from shardkv.upgrade.settings import FIXED_PORTS

log = logging.getLogger("shardkv.node")

CLOSE_SECONDS: Final = 4.0
"""The shutdown timeout. Aborting a shutdown is safe."""
BackgroundWork = Callable[[NodeConfig], Work]


def run(
    directory: Path,
    *,
    flags: Mapping[str, str],
    file: Path | None = None,
    lifeline: int | None = None,
    background: BackgroundWork | None = None,
    derive_flags: Callable[[], Mapping[str, str]] = dict,
) -> int:
    """Run the node in a directory until SIGINT or SIGTERM, and return the exit status.

    Args:
        flags: The settings given on the command line.
        file: A settings file that overrides the directory's `node.yaml`.
        lifeline: The read end of a pipe held by the parent. The node stops when the pipe closes.
        background: A background task to start, with the node's settings, once the node is running.
        derive_flags: Returns further flags that depend on files, so every restart rehearsal calls
            it again.

    Raises:
        DataUnusable, DataInUse, ConfigError, CannotListen: The node failed to start.
    """
    directory = store_path.resolve(directory)

    def load() -> Settings:
        return load_settings(directory, {**derive_flags(), **flags}, file)

    permissions.check_owner_keeps_access(directory)
    lock = node_directory.NodeLock(directory)
    try:
        identity, settings = check_start(directory, load)
        _open_log(directory, settings)
        if promotion.is_in_progress(directory, identity.node):
            promotion.ensure_secret(directory, settings.config)
        if lifeline is None:  # Otherwise `up` reports on its nodes.
            _print_log_path(directory, settings.config)
        growing = directory.parent / cluster_file.GROWING  # `up` completes its own restore.
        is_left_to_up = lifeline is not None and location_check.is_present(growing)
        if not is_left_to_up and pending_plan(directory) is not None:
            # A restored cluster is already bootstrapped, so this replaces the bootstrap task.
            background = partial(_replicate_restored, directory)
        return _run_logged(directory, settings, identity, load, lifeline, background)
    finally:
        lock.release()


def load_settings(directory: Path, flags: Mapping[str, str], file: Path | None) -> Settings:
    """Return the settings of the node in a directory. Every command's nodes start with these.

    Raises:
        ConfigError: A setting is invalid.
    """
    own, environment = directory / node_directory.SETTINGS_FILE, sources.environment()
    fallback = sources.read_file(own) if location_check.is_present(own) else {}
    if file is not None and "node" in fallback and sources.variable("node") not in environment:
        flags = {"node": fallback["node"].joined, **flags}  # A shared file names no node.
    if promotion.manages_settings(directory):
        given = sources.collect(flags=flags, environment=environment, file=file or own)
        flags = {**flags, **promotion.moved_ports(directory, given)}
    else:
        ports = {key: sources.RawValue(at, key, "default") for key, at in FIXED_PORTS.items()}
        fallback = ports | fallback
    return sources.load(flags=flags, environment=environment, file=file or own, fallback=fallback)


def _run_logged(
    directory: Path,
    settings: Settings,
    identity: NodeIdentity,
    load: Callable[[], Settings],
    lifeline: int | None,
    background: BackgroundWork | None,
) -> int:
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(_run_node(directory, settings, identity, load, lifeline, background))
    except BaseException as error:
        log.error("the node is exiting: %s: %s", type(error).__name__, error)
        raise


async def _replicate_restored(directory: Path, config: NodeConfig) -> None:
    """Give the restored groups their replicas. The plan is on the controller's first node."""
    async with acting_as_node(directory, config, (config.client,)) as (client, transport):
        await complete_restore(directory, client, transport)


def _open_log(directory: Path, settings: Settings) -> None:
    config = settings.config
    if config.log_to == "stderr":
        logs.to_stream(level=config.log_level, form=config.log_format)
    else:  # `check_start` has reported a file that cannot be opened.
        logs.to_file(
            directory / node_directory.LOG_FILE,
            level=config.log_level,
            form=config.log_format,
            bytes_max=config.log_bytes_max,
            files=config.log_files,
        )
    given = [f"{key} from {by}" for key, by in settings.origins.items() if by != "default"]
    log.info(
        "starting with settings: %s; defaults for the rest",
        ", ".join(given),
        extra={"version": __version__},
    )
    for warning in settings.warnings:
        log.warning("%s", warning)


def _print_log_path(directory: Path, config: NodeConfig) -> None:
    """Print the log file's path if standard error is a terminal, which gets no further output."""
    if config.log_to != "stderr" and os.isatty(logs.STANDARD_ERROR):
        log_file = directory / node_directory.LOG_FILE
        sys.stderr.write(f"starting {config.node} at {config.client}; logging to {log_file}\n")


async def _run_node(
    directory: Path,
    settings: Settings,
    identity: NodeIdentity,
    load: Callable[[], Settings],
    lifeline: int | None,
    background: BackgroundWork | None,
) -> int:
    """Start the node, run it until a stop is requested, and shut it down."""
    loop = asyncio.get_running_loop()
    stopping: asyncio.Future[str] = loop.create_future()

    def stop(why: str) -> None:
        if stopping.done():
            log.warning("exiting immediately", extra={"by": why})
            logs.flush()
            os._exit(0)  # This is the second stop request. Exiting loses no durable data.
        stopping.set_result(why)

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop, signal.Signals(number).name)
    loop.add_signal_handler(signal.SIGHUP, lambda: None)
    if lifeline is not None:
        watch_lifeline(loop, lifeline, stop)

    def end(why: Exception) -> None:
        if not stopping.done():
            stopping.set_exception(why)

    node = Node(directory, settings, identity, end, load)
    try:
        await _run_until_stopped(stopping, node.start())
        if not stopping.done():
            log.info("running", extra={"client": settings.config.client})
            tune_garbage_collector()
            failure = "the background bootstrap or restore task failed"
            task = background and start_background_task(background(settings.config), failure)
            try:
                await stopping
            finally:
                await cancel_and_wait(task)
        why = stopping.result()  # Raises the error passed to `end`, if any.
        log.info("stopping", extra={"by": why})
    except BaseException:
        try:
            await asyncio.wait_for(node.stop(hand_over=False), CLOSE_SECONDS)
        except Exception:  # The first error determines the exit status.
            log.exception("shutdown failed")
        raise
    try:
        by_operator = why == signal.SIGTERM.name
        await asyncio.wait_for(node.stop(hand_over=by_operator), CLOSE_SECONDS)
    except TimeoutError:
        log.warning("shutdown took longer than %g s and was aborted", CLOSE_SECONDS)
        logs.flush()
        os._exit(0)
    except Exception:
        # The remaining shutdown steps are not required for safety, so exit as requested.
        log.exception("shutdown failed")
        logs.flush()
        os._exit(0)
    log.info("stopped")
    return 0


async def _run_until_stopped(stopping: "asyncio.Future[str]", work: Awaitable[None]) -> None:
    """Await `work`, canceling it if the process is asked to stop."""
    task = asyncio.ensure_future(work)
    stopping.add_done_callback(lambda _: task.cancel())
    try:
        await task
    except asyncio.CancelledError:
        if not stopping.done():
            raise
    except Exception as error:
        if not stopping.done() or stopping.exception() is not None:
            raise
        log.warning("startup was interrupted: %s: %s", type(error).__name__, error)


def watch_lifeline(
    loop: asyncio.AbstractEventLoop, lifeline: int, stop: Callable[[str], None]
) -> None:
    """Call `stop` when the parent's end of the pipe closes, which happens however it exits."""

    def readable() -> None:
        if not os.read(lifeline, 1):
            loop.remove_reader(lifeline)
            stop("parent process exit")

    os.set_blocking(lifeline, False)
    loop.add_reader(lifeline, readable)
