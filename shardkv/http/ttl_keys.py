"""Handlers for `/ttl/{key}` and `/renew`, which read and change the TTL of existing keys.

Changing a TTL leaves the key's value and version unchanged, so it does not trigger watches.

`POST /renew` is for keys that should exist only while their client is alive:

    {"keys": [["service/web/7", 1712], ["service/web/8", 1713]]}

The client writes its keys with a TTL and renews them every few seconds, passing the version that
each write returned.
"""

from shardkv.common.types import KeyVersion
from shardkv.frontend.authorized_store import store_internals
from shardkv.frontend.writes import RENEWED_MAX
from shardkv.http.context import RequestContext
from shardkv.http.limits import BATCH_BODY_BYTES_MAX, JSON_BODY_BYTES_MAX
from shardkv.http.problems import BadRequest, key_not_found
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import JSON, json_integer, json_new_ttl, negotiate_media_type
from shardkv.http.transactions import json_key
from shardkv.protocol.commands import check_key
from shardkv.util.text import quoted


async def get(request: RequestContext) -> Reply:
    """Return the remaining TTL in seconds, or null if the key does not expire."""
    key = request.key()
    negotiate_media_type(request.headers, JSON)
    ttl_result = await store_internals(request.store).get_ttl(key, timeout=request.remaining)
    if not ttl_result.version:
        raise key_not_found()
    return json_reply({"ttl": None if ttl_result.left_ms is None else ttl_result.left_ms / 1000})


async def put(request: RequestContext) -> Reply:
    """Set the key's TTL, replacing any existing TTL."""
    key = request.key()
    ttl = (await request.read_json(JSON_BODY_BYTES_MAX, {"ttl": json_new_ttl}, "ttl"))["ttl"]
    if not await request.store.expire(key, ttl, timeout=request.remaining):
        raise key_not_found()
    return json_reply({"ttl": ttl})


async def delete(request: RequestContext) -> Reply:
    """Remove the key's TTL."""
    key = request.key()
    negotiate_media_type(request.headers, JSON)
    if not await request.store.persist(key, timeout=request.remaining):
        raise key_not_found()
    return json_reply({"ttl": None})


async def renew(request: RequestContext) -> Reply:
    """Reset the TTL of each key to its full duration."""
    fields = await request.read_json(BATCH_BODY_BYTES_MAX, {"keys": _parse_renewals}, "keys")
    keys: dict[bytes, KeyVersion] = fields["keys"]
    gone = frozenset(await request.store.renew(keys, timeout=request.remaining))
    return json_reply({"gone": [at for at, key in enumerate(keys) if key in gone]})


def _parse_renewals(value: object, what: str) -> dict[bytes, KeyVersion]:
    if type(value) is not list or not 1 <= len(value) <= RENEWED_MAX:
        raise BadRequest(f"field {quoted(what)} must be a list of 1 to {RENEWED_MAX} keys")
    found: dict[bytes, KeyVersion] = {}
    for at, pair in enumerate(value):
        if type(pair) is not list or len(pair) != 2:
            raise BadRequest(f"key {at} must be a pair of a key and its version, such as [KEY, 3]")
        key, version = json_key(at, pair[0]), pair[1]
        check_key(key)
        if key in found:
            raise BadRequest(f"key {at} is a duplicate")
        if json_integer(version, f"version of key {at}") == 0:
            raise BadRequest(
                f"version of key {at} is 0, but a key that does not exist cannot be renewed"
            )
        found[key] = KeyVersion(version)
    return found
