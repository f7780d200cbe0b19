"""`shardkv rescue` as a program: its output, its refusals, interruptions, and clusters."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from shardkv.common.limits import MIB
from shardkv.common.routing import SlotRouting
from shardkv.errors import DataUnusable
from shardkv.rescue.report import Reason
from tests.support.processes import PROGRAM, environment, run_program, running, wait_for
from tests.support.rescues import (
    OWN_FILE_BYTES,
    fingerprints,
    flip_bit,
    lost_in,
    rows_of,
    value_of,
)
from tests.support.small_disk import small_disk
from tests.support.split_stores import Release, leave_damage

pytestmark = pytest.mark.long

HOSTILE_KEY = b"two\nlines\t\x1b[2J\xff"
LARGE = value_of("large", OWN_FILE_BYTES)
KILLED_WRITER = """
import os, signal, sys, shardkv
with shardkv.open(sys.argv[1]) as kv:
    kv.put("logged", "kept")
    os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture(scope="module")
def bulky(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An intact store of 40 MB."""
    store = tmp_path_factory.mktemp("bulky") / "store"
    with shardkv.open(store, shards=4) as kv:
        kv.put_many({f"k{number}": os.urandom(OWN_FILE_BYTES) for number in range(200)})
        kv.compact()
    return store


def test_a_partial_rescue_lists_each_lost_key_escaped_and_exits_with_6(tmp_path: Path) -> None:
    old = tmp_path / "old"
    with shardkv.open(old, shards=2) as kv:
        kv.put(HOSTILE_KEY, LARGE)
        kv.compact()
    killed = subprocess.run([sys.executable, "-c", KILLED_WRITER, old], check=False)
    assert killed.returncode == -signal.SIGKILL
    flip_bit(old / "data/large", LARGE)

    text = run_program("rescue", str(old), "--to", str(tmp_path / "first"))
    as_json = run_program("rescue", str(old), "--to", str(tmp_path / "second"), "--json")

    assert (text.status, text.err, as_json.status, as_json.err) == (6, "", 6, "")
    assert text.out.splitlines()[0].split(b"\t")[:2] == [b"lost", rb"two\nlines\t\x1b[2J\xff"]
    lost = {"key_base64": "dHdvCmxpbmVzCRtbMkr/", "reason": "unreadable"}
    assert json.loads(as_json.out) == {
        "store": str(tmp_path / "second"),
        "complete": False,
        "keys": 1,
        "ranges": [],
        "losses": [],
        "warnings": [],
        "lost_keys": [lost | {"has_older_value": False, "copied": False}],
    }
    assert rows_of(tmp_path / "first")["logged"][0] == b"kept"


@pytest.mark.parametrize("shared", [False, True])
def test_a_store_is_rescued_only_once_it_is_closed(shared: bool, tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    with shardkv.open(old, shards=2, shared=shared) as kv:
        refused = run_program("rescue", str(old), "--to", str(new))
        kv.put("key", "written after the refusal")

    assert (refused.status, list(tmp_path.iterdir())) == (5, [old])
    assert run_program("rescue", str(old), "--to", str(new)).status == 0
    assert list(rows_of(new)) == ["key"]


def test_unsuitable_directories_are_refused_and_nothing_changes(tmp_path: Path) -> None:
    old, full = tmp_path / "x.partial", tmp_path / "full"
    shardkv.open(old, shards=2).close()
    full.mkdir()
    (full / "notes").write_text("mine")
    (tmp_path / "link").symlink_to(old)
    before = fingerprints(old), fingerprints(full)
    statuses = {
        (old, full): 1,
        (old, tmp_path / "link/inside"): 2,
        (old, tmp_path / "x"): 2,
        (old, tmp_path / "new", "--group", "2"): 2,
        (full, tmp_path / "new"): 4,
    }

    for (directory, target, *flags), status in statuses.items():
        ended = run_program("rescue", str(directory), "--to", str(target), *flags)
        assert ended.status == status, ended.err

    assert (fingerprints(old), fingerprints(full)) == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["full", "link", "x.partial"]


def test_a_killed_rescue_leaves_no_store_and_can_be_repeated(bulky: Path, tmp_path: Path) -> None:
    new, unfinished = tmp_path / "new", tmp_path / "new.partial/unfinished"
    with subprocess.Popen([*PROGRAM, "rescue", bulky, "--to", new], env=environment()) as process:
        wait_for((unfinished / "data/large").exists, "the first copied values", pause=0.001)
        process.kill()

    assert not new.exists()
    for leftover in (unfinished, unfinished.parent):
        with pytest.raises(DataUnusable):
            shardkv.open(leftover)
    assert run_program("rescue", str(bulky), "--to", str(new)).status == 0
    assert rows_of(new) == rows_of(bulky)
    assert list(tmp_path.iterdir()) == [new]


def test_a_rescue_to_a_full_disk_fails_and_leaves_nothing(bulky: Path, tmp_path: Path) -> None:
    with small_disk(tmp_path, 32 * MIB) as disk:
        ended = run_program("rescue", str(bulky), "--to", str(disk.path / "new"))

        assert ended.status == 1 and "No space left" in ended.err, ended.err
        assert [path.name for path in disk.path.iterdir()] == ["lost+found"]


def test_a_store_on_a_read_only_file_system_is_rescued(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store", shards=2) as kv:
        kv.put("large", LARGE)
    with small_disk(tmp_path, 64 * MIB) as disk:
        old = shutil.copytree(tmp_path / "store", disk.path / "old")
        subprocess.run(["mount", "-o", "remount,ro", disk.path], check=True)

        assert run_program("rescue", str(old), "--to", str(tmp_path / "new")).status == 0

    assert rows_of(tmp_path / "new") == rows_of(tmp_path / "store")


def test_a_store_that_0_8_made_unopenable_is_rescued(tmp_path: Path) -> None:
    old = leave_damage(Release.extract("0.8.0", tmp_path / "release"), tmp_path / "old")
    new, before = tmp_path / "new", fingerprints(old.path)

    assert run_program("rescue", str(old.path), "--to", str(new)).status == 6

    lost = lost_in(new)
    assert set(lost.values()) == {Reason.REVIVED} and lost.keys() <= set(old.deleted_split_keys)
    is_exact = {key: value for key, (value, _) in rows_of(new).items()} == old.contents
    assert is_exact
    assert fingerprints(old.path) == before


def test_one_group_of_a_stopped_node_is_rescued_exported_and_imported(tmp_path: Path) -> None:
    keys = [f"key/{number}" for number in range(100)]
    new, exported = tmp_path / "rescued", tmp_path / "keys"
    with running(tmp_path / "cluster", nodes=1, groups=2, replicas=1) as cluster:
        with shardkv.connect(cluster.endpoints) as kv:
            kv.put_many({key: key for key in keys}, ttl=900)
            with kv.files.open("file", "wb") as file:
                file.write(value_of("file", 12 * MIB))
        owners = json.loads(cluster.cli("ctl", "query", "--json").out)["shards"]
        routing = SlotRouting(len(owners))
        gid = owners[routing(b"file")]
        own = [key for key in keys if owners[routing(key.encode())] == gid]
        directory = str(cluster.nodes["n1"].data)
        assert run_program("rescue", directory, "--to", str(new)).status == 5
        cluster.crash()

        whole = run_program("rescue", directory, "--to", str(tmp_path / "whole"))
        group = run_program("rescue", directory, "--to", str(new), "--group", str(gid))

        assert whole.status == 0 and rows_of(tmp_path / "whole").keys() == {*keys, "file"}
        assert group.status == 6 and lost_in(new) == {"file": Reason.SPANS_GROUPS}
        assert b"warning: the new store has" in group.out
        assert rows_of(new).keys() == set(own)
        cluster.start()
        assert cluster.cli("delete", "--prefix", "key/").status == 0
        export = ("export", "", str(exported), "--keep-ttl", "--endpoints", str(new))
        assert run_program(*export).status == 0
        assert cluster.cli("import", str(exported / "keys.jsonl")).status == 0
        with shardkv.connect(cluster.endpoints) as kv:
            assert kv.count("key/") == len(own)
            assert all(600 < kv.remaining(key) <= 900 for key in own)
