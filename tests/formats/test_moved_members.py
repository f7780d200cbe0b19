"""Tests that `aio.Store` shows only its documented API, and still serves the names of 0.5.0."""

import ast
import asyncio
import inspect

from shardkv import aio
from shardkv.client.moved_members import MOVED
from shardkv.public_api import MEMBERS

RELEASED_METHODS = {
    "at_one_node": "act key value timeout",
    "check_cluster": "",
    "closes_with": "whole",
    "compacts_with": "compact",
    "engine_for": "writes",
    "get_ttl": "key timeout",
    "list_for_export": "prefix consistency max_age",
    "near_row_of": "key timeout",
    "queue_status": "prefix key seconds",
    "read_locked": "exists read timeout",
    "remember": "key version is_delete",
    "renew_ttls": "keys timeout",
    "retry_policy": "timeout",
    "row_of": "key timeout",
    "set_hint_node": "node",
    "set_ttls": "keys ms at_once timeout",
    "shard_of": "key",
    "start_get": "key",
    "start_get_ttl": "key",
    "start_put": "key value",
    "write_or_keep": "key value timeout",
}
"""The undocumented methods of 0.5.0, with their parameters."""
RELEASED_ATTRIBUTES = {"clock", "config", "engine", "rng", "turns", "watches_reads"}
DOCUMENTED = set(MEMBERS["shardkv.aio.Store"])


def test_dir_lists_only_the_documented_members() -> None:
    async def main() -> None:
        async with aio.open(":memory:", shards=1) as kv:
            for listed in (dir(kv), dir(aio.Store)):
                assert {name for name in listed if not name.startswith("_")} == DOCUMENTED

    asyncio.run(main())


def test_type_checkers_see_only_the_documented_members() -> None:
    (source,) = ast.parse(inspect.getsource(aio.Store)).body
    assert isinstance(source, ast.ClassDef)
    names = {getattr(node, "name", "_") for node in source.body}
    names |= {ast.unparse(node.targets[0]) for node in source.body if isinstance(node, ast.Assign)}

    assert {name for name in names if not name.startswith("_")} == DOCUMENTED
    assert not source.bases
    assert not hasattr(aio.Store, "__getattr__")  # It would also slow down `get` and `put`.


def test_released_members_still_work() -> None:
    async def main() -> None:
        async with aio.open(":memory:", shards=1) as kv:
            for name, parameters in RELEASED_METHODS.items():
                assert [*inspect.signature(getattr(kv, name)).parameters] == parameters.split()
            assert all(hasattr(kv, name) for name in RELEASED_ATTRIBUTES)

            version = (await kv.write_or_keep("key", "value")).version

            assert await kv.row_of(b"key") == (b"value", version)
            assert await aio.Store.near_row_of(kv, key=b"key") == (b"value", version)
            assert len(kv.config.shards) == 1

    assert set(MOVED) == {*RELEASED_METHODS, *RELEASED_ATTRIBUTES}
    asyncio.run(main())
