"""Tests that a restricted user's client checks the keys that each of its methods accesses."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shardkv.access.permissions import KeyPermissions
from shardkv.client.clerk import Clerk
from shardkv.client.recipes.files import Files
from shardkv.errors import NotAllowed
from shardkv.node.auth.authorized_store import AuthorizedClerk, AuthorizedFiles
from shardkv.transactions import AtLeast
from shardkv.types import Put

NOT_OFFERED = {
    # The endpoints use other methods for these.
    *("get", "get_many", "put_many", "add", "remaining", "transact"),
    # For long-lived clients, and for the client's own components.
    *("at_one_node", "set_hint_node"),  # for hinted handoff
    *(
        "view",
        "cache",
        "lease",
        "lock",
        "holder",
        "queue_status",
        "retry_policy",
        "turns",
        "rng",
        "clock",
        "shard_of",
    ),
    *(
        "near_row_of",
        "put_with_ttl_format",
        "txn_at",
        "renew_ttls",
        "set_ttls",
        "shards_of",
        "config",
    ),
    *(
        "start_get",
        "start_get_ttl",
        "start_put",
    ),  # for the Redis gateway, which has a client per user
    *("list_stored", "is_internal", "delete_listed"),  # for gateways, exports and fenced deletes
    "read_locked",  # also for the Redis gateway
    *("engine", "engine_for", "remember", "watches_reads"),  # for `CallingThread`
    *("compact", "compacts_with"),  # for an embedded store
    # These use the caller's file system.
    *("import_file", "export_file", "list_for_export"),
    # Only the node itself calls these.
    *("aclose", "close", "closes_with", "check_cluster", "stop"),
}
"""The client methods that restricted users do not get. Every new method must be added either to
`AuthorizedClerk` or here."""


def methods(kind: type) -> set[str]:
    return {name for name in dir(kind) if not name.startswith("_")}


def test_every_clerk_method_is_authorized_or_excluded() -> None:
    assert (
        methods(Clerk) | {"turns", "rng", "clock"}
        == (methods(AuthorizedClerk) - {"require", "reauthorize"}) | NOT_OFFERED
    )
    assert methods(Files) - methods(AuthorizedFiles) == {"stat", "delete", "names"}


def test_revoked_permission_ends_open_watch() -> None:
    clerk = cast(Any, SimpleNamespace(watch=lambda *_, **__: "a watch"))
    store = AuthorizedClerk(clerk, KeyPermissions("web", (b"web/", b"shared/"), (b"web/",)))
    assert store.watch("shared/") == "a watch"

    store.permissions = KeyPermissions("web", (b"shared/a",), ())

    with pytest.raises(NotAllowed, match="list keys with prefix 'shared/'"):
        store.reauthorize()


def test_transaction_with_one_forbidden_key_is_not_sent() -> None:
    """No part of it is applied, and its checks cannot reveal the value of a forbidden key."""
    store = AuthorizedClerk(cast(Any, None), KeyPermissions("web", (b"web/",), (b"web/",)))
    for checks, writes in (
        ([AtLeast("billing", 5)], []),
        ([], [Put("web/a", "1"), Put("billing", "1")]),
        ([AtLeast("web/a", 5)], [Put("{billing}web/", "1")]),
    ):
        with pytest.raises(NotAllowed, match="billing"):
            asyncio.run(store.txn(checks, writes))
