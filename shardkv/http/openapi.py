"""The OpenAPI document: the route specifications, `/openapi.json` and the `/docs` page.

The handlers parse raw paths and headers themselves so that nothing is decoded twice, which means
that the document cannot be derived from them. It is written by hand, and tests compare it with a
real node's responses. `routes.py` assigns the specifications to routes, and `schemas.py` defines
the bodies. The `/docs` page loads no external resources.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from html import escape
from typing import Any, Final

from shardkv.access.rules import AccessRule
from shardkv.common.consistency import REPLICAS, STALE_SECONDS_MAX, Consistency
from shardkv.common.limits import (
    INTEGER_MAX,
    KEY_BYTES_MAX,
    PAGE_ROWS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from shardkv.common.version import __version__
from shardkv.http.limits import TIMEOUT_SECONDS_MAX, TIMEOUT_SECONDS_MIN
from shardkv.http.problems import MEDIA_TYPE, TITLES
from shardkv.http.replies import Headers, Reply
from shardkv.http.requests import JSON, OCTETS, RequestContext, parse_query
from shardkv.http.route import Route
from shardkv.http.schemas import (
    BOOLEAN,
    COMPONENTS,
    STRING,
    Spec,
    array_of,
    closed_object,
    schema,
    text_fields,
)

TEXT: Final = "text/plain"


STATUS_DESCRIPTIONS: Final[Mapping[int, str]] = {
    400: "The request is invalid and had no effect.",
    401: "The cluster requires authentication, and the credentials are missing or invalid.",
    403: "The user's permissions, a node setting or the request's origin do not allow the request.",
    404: "The key or the path does not exist.",
    405: "The path does not support this method; `Allow` lists the supported methods.",
    406: "The response cannot be represented in a media type that the client accepts.",
    408: "The request body arrived too slowly.",
    409: "The request conflicts with the current state: an earlier request with the same "
    "`Idempotency-Key`, a value that is not a number, a file where a value is expected, a record "
    "with the same values in a unique index (`unique-violation`), or the configuration.",
    412: "The key has a different version, or a check failed. The request had no effect.",
    413: "The value is, or would become, too long. The request had no effect.",
    414: "The key or the URL is too long. The request had no effect.",
    415: "The media type of the body is not supported.",
    416: "The requested range is outside the file.",
    417: "`Expect` has a value other than `100-continue`.",
    421: "The request was addressed to a host name that does not belong to this node.",
    428: "The action requires the `Shardkv-Confirm` header.",
    429: "The node is overloaded, or too many requests are in flight. This attempt had no effect, "
    "though an earlier one may have been applied; retry after `Retry-After`.",
    431: "The headers are too many or too long. The request had no effect.",
    500: "An internal error occurred; see the node's log. A write **may have been applied**.",
    501: "The request uses an unknown method or an unknown transfer coding, and had no effect.",
    503: "The cluster could not serve the request in time. This attempt had no effect; retry "
    "after `Retry-After`.",
    504: "The request timed out and its outcome is unknown: **it may have been applied**, or may "
    "be applied later.",
    505: "Only HTTP/1.1 and HTTP/1.0 are supported.",
    507: "The leader of the key's group is out of disk space. Nothing was written.",
}
COMMON_PROBLEMS: Final = (400, 401, 403, 421, 429, 503)
"""The statuses that any route can return before its handler is called."""


def problems(*statuses: int) -> Spec:
    """Return the problem responses for `statuses` and for `COMMON_PROBLEMS`."""
    return {
        str(status): {
            "description": f"{TITLES[status]}. {STATUS_DESCRIPTIONS[status]}",
            "content": {MEDIA_TYPE: {"schema": schema("Problem")}},
        }
        for status in sorted({*COMMON_PROBLEMS, *statuses})
    }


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
            "content": {TEXT: {"schema": STRING}},
        }
    }


def json_response(body: str | Spec, description: str, status: int = 200) -> Spec:
    """Return a JSON response, given its schema or the name of a schema in `COMPONENTS`."""
    content = {JSON: {"schema": schema(body) if isinstance(body, str) else body}}
    return {str(status): {"description": description, "content": content}}


def json_body(name: str, example: Spec) -> Spec:
    return {"required": True, "content": {JSON: {"schema": schema(name), "example": example}}}


_READ: Final = (404, 406, 414, 429, 503)
_WRITE: Final = (406, 408, 412, 413, 414, 415, 429, 503, 504, 507)

WAIT: Final = in_query(
    "wait",
    "Seconds to wait for a version that `If-None-Match` does not list (long polling); 304 on "
    'timeout. With the tag `"0"`, wait until the key exists; 404 on timeout.',
    {"type": "number", "minimum": 0, "maximum": TIMEOUT_SECONDS_MAX},
)
GET_KEY: Final[Spec] = {
    "parameters": [KEY, CONSISTENCY, MAX_AGE, TIMEOUT, SESSION, IF_MATCH, KNOWN, WAIT, WITH_TTL],
    "responses": {
        **done("Pair", "The key's value.", raw="200"),
        "304": {"description": "The client already has the current version."},
        **problems(*_READ, 412),
    },
}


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
PUT_KEY: Final[Spec] = {
    "parameters": [
        KEY,
        WRITE_CONSISTENCY,
        TIMEOUT,
        SESSION,
        IF_MATCH,
        IF_NONE_MATCH,
        IDEMPOTENCY_KEY,
        TTL,
    ],
    "requestBody": _VALUE_BODY,
    "responses": {**with_links(done("PutAnswer", "Written.")), **_HINTED, **problems(*_WRITE, 409)},
}
APPEND_KEY: Final[Spec] = {
    "parameters": [KEY, TIMEOUT, SESSION, IDEMPOTENCY_KEY, TTL],
    "requestBody": _VALUE_BODY,
    "responses": {**with_links(done("KeyAnswer", "Appended.")), **problems(*_WRITE, 409)},
}
DELETE_KEY: Final[Spec] = {
    "parameters": [
        KEY,
        WRITE_CONSISTENCY,
        TIMEOUT,
        SESSION,
        IF_MATCH,
        IF_NONE_MATCH,
        IDEMPOTENCY_KEY,
    ],
    "responses": {
        **done("KeyAnswer", "The key was deleted or did not exist."),
        **_HINTED,
        **problems(406, 408, 409, 412, 413, 414, 429, 503, 504),
    },
}
BATCH: Final[Spec] = {
    "parameters": [TIMEOUT, SESSION, IDEMPOTENCY_KEY],
    "requestBody": json_body(
        "BatchRequest",
        {
            "operations": [
                {"op": "put", "key": "{user:7}name", "value": "Ada", "if_version": 0},
                {"op": "append", "key": "{user:7}log", "value": "named;"},
                {"op": "delete", "key": "{user:7}draft"},
            ]
        },
    ),
    "responses": {
        **json_response(
            "BatchAnswer",
            "All operations were applied. Returns the new version of each operation's key, in "
            "order, with 0 for a delete.",
        ),
        **problems(406, 408, 409, 412, 413, 415, 429, 503, 504, 507),
    },
}


TXN: Final[Spec] = {
    "parameters": [TIMEOUT, SESSION],
    "requestBody": json_body(
        "TxnRequest",
        {
            "if": [{"key": "stock", "at_least": 1}, {"key": "order/7", "version": 0}],
            "then": [
                {"op": "add", "key": "stock", "number": -1},
                {"op": "put", "key": "order/7", "value": "Ada"},
            ],
        },
    ),
    "responses": {
        **json_response(
            "TxnAnswer", "The transaction committed. Returns the new version of each write's key."
        ),
        **problems(406, 408, 409, 412, 413, 415, 429, 503, 504, 507),
    },
}
ADD: Final[Spec] = {
    "parameters": [TIMEOUT, SESSION],
    "requestBody": json_body("AddRequest", {"key": "visits"}),
    "responses": {
        **json_response("AddAnswer", "The sum and the key's new version."),
        **problems(406, 408, 409, 413, 415, 429, 503, 504, 507),
    },
}
RENEW: Final[Spec] = {
    "parameters": [TIMEOUT],
    "requestBody": json_body("RenewRequest", {"keys": [["service/web/7", 1712]]}),
    "responses": {
        **json_response("RenewAnswer", "All keys were renewed except those listed in `gone`."),
        **problems(406, 408, 413, 414, 415, 429, 503),
    },
}
_TTL_RESPONSE: Final = json_response(
    "TtlAnswer", "The remaining TTL in seconds, or null if the key does not expire."
)
GET_TTL: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "responses": {**_TTL_RESPONSE, **problems(404, 406, 414, 429, 503)},
}
PUT_TTL: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "requestBody": json_body("TtlRequest", {"ttl": 3600}),
    "responses": {**_TTL_RESPONSE, **problems(404, 406, 408, 413, 414, 415, 429, 503, 504, 507)},
}
DELETE_TTL: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "responses": {**_TTL_RESPONSE, **problems(404, 406, 408, 413, 414, 429, 503, 504)},
}
SNAPSHOT: Final[Spec] = {
    "parameters": [TIMEOUT],
    "requestBody": json_body("SnapshotRequest", {"keys": ["stock", "order/7"]}),
    "responses": {
        **json_response("SnapshotAnswer", "The keys and values at a single point in time."),
        **problems(406, 408, 409, 413, 415, 429, 503),
    },
}
DELETE_RANGE: Final[Spec] = {
    "parameters": [
        in_query("prefix", "Delete the keys with this prefix."),
        in_query("start", "Instead of a prefix, the first key to delete."),
        in_query("end", "Instead of a prefix, the first key to keep."),
        in_query("all_keys", "Required if every key would be deleted.", BOOLEAN),
        in_query("dry_run", "Only count the keys.", BOOLEAN),
        {**TIMEOUT, "description": "Timeout for each step in seconds (default: 10)."},
    ],
    "responses": {
        "200": {
            "description": "The number of keys deleted, or a stream of running totals. The last "
            'line of a stream is `{"end":true,...}`, or `{"problem":...}` if the delete failed. '
            "The delete stops if the client disconnects.",
            "content": {
                JSON: {"schema": schema("DeleteAnswer")},
                "application/x-ndjson": {"schema": STRING},
            },
        },
        **problems(406, 408, 413, 504),
    },
}
DELETE_MANY: Final[Spec] = {
    "parameters": [TIMEOUT],
    "requestBody": json_body("DeleteRequest", {"keys": ["draft/1", "draft/2"]}),
    "responses": {
        **json_response("DeleteAnswer", "Which keys existed. The deletes are not atomic."),
        **problems(406, 408, 413, 414, 415, 504),
    },
}
LEGACY_GET: Final[Spec] = {
    "parameters": [_QUERY_KEY, CONSISTENCY, MAX_AGE, TIMEOUT, SESSION, IF_MATCH, KNOWN],
    "responses": {
        **text_response("The key's value."),
        "304": {"description": "The client already has the current version."},
        **problems(*_READ, 412),
    },
}
LEGACY_SET: Final[Spec] = {
    "parameters": [
        _QUERY_KEY,
        in_query("value", "The value.", required=True),
        TIMEOUT,
        SESSION,
        TTL,
    ],
    "responses": {
        **text_response("Written: `OK`."),
        **problems(408, 413, 414, 429, 503, 504, 507),
    },
}

_WHOLE: Final[Spec] = {"type": "integer", "minimum": 0}
_GID: Final[Spec] = {"type": "integer", "minimum": 1, "maximum": 2**31 - 1}
_NAMES: Final[Spec] = array_of(STRING, minItems=1, maxItems=9)
_EXPECT: Final[Spec] = {
    **_WHOLE,
    "description": "The expected configuration number. If the cluster has a newer configuration, "
    "the action has no effect.",
}

_LIST_PREFIX: Final = in_query("prefix", "List only keys with this prefix.")
_BOUNDS: Final = (
    in_query("start", "Inclusive lower bound of the keys."),
    in_query("end", "Exclusive upper bound of the keys."),
)
COUNT: Final[Spec] = {
    "parameters": [
        in_query("prefix", "Count only keys with this prefix."),
        *_BOUNDS,
        CONSISTENCY,
        MAX_AGE,
        TIMEOUT,
    ],
    "responses": {**json_response("Count", "The number of keys."), **problems(406, 429, 503)},
}
LIST: Final[Spec] = {
    "parameters": [
        _LIST_PREFIX,
        *_BOUNDS,
        in_query("reverse", "Whether to list in descending order.", BOOLEAN),
        in_query(
            "delimiter",
            "List one level: keys that contain this text after the prefix are replaced by their "
            "common prefixes.",
            _NON_EMPTY,
        ),
        in_query("after", "Start after this key."),
        in_query(
            "limit",
            "Maximum number of keys. A page holds at most 1,000.",
            {"type": "integer", "minimum": 1, "maximum": INTEGER_MAX},
        ),
        in_query("token", "Pagination token from the previous page.", _NON_EMPTY),
        in_query("values", "Whether to include values.", BOOLEAN),
        CONSISTENCY,
        MAX_AGE,
        TIMEOUT,
    ],
    "responses": {
        "200": {
            "description": "A page of keys in order, or a stream of all keys, one per line. The "
            'last line of a stream is `{"end":true,...}`, or `{"problem":...}` if the '
            "listing failed.",
            "content": {
                JSON: {"schema": schema("Keys")},
                "application/x-ndjson": {"schema": STRING},
            },
        },
        **problems(406, 429, 503),
    },
}
LIST_COPIES: Final[Spec] = {
    "parameters": [
        _LIST_PREFIX,
        TIMEOUT,
    ],
    "responses": {
        **json_response(
            "KeysWithCopies", "The first 1,000 keys that have siblings, and the total count."
        ),
        **problems(406, 429, 503),
    },
}
GET_COPIES: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "responses": {
        **json_response("Copies", "The key (version 0 if it does not exist) and its siblings."),
        **problems(406, 409, 414, 429, 503),
    },
}
_SEEN: Final = in_query(
    "seen",
    "The `seen` token from `GET /copies/{key}`. The response is 412 if the key or its "
    "siblings have changed since then.",
    required=True,
)
DELETE_COPIES: Final[Spec] = {
    "parameters": [KEY, _SEEN, TIMEOUT],
    "responses": {
        **json_response("Merged", "The key's version and the number of siblings deleted."),
        **problems(*_WRITE, 409),
    },
}
PUT_COPIES: Final[Spec] = {**DELETE_COPIES, "requestBody": _VALUE_BODY}
WATCH: Final[Spec] = {
    "parameters": [
        in_query("prefix", "Watch the keys with this prefix."),
        in_query("key", "Watch a single key instead of a prefix.", _NON_EMPTY),
        in_query("existing", "Whether to send all existing keys first.", BOOLEAN),
        {**TIMEOUT, "description": "Timeout for starting the watch, in seconds (default: 10)."},
        in_header(
            "Last-Event-ID",
            "Browsers send it when they reconnect. The stream then starts with `reset`, followed "
            "by all existing keys.",
            STRING,
        ),
    ],
    "responses": {
        "200": {
            "description": "Server-sent events until the client disconnects. `change` carries a "
            "key's latest state, in the format of a list with values; version 0 means that "
            "the key was deleted. `ready` means that the watch has started and any existing "
            "keys have been sent. `reset` means that a key that is not sent before the next "
            "`ready` has been deleted.",
            "content": {"text/event-stream": {"schema": STRING}},
        },
        **problems(414, 429, 503),
    },
}
STATUS: Final[Spec] = {"responses": {**json_response("Status", "The node's status."), **problems()}}
HEALTH: Final[Spec] = {
    "responses": {
        **json_response("Health", "The node is ready."),
        **problems(),
        "503": {
            "description": "The node is not ready; see `reasons`. The body is a problem document "
            "instead if the node cannot authenticate the request yet.",
            "content": {JSON: {"schema": schema("Health")}, **problems()["503"]["content"]},
        },
    }
}
ALIVE: Final[Spec] = {"responses": {**text_response("The process is running."), **problems()}}
METRICS: Final[Spec] = {
    "responses": {**text_response("Metrics in the Prometheus text format."), **problems()}
}
CLUSTER: Final[Spec] = {
    "responses": {
        **json_response("Cluster", "The state of the cluster, at most 1.5 seconds old."),
        **problems(503),
    }
}
HISTORY: Final[Spec] = {
    "responses": {
        **json_response(
            "Past", "One sample for each time step that any node has recorded, oldest first."
        ),
        **problems(503),
    }
}
EVENTS: Final[Spec] = {
    "parameters": [
        in_header(
            "Last-Event-ID",
            "Number of the last `log` event that the client received. Browsers send it "
            "automatically.",
            {"type": "string", "pattern": "^(0|[1-9][0-9]{0,14})$"},
        ),
    ],
    "responses": {
        "200": {
            "description": "Server-sent events until the client disconnects. `cluster` carries a "
            "Cluster document every second. `log` carries an Event document for each event, "
            "starting with the recent history.",
            "content": {"text/event-stream": {"schema": STRING}},
        },
        **problems(429, 503),
    },
}


def _action(action: str, properties: Spec, required: Sequence[str]) -> Spec:
    """Return the specification of `/cluster/ACTION`."""
    return {
        "parameters": [
            in_header(
                "Shardkv-Confirm",
                "The name of the action, such as `move`, to confirm it.",
                {"type": "string", "const": action},
                required=True,
            )
        ],
        "requestBody": {
            "required": True,
            "content": {
                JSON: {
                    "schema": {
                        "type": "object",
                        "properties": properties,
                        "required": required,
                        "additionalProperties": False,
                    }
                }
            },
        },
        "responses": {
            **json_response("Done", "The action succeeded."),
            **problems(408, 409, 413, 415, 428, 503, 504),
        },
    }


JOIN: Final = _action(
    "join",
    {
        "groups": {
            "type": "object",
            "minProperties": 1,
            "maxProperties": 64,
            "additionalProperties": _NAMES,
            "propertyNames": {"pattern": "^[1-9][0-9]{0,8}$"},
        },
        "few_copies": {
            "type": "boolean",
            "default": False,
            "description": "Allow a new group to have fewer than 3 replicas even though there "
            "are enough nodes for more.",
        },
        "expect": _EXPECT,
    },
    ["groups"],
)
LEAVE: Final = _action(
    "leave",
    {
        "gids": array_of(_GID, minItems=1, maxItems=64, uniqueItems=True),
        "expect": _EXPECT,
    },
    ["gids"],
)
MOVE: Final = _action("move", {"shard": _WHOLE, "gid": _GID, "expect": _EXPECT}, ["shard", "gid"])
TRANSFER: Final = _action("transfer", {"gid": _WHOLE, "node": STRING}, ["gid", "node"])
COMPACT: Final[Spec] = {
    **_action("compact", {"node": {"type": "string", "description": "Default: all nodes."}}, []),
    "responses": {
        **json_response("Compaction", "The outcome for each node. Check `complete`."),
        **problems(408, 413, 415, 428, 503, 504),
    },
}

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

GET_FILE: Final[Spec] = {
    "parameters": [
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
    "responses": {
        "200": {"description": "The file, streamed.", "headers": _ETAG, "content": _CONTENT},
        "206": {"description": "The requested range.", "headers": _ETAG, "content": _CONTENT},
        "304": {"description": "The client already has the current content."},
        **problems(404, 409, 412, 414, 416, 429, 500, 503),
    },
}
PUT_FILE: Final[Spec] = {
    "parameters": [
        KEY,
        _IF_MATCH,
        _IF_UNMODIFIED,
        _IF_NEW,
        IDEMPOTENCY_KEY,
        _STEP,
    ],
    "requestBody": {"required": True, "content": _CONTENT},
    "responses": {
        "200": {
            "description": "The file was stored. No part of it is visible until the upload "
            "completes.",
            "headers": _ETAG,
            "content": {JSON: {"schema": closed_object(["size", "etag"], **_FILE_FIELDS)}},
        },
        **problems(408, 409, 412, 414, 415, 429, 503, 504, 507),
    },
}
DELETE_FILE: Final[Spec] = {
    "parameters": [KEY, _IF_MATCH, _IF_UNMODIFIED, _IF_NEW, _STEP],
    "responses": {
        "204": {"description": "The file was deleted. Downloads in progress can continue."},
        **problems(404, 408, 409, 412, 413, 414, 415, 429, 503, 504),
    },
}
_USER: Final[dict[str, Spec]] = {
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
WHOAMI: Final[Spec] = {
    "responses": {
        **json_response(
            closed_object([*_USER], **_USER),
            "The current user; `anybody` for an unauthenticated client.",
        ),
        **problems(),
    }
}
LOGIN: Final[Spec] = {
    "requestBody": {
        "required": True,
        "content": {JSON: {"schema": text_fields("name", "secret")}},
    },
    "responses": {
        **json_response(
            closed_object([*_USER, "page"], **_USER, page=STRING),
            "Sets a session cookie and returns `page`, which the web UI sends as "
            "`Shardkv-Page`. Other clients should send `Authorization` with each request "
            "instead.",
        ),
        **problems(408, 413, 415),
    },
}
LOGOUT: Final[Spec] = {
    "responses": {
        "204": {"description": "The session cookie is no longer valid."},
        **problems(408, 413),
    }
}
LIST_FILES: Final[Spec] = {
    "parameters": [
        _LIST_PREFIX,
        in_query("after", "Start after this key."),
        in_query(
            "limit",
            "Maximum number of files.",
            {"type": "integer", "minimum": 1, "maximum": PAGE_ROWS_MAX},
        ),
        TIMEOUT,
    ],
    "responses": {
        **json_response(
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
        **problems(429, 503),
    },
}


_STYLE = """body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem}
code,pre{font-family:ui-monospace,monospace}section{border-top:1px solid #8885;padding:1rem 0}
table{border-collapse:collapse}td,th{text-align:left;vertical-align:top;padding:.2rem 1rem .2rem 0}
h3 code{font-size:1.1rem}@media(prefers-color-scheme:dark){body{background:#111;color:#ddd}
a{color:#8bf}}"""


def render_page(document: dict[str, Any]) -> str:
    """Render the OpenAPI document as an HTML page."""
    info = document["info"]
    parts = [
        "<!doctype html><html lang=en><meta charset=utf-8>",
        "<meta name=viewport content='width=device-width'>",
        f"<title>{escape(info['title'])} HTTP</title><style>{_STYLE}</style>",
        f"<h1>{escape(info['title'])} {escape(info['version'])}</h1>",
        *(f"<p>{_render_markdown(p)}</p>" for p in info["description"].split("\n\n")),
        "<p>OpenAPI document: <a href=/openapi.json>/openapi.json</a>.</p>",
    ]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            parts.append(_render_operation(path, method, operation))
    return "".join(parts)


def _render_operation(path: str, method: str, operation: dict[str, Any]) -> str:
    rows = [
        f"<tr><td><code>{escape(p['name'])}</code><td>{escape(p['in'])}"
        f"<td>{_render_markdown(p.get('description', ''))}"
        for p in operation.get("parameters", ())
    ]
    bodies = ", ".join(
        f"<code>{escape(kind)}</code>"
        for kind in operation.get("requestBody", {}).get("content", {})
    )
    answers = [
        f"<tr><td><code>{escape(status)}</code><td>{_render_markdown(answer['description'])}"
        for status, answer in operation["responses"].items()
    ]
    return "".join(
        (
            f"<section><h3><code>{method.upper()} {escape(path)}</code></h3>",
            f"<p>{_render_markdown(operation.get('summary', ''))}</p>",
            f"<table>{''.join(rows)}</table>" if rows else "",
            f"<p>Body: {bodies}</p>" if bodies else "",
            f"<table>{''.join(answers)}</table></section>",
        )
    )


_STRONG: Final = re.compile(r"\*\*(.+?)\*\*")
_EMPHASIS: Final = re.compile(r"\*(.+?)\*")


def _render_markdown(text: str) -> str:
    """Convert Markdown code spans, strong emphasis and emphasis to HTML."""
    pieces = escape(text).split("`")
    return "".join(f"<code>{p}</code>" if n % 2 else _emphasize(p) for n, p in enumerate(pieces))


def _emphasize(text: str) -> str:
    return _EMPHASIS.sub(r"<em>\1</em>", _STRONG.sub(r"<strong>\1</strong>", text))


DESCRIPTION: Final = """Any node serves any key. Errors are problem documents (RFC 9457).

After a 503, the request had no effect and can be retried. After a 504 or 500, it
**may have been applied**. If the cluster requires authentication, send
`Authorization: Bearer TOKEN`, or use Basic authentication with your user name and a password or
token."""
_PAGE_HEADERS: Final[Headers] = (
    (b"content-type", b"text/html; charset=utf-8"),
    (b"content-security-policy", b"default-src 'none'; style-src 'unsafe-inline'"),
)


_SECURITY_SCHEMES: Final[Spec] = {
    "token": {"type": "http", "scheme": "bearer"},
    "password": {"type": "http", "scheme": "basic"},
}


def build_document(routes: Iterable[Route]) -> dict[str, Any]:
    """Return the OpenAPI document for these routes."""
    paths: dict[str, dict[str, Any]] = {}
    for route in routes:
        if route.spec is None:
            continue
        below, is_key, _ = route.path.partition("/{")
        name = f"_key{below}" if is_key else route.path
        paths.setdefault(route.path, {})[route.method.lower()] = {
            "tags": [route.tag],
            "summary": route.summary,
            "security": [{}]
            if route.rule is AccessRule.OPEN
            else [{"token": []}, {"password": []}, {}],
            # Links between operations (`with_links`) and client programs depend on this ID.
            "operationId": route.method.lower() + name.replace("/", "_"),
            **route.spec,
        }
    return {
        "openapi": "3.1.0",
        "info": {"title": "shardkv", "description": DESCRIPTION, "version": __version__},
        "paths": paths,
        "components": {"schemas": dict(COMPONENTS), "securitySchemes": _SECURITY_SCHEMES},
    }


class OpenApiHandlers:
    """Handlers for `/openapi.json` and `/docs`. Each is rendered on first request and cached."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._routes = routes

    async def openapi(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        return self._openapi

    async def docs(self, request: RequestContext) -> Reply:
        parse_query(request.query)
        return self._docs

    @cached_property
    def _openapi(self) -> Reply:
        body = json.dumps(build_document(self._routes)).encode()
        return Reply(200, body, ((b"content-type", JSON.encode()),))

    @cached_property
    def _docs(self) -> Reply:
        return Reply(200, render_page(build_document(self._routes)).encode(), _PAGE_HEADERS)
