"""Starts Redis gateways, and the programs that use them, as real processes."""

import os
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import redis

from tests.support.ports import free_port
from tests.support.processes import PROGRAM, ROOT, Cluster, environment, listens, running, wait_for


@contextmanager
def program(*words: str, log: Path | None = None, **env: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program for the duration of the block, then kill it and its children.

    Args:
        words: The command line.
        log: The file to append the program's output to. By default, the output is inherited.
        env: Additional environment variables.
    """
    with ExitStack() as stack:
        output = stack.enter_context(log.open("ab")) if log else None
        process = stack.enter_context(
            subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=ROOT,
                env=environment(**env),
                process_group=0,
            )
        )
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def gateway(cluster: Cluster, version: Sequence[str] = PROGRAM) -> Iterator[str]:
    """Run a gateway with default settings, and yield its URL. It is killed at the end.

    Args:
        version: The command that runs `shardkv`; see `versions.py`.
    """
    address = f"127.0.0.1:{free_port()}"
    with program(
        *version, "redis", "--listen", address, "--endpoints", ",".join(cluster.endpoints)
    ):
        wait_for(lambda: listens(address), "the gateway")
        yield f"redis://{address}"


def is_served(client: redis.Redis) -> bool:
    """Return whether the client's gateway has connected to its cluster."""
    try:
        return bool(client.ping()) and client.get("app/none") is None
    except redis.BusyLoadingError:
        return False


@contextmanager
def two_gateways(directory: Path) -> Iterator[tuple[Cluster, list[str]]]:
    """Run three nodes with two groups and two gateways, and yield the cluster and the URLs."""
    with ExitStack() as stack:
        cluster = stack.enter_context(running(directory, groups=2))
        urls = [stack.enter_context(gateway(cluster)) for _ in range(2)]
        for url in urls:
            with redis.Redis.from_url(url, socket_timeout=60) as client:
                wait_for(lambda: is_served(client), "the cluster")
                # A group accepts the newest commands once every node has reported support for them.
                with client.pipeline() as pipe:
                    for at in range(16):
                        pipe.set(f"warm{at}", "", px=1)
                    pipe.execute()
        yield cluster, urls
