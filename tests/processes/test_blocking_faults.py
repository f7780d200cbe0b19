"""Tests that blocking clients stay linearizable and atomic through faults, signals and forks."""

import asyncio
import signal
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

import shardkv
from labrpc.grpc.transport import GrpcTransport
from shardkv.client.credentials import read_token_file
from shardkv.cluster.admin.operator import Operator
from shardkv.settings.tls import TlsFiles
from tests.support import certs, proxied_cluster
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.blocking_load import BlockingLoad, check
from tests.support.blocking_worker import ATOMIC_METHODS, PREFIX
from tests.support.processes import Cluster, StatusPoller, run, running
from tests.support.proxy import Links

pytestmark = pytest.mark.long

CALLS = 40
"""Successful calls that every worker must make during each fault; twice as many follow it."""
SHORT = ("kill", "pause", "move", "partition", "stop")
LONG = (*SHORT, "kill_during_move", "reset") * 3


class Faults:
    """Each public coroutine injects one fault at a group's leader, and then repairs it."""

    def __init__(
        self,
        cluster: Cluster,
        links: Links,
        poller: StatusPoller,
        load: BlockingLoad,
        env: dict[str, str],
    ) -> None:
        self._cluster, self._links, self._poller, self._load = cluster, links, poller, load
        self._env = env
        self._has_left = False

    async def kill(self, leader: str) -> None:
        await self._end(leader, signal.SIGKILL)

    async def stop(self, leader: str) -> None:
        await self._end(leader, signal.SIGTERM)

    async def pause(self, leader: str) -> None:
        self._cluster.pause(leader)
        await self._load.progress(CALLS)
        self._cluster.resume(leader)

    async def partition(self, leader: str) -> None:
        """Cut the leader off from its peers, while clients can still reach it."""
        one, other = (name for name in self._cluster.nodes if name != leader)
        self._links.keep_only((one, other))
        await self._poller.leader(1, other_than=leader)
        await self._load.progress(CALLS)
        self._links.reconnect()

    async def reset(self, _: str) -> None:
        for link in self._links:
            link.reset()

    async def move(self, _: str) -> None:
        """Move half of the shards, by removing group 2 or adding it again."""
        words = ("join", "2=n1,n2,n3") if self._has_left else ("leave", "2")
        self._has_left = not self._has_left
        await asyncio.to_thread(
            as_ops, self._cluster, "ctl", *words, "--timeout", "60", **self._env
        )

    async def kill_during_move(self, leader: str) -> None:
        await self.move(leader)
        await self.kill(leader)

    async def _end(self, name: str, number: signal.Signals) -> None:
        self._cluster.send(name, number)
        await asyncio.to_thread(self._cluster.wait_ended, name)
        await self._load.progress(CALLS)
        proxied_cluster.start(self._cluster, name, self._links)


def run_with_faults(directory: Path, faults: Sequence[str], *, protected: bool) -> None:
    """Run the workers through the faults, and check everything that they saw."""
    settings: dict[str, str] = {}
    env: dict[str, str] = {}
    tls: TlsFiles | None = None
    if protected:
        authority = certs.Authority(directory / "ca")
        settings = certs.variables(authority.sign("node", ("IP:127.0.0.1",)))
        tls = authority.sign("client", ("app",))
        env = certs.variables(tls)

    async def scenario(cluster: Cluster, token: Path | None) -> None:
        shown = read_token_file(cluster.token).wire_form if cluster.token else b""
        transport = GrpcTransport(
            cluster.cluster, "test", tls=tls and certs.tls(tls), credential=lambda _: shown
        )
        poller = StatusPoller(
            Operator(transport, {n.name: n.client for n in cluster.nodes.values()})
        )
        login = {"SHARDKV_TOKEN_FILE": str(token)} if token else {}
        try:
            async with proxied_cluster.through_proxies(cluster) as links:
                await poller.wait_caught_up(60)
                load = BlockingLoad(cluster.directory / "load", cluster.endpoints, env | login)
                with closing(load):
                    inject = Faults(cluster, links, poller, load, env)
                    await load.progress(5 * CALLS)
                    for fault in faults:
                        await getattr(inject, fault)(await poller.leader(1))
                        await poller.wait_caught_up(60)
                        await load.progress(2 * CALLS)
                    await load.finish()
                await asyncio.to_thread(verify, cluster, load, token)
        finally:
            await transport.close()

    def verify(cluster: Cluster, load: BlockingLoad, token: Path | None) -> None:
        with shardkv.connect(cluster.endpoints, tls=tls, token=token, timeout=30) as kv:
            check([call for calls in load.calls.values() for call in calls], kv)
            if protected:
                with pytest.raises(shardkv.PermissionDenied):
                    kv.put("outside", "the prefix")
        assert_coverage(load)

    settings["SHARDKV_HEAL"] = "false"
    with running(directory / "cluster", groups=2, settings=settings) as cluster:
        token = None
        if protected:
            protect(cluster, **env)
            token = add_user(cluster, "app", "--write", PREFIX, **env)
        run(scenario(cluster, token), 560)


def assert_coverage(load: BlockingLoad) -> None:
    """Check that the run exercised what it is meant to test."""
    for role, calls in load.calls.items():
        direct = sum(not call.used_loop for call in calls)
        outcomes = dict(Counter(call.outcome for call in calls))
        print(f"{role}: {direct} of {len(calls)} calls stayed on their thread; {outcomes}")
        assert (direct > len(calls) / 2) == (role != "crowd"), role
        assert all(call.used_loop for call in calls if call.outcome in ("failed", "unknown"))
    everything = [call for calls in load.calls.values() for call in calls]
    shapes = {
        (call.kind, call.has_ttl, call.if_version is not None)
        for call in everything
        if call.outcome == "ok" and not call.used_loop
    }
    assert len(shapes) == 9, f"some kinds of call never stayed on their thread: only {shapes}"
    assert {*ATOMIC_METHODS} <= {call.method for call in everything if call.outcome == "ok"}
    assert {"mismatch", "interrupted"} <= {call.outcome for call in everything}
    assert len({call.client // 100 for call in load.calls["forks"]}) > 2, "too few children"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("protected", [False, True], ids=["open", "tls and a limited user"])
def test_calls_are_linearizable_through_one_fault_of_each_kind(
    tmp_path: Path, protected: bool
) -> None:
    run_with_faults(tmp_path, SHORT, protected=protected)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("protected", [False, True], ids=["open", "tls and a limited user"])
def test_calls_are_linearizable_through_repeated_faults(tmp_path: Path, protected: bool) -> None:
    run_with_faults(tmp_path, LONG, protected=protected)
