"""Copies a cluster with TLS, users and one of everything in each way that an operator can."""

import json
from functools import partial
from pathlib import Path

import pytest

import shardkv
import shardkv.aio
from tests.support.auth_setup import add_user, protect
from tests.support.certs import Authority, variables
from tests.support.one_of_everything import KINDS, assert_is_copy, filled
from tests.support.ports import free_base_port
from tests.support.processes import Cluster, run, run_program, running

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]


def test_each_copy_of_a_secured_cluster_behaves_like_it(tmp_path: Path) -> None:
    authority, history = Authority(tmp_path), f"local://{tmp_path}/history"
    node_tls = variables(authority.sign("node", ("IP:127.0.0.1",)))
    client = authority.sign("client", ("DNS:client",))
    tls, connect = variables(client), partial(shardkv.aio.connect, tls=client)
    with running(tmp_path / "old", groups=2, settings=node_tls) as old:
        operator = protect(old, **tls)
        backups = add_user(old, "backups", "--backup", **tls)
        reader = add_user(old, "reader", "--read", "text/", **tls)

        async def back_up() -> None:
            async with connect(old.endpoints, token=operator) as kv, filled(kv):
                for place in (str(tmp_path / "single"), history):
                    done = old.cli("backup", place, SHARDKV_TOKEN_FILE=str(backups), **tls)
                    assert done.status == 0, done
                old.cli("backup", str(tmp_path / "denied"), SHARDKV_TOKEN_FILE=str(reader), **tls)

        run(back_up())
        logs = "".join((node.data / "audit.log").read_text() for node in old.nodes.values())
        assert [line for line in logs.splitlines() if "backup.point" in line and "backups" in line]
        assert not (tmp_path / "denied").exists()
        old.crash()
    assert run_program("backup", "extract", history, str(tmp_path / "point")).status == 0

    async def check_cluster(new: Cluster) -> None:
        async with connect(new.endpoints, token=operator) as kv:
            await assert_is_copy(kv, has_lock=True)
        async with connect(new.endpoints, token=reader) as kv:
            assert await kv.get("text/empty") == b""
            with pytest.raises(shardkv.PermissionDenied):
                await kv.get("ttl/a")

    for backup in ("single", "point"):
        new = Cluster(tmp_path / f"restored {backup}", settings=node_tls)
        flags = ("--data", str(new.data), "--nodes", "1", "--base-port", str(free_base_port(1)))
        restored = run_program("restore", str(tmp_path / backup), *flags, "--json")
        assert restored.status == 0 and json.loads(restored.out)["exact"], restored
        try:
            new.start("--nodes", "1")
            run(check_cluster(new))
        finally:
            new.close()

    async def check_store() -> None:
        async with shardkv.aio.open(tmp_path / "rescued") as kv:
            # The lease and the lock were released before the crash.
            await assert_is_copy(kv, {*KINDS} - {"lease"}, has_lock=False)

    rescued = run_program("rescue", str(old.nodes["n1"].data), "--to", str(tmp_path / "rescued"))
    assert rescued.status == 6, rescued
    assert b"loss: users are not copied" in rescued.out
    assert b"loss: group 1: log entries applied without proof" in rescued.out
    run(check_store())
