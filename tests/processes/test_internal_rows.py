"""Tests bulk operations on internal rows with the command line, the blocking client and 0.5.0."""

import json
import subprocess

import pytest
import redis

import shardkv
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.internal_keys import FORMS
from shardkv.util.text import unescaped
from tests.support.internal_rows import EXAMPLES, selections_for
from tests.support.processes import environment, running, wait_for
from tests.support.redis_gateways import gateway, is_served
from tests.support.versions import RELEASE_0_5, version_of

pytestmark = pytest.mark.release
FIELDS = {b"item:%d" % number: b"v" * 50 for number in range(2000)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A cluster of its own, because the tests delete all keys."""
    with running(tmp_path_factory.mktemp("internal"), nodes=1, replicas=1) as cluster:
        yield cluster


def restore(kv):
    kv.batch([shardkv.Put(each.key, each.value, ttl=each.ttl) for each in EXAMPLES])


def existing(kv):
    values = kv.get_many([each.key for each in EXAMPLES])
    return {key for key, value in values.items() if value is not None}


@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.name)
def test_the_command_line_selects_only_the_keys_that_users_named(cluster, form):
    with shardkv.connect(cluster.endpoints) as kv:
        for keys in selections_for(form):
            if any(0 in bound for bound in keys if bound):
                continue  # An argument cannot contain a NUL byte.
            restore(kv)
            bounds = [
                b"--%b=%b" % (n.encode(), v) for n, v in keys._asdict().items() if v is not None
            ]
            chosen = bounds if keys.prefix is None else [keys.prefix]

            listed = cluster.cli("list", *chosen).out.decode().splitlines()
            assert [unescaped(line) for line in listed] == keys.listed(), keys
            assert int(cluster.cli("count", *chosen).out) == len(keys.listed()), keys
            for flags in (["--dry-run"], []):
                ended = cluster.cli("delete", *bounds, "--all-keys", "--json", *flags)
                assert [*json.loads(ended.out).values()] == [len(keys.deleted())], keys
            assert existing(kv) == keys.remaining(), keys


@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.name)
def test_an_embedded_store_selects_only_the_keys_that_users_named(form):
    with shardkv.open(":memory:", shards=2) as kv:
        for keys in selections_for(form):
            restore(kv)
            chosen = {"prefix": keys.prefix or b"", "start": keys.start, "end": keys.end}

            assert [row.key for row in kv.list(**chosen)] == keys.listed(), keys
            assert kv.count(**chosen) == len(keys.listed()), keys
            if keys.prefix is None:
                deleted = kv.delete_range(keys.start, keys.end, all_keys=True)
            else:
                deleted = kv.delete_prefix(keys.prefix, all_keys=True)
            assert (deleted, existing(kv)) == (len(keys.deleted()), keys.remaining()), keys


def test_collections_survive_range_deletes_throughout_an_upgrade_from_0_5(tmp_path):
    old = version_of(RELEASE_0_5, tmp_path / "old")
    with running(tmp_path / "cluster", settings={"PYTHONPATH": str(tmp_path / "old")}) as cluster:
        del cluster.settings["PYTHONPATH"]

        def old_cli(*words):
            env = environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints))
            ended = subprocess.run([*old, *words], env=env, capture_output=True, check=False)
            assert ended.returncode == 0, ended
            return ended.stdout

        def through_old_gateway(act):
            """Each call has a new gateway, whose cache cannot hide a loss."""
            with gateway(cluster, old) as url, redis.Redis.from_url(url) as client:
                wait_for(lambda: is_served(client), "the cluster")
                return act(client)

        def fill(client):
            return [client.hset(name, mapping=FIELDS) for name in ("cart", "gone", "flushed")]

        with shardkv.connect(cluster.endpoints, timeout=60) as kv:
            through_old_gateway(fill)
            # This entry deletes segments, and must do so again when the new version replays it.
            kv.delete("gone")
            old_cli("delete", "--prefix", "{gone}")
            for name in cluster.nodes:
                kv.put("zone/9", "v")
                assert [row.key for row in kv.list()] == [b"cart", b"flushed", b"zone/9"]
                assert (kv.count(), kv.delete_range("zone/9", None)) == (3, 1)
                cluster.kill(name)
                cluster.restart(name)
            wait_for(lambda: f"feature level {NEWEST_FORMAT}" in cluster.logs(), "the level", 60)
            assert not list(kv.list("{gone}/list/"))

            kv.put("zone/9", "v")
            assert old_cli("delete", "--start", "zone/9") == b"deleted 1 key\n"
            old_cli("export", "cart", str(tmp_path / "dump"))
            assert cluster.cli("import", str(tmp_path / "dump"), "--prefix", "new-").status == 0
            hashes = through_old_gateway(lambda r: [r.hgetall("cart"), r.hgetall("new-cart")])
            assert hashes == [FIELDS, FIELDS]

            assert kv.delete_prefix("cart") == 1
            assert not list(kv.list("{cart}/list/"))
            through_old_gateway(redis.Redis.flushall)
            assert old_cli("list", "{") == b"", "an old gateway still collects segments"
