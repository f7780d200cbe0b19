"""The schemas of the OpenAPI document: what bodies and answers hold."""

from collections.abc import Mapping
from typing import Any, Final

from shardkv.limits import (
    BATCH_OPERATIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
)

Spec = dict[str, Any]

_SCHEMAS: Final = "#/components/schemas/"
_BASE64: Final[Spec] = {"type": "string", "contentEncoding": "base64"}
_KEY: Final[Spec] = {
    "key": {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
    "key_base64": {**_BASE64, "description": "instead of `key`: bytes that are not text"},
}
_NUMBER: Final[Spec] = {"type": "integer", "minimum": -INTEGER_MAX, "maximum": INTEGER_MAX}
_VERSION: Final[Spec] = {"type": "integer", "minimum": 0, "maximum": INTEGER_MAX}
_LIFE: Final[Spec] = {
    "type": "number",
    "minimum": TTL_SECONDS_MIN,
    "maximum": TTL_SECONDS_MAX,
    "description": "seconds from now on",
}
_TTL: Final[Spec] = {
    "anyOf": [_LIFE, {"type": "string", "enum": ["keep"]}],
    "description": "seconds after which the key ends by itself; `keep`: when it would have; "
    "without it the key stays",
}
_OPEN: Final[Spec] = {"type": "object", "additionalProperties": True}


def schema(name: str) -> Spec:
    return {"$ref": _SCHEMAS + name}


def text_fields(*names: str) -> Spec:
    """An object of exactly these strings."""
    return {
        "type": "object",
        "required": list(names),
        "properties": {name: {"type": "string"} for name in names},
        "additionalProperties": False,
    }


def row_fields(*names: str) -> Spec:
    """An object of these strings, and the key's version."""
    fields = text_fields(*names)
    version = {"type": "integer", "description": "the key's version, as in `ETag`"}
    return {**fields, "properties": {**fields["properties"], "version": version}}


PROBLEM: Final[Spec] = {
    "type": "object",
    "required": ["type", "title", "status", "detail"],
    "properties": {
        "type": {"type": "string", "description": "stable, for programs"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string", "description": "what, which limit, what to do"},
        "operation": {"type": "integer", "description": "which one of a batch, from 0"},
        "check": {"type": "integer", "description": "which one of a transaction, from 0"},
    },
}
COMPONENTS: Final[Mapping[str, Spec]] = {
    "Problem": PROBLEM,
    "PutRequest": text_fields("value"),
    "Pair": row_fields("key", "value"),
    "PutAnswer": {
        **row_fields("key", "value", "message"),
        "required": ["key", "message"],
    },
    "KeyAnswer": row_fields("key", "message"),
    "KeptAnswer": text_fields("key", "kept_by", "message"),
    "KeysWithCopies": {
        "type": "object",
        "required": ["keys", "count"],
        "properties": {
            "keys": {"type": "array", "items": {"type": "object", "properties": _KEY}},
            "count": {"type": "integer"},
        },
        "additionalProperties": False,
    },
    "Copies": {
        "type": "object",
        "required": ["own", "copies", "seen"],
        "properties": {
            "own": schema("ListedKey"),
            "copies": {"type": "array", "items": schema("ListedKey")},
            "seen": {"type": "string", "description": "stands for all of this, in a merge"},
        },
        "additionalProperties": False,
    },
    "Merged": {
        "type": "object",
        "required": ["version", "merged"],
        "properties": {"version": {"type": "integer"}, "merged": {"type": "integer"}},
        "additionalProperties": False,
    },
    "BatchRequest": {
        "type": "object",
        "required": ["operations"],
        "properties": {
            "operations": {
                "type": "array",
                "minItems": 1,
                "maxItems": BATCH_OPERATIONS_MAX,
                "items": schema("BatchOperation"),
                "description": "done in this order, each sees those before it; 1 MiB of keys and "
                "values together",
            }
        },
        "additionalProperties": False,
    },
    "BatchOperation": {
        "type": "object",
        "required": ["op"],
        "properties": {
            "op": {"enum": ["put", "append", "delete"]},
            "key": {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
            "key_base64": {**_BASE64, "description": "instead of `key`: bytes that are not text"},
            "value": {"type": "string", "description": "of a put or an append"},
            "value_base64": {**_BASE64, "description": "instead of `value`"},
            "if_version": {
                "type": "integer",
                "minimum": 0,
                "maximum": INTEGER_MAX,
                "description": "the whole batch is done only if the key has this version when its "
                "turn comes; 0: only if it is absent",
            },
            "ttl": _TTL,
        },
        "additionalProperties": False,
    },
    "BatchAnswer": {
        "type": "object",
        "required": ["versions"],
        "properties": {"versions": {"type": "array", "items": {"type": "integer"}}},
        "additionalProperties": False,
    },
    "TxnRequest": {
        "type": "object",
        "properties": {
            "if": {
                "type": "array",
                "maxItems": TRANSACTION_OPERATIONS_MAX,
                "items": schema("Check"),
                "description": "what must be true before it",
            },
            "then": {
                "type": "array",
                "maxItems": TRANSACTION_OPERATIONS_MAX,
                "items": schema("TxnOperation"),
                "description": "done in this order, each sees those before it; with the checks at "
                f"most {TRANSACTION_OPERATIONS_MAX}, and 960 KiB of keys and values",
            },
        },
        "additionalProperties": False,
    },
    "Check": {
        "type": "object",
        "properties": {
            **_KEY,
            "version": {
                **_VERSION,
                "description": "the key has this version; 0: it is absent. No other field: it is "
                "there",
            },
            "at_least": {**_NUMBER, "description": "its number is not below; absent counts as 0"},
            "value": {"type": "string", "description": "the key has this value"},
            "value_base64": {**_BASE64, "description": "instead of `value`"},
        },
        "additionalProperties": False,
    },
    "TxnOperation": {
        "type": "object",
        "required": ["op"],
        "properties": {
            "op": {"enum": ["put", "append", "delete", "add"]},
            **_KEY,
            "value": {"type": "string", "description": "of a put or an append"},
            "value_base64": {**_BASE64, "description": "instead of `value`"},
            "number": {**_NUMBER, "default": 1, "description": "what is added"},
            "if_version": {**_VERSION, "description": "a check of the key when its turn comes"},
            "ttl": _TTL,
        },
        "additionalProperties": False,
    },
    "TxnAnswer": {
        "type": "object",
        "required": ["versions", "numbers"],
        "properties": {
            "versions": {"type": "array", "items": {"type": "integer"}},
            "numbers": {
                "type": "array",
                "items": {"type": ["integer", "null"]},
                "description": "the sum of each `add`",
            },
        },
        "additionalProperties": False,
    },
    "AddRequest": {
        "type": "object",
        "properties": {**_KEY, "number": {**_NUMBER, "default": 1}, "ttl": _TTL},
        "additionalProperties": False,
    },
    "AddAnswer": {
        "type": "object",
        "required": ["number", "version"],
        "properties": {"number": {"type": "integer"}, "version": {"type": "integer"}},
        "additionalProperties": False,
    },
    "RenewRequest": {
        "type": "object",
        "required": ["keys"],
        "properties": {
            "keys": {
                "type": "array",
                "minItems": 1,
                "maxItems": 1024,
                "items": {
                    "type": "array",
                    "prefixItems": [
                        {
                            "anyOf": [
                                {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
                                {
                                    "type": "object",
                                    "properties": {"key_base64": _BASE64},
                                    "required": ["key_base64"],
                                    "additionalProperties": False,
                                },
                            ]
                        },
                        {**_VERSION, "minimum": 1},
                    ],
                    "minItems": 2,
                    "maxItems": 2,
                },
                "description": "each with the version that it has: one that was written since is "
                "not renewed",
            }
        },
        "additionalProperties": False,
    },
    "RenewAnswer": {
        "type": "object",
        "required": ["gone"],
        "properties": {
            "gone": {
                "type": "array",
                "items": {"type": "integer"},
                "description": "which keys, from 0, are gone or have another version",
            }
        },
        "additionalProperties": False,
    },
    "TtlRequest": {
        "type": "object",
        "required": ["ttl"],
        "properties": {"ttl": _LIFE},
        "additionalProperties": False,
    },
    "TtlAnswer": {
        "type": "object",
        "required": ["ttl"],
        "properties": {"ttl": {"type": ["number", "null"], "minimum": 0}},
        "additionalProperties": False,
    },
    "SnapshotRequest": {
        "type": "object",
        "required": ["keys"],
        "properties": {
            "keys": {
                "type": "array",
                "maxItems": TRANSACTION_OPERATIONS_MAX,
                "items": {
                    "anyOf": [
                        {"type": "string"},
                        {
                            "type": "object",
                            "properties": {"key_base64": _BASE64},
                            "required": ["key_base64"],
                            "additionalProperties": False,
                        },
                    ]
                },
            }
        },
        "additionalProperties": False,
    },
    "SnapshotAnswer": {
        "type": "object",
        "required": ["keys"],
        "properties": {
            "keys": {
                "type": "array",
                "items": schema("ListedKey"),
                "description": "one for each key, in order; at version 0 and without a value: it "
                "is absent",
            }
        },
        "additionalProperties": False,
    },
    "Keys": {
        "type": "object",
        "required": ["keys", "token"],
        "properties": {
            "keys": {"type": "array", "items": schema("ListedKey")},
            "token": {"type": ["string", "null"], "description": "asks for what follows"},
        },
        "additionalProperties": False,
    },
    "ListedKey": {
        "type": "object",
        "required": ["version"],
        "properties": {
            "key": {"type": "string"},
            "key_base64": {"type": "string", "description": "of a key that is not UTF-8"},
            "version": {"type": "integer"},
            "value": {"type": "string"},
            "value_base64": {"type": "string", "description": "of a value that is not UTF-8"},
            "deletion": {
                "type": "boolean",
                "description": "true for a sibling that stands for a conflicting hinted delete",
            },
        },
        "additionalProperties": False,
    },
    "Done": {
        "type": "object",
        "properties": {
            "config": {"type": "integer", "description": "the configuration that this made"},
            "gid": {"type": "integer"},
            "leader": {"type": "string"},
        },
        "additionalProperties": False,
    },
    "Event": {
        "type": "object",
        "required": ["number", "at", "kind", "text"],
        "properties": {
            "number": {"type": "integer", "description": "counts up in one life of the node"},
            "at": {"type": "string", "format": "date-time", "description": "when it was noticed"},
            "kind": {
                "enum": ["leader", "leaderless", "config", "shard", "node", "members", "replica"]
            },
            "text": {"type": "string", "description": "for people"},
        },
        "additionalProperties": True,
    },
    "Cluster": {
        "type": "object",
        "required": ["number", "at", "by", "config", "nodes", "groups", "shards", "rates"],
        "properties": {
            "number": {"type": "integer"},
            "at": {"type": "string", "format": "date-time"},
            "by": {"type": "string", "description": "the node that looked"},
            "config": _OPEN,
            "outage": {
                "type": ["string", "null"],
                "description": "which nodes are missing for a majority, and what starts them",
            },
            "warnings": {
                "type": "array",
                "items": {"type": "string"},
                "description": "groups that the loss of one zone, rack or host would stop, and "
                "need not; writes that a node keeps",
            },
            "healing": {
                "type": "array",
                "items": {"type": "string"},
                "description": "what the cluster does next by itself, and why",
            },
            "nodes": {"type": "array", "items": _OPEN},
            "groups": {"type": "array", "items": _OPEN},
            "shards": {"type": "array", "items": _OPEN},
            "rates": _OPEN,
        },
        "additionalProperties": False,
    },
    "Past": {
        "type": "object",
        "required": ["step_seconds", "samples"],
        "properties": {
            "step_seconds": {"type": "integer"},
            "samples": {
                "type": "array",
                "items": _OPEN,
                "description": "rates and latencies as in `rates` of the Cluster document, of the "
                "step that ended `at`",
            },
        },
        "additionalProperties": False,
    },
    "Health": {
        "type": "object",
        "required": ["status", "node", "reasons", "warnings"],
        "properties": {
            "status": {"enum": ["healthy", "unhealthy"]},
            "node": {"type": "string"},
            "reasons": {"type": "array", "items": {"type": "string"}},
            "warnings": {"type": "array", "items": {"type": "string"}},
        },
        "additionalProperties": False,
    },
    "Status": {
        "type": "object",
        "required": ["node", "cluster", "version", "state", "ready", "config", "groups"],
        "properties": {
            "node": {"type": "string"},
            "cluster": {"type": "string"},
            "version": {"type": "string"},
            "state": {"enum": ["starting", "running", "stopping"]},
            "ready": {"type": "boolean"},
            "config": {"type": "integer"},
            "groups": {"type": "array", "items": _OPEN},
        },
        "additionalProperties": True,
    },
}
