"""Tests the indexes of a store that the code of 0.9.0 has written and left in its log."""

import shutil
import subprocess
import sys
from dataclasses import dataclass

import pytest

import shardkv
from shardkv import NoIndex, NotIndexable, UniqueViolation
from tests.support.versions import RELEASE_0_9, version_of

pytestmark = pytest.mark.long

PROGRAM = """
import os, sys
import shardkv

assert shardkv.__version__ == "0.9.0"
with shardkv.open(sys.argv[1], shards=4) as kv:
    for prefix in ("agrees/", "defaults/", "broken/"):
        users = kv.view(prefix)
        users.put_many({f"u{n}": {"email": f"{n}@x", "plan": "paid"} for n in range(40)})
        users.create_index("email", unique=True)
        users.create_index("plan")
    kv.view("defaults/").put("ada", {"email": "ada@x"})
    kv.put("broken/cut", '{"email": "cut@x"')
    kv.txn([], [shardkv.Put("broken/list", '{"plan": []}'), shardkv.Put("broken/bom", "\\ufeff{}")])
    os._exit(0)
"""


@dataclass
class User:
    email: str
    plan: str = "free"


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    directory = tmp_path_factory.mktemp("old")
    version_of(RELEASE_0_9, directory)
    subprocess.run([sys.executable, "-c", PROGRAM, "store"], cwd=directory, check=True)
    return directory / "store"


@pytest.fixture
def kv(written, tmp_path):
    with shardkv.open(shutil.copytree(written, tmp_path / "store")) as store:
        yield store


def test_the_log_replays_the_misfits_that_were_accepted(kv):
    assert kv.get_many(["broken/cut", "broken/list", "broken/bom"]) == {
        "broken/cut": b'{"email": "cut@x"',
        "broken/list": b'{"plan": []}',
        "broken/bom": "\ufeff{}".encode(),
    }


@pytest.mark.parametrize("codec", ["json", User])
def test_an_index_that_agrees_with_its_view_answers_and_is_enforced(kv, codec):
    users = kv.view("agrees/", codec)

    assert list(users.where(email="7@x").keys()) == ["u7"]
    assert len(list(users.where(plan="paid"))) == 40
    with pytest.raises(UniqueViolation):
        kv.put("agrees/eve", '{"email": "7@x", "plan": "paid"}')


def test_an_index_that_disagrees_with_its_model_names_the_call_that_replaces_it(kv):
    users = kv.view("defaults/", User)

    with pytest.raises(NoIndex, match="defaults/ada") as caught:
        users.where(plan="free").first()

    assert str(caught.value).endswith("kv.view('defaults/', User).create_index('plan')")
    assert list(kv.view("defaults/").where(plan=None).keys()) == ["ada"]
    users.create_index("plan")
    assert dict(users.where(plan="free").items()) == {"ada": User("ada@x")}
    assert sorted(users.indexes()) == [(("email",), True, "ready"), (("plan",), False, "ready")]


def test_a_failed_replacement_leaves_the_old_index_enforced(kv):
    users = kv.view("broken/", User)
    with pytest.raises(NoIndex, match=r"broken/bom.*create_index\('email', unique=True\)"):
        users.where(email="7@x").first()

    for key in (b"broken/bom", b"broken/cut", b"broken/list"):
        with pytest.raises(NotIndexable) as caught:
            users.create_index("email", unique=True)
        assert caught.value.key == key
        assert sorted(users.indexes()) == [(("email",), True, "ready"), (("plan",), False, "ready")]
        with pytest.raises(UniqueViolation):
            users.put("eve", User("7@x"))
        kv.delete(key)

    users.create_index("email", unique=True)
    assert list(users.where(email="7@x").keys()) == ["u7"]
