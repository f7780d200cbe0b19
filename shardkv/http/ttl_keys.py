"""Handlers for `/ttl/{key}` and `/renew`, which read and change the TTL of existing keys.

Changing a TTL leaves the key's value and version unchanged, so it does not trigger watches.

`POST /renew` is for keys that should exist only while their client is alive:

    {"keys": [["service/web/7", 1712], ["service/web/8", 1713]]}

The client writes its keys with a TTL and renews them every few seconds, passing the version that
each write returned.
"""

from typing import Final

from shardkv.common.types import KeyVersion
from shardkv.errors import InvalidArgument
from shardkv.frontend.authorized_store import store_internals
from shardkv.frontend.principal import StoreOf
from shardkv.http.limits import BATCH_BODY_BYTES_MAX, JSON_BODY_BYTES_MAX
from shardkv.http.problems import BadRequest, key_not_found, problem_of
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import (
    RequestContext,
    expect_json,
    json_fields,
    json_integer,
    json_new_ttl,
    parse_json,
    parse_key_request,
    read_json_request,
)
from shardkv.http.transactions import KEY_FIELDS, bytes_from_field
from shardkv.protocol.commands import check_key
from shardkv.util.text import quoted

RENEWED_MAX: Final = 1024
"""Maximum number of keys in one renewal."""


class TtlHandlers:
    """Handlers for `/ttl/{key}` and `/renew`.

    Args:
        clerk: Returns the node's clerk, or raises `Problem`.
    """

    def __init__(self, clerk: StoreOf) -> None:
        self._clerk = clerk

    async def get(self, request: RequestContext) -> Reply:
        """Return the remaining TTL in seconds, or null if the key does not expire."""
        key, timeout = parse_key_request(request)
        timeout = request.body.remaining(timeout)
        clerk = self._clerk(request.principal)
        ttl_result = await store_internals(clerk).get_ttl(key, timeout=timeout)
        if not ttl_result.version:
            raise key_not_found()
        return _ttl_reply(None if ttl_result.left_ms is None else ttl_result.left_ms / 1000)

    async def put(self, request: RequestContext) -> Reply:
        """Set the key's TTL, replacing any existing TTL."""
        key, timeout = parse_key_request(request)
        expect_json(request.headers)
        fields = parse_json(
            await request.body.read(JSON_BODY_BYTES_MAX), {"ttl": json_new_ttl}, "ttl"
        )
        ttl: float = fields["ttl"]
        timeout = request.body.remaining(timeout)
        if not await self._clerk(request.principal).expire(key, ttl, timeout=timeout):
            raise key_not_found()
        return _ttl_reply(ttl)

    async def delete(self, request: RequestContext) -> Reply:
        """Remove the key's TTL."""
        key, timeout = parse_key_request(request)
        timeout = request.body.remaining(timeout)
        if not await self._clerk(request.principal).persist(key, timeout=timeout):
            raise key_not_found()
        return _ttl_reply(None)

    async def renew(self, request: RequestContext) -> Reply:
        """Reset the TTL of each key to its full duration."""
        known = {"keys": _parse_renewals}
        fields, timeout = await read_json_request(request, BATCH_BODY_BYTES_MAX, known, "keys")
        keys: dict[bytes, KeyVersion] = fields["keys"]
        gone = frozenset(await self._clerk(request.principal).renew(keys, timeout=timeout))
        return json_reply({"gone": [at for at, key in enumerate(keys) if key in gone]})


def _ttl_reply(seconds: float | None) -> Reply:
    return json_reply({"ttl": seconds})


def _parse_renewals(value: object, what: str) -> dict[bytes, KeyVersion]:
    if type(value) is not list or not 1 <= len(value) <= RENEWED_MAX:
        raise BadRequest(f"field {quoted(what)} must be a list of 1 to {RENEWED_MAX} keys")
    found: dict[bytes, KeyVersion] = {}
    for at, pair in enumerate(value):
        if type(pair) is not list or len(pair) != 2:
            raise BadRequest(f"key {at} must be a pair of a key and its version, such as [KEY, 3]")
        name, version = pair
        if type(name) is dict:  # A binary key.
            key = bytes_from_field(json_fields(name, KEY_FIELDS), "key")
        else:
            key = KEY_FIELDS["key"](name, f"key {at}")
        try:
            check_key(key)
        except InvalidArgument as error:
            raise problem_of(error) from None
        if key in found:
            raise BadRequest(f"key {at} is a duplicate")
        if json_integer(version, f"version of key {at}") == 0:
            raise BadRequest(
                f"version of key {at} is 0, but a key that does not exist cannot be renewed"
            )
        found[key] = KeyVersion(version)
    return found
