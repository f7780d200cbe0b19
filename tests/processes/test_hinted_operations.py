"""Tests for hinted writes on real nodes: siblings by prefix, salvage, restarts and upgrades."""

import json
import shutil
import signal
import subprocess
import threading
from pathlib import Path

import pytest

import shardkv
from tests.support.auth_setup import add_user, protect
from tests.support.hinted_nodes import HINTED_SETTINGS, hinted_key_counts
from tests.support.processes import Cluster, running, wait_for
from tests.support.versions import RELEASE_0_3, version_of

pytestmark = pytest.mark.long

ID = "0123456789abcdef"


def test_commands_on_a_prefix_include_its_siblings(cluster: Cluster, tmp_path: Path) -> None:
    keys = ["basket/1", "basket/{a}", f"basket/{{a}}/copy/{ID}", f"{{basket/1}}/copy/{ID}"]
    strangers = ["{basket/1}other", f"{{basket2}}/copy/{ID}"]
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many(dict.fromkeys([*keys, *strangers], "tea"))

        plain = cluster.cli("list", "basket/")
        assert plain.out.decode().split() == keys[:3] and "1 sibling " in plain.err
        assert cluster.cli("list", "basket/", "--all").out.decode().split() == keys
        assert cluster.cli("list", "basket/", "--all", "--limit", "1").status == 2

        assert cluster.cli("export", "basket/", str(tmp_path)).out.startswith(b"4 keys")
        assert cluster.cli("import", str(tmp_path / "keys.jsonl"), "--prefix", "old/").status == 0
        assert kv.with_copies("old/basket/") == [b"old/basket/1", b"old/basket/{a}"]


def test_a_restricted_user_gets_all_siblings_or_an_error(tmp_path: Path) -> None:
    with running(tmp_path, groups=1, settings=HINTED_SETTINGS) as cluster:
        with shardkv.connect(cluster.endpoints) as kv:
            kv.put_many({"cart/7": "own", **{f"{{cart/7}}/copy/{n:016x}": "" for n in range(600)}})
        protect(cluster)
        token = add_user(cluster, "web", "--write", "cart/", "--write", "plain/")

        def as_web(*words):
            return cluster.cli(*words, "--token-file", str(token))

        for words in (("list", "cart/", "--all"), ("export", "cart/", str(tmp_path / "out"))):
            ended = as_web(*words)
            assert ended.status == 1 and "'{cart/'" in ended.err, ended
        assert not (tmp_path / "out" / "keys.jsonl").exists()
        assert as_web("list", "plain/", "--all").status == 0

        seen = json.loads(as_web("get", "cart/7", "--all", "--json").out)["seen"]
        assert b"600 siblings merged" in as_web("merge", "cart/7", "all", "--seen", seen).out


def test_get_all_names_a_sibling_that_is_a_delete(cluster: Cluster) -> None:
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many({"trolley": "tea", "{trolley}/copy/de1e7ed000000001": ""})

    assert "is a delete that conflicted" in cluster.cli("get", "trolley", "--all").err
    assert json.loads(cluster.cli("get", "trolley", "--all", "--json").out)["copies"][0]["deletion"]


def hint_on_n1(cluster: Cluster) -> None:
    """Leave three hinted writes on the stopped n1. One of them conflicts with a later write."""
    with shardkv.connect(cluster.endpoints, timeout=60) as kv:
        kv.put_many({"cart/both": "old", "cart/gone": "old"})
    with shardkv.connect(cluster.nodes["n1"].client) as kv:
        for key in ("cart/both", "cart/gone"):
            wait_for(lambda key=key: kv.get(key, consistency="one"), "n1 has applied the write")
        for name in ("n2", "n3"):
            cluster.kill(name)
        for key in ("cart/both", "cart/new"):
            assert kv.put(key, "ours", consistency="one") == 0
        kv.delete("cart/gone", consistency="one")
    cluster.kill("n1")
    for name in ("n2", "n3"):
        cluster.restart(name)
    with shardkv.connect(cluster.endpoints, timeout=60) as kv:
        kv.put("cart/both", "theirs")


def assert_delivered(cluster: Cluster) -> None:
    with shardkv.connect(cluster.endpoints, timeout=60) as kv:
        found = {row.key: row.value for row in kv.list("cart/", values=True)}
        assert found == {b"cart/both": b"theirs", b"cart/new": b"ours"}
        assert [sibling.value for sibling in kv.copies("cart/both")] == [b"ours"]


def test_hinted_writes_are_salvaged_from_a_node_whose_data_is_gone(
    tmp_path: Path, cluster: Cluster
) -> None:
    with running(tmp_path, settings=HINTED_SETTINGS) as ours:
        directory = str(ours.nodes["n1"].data)
        assert ours.cli("ctl", "salvage", directory).status == 5, "the node is running"
        hint_on_n1(ours)
        shutil.rmtree(ours.nodes["n1"].data / "data")

        assert b"of 3 keys" in ours.cli("ctl", "salvage", directory, "--dry-run").out
        assert "belongs to another cluster" in cluster.cli("ctl", "salvage", directory).err
        for said in (b"n1: 2 delivered, 1 stored as", b"n1: 0 delivered, 0 stored as"):
            salvaged = ours.cli("ctl", "salvage", directory)
            assert salvaged.status == 0 and salvaged.out.startswith(said), salvaged
            assert_delivered(ours)


def test_an_upgraded_node_delivers_what_0_3_hinted(tmp_path: Path) -> None:
    old = version_of(RELEASE_0_3, tmp_path / "old")
    settings = HINTED_SETTINGS | {"PYTHONPATH": str(tmp_path / "old")}
    with running(tmp_path / "cluster", settings=settings) as cluster:
        del cluster.settings["PYTHONPATH"]

        def ask(*words: str) -> bytes:
            asked = [*old, *words, "--timeout=60", "--endpoints", cluster.nodes["n1"].client]
            return subprocess.run(asked, capture_output=True, check=False).stdout

        for key in ("cart/both", "cart/gone"):
            ask("put", key, "old")
        wait_for(lambda: ask("get", "cart/gone", "--consistency=one"), "n1 has applied the writes")
        for name in ("n2", "n3"):
            cluster.kill(name)
        for key in ("cart/both", "cart/new"):
            ask("put", key, "ours", "--consistency=one")
        ask("delete", "cart/gone", "--consistency=one")
        cluster.kill("n1")
        for name in ("n2", "n3"):
            cluster.restart(name)
        with shardkv.connect(cluster.endpoints, timeout=60) as kv:
            kv.put("cart/both", "theirs")
        cluster.restart("n1")
        wait_for(
            lambda: hinted_key_counts(cluster).get("n1") == 0, "n1 has delivered its writes", 60
        )
        assert_delivered(cluster)


def test_no_write_fails_during_a_rolling_restart(tmp_path: Path) -> None:
    written, errors, stop = [0], [], threading.Event()

    def write(kv: shardkv.Store) -> None:
        while not stop.is_set():
            try:
                kv.put("cart/7", str(written[0] + 1), consistency="one")
                written[0] += 1
            except shardkv.ShardKVError as error:
                errors.append(error)

    with (
        running(tmp_path, settings=HINTED_SETTINGS) as cluster,
        shardkv.connect(cluster.endpoints, timeout=60) as kv,
    ):
        writer = threading.Thread(target=write, args=(kv,))
        writer.start()
        try:
            for name in cluster.nodes:
                wait_for(lambda was=written[0]: written[0] > was + 20, "writes succeed")
                cluster.send(name, signal.SIGTERM)
                cluster.wait_ended(name)
                cluster.restart(name)
                assert cluster.cli("ctl", "wait").status == 0
        finally:
            stop.set()
            writer.join()
        wait_for(
            lambda: not any(hinted_key_counts(cluster).values()), "hinted writes are delivered"
        )
        assert (errors, kv.get("cart/7"), kv.copies("cart/7")) == ([], b"%d" % written[0], [])
