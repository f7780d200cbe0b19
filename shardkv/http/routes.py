"""The route table: each route's handler, access rule, parameters and responses.

The application parses a request's query and checks its headers by these declarations, and
`openapi.py` builds the OpenAPI document from them. The handlers parse raw paths and headers
themselves, so that nothing is decoded twice. Tests compare the declared responses with those of a
real node. `schemas.py` defines the bodies.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from labrpc.calls import CONTROL
from shardkv.access.rules import AccessRule
from shardkv.common.limits import (
    INTEGER_MAX,
    KEY_BYTES_MAX,
    PAGE_ROWS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from shardkv.http import (
    actions,
    deletes,
    files,
    key_watches,
    keys,
    listing,
    page,
    queries,
    siblings,
    status,
    transactions,
    ttl_keys,
    usage,
)
from shardkv.http.context import RequestContext
from shardkv.http.limits import TIMEOUT_SECONDS_MAX, TIMEOUT_SECONDS_MIN
from shardkv.http.openapi import PROBLEM_CONTENT, docs_reply, document_reply
from shardkv.http.replies import Reply
from shardkv.http.requests import JSON, OCTETS
from shardkv.http.route import Route
from shardkv.http.schemas import (
    BOOLEAN,
    INTEGER,
    STRING,
    Spec,
    array_of,
    closed_object,
    schema,
    text_fields,
)
from shardkv.protocol.consistency import REPLICAS, STALE_SECONDS_MAX, Consistency
from shardkv.protocol.usage import DEPTH_MAX, LIMIT_DEFAULT, LIMIT_MAX

_OPEN, _USER, _KEYS = AccessRule.OPEN, AccessRule.USER, AccessRule.KEYS


def in_query(name: str, description: str, value: Spec = STRING, **more: Any) -> Spec:
    """Return the specification of a query parameter."""
    return {"in": "query", "name": name, "description": description, "schema": value, **more}


def in_header(name: str, description: str, value: Spec = STRING, **more: Any) -> Spec:
    """Return the specification of a request header."""
    return {**in_query(name, description, value, **more), "in": "header"}


_NON_EMPTY: Final[Spec] = {**STRING, "minLength": 1}
_QUERY_KEY: Final = in_query(
    "key", "The key.", {**_NON_EMPTY, "maxLength": KEY_BYTES_MAX}, required=True
)
KEY: Final[Spec] = {
    **_QUERY_KEY,
    "in": "path",
    "description": "The key: the rest of the raw path, percent-decoded once. It is 1 to "
    f"{KEY_BYTES_MAX} bytes long and may contain `/`.",
}
TIMEOUT: Final = in_query(
    "timeout",
    "Request timeout in seconds (default: 10).",
    {"type": "number", "minimum": TIMEOUT_SECONDS_MIN, "maximum": TIMEOUT_SECONDS_MAX},
)
CONSISTENCY: Final = in_query(
    "consistency",
    "Read consistency. `linearizable` returns every write acknowledged before the read. "
    "`spread` gives the same guarantee from any replica. `stale` reads the local state of any "
    "replica, at most `max_age` old. `one` is like `stale`, but for keys under "
    "`hinted_handoff_prefixes` it returns this node's data regardless of age.",
    {"type": "string", "enum": [*(one.value for one in Consistency), *REPLICAS]},
)
WRITE_CONSISTENCY: Final = in_query(
    "consistency",
    "With `one`, the node accepts the write without a quorum if necessary (hinted handoff) "
    "and returns 202. The key must be under `hinted_handoff_prefixes`, and no header may "
    "request a stronger guarantee. With `all`, the response also waits until every "
    "replica has the write on disk. If too few confirm it in time, the status is 504 with the "
    "type `not-enough-replicas`, and the write is committed.",
    {"type": "string", "enum": ["linearizable", *REPLICAS]},
)
MAX_AGE: Final = in_query(
    "max_age",
    "Maximum age of a stale read in seconds (default: 10).",
    {"type": "number", "minimum": 0, "maximum": STALE_SECONDS_MAX},
)
SESSION: Final = in_header(
    "Shardkv-Session",
    "`new`, or the session token from an earlier response. Reads return data at least as "
    "recent as the session has already seen.",
)
IF_MATCH: Final = in_header(
    "If-Match",
    'Require the key to have this version (such as `"3"`), one of a list of versions, or '
    "any version (`*`). Otherwise the response is 412.",
)
IF_NONE_MATCH: Final = in_header(
    "If-None-Match",
    "Write only if the key does not exist (`*`) or has none of the listed versions.",
)
KNOWN: Final = in_header(
    "If-None-Match",
    "Versions that the client already has. The response is 304 if one of them is current.",
)

IDEMPOTENCY_KEY: Final = in_header(
    "Idempotency-Key",
    "A unique key for this request. A retry with the same key within 24 hours, through any "
    "node, is not applied again.",
    {"type": "string", "minLength": 1, "maxLength": 255, "pattern": "^[!-~]([ -~]{0,253}[!-~])?$"},
)

TTL: Final = in_header(
    "Shardkv-Ttl",
    "TTL of the key in seconds, or `keep` to retain its current expiry time. Without this "
    "header, a put removes the TTL and an append keeps it.",
    {
        "anyOf": [
            {"type": "number", "minimum": TTL_SECONDS_MIN, "maximum": TTL_SECONDS_MAX},
            {"type": "string", "enum": ["keep"]},
        ]
    },
)
WITH_TTL: Final = in_query(
    "ttl",
    "If `true`, also return the remaining TTL in seconds, in the `ttl` field and the "
    "`Shardkv-Ttl` header.",
    BOOLEAN,
)

ETAG: Final[Spec] = {"ETag": {"description": "The key's version.", "schema": STRING}}
_BYTES: Final[Spec] = {"schema": {"type": "string", "format": "binary"}}


_VALUE_BODY: Final[Spec] = {
    "required": True,
    "content": {
        JSON: {"schema": schema("PutRequest")},
        OCTETS: {"schema": {"type": "string", "format": "binary", "maxLength": VALUE_BYTES_MAX}},
    },
}


def done(name: str, description: str, *, raw: str = "204") -> Spec:
    """Return the success responses: 200 for JSON, and the status `raw` for raw bytes."""
    answers: Spec = {
        "200": {
            "description": description,
            "headers": ETAG,
            "content": {JSON: {"schema": schema(name)}},
        }
    }
    if raw == "200":
        answers["200"]["content"][OCTETS] = _BYTES
    else:
        answers["204"] = {
            "description": f"{description} Returned if the client requested raw bytes.",
            "headers": ETAG,
        }
    return answers


def text_response(description: str) -> Spec:
    return {
        "200": {
            "description": description,
            "headers": ETAG,
            "content": {"text/plain": {"schema": STRING}},
        }
    }


def json_response(body: str | Spec, description: str, status: int = 200) -> Spec:
    """Return a JSON response, given its schema or the name of a schema in `COMPONENTS`."""
    content = {JSON: {"schema": schema(body) if isinstance(body, str) else body}}
    return {str(status): {"description": description, "content": content}}


def json_body(name: str, example: Spec) -> Spec:
    return {"required": True, "content": {JSON: {"schema": schema(name), "example": example}}}


_WRITE: Final = (406, 408, 409, 412, 413, 414, 415, 504, 507)

WAIT: Final = in_query(
    "wait",
    "Seconds to wait for a version that `If-None-Match` does not list (long polling); 304 on "
    'timeout. With the tag `"0"`, wait until the key exists; 404 on timeout.',
    {"type": "number", "minimum": 0, "maximum": TIMEOUT_SECONDS_MAX},
)


def with_links(responses: Spec) -> Spec:
    """Add links to a write's responses, for follow-up operations on the key and version."""
    key = {"key": "$request.path.key"}
    at_version = {**key, "header.If-Match": "$response.header.ETag"}
    links = {
        "read": {"operationId": "get_key_kv", "parameters": key},
        "append": {"operationId": "post_key_append", "parameters": key},
        "writeAtThisVersion": {"operationId": "put_key_kv", "parameters": at_version},
        "deleteAtThisVersion": {"operationId": "delete_key_kv", "parameters": at_version},
    }
    return {status: {**answer, "links": links} for status, answer in responses.items()}


_HINTED: Final = json_response(
    "KeptAnswer",
    "Stored as a hinted write on the disk of one node, `Shardkv-Kept-By`, which delivers it later.",
    202,
)


_TTL_RESPONSE: Final = json_response(
    "TtlAnswer", "The remaining TTL in seconds, or null if the key does not expire."
)
_SET: Final = Route(
    "POST",
    "/set",
    "put",
    keys.legacy_set,
    _KEYS,
    "Write a key.",
    parameters=[_QUERY_KEY, in_query("value", "The value.", required=True), TIMEOUT, SESSION, TTL],
    responses=text_response("Written: `OK`."),
    problems=(408, 413, 414, 504, 507),
    hint="use PUT /kv/KEY",
)

_WHOLE: Final[Spec] = {"type": "integer", "minimum": 0}
_GID: Final[Spec] = {"type": "integer", "minimum": 1, "maximum": 2**31 - 1}
_NAMES: Final[Spec] = array_of(STRING, minItems=1, maxItems=9)
_EXPECT: Final[Spec] = {
    **_WHOLE,
    "description": "The expected configuration number. If the cluster has a newer configuration, "
    "the action has no effect.",
}
_DRY_RUN: Final = in_query("dry_run", "Only check the action, and return its effects.", BOOLEAN)
_ACTIONS: Final[Spec] = {**BOOLEAN, "description": "Whether `http_actions` admits this client."}

_LIST_PREFIX: Final = in_query("prefix", "List only keys with this prefix.")
_BOUNDS: Final = (
    in_query("start", "Inclusive lower bound of the keys."),
    in_query("end", "Exclusive upper bound of the keys."),
)
_PAGING: Final = (
    in_query(
        "limit",
        "Maximum number of keys. A page holds at most 1,000.",
        {"type": "integer", "minimum": 1, "maximum": INTEGER_MAX},
    ),
    in_query("token", "Pagination token from the previous page.", _NON_EMPTY),
)
_RECORDS: Final = (
    in_query("prefix", "The prefix of the records, such as `user/`."),
    in_query(
        "where",
        "A condition, such as `email=ada@example.org`, `age__gte=18` or `tier__in=gold,silver`; "
        "repeat the parameter for several. The value is read as the index's type for the field. "
        "`FIELD:=JSON` gives an exact value. Without conditions, every key matches.",
        array_of(STRING),
    ),
)
_SEEN: Final = in_query(
    "seen",
    "The `seen` token from `GET /copies/{key}`. The response is 412 if the key or its "
    "siblings have changed since then.",
    required=True,
)
_MERGED: Final = json_response("Merged", "The key's version and the number of siblings deleted.")
_HEALTH: Final[Spec] = {
    **json_response("Health", "The node is ready."),
    "503": {
        "description": "The node is not ready; see `reasons`. The body is a problem document "
        "instead if the node cannot authenticate the request yet.",
        "content": {JSON: {"schema": schema("Health")}, **PROBLEM_CONTENT},
    },
}


def _action(name: str, summary: str, required: Sequence[str], **fields: Spec) -> Route:
    """Return the route `/cluster/NAME`, whose body has these fields."""
    confirm = in_header(
        "Shardkv-Confirm",
        "The name of the action, such as `move`, to confirm it.",
        {"type": "string", "const": name},
        required=True,
    )
    body = {**closed_object([], **fields), "required": required}
    return Route(
        "POST",
        f"/cluster/{name}",
        name,
        getattr(actions, name),
        AccessRule.OPERATE,
        summary,
        tag="actions",
        parameters=[confirm] if name == "compact" else [confirm, _DRY_RUN],
        body={"required": True, "content": {JSON: {"schema": body}}},
        responses=json_response("Done", "The action succeeded, or would be accepted."),
        problems=(408, 409, 413, 415, 428, 504),
    )


_CONTENT: Final[Spec] = {OCTETS: _BYTES}
_ETAG: Final[Spec] = {"ETag": {"description": "A digest of the content.", "schema": STRING}}
_STEP: Final[Spec] = {
    **TIMEOUT,
    "description": "Timeout in seconds for each 512 KiB, and for retrying after conflicts with "
    "other writes (default: 60).",
}
_IF_MATCH: Final = in_header(
    "If-Match", "Require the file to have one of these ETags, or to exist (`*`)."
)
_IF_UNMODIFIED: Final = in_header(
    "If-Unmodified-Since",
    "Require that the file was not modified after this date. Ignored if `If-Match` is present.",
)
_IF_NEW: Final = in_header(
    "If-None-Match",
    "Write only if the key does not exist (`*`) or the file has none of these ETags.",
)
_FILE_FIELDS: Final[Spec] = {
    "size": {"type": "integer", "minimum": 0},
    "etag": {"type": "string", "description": "The `ETag` without its quotes."},
    "version": {"type": "integer", "description": "The key's version."},
}

_USER_FIELDS: Final[dict[str, Spec]] = {
    "name": STRING,
    "operate": {
        "type": "boolean",
        "description": "Whether the user is an operator, with all permissions.",
    },
    "read": array_of(STRING, description="Readable key prefixes."),
    "write": array_of(STRING, description="Writable key prefixes."),
    "read_keys": array_of(STRING, description="Readable exact keys."),
    "write_keys": array_of(STRING, description="Writable exact keys."),
}


_NUMBER: Final[Spec] = {"type": "number"}
_REPORT_PREFIX: Final = in_query("prefix", "Report only keys with this prefix.")
_REPORT_LIMIT: Final = in_query(
    "limit",
    f"Maximum length of each list of keys or prefixes (default: {LIMIT_DEFAULT}).",
    {**INTEGER, "minimum": 0, "maximum": LIMIT_MAX},
)


def _rows_schema(name: str = "", **fields: Spec) -> Spec:
    """Return the schema of a list of objects with these fields and an optional binary `name`."""
    binary = {**STRING, "description": f"Replaces `{name}` if it is not UTF-8."}
    named = {name: STRING, f"{name}_base64": binary} if name else {}
    return array_of({"type": "object", "required": [*fields], "properties": named | fields})


def _report(description: str, **fields: Spec) -> Spec:
    body = {"type": "object", "required": [*fields], "properties": fields}
    return json_response(body, description)


_TTL_HINT: Final = "use POST /renew to renew a key at a specific version"
_MANY_HINT: Final = "for conditional or idempotent deletes, use POST /batch"
_SEEN_HINT: Final = (
    "the seen parameter already makes the request conditional and prevents it from being "
    "applied twice"
)
_TXN_HINT: Final = (
    'put conditions in "if"; instead of an Idempotency-Key, check that a marker key does '
    "not exist and write it in the same transaction"
)


async def _openapi(request: RequestContext) -> Reply:
    return document_reply(ROUTES)


async def _docs(request: RequestContext) -> Reply:
    return docs_reply(ROUTES)


ROUTES: Final = (
    Route(
        "GET", "/kv/{key}", "get", keys.get, _KEYS,
        "Read a key.",
        parameters=[KEY, CONSISTENCY, MAX_AGE, TIMEOUT, SESSION, IF_MATCH, KNOWN, WAIT, WITH_TTL],
        responses={
            **done("Pair", "The key's value.", raw="200"),
            "304": {"description": "The client already has the current version."},
        },
        problems=(404, 406, 412, 414),
    ),
    Route(
        "PUT", "/kv/{key}", "put", keys.put, _KEYS,
        "Write a key.",
        parameters=[
            KEY,
            WRITE_CONSISTENCY,
            TIMEOUT,
            SESSION,
            IF_MATCH,
            IF_NONE_MATCH,
            IDEMPOTENCY_KEY,
            TTL,
        ],
        body=_VALUE_BODY,
        responses={**with_links(done("PutAnswer", "Written.")), **_HINTED},
        problems=_WRITE,
    ),
    Route(
        "DELETE", "/kv/{key}", "delete", keys.delete, _KEYS,
        "Delete a key.",
        parameters=[
            KEY,
            WRITE_CONSISTENCY,
            TIMEOUT,
            SESSION,
            IF_MATCH,
            IF_NONE_MATCH,
            IDEMPOTENCY_KEY,
        ],
        responses={**done("KeyAnswer", "The key was deleted or did not exist."), **_HINTED},
        problems=(406, 408, 409, 412, 413, 414, 504),
    ),
    Route(
        "POST", "/append/{key}", "append", keys.append, _KEYS,
        "Append to a value.",
        parameters=[KEY, TIMEOUT, SESSION, IDEMPOTENCY_KEY, TTL],
        body=_VALUE_BODY,
        responses=with_links(done("KeyAnswer", "Appended.")),
        problems=_WRITE,
        hint="for a conditional append, use POST /batch with if_version",
    ),
    Route(
        "GET", "/ttl/{key}", "ttl", ttl_keys.get, _KEYS,
        "Get a key's remaining TTL.",
        parameters=[KEY, TIMEOUT],
        responses=_TTL_RESPONSE,
        problems=(404, 406, 414),
    ),
    Route(
        "PUT", "/ttl/{key}", "ttl", ttl_keys.put, _KEYS,
        "Set the TTL of an existing key.",
        parameters=[KEY, TIMEOUT],
        body=json_body("TtlRequest", {"ttl": 3600}),
        responses=_TTL_RESPONSE,
        problems=(404, 406, 408, 413, 414, 415, 504, 507),
        hint=_TTL_HINT,
    ),
    Route(
        "DELETE", "/ttl/{key}", "ttl", ttl_keys.delete, _KEYS,
        "Remove the TTL of an existing key.",
        parameters=[KEY, TIMEOUT],
        responses=_TTL_RESPONSE,
        problems=(404, 406, 408, 413, 414, 504),
        hint=_TTL_HINT,
    ),
    Route(
        "GET", "/files/{key}", "file", files.get, _KEYS,
        "Download a file or a byte range.",
        tag="files",
        parameters=[
            KEY,
            in_header("Range", "A single byte range, such as `bytes=0-99`. Ignored for HEAD."),
            in_header(
                "If-Range",
                "Return the range only if the file matches this `ETag` or date; otherwise return "
                "the whole file.",
            ),
            _IF_MATCH,
            _IF_UNMODIFIED,
            in_header("If-None-Match", "Return 304 if the file has one of these ETags."),
            in_header(
                "If-Modified-Since",
                "Return 304 if the file was not modified after this date. Ignored if "
                "`If-None-Match` is present.",
            ),
            _STEP,
        ],
        responses={
            "200": {"description": "The file, streamed.", "headers": _ETAG, "content": _CONTENT},
            "206": {"description": "The requested range.", "headers": _ETAG, "content": _CONTENT},
            "304": {"description": "The client already has the current content."},
        },
        problems=(404, 409, 412, 414, 416, 500),
    ),
    Route(
        "PUT", "/files/{key}", "file", files.put, _KEYS,
        "Upload a file of any size.",
        tag="files",
        parameters=[KEY, _IF_MATCH, _IF_UNMODIFIED, _IF_NEW, IDEMPOTENCY_KEY, _STEP],
        body={"required": True, "content": _CONTENT},
        responses={
            "200": {
                "description": "The file was stored. No part of it is visible until the upload "
                "completes.",
                "headers": _ETAG,
                "content": {JSON: {"schema": closed_object(["size", "etag"], **_FILE_FIELDS)}},
            }
        },
        problems=(408, 409, 412, 414, 415, 504, 507),
        hint="files have no TTL and remain until they are deleted",
    ),
    Route(
        "DELETE", "/files/{key}", "file", files.delete, _KEYS,
        "Delete a file.",
        tag="files",
        parameters=[KEY, _IF_MATCH, _IF_UNMODIFIED, _IF_NEW, _STEP],
        responses={
            "204": {"description": "The file was deleted. Downloads in progress can continue."}
        },
        problems=(404, 408, 409, 412, 413, 414, 415, 504),
        hint="use If-Match to make retries safe",
    ),
    Route(
        "GET", "/kv", "list", listing.list_, _KEYS,
        "List keys by prefix or range.",
        parameters=[
            _LIST_PREFIX,
            *_BOUNDS,
            in_query("reverse", "Whether to list in descending order.", BOOLEAN),
            in_query(
                "delimiter",
                "List one level: keys that contain this text after the prefix are replaced by "
                "their common prefixes.",
                _NON_EMPTY,
            ),
            in_query("after", "Start after this key."),
            *_PAGING,
            in_query("values", "Whether to include values.", BOOLEAN),
            CONSISTENCY,
            MAX_AGE,
            TIMEOUT,
        ],
        responses={
            "200": {
                "description": "A page of keys in order, or a stream of all keys, one per line. "
                "The "
                'last line of a stream is `{"end":true,...}`, or `{"problem":...}` if the '
                "listing failed.",
                "content": {
                    JSON: {"schema": schema("Keys")},
                    "application/x-ndjson": {"schema": STRING},
                },
            }
        },
        problems=(406,),
    ),
    Route(
        "GET", "/count", "list", listing.count, _KEYS,
        "Count keys by prefix or range.",
        parameters=[
            in_query("prefix", "Count only keys with this prefix."),
            *_BOUNDS,
            CONSISTENCY,
            MAX_AGE,
            TIMEOUT,
        ],
        responses=json_response("Count", "The number of keys."),
        problems=(406,),
    ),
    Route(
        "GET", "/query", "list", queries.page, _KEYS,
        "Find JSON records by their indexed fields.",
        parameters=[
            *_RECORDS,
            in_query("order", "The field to sort by, after `-` for descending order.", _NON_EMPTY),
            in_query("columns", "The fields to return, separated by commas.", _NON_EMPTY),
            *_PAGING,
            TIMEOUT,
        ],
        responses=json_response("Records", "A page of records."),
        problems=(406,),
    ),
    Route(
        "GET", "/query/count", "list", queries.count, _KEYS,
        "Count JSON records by their indexed fields.",
        parameters=[*_RECORDS, TIMEOUT],
        responses=json_response("Count", "The number of records."),
        problems=(406,),
    ),
    Route(
        "DELETE", "/kv", "delete_range", deletes.delete_range, _KEYS,
        "Delete a prefix or a range of keys, not atomically.",
        parameters=[
            in_query("prefix", "Delete the keys with this prefix."),
            in_query("start", "Instead of a prefix, the first key to delete."),
            in_query("end", "Instead of a prefix, the first key to keep."),
            in_query("all_keys", "Required if every key would be deleted.", BOOLEAN),
            in_query("dry_run", "Only count the keys.", BOOLEAN),
            {**TIMEOUT, "description": "Timeout for each step in seconds (default: 10)."},
        ],
        responses={
            "200": {
                "description": "The number of keys deleted, or a stream of running totals. The "
                "last "
                'line of a stream is `{"end":true,...}`, or `{"problem":...}` if the delete '
                'failed. '
                "The delete stops if the client disconnects.",
                "content": {
                    JSON: {"schema": schema("DeleteAnswer")},
                    "application/x-ndjson": {"schema": STRING},
                },
            }
        },
        problems=(406, 408, 413, 504),
        hint=_MANY_HINT,
    ),
    Route(
        "POST", "/delete", "delete_many", deletes.delete_many, _KEYS,
        "Delete several keys and report which existed.",
        parameters=[TIMEOUT],
        body=json_body("DeleteRequest", {"keys": ["draft/1", "draft/2"]}),
        responses=json_response("DeleteAnswer", "Which keys existed. The deletes are not atomic."),
        problems=(406, 408, 413, 414, 415, 504),
        hint=_MANY_HINT,
    ),
    Route(
        "GET", "/copies", "list", siblings.keys, _KEYS,
        "List the keys that have siblings.",
        parameters=[_LIST_PREFIX, TIMEOUT],
        responses=json_response(
            "KeysWithCopies", "The first 1,000 keys that have siblings, and the total count."
        ),
        problems=(406,),
    ),
    Route(
        "GET", "/copies/{key}", "list", siblings.get, _KEYS,
        "Read a key and its siblings (conflicting hinted writes).",
        parameters=[KEY, TIMEOUT],
        responses=json_response(
            "Copies", "The key (version 0 if it does not exist) and its siblings."
        ),
        problems=(406, 409, 414),
    ),
    Route(
        "PUT", "/copies/{key}", "txn", siblings.merge, _KEYS,
        "Write a key and delete its siblings.",
        parameters=[KEY, _SEEN, TIMEOUT],
        body=_VALUE_BODY,
        responses=_MERGED,
        problems=_WRITE,
        hint=_SEEN_HINT,
    ),
    Route(
        "DELETE", "/copies/{key}", "txn", siblings.merge, _KEYS,
        "Delete the siblings of a key.",
        parameters=[KEY, _SEEN, TIMEOUT],
        responses=_MERGED,
        problems=_WRITE,
        hint=_SEEN_HINT,
    ),
    Route(
        "GET", "/watch", "watch", key_watches.stream, _KEYS,
        "Watch keys for changes.",
        parameters=[
            in_query("prefix", "Watch the keys with this prefix."),
            in_query("key", "Watch a single key instead of a prefix.", _NON_EMPTY),
            in_query("existing", "Whether to send all existing keys first.", BOOLEAN),
            {**TIMEOUT, "description": "Timeout for starting the watch, in seconds (default: 10)."},
            in_header(
                "Last-Event-ID",
                "Browsers send it when they reconnect. The stream then starts with `reset`, "
                "followed by all existing keys.",
                STRING,
            ),
        ],
        responses={
            "200": {
                "description": "Server-sent events until the client disconnects. `change` carries "
                "a key's latest state, in the format of a list with values; version 0 means that "
                "the key was deleted. `ready` means that the watch has started and any existing "
                "keys have been sent. `reset` means that a key that is not sent before the next "
                "`ready` has been deleted.",
                "content": {"text/event-stream": {"schema": STRING}},
            }
        },
        problems=(414,),
    ),
    Route(
        "POST", "/batch", "batch", transactions.batch, _KEYS,
        "Write several keys atomically.",
        parameters=[TIMEOUT, SESSION, IDEMPOTENCY_KEY],
        body=json_body(
            "BatchRequest",
            {
                "operations": [
                    {"op": "put", "key": "{user:7}name", "value": "Ada", "if_version": 0},
                    {"op": "append", "key": "{user:7}log", "value": "named;"},
                    {"op": "delete", "key": "{user:7}draft"},
                ]
            },
        ),
        responses=json_response(
            "BatchAnswer",
            "All operations were applied. Returns the new version of each operation's key, in "
            "order, with 0 for a delete.",
        ),
        problems=(406, 408, 409, 412, 413, 415, 504, 507),
        hint="use the if_version and ttl fields of each operation",
    ),
    Route(
        "POST", "/txn", "txn", transactions.txn, _KEYS,
        "Apply all writes atomically if all checks pass.",
        parameters=[TIMEOUT, SESSION],
        body=json_body(
            "TxnRequest",
            {
                "if": [{"key": "stock", "at_least": 1}, {"key": "order/7", "version": 0}],
                "then": [
                    {"op": "add", "key": "stock", "number": -1},
                    {"op": "put", "key": "order/7", "value": "Ada"},
                ],
            },
        ),
        responses=json_response(
            "TxnAnswer", "The transaction committed. Returns the new version of each write's key."
        ),
        problems=(406, 408, 409, 412, 413, 415, 504, 507),
        hint=_TXN_HINT,
    ),
    Route(
        "POST", "/add", "add", transactions.add, _KEYS,
        "Add to a number.",
        parameters=[TIMEOUT, SESSION],
        body=json_body("AddRequest", {"key": "visits"}),
        responses=json_response("AddAnswer", "The sum and the key's new version."),
        problems=(406, 408, 409, 413, 415, 504, 507),
        hint=f"use the ttl field for a TTL, or POST /txn for a conditional add: {_TXN_HINT}",
    ),
    Route(
        "POST", "/snapshot", "snapshot", transactions.snapshot, _KEYS,
        "Read several keys, or a range, at a single point in time.",
        parameters=[TIMEOUT],
        body=json_body("SnapshotRequest", {"keys": ["stock", "order/7"]}),
        responses=json_response("SnapshotAnswer", "The keys and values at a single point in time."),
        problems=(406, 408, 409, 413, 415),
    ),
    Route(
        "POST", "/renew", "renew", ttl_keys.renew, _KEYS,
        "Reset the TTL of keys to its full duration.",
        parameters=[TIMEOUT],
        body=json_body("RenewRequest", {"keys": [["service/web/7", 1712]]}),
        responses=json_response(
            "RenewAnswer", "All keys were renewed except those listed in `gone`."
        ),
        problems=(406, 408, 413, 414, 415),
        hint="send each key's version in the body",
    ),
    Route(
        "GET", "/get", "get", keys.legacy_get, _KEYS,
        "Read a key as text.",
        parameters=[_QUERY_KEY, CONSISTENCY, MAX_AGE, TIMEOUT, SESSION, IF_MATCH, KNOWN],
        responses={
            **text_response("The key's value."),
            "304": {"description": "The client already has the current version."},
        },
        problems=(404, 406, 412, 414),
    ),
    _SET,
    replace(
        _SET, method="GET", summary="Write a key with GET, from a shell on the node's machine."
    ),
    Route(
        "GET", "/files", "list", files.list_, _KEYS,
        "List files.",
        tag="files",
        parameters=[
            _LIST_PREFIX,
            in_query("after", "Start after this key."),
            in_query(
                "limit",
                "Maximum number of files.",
                {"type": "integer", "minimum": 1, "maximum": PAGE_ROWS_MAX},
            ),
            TIMEOUT,
        ],
        responses=json_response(
            closed_object(
                ["files", "more"],
                more=BOOLEAN,
                files=array_of(
                    closed_object(
                        [*_FILE_FIELDS, "modified"],
                        key=STRING,
                        key_base64={
                            "type": "string",
                            "description": "Replaces `key` if it is not UTF-8.",
                        },
                        **_FILE_FIELDS,
                        modified={
                            "type": "number",
                            "description": "Seconds since the epoch.",
                        },
                    )
                ),
            ),
            "Files in key order. If `more` is true, request the next page with `after`.",
        ),
    ),
    Route(
        "GET", "/usage", "usage", usage.usage, _KEYS,
        "Get the sizes of prefixes and shards, and the largest keys.",
        parameters=[
            _REPORT_PREFIX,
            in_query("delimiter", "Separates the levels of a key (default: `/`)."),
            in_query(
                "depth",
                "Number of levels below the prefix by which keys are grouped (default: 1).",
                {**INTEGER, "minimum": 0, "maximum": DEPTH_MAX},
            ),
            _REPORT_LIMIT,
            {
                **TIMEOUT,
                "description": "Seconds that the scan may go without progress (default: 10).",
            },
        ],
        responses=_report(
            "Sizes in bytes. `chunk_size` is file content that is spread over all shards. Each "
            "size in `prefixes` may be too low by up to `prefix_error`.",
            keys=INTEGER,
            size=INTEGER,
            prefixes=_rows_schema("prefix", keys=INTEGER, size=INTEGER),
            largest=_rows_schema("key", size=INTEGER),
            shards=_rows_schema(shard=INTEGER, keys=INTEGER, size=INTEGER),
            chunk_size=INTEGER,
            prefix_error=INTEGER,
        ),
    ),
    Route(
        "GET", "/hot", "usage", usage.hot, _KEYS,
        "Get the busiest shards and keys.",
        parameters=[_REPORT_PREFIX, _REPORT_LIMIT, TIMEOUT],
        responses=_report(
            "Estimated operations per second. `missing` names the nodes that are not included. "
            "With `limit=0`, the response has only shards and needs no key permissions.",
            shards=_rows_schema(shard=INTEGER, reads=_NUMBER, writes=_NUMBER),
            read_keys=_rows_schema("key", rate=_NUMBER),
            written_keys=_rows_schema("key", rate=_NUMBER),
            missing={"type": "object", "additionalProperties": STRING},
        ),
    ),
    Route(
        "GET", "/status", "status", status.node_status, _USER,
        "Get the status of the node and its replicas.",
        tag="node",
        responses=json_response("Status", "The node's status."),
    ),
    Route(
        "GET", "/health", "probe", status.health, _USER,
        "Check readiness, with reasons and warnings.",
        tag="node",
        responses=_HEALTH,
    ),
    Route(
        "GET", "/readyz", "probe", status.health, _OPEN,
        "Check readiness.",
        tag="node",
        responses=_HEALTH,
    ),
    Route(
        "GET", "/livez", "probe", status.alive, _OPEN,
        "Check liveness.",
        tag="node",
        responses=text_response("The process is running."),
    ),
    Route(
        "GET", "/metrics", "metrics", status.metrics, _USER,
        "Get Prometheus metrics.",
        tag="node",
        responses=text_response("Metrics in the Prometheus text format."),
    ),
    Route(
        "GET", "/cluster", "cluster", status.cluster, _USER,
        "Get a snapshot of all nodes, groups and shards.",
        tag="cluster",
        responses=json_response("Cluster", "The state of the cluster, at most 1.5 seconds old."),
    ),
    Route(
        "GET", "/events", "events", status.events, _USER,
        "Stream cluster snapshots and events.",
        tag="cluster",
        parameters=[
            in_header(
                "Last-Event-ID",
                "Number of the last `log` event that the client received. Browsers send it "
                "automatically.",
                {"type": "string", "pattern": "^(0|[1-9][0-9]{0,14})$"},
            )
        ],
        responses={
            "200": {
                "description": "Server-sent events until the client disconnects. `cluster` carries "
                "a Cluster document every second. `log` carries an Event document for each event, "
                "starting with the recent history.",
                "content": {"text/event-stream": {"schema": STRING}},
            }
        },
    ),
    Route(
        "GET", "/cluster/past", "cluster", status.history, _USER,
        "Get the load history of the last 5 minutes.",
        tag="cluster",
        responses=json_response(
            "Past", "One sample for each time step that any node has recorded, oldest first."
        ),
    ),
    _action(
        "join",
        "Add groups to the cluster, bootstrapping new ones.",
        ["groups"],
        groups={
            "type": "object",
            "minProperties": 1,
            "maxProperties": 64,
            "additionalProperties": _NAMES,
            "propertyNames": {"pattern": "^[1-9][0-9]{0,8}$"},
        },
        few_copies={
            "type": "boolean",
            "default": False,
            "description": "Allow a new group to have fewer than 3 replicas even though there "
            "are enough nodes for more.",
        },
        expect=_EXPECT,
    ),
    _action(
        "leave",
        "Remove groups from the cluster.",
        ["gids"],
        gids=array_of(_GID, minItems=1, maxItems=64, uniqueItems=True),
        expect=_EXPECT,
    ),
    _action(
        "move", "Move a shard to a group.", ["shard", "gid"], shard=_WHOLE, gid=_GID, expect=_EXPECT
    ),
    _action(
        "transfer",
        "Transfer a group's leadership to a node.",
        ["gid", "node"],
        gid=_WHOLE,
        node=STRING,
    ),
    replace(
        _action(
            "compact",
            "Free the disk space of deleted data on one node or all.",
            [],
            node={"type": "string", "description": "Default: all nodes."},
        ),
        responses=json_response("Compaction", "The outcome for each node. Check `complete`."),
        problems=(408, 413, 415, 428, 504),
    ),
    Route(
        "GET", "/whoami", "login", page.whoami, _USER,
        "Get the current user and permissions.",
        tag="users",
        responses=json_response(
            closed_object([*_USER_FIELDS, "actions"], **_USER_FIELDS, actions=_ACTIONS),
            "The current user; `anybody` for an unauthenticated client.",
        ),
    ),
    Route(
        "POST", "/login", "login", page.login, _OPEN,
        "Log in to the web UI.",
        tag="users",
        body={
            "required": True,
            "content": {JSON: {"schema": text_fields("name", "secret")}},
        },
        responses=json_response(
            closed_object([*_USER_FIELDS, "page"], **_USER_FIELDS, page=STRING),
            "Sets a session cookie and returns `page`, which the web UI sends as "
            "`Shardkv-Page`. Other clients should send `Authorization` with each request "
            "instead.",
        ),
        problems=(408, 413, 415),
    ),
    Route(
        "POST", "/logout", "login", page.logout, _OPEN,
        "Log out of the web UI.",
        tag="users",
        responses={"204": {"description": "The session cookie is no longer valid."}},
        problems=(408, 413),
    ),
    Route("GET", "/openapi.json", "other", _openapi, _USER, tag=""),
    Route("GET", "/docs", "other", _docs, _USER, tag=""),
    Route("GET", "/", "page", page.static_file, _OPEN, tag=""),
    Route("GET", "/index.html", "page", page.static_file, _OPEN, tag=""),
    Route("GET", "/favicon.svg", "page", page.static_file, _OPEN, tag=""),
    Route("GET", "/assets/{file}", "page", page.static_file, _OPEN, tag=""),
)  # fmt: skip

URGENT_PATHS: Final = frozenset(
    route.path.encode() for route in ROUTES if route.priority == CONTROL
)
"""A new connection that starts with a request for one of these paths is served first."""
