"""Tests for `shardkv.aio.connect(lazy=True)`."""

import asyncio
import os
import socket
from pathlib import Path

import pytest

import shardkv
from shardkv import aio
from tests.support import private_cluster
from tests.support.auth_setup import add_user, protect
from tests.support.ports import free_port
from tests.support.processes import SOON, Cluster, run, running

pytestmark = pytest.mark.long

cluster = private_cluster.cluster


async def enter(manager) -> None:
    async with manager:
        pass


async def collect(entries) -> list:
    return [entry async for entry in entries]


FIRST_CALLS = {
    "get": lambda kv: kv.get("lazy/a"),
    "stale get": lambda kv: kv.get("lazy/a", consistency="stale", session=kv.session()),
    "put": lambda kv: kv.put("lazy/a", "1"),
    "put with a TTL": lambda kv: kv.put("lazy/a", "1", ttl=60),
    "put to all": lambda kv: kv.put("lazy/a", "1", consistency="all"),
    "get from one": lambda kv: kv.get("lazy/a", consistency="one"),
    "add": lambda kv: kv.add("lazy/n", 1),
    "get_many": lambda kv: kv.get_many(["lazy/a", "lazy/b"]),
    "batch": lambda kv: kv.batch([shardkv.Put(f"lazy/{n}", "1") for n in range(8)]),
    "list": lambda kv: collect(kv.list("lazy/", session=kv.session())),
    "count": lambda kv: kv.count("lazy/"),
    "delete_prefix": lambda kv: kv.delete_prefix("lazy/none/"),
    "view": lambda kv: kv.view("lazy/view/").get("a"),
    "watch": lambda kv: enter(kv.watch("lazy/")),
    "lock": lambda kv: enter(kv.lock("lazy/lock", wait=0)),
    "file": lambda kv: enter(kv.files.open("lazy/file", "wb")),
    "usage": lambda kv: kv.usage("lazy/"),
}


def errors_of_first_calls(endpoints, calls=FIRST_CALLS, **options) -> dict[str, Exception | None]:
    """Make each call on a new client."""

    async def attempt(call) -> None:
        async with aio.connect(endpoints, lazy=True, **options) as kv:
            await call(kv)

    async def scenario():
        return await asyncio.gather(*map(attempt, calls.values()), return_exceptions=True)

    return dict(zip(calls, run(scenario()), strict=True))


def other_than(kind: type, errors: dict) -> dict:
    return {name: error for name, error in errors.items() if not isinstance(error, kind)}


def test_any_call_can_be_the_first(cluster: Cluster) -> None:
    calls = FIRST_CALLS | {"lock": lambda kv: enter(kv.lock("lazy/lock", wait=SOON))}

    assert errors_of_first_calls(cluster.endpoints, calls, timeout=SOON) == dict.fromkeys(calls)


def test_a_call_that_cannot_connect_has_a_definite_outcome() -> None:
    address = f"127.0.0.1:{free_port()}"

    errors = errors_of_first_calls(address, timeout=2)

    assert other_than(shardkv.Unavailable, errors) == {}
    assert address in str(errors["put"])


def test_a_client_starts_before_its_cluster(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, nodes=1, replicas=1)

    async def scenario() -> None:
        async with aio.connect(f"127.0.0.1:{cluster.base_port}", lazy=True, timeout=60) as kv:
            with pytest.raises(shardkv.Unavailable):
                await kv.add("n", 100, timeout=0.1)
            waiting = asyncio.gather(*(kv.add("n", 1) for _ in range(5)))
            await asyncio.to_thread(cluster.start)
            assert sorted(await waiting) == [1, 2, 3, 4, 5]

    try:
        run(scenario())
    finally:
        cluster.close()


def test_sessions_from_before_the_connection_belong_to_its_cluster(cluster: Cluster) -> None:
    async def scenario() -> None:
        async with (
            aio.connect(cluster.endpoints, lazy=True) as writer,
            aio.connect(cluster.endpoints, lazy=True) as reader,
        ):
            session = writer.session()
            unused_token = session.token
            foreign = writer.session(shardkv.ReadSession(bytes(16)).token)
            await writer.put("lazy/session", "new", session=session)
            assert session.cluster == writer.session(unused_token).cluster == cluster.cluster

            resumed = reader.session(session.token)
            assert await reader.get("lazy/session", consistency="stale", session=resumed) == b"new"
            with pytest.raises(shardkv.InvalidArgument, match="another cluster"):
                await writer.get("lazy/session", session=foreign)

    run(scenario())


@pytest.mark.parametrize("call", ["put", "list"])
@pytest.mark.parametrize("turns", [1, 2, 3, 50])
def test_closing_ends_a_call_that_is_connecting(call: str, turns: int) -> None:
    async def scenario(port: int) -> None:
        async with aio.connect(f"127.0.0.1:{port}", lazy=True, timeout=600) as kv:
            waiting = asyncio.ensure_future(FIRST_CALLS[call](kv))
            for _ in range(turns):
                await asyncio.sleep(0)
        with pytest.raises((shardkv.Closed, shardkv.Unavailable), match="closed"):
            await waiting
        assert asyncio.all_tasks() == {asyncio.current_task()}

    with socket.create_server(("127.0.0.1", 0)) as silent:
        run(scenario(silent.getsockname()[1]), SOON)


def test_calls_report_bad_credentials_and_the_next_one_tries_again(tmp_path: Path) -> None:
    async def scenario(token: Path) -> None:
        async with aio.connect(cluster.endpoints, lazy=True, token=tmp_path / "late.token") as kv:
            with pytest.raises(shardkv.ConfigError, match=r"late\.token"):
                await kv.put("lazy/a", "1")
            os.rename(token, tmp_path / "late.token")
            await kv.put("lazy/a", "1")
            with pytest.raises(shardkv.PermissionDenied):
                await kv.put("other", "1")

    with running(tmp_path, nodes=1, replicas=1) as cluster:
        protect(cluster)
        errors = errors_of_first_calls(cluster.endpoints, timeout=SOON)
        assert other_than(shardkv.Unauthenticated, errors) == {}
        run(scenario(add_user(cluster, "app", "--write", "lazy/")))
