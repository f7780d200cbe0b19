"""Tests that a restricted user's client checks the keys that each of its methods accesses."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shardkv.access.permissions import KeyPermissions
from shardkv.client.key_range import KeyRange
from shardkv.common.transactions import AtLeast
from shardkv.common.types import Put
from shardkv.errors import PermissionDenied
from shardkv.frontend.authorized_store import AuthorizedFiles, AuthorizedInternals, AuthorizedStore
from shardkv.recipes.files import Files
from shardkv.store.async_store import AsyncStore
from tests.support.one_node import in_virtual_time

NOT_OFFERED = {
    # The endpoints use other methods for these.
    *("get", "get_many", "put_many", "add", "remaining", "transact", "wait_for_replicas"),
    # For long-lived clients.
    *("view", "cache", "lease", "lock", "holder", "shards_of"),
    "compact",  # for an embedded store
    # These use the caller's file system.
    *("import_file", "export_file"),
    # Only the node itself calls these.
    *("aclose", "close"),
}
"""The client methods that restricted users do not get. Every new method must be added either to
`AuthorizedStore` or here."""


def methods(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


def test_every_clerk_method_is_authorized_or_excluded() -> None:
    assert (
        methods(AsyncStore) == (methods(AuthorizedStore) - {"require", "reauthorize"}) | NOT_OFFERED
    )
    assert methods(Files) - methods(AuthorizedFiles) == {"stat", "delete", "names"}


@in_virtual_time
async def test_every_internal_method_checks_its_key() -> None:
    clerk = cast(Any, SimpleNamespace(_internals=None))
    internals = AuthorizedStore(clerk, KeyPermissions("web", (b"web/",), (b"web/",)))._internals
    calls: dict[str, tuple[object, ...]] = {
        "read_row": (b"other",),
        "get_ttl": (b"other",),
        "write_with_handoff": (b"other", b"value"),
        "count_deletable": (KeyRange(b"other"), None),
    }

    assert methods(AuthorizedInternals) == set(calls)
    for name, arguments in calls.items():
        with pytest.raises(PermissionDenied):
            await getattr(internals, name)(*arguments)


def test_revoked_permission_ends_open_watch() -> None:
    clerk = cast(Any, SimpleNamespace(watch=lambda *_, **__: "a watch"))
    store = AuthorizedStore(clerk, KeyPermissions("web", (b"web/", b"shared/"), (b"web/",)))
    assert store.watch("shared/") == "a watch"

    store.permissions = KeyPermissions("web", (b"shared/a",), ())

    with pytest.raises(PermissionDenied, match="list keys with prefix 'shared/'"):
        store.reauthorize()


def test_transaction_with_one_forbidden_key_is_not_sent() -> None:
    """No part of it is applied, and its checks cannot reveal the value of a forbidden key."""
    store = AuthorizedStore(cast(Any, None), KeyPermissions("web", (b"web/",), (b"web/",)))
    for checks, writes in (
        ([AtLeast("billing", 5)], []),
        ([], [Put("web/a", "1"), Put("billing", "1")]),
        ([AtLeast("web/a", 5)], [Put("{billing}web/", "1")]),
    ):
        with pytest.raises(PermissionDenied, match="billing"):
            asyncio.run(store.txn(checks, writes))
