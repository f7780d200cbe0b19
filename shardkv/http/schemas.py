"""JSON schemas of the request and response bodies in the OpenAPI document."""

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
    "key_base64": {**_BASE64, "description": "Replaces `key` for binary keys."},
}
_NUMBER: Final[Spec] = {"type": "integer", "minimum": -INTEGER_MAX, "maximum": INTEGER_MAX}
_VERSION: Final[Spec] = {"type": "integer", "minimum": 0, "maximum": INTEGER_MAX}
_TTL_SECONDS: Final[Spec] = {
    "type": "number",
    "minimum": TTL_SECONDS_MIN,
    "maximum": TTL_SECONDS_MAX,
    "description": "TTL in seconds, counted from now.",
}
_TTL: Final[Spec] = {
    "anyOf": [_TTL_SECONDS, {"type": "string", "enum": ["keep"]}],
    "description": "TTL of the key in seconds, or `keep` to retain its current expiry time. "
    "Without this field, the key does not expire.",
}
_OPEN: Final[Spec] = {"type": "object", "additionalProperties": True}


def schema(name: str) -> Spec:
    return {"$ref": _SCHEMAS + name}


def text_fields(*names: str) -> Spec:
    """Return the schema of an object that has exactly these string fields."""
    return {
        "type": "object",
        "required": list(names),
        "properties": {name: {"type": "string"} for name in names},
        "additionalProperties": False,
    }


def row_fields(*names: str) -> Spec:
    """Return the schema of an object with these string fields and the key's version."""
    fields = text_fields(*names)
    version = {"type": "integer", "description": "The key's version, as in `ETag`."}
    return {**fields, "properties": {**fields["properties"], "version": version}}


PROBLEM: Final[Spec] = {
    "type": "object",
    "required": ["type", "title", "status", "detail"],
    "properties": {
        "type": {"type": "string", "description": "Stable, machine-readable identifier."},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {
            "type": "string",
            "description": "What failed, the applicable limit, and what to do.",
        },
        "operation": {
            "type": "integer",
            "description": "Zero-based index of the failed operation in a batch.",
        },
        "check": {
            "type": "integer",
            "description": "Zero-based index of the failed check in a transaction.",
        },
        "deleted": {
            "type": "integer",
            "description": "Number of keys deleted before a delete of many keys failed.",
        },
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
            "seen": {
                "type": "string",
                "description": "Token that identifies this state; send it with a merge.",
            },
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
                "description": "Applied in order; each operation sees the effects of earlier "
                "ones. Keys and values are limited to 1 MiB in total.",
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
            "key_base64": {**_BASE64, "description": "Replaces `key` for binary keys."},
            "value": {"type": "string", "description": "The value to put or append."},
            "value_base64": {**_BASE64, "description": "Replaces `value` for binary values."},
            "if_version": {
                "type": "integer",
                "minimum": 0,
                "maximum": INTEGER_MAX,
                "description": "The batch is applied only if the key has this version after the "
                "preceding operations. 0 means that the key must not exist.",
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
                "description": "Checks that must pass before the writes are applied.",
            },
            "then": {
                "type": "array",
                "maxItems": TRANSACTION_OPERATIONS_MAX,
                "items": schema("TxnOperation"),
                "description": "Applied in order; each write sees the effects of earlier ones. The "
                "checks and writes of one key are limited to 960 KiB.",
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
                "description": "The required version, or 0 if the key must not exist. A check "
                "with only a key requires the key to exist.",
            },
            "at_least": {
                **_NUMBER,
                "description": "The minimum numeric value. A missing key counts as 0.",
            },
            "value": {"type": "string", "description": "The required value."},
            "value_base64": {**_BASE64, "description": "Replaces `value` for binary values."},
        },
        "additionalProperties": False,
    },
    "TxnOperation": {
        "type": "object",
        "required": ["op"],
        "properties": {
            "op": {"enum": ["put", "append", "delete", "add"]},
            **_KEY,
            "value": {"type": "string", "description": "The value to put or append."},
            "value_base64": {**_BASE64, "description": "Replaces `value` for binary values."},
            "number": {**_NUMBER, "default": 1, "description": "The amount to add."},
            "if_version": {
                **_VERSION,
                "description": "The version that the key must have after the preceding writes.",
            },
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
                "description": "The result of each `add`.",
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
                "description": "Pairs of a key and its expected version. A key that has been "
                "written since is not renewed.",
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
                "description": "Zero-based indexes of the keys that no longer exist or have a "
                "different version.",
            }
        },
        "additionalProperties": False,
    },
    "TtlRequest": {
        "type": "object",
        "required": ["ttl"],
        "properties": {"ttl": _TTL_SECONDS},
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
    "DeleteAnswer": {
        "type": "object",
        "properties": {
            "deleted": {"type": "integer", "description": "Number of keys deleted."},
            "would_delete": {"type": "integer", "description": "Replaces `deleted` in a dry run."},
            "keys": {
                "type": "array",
                "description": "For a list of keys, one entry per distinct key, in order.",
                "items": {"type": "object", "properties": {**_KEY, "existed": {"type": "boolean"}}},
            },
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
                "description": "One entry per key, in order. A missing key has version 0 and no "
                "value.",
            }
        },
        "additionalProperties": False,
    },
    "Keys": {
        "type": "object",
        "required": ["keys", "token"],
        "properties": {
            "keys": {"type": "array", "items": schema("ListedKey")},
            "token": {"type": ["string", "null"], "description": "Token for the next page."},
        },
        "additionalProperties": False,
    },
    "Count": {
        "type": "object",
        "required": ["count"],
        "properties": {"count": {"type": "integer", "minimum": 0}},
        "additionalProperties": False,
    },
    "ListedKey": {
        "type": "object",
        "required": ["version"],
        "properties": {
            "key": {"type": "string"},
            "key_base64": {"type": "string", "description": "Replaces `key` if it is not UTF-8."},
            "version": {"type": "integer"},
            "value": {"type": "string"},
            "value_base64": {
                "type": "string",
                "description": "Replaces `value` if it is not UTF-8.",
            },
            "is_prefix": {
                "type": "boolean",
                "description": "True for a common prefix in a listing with a delimiter.",
            },
            "deletion": {
                "type": "boolean",
                "description": "True for a sibling that represents a conflicting hinted delete.",
            },
        },
        "additionalProperties": False,
    },
    "Done": {
        "type": "object",
        "properties": {
            "config": {"type": "integer", "description": "Number of the new configuration."},
            "gid": {"type": "integer"},
            "leader": {"type": "string"},
        },
        "additionalProperties": False,
    },
    "Compaction": {
        "type": "object",
        "required": ["freed_bytes", "complete", "nodes"],
        "properties": {
            "freed_bytes": {"type": "integer"},
            "complete": {"type": "boolean", "description": "Whether no node has an `error`."},
            "nodes": {
                "type": "array",
                "items": {
                    "type": "object",
                    "required": ["node", "before_bytes", "after_bytes", "freed_bytes", "error"],
                    "properties": {
                        "node": {"type": "string"},
                        "before_bytes": {"type": ["integer", "null"]},
                        "after_bytes": {"type": ["integer", "null"]},
                        "freed_bytes": {"type": ["integer", "null"]},
                        "error": {"type": ["string", "null"]},
                    },
                    "additionalProperties": False,
                },
            },
        },
        "additionalProperties": False,
    },
    "Event": {
        "type": "object",
        "required": ["number", "at", "kind", "text"],
        "properties": {
            "number": {
                "type": "integer",
                "description": "Sequence number that increases while the node is running.",
            },
            "at": {
                "type": "string",
                "format": "date-time",
                "description": "When the event was observed.",
            },
            "kind": {
                "enum": [
                    "leader",
                    "leaderless",
                    "config",
                    "shard",
                    "node",
                    "members",
                    "replica",
                    "disk",
                ]
            },
            "text": {"type": "string", "description": "Human-readable description."},
        },
        "additionalProperties": True,
    },
    "Cluster": {
        "type": "object",
        "required": ["number", "at", "by", "config", "nodes", "groups", "shards", "rates"],
        "properties": {
            "number": {"type": "integer"},
            "at": {"type": "string", "format": "date-time"},
            "by": {"type": "string", "description": "The node that collected the snapshot."},
            "config": _OPEN,
            "outage": {
                "type": ["string", "null"],
                "description": "The nodes that are needed to restore quorum, and the commands "
                "that start them.",
            },
            "warnings": {
                "type": "array",
                "items": {"type": "string"},
                "description": "Groups that would avoidably lose quorum if one zone, rack or "
                "host failed, and undelivered hinted writes.",
            },
            "healing": {
                "type": "array",
                "items": {"type": "string"},
                "description": "The next self-healing steps and their reasons.",
            },
            "balance": {
                "type": ["object", "null"],
                "description": "How even the nodes are. Null if the controller has no leader, or "
                "its leader runs 0.5.0 or older.",
                "required": ["enabled", "peaks", "notes"],
                "properties": {
                    "enabled": {"type": "boolean", "description": "Whether rebalancing is on."},
                    "peaks": {
                        **_OPEN,
                        "description": "For `shards`, `load` and `data`: the `node` with the "
                        "largest share, and the `ratio` of that share to an equal share.",
                    },
                    "notes": {
                        "type": "array",
                        "items": {"type": "string"},
                        "description": "The next step and its reason, or why no step can help.",
                    },
                },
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
                "description": "Rates and latencies for the time step that ended at `at`, in the "
                "format of `rates` in the Cluster document.",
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
