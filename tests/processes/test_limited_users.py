"""Tests for the permissions of a prefix-restricted user on a real cluster, and their revocation."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path
from random import Random

import fsspec
import pytest

import shardkv
from shardkv import aio
from shardkv.client import watches
from shardkv.common.transactions import Add
from shardkv.errors import PermissionDenied
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.processes import Cluster, running

pytestmark = pytest.mark.long

DATA = Random(1).randbytes(1_200_000)
KEYS = [f"web/{number}" for number in range(16)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"SHARDKV_HINTED_HANDOFF_PREFIXES": "cart/"}
    with running(tmp_path_factory.mktemp("prefixes"), groups=2, settings=settings) as cluster:
        protect(cluster)
        yield cluster


def test_commands_work_only_within_the_users_prefix(cluster: Cluster, tmp_path: Path) -> None:
    web = {"SHARDKV_TOKEN_FILE": str(add_user(cluster, "cli", "--write", "cli/"))}
    source, exported, again = tmp_path / "source", tmp_path / "exported", tmp_path / "again"
    source.mkdir()
    (source / "file").write_bytes(DATA)
    (source / "value").write_bytes(b"1")
    for words in (
        ("import", "--prefix", "cli/", source),
        ("export", "cli/", exported),
        ("files", "rm", "cli/file"),
        ("import", exported),
        ("files", "get", "cli/file", again),
        ("lock", "cli/jobs", "true"),
    ):
        ended = cluster.cli(*map(str, words), **web)
        assert ended.status == 0, (words, ended)
    assert again.read_bytes() == DATA

    for words in (
        ("import", "--prefix", "billing/", source),
        ("export", "", tmp_path / "everything"),
        ("lock", "cli", "true"),
        ("files", "put", source / "file", "billing/file"),
    ):
        ended = cluster.cli(*map(str, words), **web)
        assert ended.status == 1 and "user cli may not" in ended.err, (words, ended)
    logs = [node.data / "audit.log" for node in cluster.nodes.values()]
    lines = [json.loads(line) for log in logs for line in log.read_text().splitlines()]
    assert [line for line in lines if "may not write 'billing/" in str(line)]


@pytest.mark.parametrize("change", [("remove",), ("set", "--write", "else/")], ids=lambda w: w[0])
def test_a_revocation_reaches_open_connections(cluster: Cluster, change: tuple[str, ...]) -> None:
    """The command returns once every node has the revocation, so no later request is allowed."""
    name = f"web-{change[0]}"
    token = add_user(cluster, name, "--write", "web/")

    async def main() -> None:
        async with (
            aio.connect(cluster.endpoints, token=token) as web,
            aio.connect(cluster.endpoints, token=cluster.token) as ops,
        ):
            await web.txn([], [Add(key, 1) for key in KEYS])
            assert len({row.value for row in (await web.snapshot(KEYS)).values()}) == 1
            async with web.files.open("web/file", "wb") as file:
                await file.write(DATA)
            download, upload = (
                await web.files.open("web/file"),
                await web.files.open("web/up", "wb"),
            )
            await upload.write(DATA)
            async with web.watch("web/watched") as watch:
                await ops.put("web/watched", "before")
                assert (await anext(watch)).value == b"before"

                await asyncio.to_thread(as_ops, cluster, "user", change[0], name, *change[1:])

                await ops.put("web/watched", "after")
                refused = [
                    lambda: anext(watch),
                    lambda: web.put("web/0", "x"),
                    lambda: web.get("web/0", consistency="stale"),
                    lambda: web.txn([], [Add(key, 1) for key in KEYS]),
                    lambda: web.list_page("web/"),
                    lambda: web.files.stat("web/file"),
                    download.read,
                    upload.close,
                ]
                for call in refused:
                    with pytest.raises(PermissionDenied):
                        await call()
            await download.close()
            assert len({*(await ops.get_many(KEYS)).values()}) == 1
            assert await ops.get("web/up") is None

    asyncio.run(main())


def test_idle_watch_ends_when_its_permission_is_revoked(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "WAIT_SECONDS", 20.0)  # the duration of a long poll
    token = add_user(cluster, "quiet", "--read", "quiet/")

    async def main() -> None:
        async with aio.connect(cluster.endpoints, token=token) as kv, kv.watch("quiet/") as watch:
            await asyncio.to_thread(as_ops, cluster, "user", "set", "quiet", "--no-rights")
            with pytest.raises(PermissionDenied):
                async with asyncio.timeout(15):
                    await anext(watch)

    asyncio.run(main())


def test_fsspec_is_confined_to_the_users_prefix(cluster: Cluster, tmp_path: Path) -> None:
    token = add_user(cluster, "fs", "--write", "fs/")
    fs = fsspec.filesystem("shardkv", endpoints=cluster.endpoints, token=token)
    try:
        assert not fs.exists("fs/") and fs.glob("fs/*") == []
        with pytest.raises(FileNotFoundError):
            fs.ls("fs")
        fs.pipe({"fs/a.txt": b"a", "fs/d/b.txt": b"b"})
        assert fs.exists("fs/") and fs.isdir("fs") and fs.glob("fs/*.txt") == ["fs/a.txt"]
        fs.get("fs/", str(tmp_path / "out"), recursive=True)
        assert (tmp_path / "out/d/b.txt").read_bytes() == b"b"
        fs.rm("fs/", recursive=True)
        assert fs.find("fs/") == []
        for other in ("f", "billing/7"):
            with pytest.raises(PermissionDenied, match=f"may not read '{other}'"):
                fs.exists(other)
    finally:
        fs.close()


def test_an_export_has_the_indexes_and_siblings_of_its_prefix_or_fails(
    cluster: Cluster, tmp_path: Path
) -> None:
    token = add_user(cluster, "mover", "--write", "shop/", "--write", "cart/")
    with shardkv.connect(cluster.endpoints, token=token) as kv:
        kv.view("shop/user/").create_index("email", unique=True)
        kv.export_file(tmp_path / "some.shardkv", "shop/user/a")
        kv.import_file(tmp_path / "some.shardkv", "shop/copy/")
        assert kv.view("shop/copy/shop/user/").indexes() == [(("email",), True, "ready")]

        with pytest.raises(shardkv.PermissionDenied, match=r"\{cart/"):
            kv.export_file(tmp_path / "carts.shardkv", "cart/")
    ended = cluster.cli("export", "cart/", "-", SHARDKV_TOKEN_FILE=str(token))
    assert ended.status == 1 and "{cart/" in ended.err
