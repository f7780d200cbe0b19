"""The OpenAPI document: what it says of each route, `/openapi.json`, and `/docs` made from it.

The handlers read raw paths and headers themselves, so that nothing is decoded twice. So nothing can
derive the document from them. It is written here, and tests compare it with what a node really
answers. `routes.py` says which of it belongs to which route, `schemas.py` has the bodies. The page
fetches nothing from elsewhere.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from html import escape
from typing import TYPE_CHECKING, Any, Final

from shardkv.access.rules import AccessRule
from shardkv.consistency import REPLICAS, STALE_SECONDS_MAX, Consistency
from shardkv.http.limits import TIMEOUT_SECONDS_MAX, TIMEOUT_SECONDS_MIN
from shardkv.http.problems import MEDIA_TYPE, TITLES
from shardkv.http.replies import Headers, Reply
from shardkv.http.requests import JSON, OCTETS, RequestContext, query_of
from shardkv.http.schemas import COMPONENTS, Spec, schema
from shardkv.limits import (
    INTEGER_MAX,
    KEY_BYTES_MAX,
    PAGE_ROWS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from shardkv.version import __version__

if TYPE_CHECKING:
    from shardkv.http.routes import Route

TEXT: Final = "text/plain"


WHY: Final[Mapping[int, str]] = {
    400: "The request is wrong; nothing was done.",
    401: "This cluster asks who you are, or knows no user with this name and secret.",
    403: "Not allowed: to this user, by a setting, or from where it comes.",
    404: "The key is absent, or there is nothing at this path.",
    405: "The path does not take this method; `Allow` says which it takes.",
    406: "The answer cannot be shown in a form that the client accepts.",
    408: "The body came too slowly.",
    409: "It conflicts with what is there: with the request that had this `Idempotency-Key`, a "
    "value that is no number, or the configuration.",
    412: "The key has another version, or a check is not true; nothing was done.",
    413: "The value is, or would become, too long; nothing was done.",
    414: "The key or the URL is too long; nothing was done.",
    415: "The body's type is not taken.",
    416: "The file has none of these bytes.",
    417: "`Expect` asks for something else than `100-continue`.",
    421: "The request was addressed to a name that is not this node's.",
    428: "An action needs its confirmation.",
    429: "Too much is under way; nothing was done. Again after `Retry-After`.",
    431: "The headers are too many or too long; nothing was done.",
    500: "The node made a mistake, and its log says which: a write **may have been done**.",
    501: "HTTP/2, or a method or transfer coding that is not known; nothing was done.",
    503: "Nobody could do it in time; nothing was done. Again after `Retry-After`.",
    504: "No answer came in time: **it may have been done**, or may yet be.",
    505: "Neither HTTP/1.1 nor HTTP/1.0.",
    507: "The disk that leads the key's group is full; nothing was written.",
}
COMMON_PROBLEMS: Final = (400, 401, 403, 421, 429, 503)
"""The statuses that the door may answer on any route, before its handler is called."""


def problems(*statuses: int) -> Spec:
    """Answers that are problem documents: these, and those that every route has."""
    return {
        str(status): {
            "description": f"{TITLES[status]}. {WHY[status]}",
            "content": {MEDIA_TYPE: {"schema": schema("Problem")}},
        }
        for status in sorted({*COMMON_PROBLEMS, *statuses})
    }


def _object(properties: Mapping[str, Spec]) -> Spec:
    """An object with all of these fields, and no others."""
    return {
        "type": "object",
        "required": [*properties],
        "properties": dict(properties),
        "additionalProperties": False,
    }


def parameter(place: str, name: str, description: str, value: Spec, **more: Any) -> Spec:
    return {"in": place, "name": name, "description": description, "schema": value, **more}


KEY: Final = parameter(
    "path",
    "key",
    f"the rest of the raw path, percent-decoded once: 1 to {KEY_BYTES_MAX} bytes, `/` and all",
    {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
    required=True,
)
TIMEOUT: Final = parameter(
    "query",
    "timeout",
    "seconds that it may take; 10 where not given",
    {"type": "number", "minimum": TIMEOUT_SECONDS_MIN, "maximum": TIMEOUT_SECONDS_MAX},
)
CONSISTENCY: Final = parameter(
    "query",
    "consistency",
    "`linearizable`: all that was acknowledged before; `spread`: the same, from any replica; "
    "`stale`: from any replica by itself, at most `max_age` old; `one`: stale, but of keys that "
    "the setting `hinted_handoff_prefixes` names what this node has, however old",
    {"type": "string", "enum": [*(one.value for one in Consistency), *REPLICAS]},
)
KEEPING: Final = parameter(
    "query",
    "consistency",
    "`one`: while a majority is away this node keeps the write, if the setting "
    "`hinted_handoff_prefixes` names the key and no header asks for more; then 202",
    {"type": "string", "enum": ["linearizable", *REPLICAS]},
)
MAX_AGE: Final = parameter(
    "query",
    "max_age",
    "seconds; how old a stale answer may be, 10 where not given",
    {"type": "number", "minimum": 0, "maximum": STALE_SECONDS_MAX},
)
SESSION: Final = parameter(
    "header",
    "Shardkv-Session",
    "`new`, or the token of an earlier answer: reads show at least what the session has seen",
    {"type": "string"},
)
IF_MATCH: Final = parameter(
    "header",
    "If-Match",
    'only at this version: `"3"`; or at one of a list, or `*`: at any; else 412',
    {"type": "string"},
)
IF_NONE_MATCH: Final = parameter(
    "header",
    "If-None-Match",
    "`*`: do it only if the key is absent; or only if it has none of these versions",
    {"type": "string"},
)
KNOWN: Final = parameter(
    "header", "If-None-Match", "versions that the client has: 304 if one is it", {"type": "string"}
)

IDEMPOTENCY_KEY: Final = parameter(
    "header",
    "Idempotency-Key",
    "a name for this request: sent again within 24 hours, through any node, it is not done again",
    {"type": "string", "minLength": 1, "maxLength": 255, "pattern": "^[!-~]([ -~]{0,253}[!-~])?$"},
)

TTL: Final = parameter(
    "header",
    "Shardkv-Ttl",
    "seconds after which the key ends by itself; `keep`: when it would have; without it it stays",
    {
        "anyOf": [
            {"type": "number", "minimum": TTL_SECONDS_MIN, "maximum": TTL_SECONDS_MAX},
            {"type": "string", "enum": ["keep"]},
        ]
    },
)
WITH_TTL: Final = parameter(
    "query",
    "ttl",
    "`true`: tell with the value how many seconds the key still lives (`ttl`, `Shardkv-Ttl`)",
    {"type": "boolean"},
)

ETAG: Final[Spec] = {"ETag": {"description": "the key's version", "schema": {"type": "string"}}}
_BYTES: Final[Spec] = {"schema": {"type": "string", "format": "binary"}}


def value_body() -> Spec:
    return {
        "required": True,
        "content": {
            JSON: {"schema": schema("PutRequest")},
            OCTETS: {
                "schema": {"type": "string", "format": "binary", "maxLength": VALUE_BYTES_MAX}
            },
        },
    }


def done(name: str, description: str, *, raw: str = "204") -> Spec:
    """200 with a JSON document, or 204 (raw: 200) for octets."""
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
        answers["204"] = {"description": f"{description} Asked for as octets.", "headers": ETAG}
    return answers


def plain(description: str) -> Spec:
    return {
        "200": {
            "description": description,
            "headers": ETAG,
            "content": {TEXT: {"schema": {"type": "string"}}},
        }
    }


def document(name: str, description: str, status: int = 200) -> Spec:
    return {
        str(status): {
            "description": description,
            "content": {JSON: {"schema": schema(name)}},
        }
    }


_READ: Final = (404, 406, 414, 429, 503)
_WRITE: Final = (406, 408, 412, 413, 414, 415, 429, 503, 504, 507)

WAIT: Final = parameter(
    "query",
    "wait",
    "seconds to wait for another version than those that `If-None-Match` names; then 304 as ever. "
    '`"0"` waits until the key is there; then 404 as ever',
    {"type": "number", "minimum": 0, "maximum": TIMEOUT_SECONDS_MAX},
)
GET_KEY: Final[Spec] = {
    "parameters": [KEY, CONSISTENCY, MAX_AGE, TIMEOUT, SESSION, IF_MATCH, KNOWN, WAIT, WITH_TTL],
    "responses": {
        **done("Pair", "The key's value.", raw="200"),
        "304": {"description": "The client has this version."},
        **problems(*_READ, 412),
    },
}


def with_links(responses: Spec) -> Spec:
    """The answers of a write, with what a client may do next with the key and the version."""
    key = {"key": "$request.path.key"}
    at_version = {**key, "header.If-Match": "$response.header.ETag"}
    links = {
        "read": {"operationId": "get_key_kv", "parameters": key},
        "append": {"operationId": "post_key_append", "parameters": key},
        "writeAtThisVersion": {"operationId": "put_key_kv", "parameters": at_version},
        "deleteAtThisVersion": {"operationId": "delete_key_kv", "parameters": at_version},
    }
    return {status: {**answer, "links": links} for status, answer in responses.items()}


_KEPT: Final = document(
    "KeptAnswer", "Kept on the disk of one node, `Shardkv-Kept-By`, which hands it over later.", 202
)
PUT_KEY: Final[Spec] = {
    "parameters": [KEY, KEEPING, TIMEOUT, SESSION, IF_MATCH, IF_NONE_MATCH, IDEMPOTENCY_KEY, TTL],
    "requestBody": value_body(),
    "responses": {**with_links(done("PutAnswer", "Written.")), **_KEPT, **problems(*_WRITE, 409)},
}
APPEND_KEY: Final[Spec] = {
    "parameters": [KEY, TIMEOUT, SESSION, IDEMPOTENCY_KEY, TTL],
    "requestBody": value_body(),
    "responses": {**with_links(done("KeyAnswer", "Appended.")), **problems(*_WRITE, 409)},
}
DELETE_KEY: Final[Spec] = {
    "parameters": [KEY, KEEPING, TIMEOUT, SESSION, IF_MATCH, IF_NONE_MATCH, IDEMPOTENCY_KEY],
    "responses": {
        **done("KeyAnswer", "The key is absent now."),
        **_KEPT,
        **problems(406, 408, 409, 412, 413, 414, 429, 503, 504),
    },
}
BATCH: Final[Spec] = {
    "parameters": [TIMEOUT, SESSION, IDEMPOTENCY_KEY],
    "requestBody": {
        "required": True,
        "content": {
            JSON: {
                "schema": schema("BatchRequest"),
                "example": {
                    "operations": [
                        {"op": "put", "key": "{user:7}name", "value": "Ada", "if_version": 0},
                        {"op": "append", "key": "{user:7}log", "value": "named;"},
                        {"op": "delete", "key": "{user:7}draft"},
                    ]
                },
            }
        },
    },
    "responses": {
        **document(
            "BatchAnswer",
            "All of it is done: the new version of each operation's key, in order; 0 of a delete.",
        ),
        **problems(406, 408, 409, 412, 413, 415, 429, 503, 504, 507),
    },
}


def json_body(name: str, example: Spec) -> Spec:
    return {"required": True, "content": {JSON: {"schema": schema(name), "example": example}}}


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
        **document("TxnAnswer", "All of it is done: the new version of each write's key."),
        **problems(406, 408, 409, 412, 413, 415, 429, 503, 504, 507),
    },
}
ADD: Final[Spec] = {
    "parameters": [TIMEOUT, SESSION],
    "requestBody": json_body("AddRequest", {"key": "visits"}),
    "responses": {
        **document("AddAnswer", "Added: the sum, and the key's new version."),
        **problems(406, 408, 409, 413, 415, 429, 503, 504, 507),
    },
}
RENEW: Final[Spec] = {
    "parameters": [TIMEOUT],
    "requestBody": json_body("RenewRequest", {"keys": [["service/web/7", 1712]]}),
    "responses": {
        **document("RenewAnswer", "Renewed, all but those that it names."),
        **problems(406, 408, 413, 414, 415, 429, 503),
    },
}
_TOLD: Final = document("TtlAnswer", "How many seconds the key lives from now on; null: it stays.")
GET_TTL: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "responses": {**_TOLD, **problems(404, 406, 414, 429, 503)},
}
PUT_TTL: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "requestBody": json_body("TtlRequest", {"ttl": 3600}),
    "responses": {**_TOLD, **problems(404, 406, 408, 413, 414, 415, 429, 503, 504, 507)},
}
DELETE_TTL: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "responses": {**_TOLD, **problems(404, 406, 408, 413, 414, 429, 503, 504)},
}
SNAPSHOT: Final[Spec] = {
    "parameters": [TIMEOUT],
    "requestBody": json_body("SnapshotRequest", {"keys": ["stock", "order/7"]}),
    "responses": {
        **document("SnapshotAnswer", "The rows, all of one instant."),
        **problems(406, 408, 413, 415, 429, 503),
    },
}
_QUERY_KEY: Final = {**KEY, "in": "query", "description": "the key"}
OLD_GET: Final[Spec] = {
    "parameters": [_QUERY_KEY, CONSISTENCY, MAX_AGE, TIMEOUT, SESSION, IF_MATCH, KNOWN],
    "responses": {
        **plain("The key's value."),
        "304": {"description": "The client has this version."},
        **problems(*_READ, 412),
    },
}
OLD_SET: Final[Spec] = {
    "parameters": [
        _QUERY_KEY,
        parameter("query", "value", "the value", {"type": "string"}, required=True),
        TIMEOUT,
        SESSION,
        TTL,
    ],
    "responses": {
        **plain("Written: `OK`."),
        **problems(408, 413, 414, 429, 503, 504, 507),
    },
}

_WHOLE: Final[Spec] = {"type": "integer", "minimum": 0}
_GID: Final[Spec] = {"type": "integer", "minimum": 1, "maximum": 2**31 - 1}
_NAMES: Final[Spec] = {"type": "array", "items": {"type": "string"}, "minItems": 1, "maxItems": 9}
_EXPECT: Final[Spec] = {
    **_WHOLE,
    "description": "the configuration that was looked at: if it is past, nothing is done",
}

LIST: Final[Spec] = {
    "parameters": [
        parameter("query", "prefix", "what the keys begin with", {"type": "string"}),
        parameter("query", "after", "begin after this key", {"type": "string", "minLength": 1}),
        parameter(
            "query",
            "limit",
            "keys at most; a page has at most 1,000",
            {"type": "integer", "minimum": 1, "maximum": INTEGER_MAX},
        ),
        parameter("query", "token", "of the page before", {"type": "string", "minLength": 1}),
        parameter("query", "values", "whether values are shown", {"type": "boolean"}),
        CONSISTENCY,
        MAX_AGE,
        TIMEOUT,
    ],
    "responses": {
        "200": {
            "description": "A page of keys in their order, or all of them, one a line; then the "
            'last line is `{"end":true,...}`, or `{"problem":...}` if it could not be finished.',
            "content": {
                JSON: {"schema": schema("Keys")},
                "application/x-ndjson": {"schema": {"type": "string"}},
            },
        },
        **problems(406, 429, 503),
    },
}
LIST_COPIES: Final[Spec] = {
    "parameters": [
        parameter("query", "prefix", "what the keys begin with", {"type": "string"}),
        TIMEOUT,
    ],
    "responses": {
        **document("KeysWithCopies", "The first 1,000 of them, and how many there are."),
        **problems(406, 429, 503),
    },
}
GET_COPIES: Final[Spec] = {
    "parameters": [KEY, TIMEOUT],
    "responses": {
        **document("Copies", "The key, at version 0 if it is absent, and its copies."),
        **problems(406, 409, 414, 429, 503),
    },
}
_SEEN: Final = parameter(
    "query",
    "seen",
    "what `GET /copies/{key}` said: if the key or its copies have changed since, 412",
    {"type": "string"},
    required=True,
)
DELETE_COPIES: Final[Spec] = {
    "parameters": [KEY, _SEEN, TIMEOUT],
    "responses": {
        **document("Merged", "The key's version, and how many copies went."),
        **problems(*_WRITE, 409),
    },
}
PUT_COPIES: Final[Spec] = {**DELETE_COPIES, "requestBody": value_body()}
WATCH: Final[Spec] = {
    "parameters": [
        parameter("query", "prefix", "what the keys begin with", {"type": "string"}),
        parameter("query", "key", "or a single key", {"type": "string", "minLength": 1}),
        parameter(
            "query",
            "existing",
            "whether it begins with all keys that are there",
            {"type": "boolean"},
        ),
        {**TIMEOUT, "description": "seconds within which it has to begin; 10 where not given"},
    ],
    "responses": {
        "200": {
            "description": "Server-sent events for as long as the client stays: `change` (a key's "
            "newest state, as in a list with values; version 0: it is gone) and `ready` (it has "
            "begun, and what was there has been told).",
            "content": {"text/event-stream": {"schema": {"type": "string"}}},
        },
        **problems(414, 429, 503),
    },
}
STATUS: Final[Spec] = {"responses": {**document("Status", "The node."), **problems()}}
HEALTH: Final[Spec] = {
    "responses": {
        **document("Health", "It is ready."),
        **document("Health", "It is not; `reasons` says why.", 503),
        **problems(),
    }
}
ALIVE: Final[Spec] = {"responses": {**plain("The process runs."), **problems()}}
METRICS: Final[Spec] = {"responses": {**plain("Figures for Prometheus."), **problems()}}
CLUSTER: Final[Spec] = {
    "responses": {
        **document("Cluster", "The cluster, as of the last second or so."),
        **problems(503),
    }
}
PAST: Final[Spec] = {
    "responses": {
        **document("Past", "A sample for each step that any node remembers, oldest first."),
        **problems(503),
    }
}
EVENTS: Final[Spec] = {
    "parameters": [
        parameter(
            "header",
            "Last-Event-ID",
            "the number of the last `log` event that the client has; browsers send it themselves",
            {"type": "string", "pattern": "^(0|[1-9][0-9]{0,14})$"},
        ),
    ],
    "responses": {
        "200": {
            "description": "Server-sent events for as long as the client stays: `cluster` (a "
            "Cluster document, each second) and `log` (an Event document, as things happen; those "
            "of the recent past first).",
            "content": {"text/event-stream": {"schema": {"type": "string"}}},
        },
        **problems(429, 503),
    },
}


def _action(action: str, properties: Spec, required: Sequence[str]) -> Spec:
    """What is said of `/cluster/ACTION`."""
    return {
        "parameters": [
            parameter(
                "header",
                "Shardkv-Confirm",
                "the action's name, such as `move`: it is meant",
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
            **document("Done", "It is done."),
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
            "description": "Let a new group have fewer than three copies, though there are nodes "
            "for more.",
        },
        "expect": _EXPECT,
    },
    ["groups"],
)
LEAVE: Final = _action(
    "leave",
    {
        "gids": {"type": "array", "items": _GID, "minItems": 1, "maxItems": 64,
                 "uniqueItems": True},
        "expect": _EXPECT,
    },
    ["gids"],
)  # fmt: skip
MOVE: Final = _action("move", {"shard": _WHOLE, "gid": _GID, "expect": _EXPECT}, ["shard", "gid"])
TRANSFER: Final = _action("transfer", {"gid": _WHOLE, "node": {"type": "string"}}, ["gid", "node"])

_CONTENT: Final[Spec] = {OCTETS: {"schema": {"type": "string", "format": "binary"}}}
_ETAG: Final[Spec] = {
    "ETag": {"description": "the same for the same content", "schema": {"type": "string"}}
}
_STEP: Final[Spec] = {**TIMEOUT, "description": "seconds for each half MiB; 60 where not given"}
_TEXT: Final[Spec] = {"type": "string"}
_IF_MATCH: Final = parameter(
    "header", "If-Match", "only if the file has this `ETag`, or one of these; `*`: any", _TEXT
)
_IF_UNMODIFIED: Final = parameter(
    "header",
    "If-Unmodified-Since",
    "only if it was not written after this date; `If-Match` says more, and counts alone",
    _TEXT,
)
_IF_NEW: Final = parameter(
    "header",
    "If-None-Match",
    "`*`: only if nothing is there; or only if the file has none of these ETags",
    _TEXT,
)
_ABOUT: Final[Spec] = {
    "size": {"type": "integer", "minimum": 0},
    "etag": {"type": "string", "description": "as in `ETag`, without the quotes"},
    "version": {"type": "integer", "description": "the key's"},
}

GET_FILE: Final[Spec] = {
    "parameters": [
        KEY,
        parameter("header", "Range", "one range, such as `bytes=0-99`; not of a HEAD", _TEXT),
        parameter(
            "header", "If-Range", "the range only of this `ETag`, or date; else all of it", _TEXT
        ),
        _IF_MATCH,
        _IF_UNMODIFIED,
        parameter("header", "If-None-Match", "304 if the file has one of these ETags", _TEXT),
        parameter(
            "header",
            "If-Modified-Since",
            "304 if it was not written after this date; only without `If-None-Match`",
            _TEXT,
        ),
        _STEP,
    ],
    "responses": {
        "200": {"description": "The file, streamed.", "headers": _ETAG, "content": _CONTENT},
        "206": {"description": "The range of it.", "headers": _ETAG, "content": _CONTENT},
        "304": {"description": "The client has this content."},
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
            "description": "It is there, whole. Until then nobody sees any of it.",
            "headers": _ETAG,
            "content": {
                JSON: {
                    "schema": {
                        "type": "object",
                        "required": ["size", "etag"],
                        "properties": _ABOUT,
                        "additionalProperties": False,
                    }
                }
            },
        },
        **problems(408, 409, 412, 414, 415, 429, 503, 504, 507),
    },
}
DELETE_FILE: Final[Spec] = {
    "parameters": [KEY, _IF_MATCH, _IF_UNMODIFIED, _IF_NEW, _STEP],
    "responses": {
        "204": {"description": "It is gone. Who reads it may go on."},
        **problems(404, 408, 409, 412, 413, 414, 415, 429, 503, 504),
    },
}
_USER: Final[dict[str, Spec]] = {
    "name": {"type": "string"},
    "operate": {"type": "boolean", "description": "Whether the user may do everything."},
    "read": {"type": "array", "items": {"type": "string"}, "description": "Prefixes of keys."},
    "write": {"type": "array", "items": {"type": "string"}, "description": "Prefixes of keys."},
}
WHOAMI: Final[Spec] = {
    "responses": {
        "200": {
            "description": "The user; `anybody` is who shows nothing.",
            "content": {JSON: {"schema": _object(_USER)}},
        },
        **problems(),
    }
}
LOGIN: Final[Spec] = {
    "requestBody": {
        "required": True,
        "content": {
            JSON: {"schema": _object({"name": {"type": "string"}, "secret": {"type": "string"}})}
        },
    },
    "responses": {
        "200": {
            "description": "A cookie, and `page`: the page sends it as `Shardkv-Page`. Programs "
            "send `Authorization` with each request instead.",
            "content": {JSON: {"schema": _object({**_USER, "page": {"type": "string"}})}},
        },
        **problems(408, 413, 415),
    },
}
LOGOUT: Final[Spec] = {
    "responses": {"204": {"description": "The cookie means nothing any more."}, **problems()}
}
LIST_FILES: Final[Spec] = {
    "parameters": [
        parameter("query", "prefix", "what the keys begin with", {"type": "string"}),
        parameter("query", "after", "begin after this key", {"type": "string"}),
        parameter(
            "query",
            "limit",
            "files at most",
            {"type": "integer", "minimum": 1, "maximum": PAGE_ROWS_MAX},
        ),
        TIMEOUT,
    ],
    "responses": {
        "200": {
            "description": "Files in the order of their keys. If there are as many as `limit`, ask "
            "again with `after`.",
            "content": {
                JSON: {
                    "schema": {
                        "type": "object",
                        "required": ["files"],
                        "properties": {
                            "files": {
                                "type": "array",
                                "items": {
                                    "type": "object",
                                    "required": [*_ABOUT, "modified"],
                                    "properties": {
                                        "key": {"type": "string"},
                                        "key_base64": {
                                            "type": "string",
                                            "description": "of a key that is not UTF-8",
                                        },
                                        **_ABOUT,
                                        "modified": {
                                            "type": "number",
                                            "description": "seconds since 1970",
                                        },
                                    },
                                    "additionalProperties": False,
                                },
                            }
                        },
                        "additionalProperties": False,
                    }
                }
            },
        },
        **problems(429, 503),
    },
}


_STYLE = """body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem}
code,pre{font-family:ui-monospace,monospace}section{border-top:1px solid #8885;padding:1rem 0}
table{border-collapse:collapse}td,th{text-align:left;vertical-align:top;padding:.2rem 1rem .2rem 0}
h3 code{font-size:1.1rem}@media(prefers-color-scheme:dark){body{background:#111;color:#ddd}
a{color:#8bf}}"""


def page(document: dict[str, Any]) -> str:
    """The whole page."""
    info = document["info"]
    parts = [
        "<!doctype html><html lang=en><meta charset=utf-8>",
        "<meta name=viewport content='width=device-width'>",
        f"<title>{escape(info['title'])} HTTP</title><style>{_STYLE}</style>",
        f"<h1>{escape(info['title'])} {escape(info['version'])}</h1>",
        *(f"<p>{_words(p)}</p>" for p in info["description"].split("\n\n")),
        "<p>The document for programs: <a href=/openapi.json>/openapi.json</a>.</p>",
    ]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            parts.append(_operation(path, method, operation))
    return "".join(parts)


def _operation(path: str, method: str, operation: dict[str, Any]) -> str:
    rows = [
        f"<tr><td><code>{escape(p['name'])}</code><td>{escape(p['in'])}"
        f"<td>{_words(p.get('description', ''))}"
        for p in operation.get("parameters", ())
    ]
    bodies = ", ".join(
        f"<code>{escape(kind)}</code>"
        for kind in operation.get("requestBody", {}).get("content", {})
    )
    answers = [
        f"<tr><td><code>{escape(status)}</code><td>{_words(answer['description'])}"
        for status, answer in operation["responses"].items()
    ]
    return "".join(
        (
            f"<section><h3><code>{method.upper()} {escape(path)}</code></h3>",
            f"<p>{_words(operation.get('summary', ''))}</p>",
            f"<table>{''.join(rows)}</table>" if rows else "",
            f"<p>Body: {bodies}</p>" if bodies else "",
            f"<table>{''.join(answers)}</table></section>",
        )
    )


_STRONG: Final = re.compile(r"\*\*(.+?)\*\*")
_STRESSED: Final = re.compile(r"\*(.+?)\*")


def _words(text: str) -> str:
    """What the document says in Markdown, as HTML: `code`, **strong** and *stressed* words."""
    pieces = escape(text).split("`")
    return "".join(f"<code>{p}</code>" if n % 2 else _plain(p) for n, p in enumerate(pieces))


def _plain(text: str) -> str:
    return _STRESSED.sub(r"<em>\1</em>", _STRONG.sub(r"<strong>\1</strong>", text))


DESCRIPTION: Final = """Any node serves any key. Errors are problem documents (RFC 9457).

A 503 was certainly not done and may be repeated; a 504 or 500 **may have been done**. A protected
cluster asks who you are: by `Authorization: Bearer TOKEN`, or Basic with your name and secret."""
_PAGE_HEADERS: Final[Headers] = (
    (b"content-type", b"text/html; charset=utf-8"),
    (b"content-security-policy", b"default-src 'none'; style-src 'unsafe-inline'"),
)


_SHOWN: Final[Spec] = {
    "token": {"type": "http", "scheme": "bearer"},
    "password": {"type": "http", "scheme": "basic"},
}


def document_of(routes: Iterable["Route"]) -> dict[str, Any]:
    """The document of these routes."""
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
            # Links between operations go by it (`with_links`), and so do programs.
            "operationId": route.method.lower() + name.replace("/", "_"),
            **route.spec,
        }
    return {
        "openapi": "3.1.0",
        "info": {"title": "shardkv", "description": DESCRIPTION, "version": __version__},
        "paths": paths,
        "components": {"schemas": dict(COMPONENTS), "securitySchemes": _SHOWN},
    }


class OpenApiHandlers:
    """Serves `/openapi.json` and `/docs`; both are made when they are first asked for."""

    def __init__(self, routes: Iterable["Route"]) -> None:
        self._routes = routes

    async def openapi(self, asked: RequestContext) -> Reply:
        query_of(asked.query)
        return self._openapi

    async def docs(self, asked: RequestContext) -> Reply:
        query_of(asked.query)
        return self._docs

    @cached_property
    def _openapi(self) -> Reply:
        body = json.dumps(document_of(self._routes)).encode()
        return Reply(200, body, ((b"content-type", JSON.encode()),))

    @cached_property
    def _docs(self) -> Reply:
        return Reply(200, page(document_of(self._routes)).encode(), _PAGE_HEADERS)
