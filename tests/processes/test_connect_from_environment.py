"""Tests for `connect()` without endpoints, on a real cluster with TLS and authentication."""

import asyncio
import os
from pathlib import Path

import pytest

import shardkv
from tests.support.auth_setup import add_user, protect
from tests.support.certs import Authority, variables
from tests.support.processes import running

pytestmark = pytest.mark.long


def test_a_program_connects_as_the_command_line_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read() -> object:
        async with shardkv.aio.connect() as kv:
            return await kv.view("web/").get("a")

    for name in [name for name in os.environ if name.startswith("SHARDKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    authority = Authority(tmp_path)
    node = variables(authority.sign("node", ("IP:127.0.0.1",)))
    client = variables(authority.sign("client", ("someone",)))
    with running(tmp_path, groups=2, settings=node) as cluster:
        protect(cluster, **client)
        token = add_user(cluster, "web", "--write", "web/", **client)
        for name, text in client.items():
            monkeypatch.setenv(name, text)
        monkeypatch.chdir(cluster.directory)  # It contains data/cluster.yaml.

        with pytest.raises(shardkv.Unauthenticated):
            shardkv.connect().close()
        with shardkv.connect(token=token) as kv:
            view = kv.view("web/", ttl=3600)
            view.update(a=1, b=2, c=3)
            assert view.modify("a", lambda number: number + 1) == view.pop("b") == 2
            del view["c"]
            assert len(view) == 1 and view == {"a": 2}
            with pytest.raises(shardkv.PermissionDenied):
                kv.view("other/")["a"] = 1

        monkeypatch.chdir(tmp_path.parent)
        monkeypatch.setenv("SHARDKV_ENDPOINTS", ",".join(cluster.endpoints))
        monkeypatch.setenv("SHARDKV_TOKEN_FILE", str(token))
        assert asyncio.run(read()) == 2
        with pytest.raises(shardkv.Unavailable):  # With endpoints, the TLS variables are not read.
            shardkv.connect(cluster.endpoints, timeout=1).close()
