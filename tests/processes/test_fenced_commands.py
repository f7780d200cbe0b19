"""Tests that every command that writes keys works under `shardkv lock`, and only while it holds."""

import json

import pytest

import shardkv
from shardkv.client.fenced_by_env import lock_variable_value
from shardkv.common.limits import VALUE_BYTES_MAX
from tests.support.fenced_commands import WRITES
from tests.support.internal_rows import ID, collection
from tests.support.processes import running

pytestmark = pytest.mark.long
FULL = bytes(VALUE_BYTES_MAX)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A cluster of its own, because the tests delete all keys."""
    with running(tmp_path_factory.mktemp("fenced"), groups=2) as cluster:
        site = cluster.directory / "site"
        site.mkdir()
        for name, size in {"index.html": 5, "logo.png": 1_000_000, "video": 1_100_000}.items():
            (site / name).write_bytes(bytes(size))
        (cluster.directory / "rows.csv").write_text("key,value\na,1\nb," + "x" * 1_000_000 + "\n")
        with shardkv.connect(cluster.endpoints) as kv:
            reset(kv)
        assert cluster.cli("export", "", str(cluster.directory / "dump")).status == 0
        yield cluster


def reset(kv):
    kv.delete_prefix("", all_keys=True)
    kv.put_many({each.key: each.value for each in collection(b"cart", b"{cart}/list/" + ID)})
    kv.put_many({b"k": "v", b"{k}/copy/" + ID: "sibling", b"full": FULL})
    for name in ("file", "brief-file"):
        with kv.files.open(name, "wb") as file:
            file.write(bytes(20_000))
    kv.put("brief", "v", ttl=600)
    kv.expire("brief-file", 600)


def contents(kv):
    """Return each key's size and whether it has a TTL. Files and collections have random IDs."""
    rows = list(kv.list(values=True))
    return {row.key: (len(row.value), kv.remaining(row.key) is not None) for row in rows}


@pytest.mark.parametrize(
    ("command", "arguments"),
    [(command, each) for command, lines in WRITES.items() for each in lines],
    ids=lambda text: text[:40],
)
def test_a_write_has_its_usual_effect_under_a_lock_and_none_after_it(cluster, command, arguments):
    def words():
        line = f"{command} {arguments}"
        if "SEEN" in line:
            found = json.loads(cluster.cli("get", "k", "--all", "--json").out)
            line = line.replace("SEEN", found["seen"])
        return [word.replace("DIR", str(cluster.directory)) for word in line.split()]

    stdin = FULL[:1_000_000] if command == "batch" else FULL
    with shardkv.connect(cluster.endpoints) as kv:
        reset(kv)
        before = list(kv.list()), contents(kv)
        late = cluster.cli(*words(), stdin=stdin, SHARDKV_LOCK="7:{gone}/lock/0")
        assert late.status != 0 and "no longer held" in late.err + late.out.decode(), late
        assert (list(kv.list()), contents(kv)) == before

        with kv.lock("job") as held:
            (claim,) = kv.list("{job}/lock/")
            variable = lock_variable_value(claim.key, held.token)
            fenced = cluster.cli(*words(), stdin=stdin, SHARDKV_LOCK=variable)
            assert fenced.status == 0, fenced
            held.delete("the lock is still held")
        effect = contents(kv)
        assert effect != before[1] or list(kv.list()) != before[0]

        reset(kv)
        plain = cluster.cli(*words(), stdin=stdin)
        if plain.status:  # A plain transaction has a lower limit for one key.
            assert command == "txn" and "for one key" in plain.err
        else:
            assert contents(kv) == effect
