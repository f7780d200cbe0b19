"""Tests bulk operations on internal rows with the command line and the blocking client."""

import json

import pytest

import shardkv
from shardkv.protocol.internal_keys import FORMS
from shardkv.util.text import unescaped
from tests.support.internal_rows import EXAMPLES, selections_for
from tests.support.processes import running

pytestmark = pytest.mark.long
FIELDS = {b"item:%d" % number: b"v" * 50 for number in range(2000)}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A cluster of its own, because the tests delete all keys."""
    with running(tmp_path_factory.mktemp("internal"), nodes=1, replicas=1) as cluster:
        yield cluster


def restore(kv):
    kv.batch([shardkv.Put(each.key, each.value, ttl=each.ttl) for each in EXAMPLES])


def exists(kv, key):
    try:
        return kv.get(key) is not None
    except shardkv.IsARedisCollection:
        return True


def existing(kv):
    return {each.key for each in EXAMPLES if exists(kv, each.key)}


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
