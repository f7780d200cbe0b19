"""JSON schemas of the request and response bodies in the OpenAPI document."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from shardkv.common.limits import (
    BATCH_OPERATIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    RANGE_KEYS_MAX,
    TRANSACTION_OPERATIONS_MAX,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
)
from shardkv.diagnosis.events import KINDS

Spec = dict[str, Any]

_SCHEMAS: Final = "#/components/schemas/"
STRING: Final[Spec] = {"type": "string"}
INTEGER: Final[Spec] = {"type": "integer"}
BOOLEAN: Final[Spec] = {"type": "boolean"}
_BASE64: Final[Spec] = {"type": "string", "contentEncoding": "base64"}
_KEY: Final[Spec] = {
    "key": {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
    "key_base64": {**_BASE64, "description": "Replaces `key` for binary keys."},
}
_BINARY_KEY: Final[Spec] = {
    "type": "object",
    "properties": {"key_base64": _BASE64},
    "required": ["key_base64"],
    "additionalProperties": False,
}
_BINARY_VALUE: Final[Spec] = {**_BASE64, "description": "Replaces `value` for binary values."}
_WRITTEN_VALUE: Final[Spec] = {
    "value": {"type": "string", "description": "The value to put or append."},
    "value_base64": _BINARY_VALUE,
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
    "Without this field, a put removes the TTL, and an append or addition keeps it.",
}
_KEY_LIST: Final[Spec] = {
    "type": "array",
    "maxItems": TRANSACTION_OPERATIONS_MAX,
    "items": {"anyOf": [STRING, _BINARY_KEY]},
}
_RECORD: Final[Spec] = {"type": ["object", "null"], "description": "Null if it is not an object."}
_OPEN: Final[Spec] = {"type": "object", "additionalProperties": True}


def schema(name: str) -> Spec:
    return {"$ref": _SCHEMAS + name}


def closed_object(required: Sequence[str], /, **properties: Spec) -> Spec:
    """Return the schema of an object that may have only these properties."""
    return {
        "type": "object",
        **({"required": list(required)} if required else {}),
        "properties": properties,
        "additionalProperties": False,
    }


def array_of(items: Spec, **more: object) -> Spec:
    return {"type": "array", "items": items, **more}


def text_fields(*names: str, **optional: Spec) -> Spec:
    """Return the schema of an object that requires these string fields."""
    return closed_object(names, **dict.fromkeys(names, STRING), **optional)


_ROW_VERSION: Final[Spec] = {"type": "integer", "description": "The key's version, as in `ETag`."}
PROBLEM: Final[Spec] = {
    "type": "object",
    "required": ["type", "title", "status", "detail"],
    "properties": {
        "type": {"type": "string", "description": "Stable, machine-readable identifier."},
        "title": STRING,
        "status": INTEGER,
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
    "Pair": text_fields("key", "value", version=_ROW_VERSION),
    "PutAnswer": closed_object(
        ["key", "message"], key=STRING, value=STRING, message=STRING, version=_ROW_VERSION
    ),
    "KeyAnswer": text_fields("key", "message", version=_ROW_VERSION),
    "KeptAnswer": text_fields("key", "kept_by", "message"),
    "KeysWithCopies": closed_object(
        ["keys", "count"], keys=array_of({"type": "object", "properties": _KEY}), count=INTEGER
    ),
    "Copies": closed_object(
        ["own", "copies", "seen"],
        own=schema("ListedKey"),
        copies=array_of(schema("ListedKey")),
        seen={
            "type": "string",
            "description": "Token that identifies this state; send it with a merge.",
        },
    ),
    "Merged": closed_object(["version", "merged"], version=INTEGER, merged=INTEGER),
    "BatchRequest": closed_object(
        ["operations"],
        operations={
            "type": "array",
            "minItems": 1,
            "maxItems": BATCH_OPERATIONS_MAX,
            "items": schema("BatchOperation"),
            "description": "Applied in order; each operation sees the effects of earlier "
            "ones. Keys and values are limited to 1 MiB in total.",
        },
    ),
    "BatchOperation": closed_object(
        ["op"],
        op={"enum": ["put", "append", "delete"]},
        **_KEY,
        **_WRITTEN_VALUE,
        if_version={
            **_VERSION,
            "description": "The batch is applied only if the key has this version after the "
            "preceding operations. 0 means that the key must not exist.",
        },
        ttl=_TTL,
    ),
    "BatchAnswer": closed_object(["versions"], versions=array_of(INTEGER)),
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
                "checks and writes of one key are limited to 1,028 KiB.",
            },
        },
        "additionalProperties": False,
    },
    "Check": closed_object(
        [],
        **_KEY,
        version={
            **_VERSION,
            "description": "The required version, or 0 if the key must not exist. A check "
            "with only a key requires the key to exist.",
        },
        at_least={
            **_NUMBER,
            "description": "The minimum numeric value. A missing key counts as 0.",
        },
        value={"type": "string", "description": "The required value."},
        value_base64=_BINARY_VALUE,
        range=schema("KeyRange"),
        keys={
            "type": "array",
            "maxItems": RANGE_KEYS_MAX,
            "items": schema("CheckedKey"),
            "description": "With `range`, and instead of the other fields: the rows of a snapshot "
            "or listing. The range must hold exactly these keys at these versions, or be empty if "
            "this field is absent. Values are ignored, and may be left out.",
        },
    ),
    "CheckedKey": closed_object(
        ["version"], **_KEY, version={**_VERSION, "minimum": 1}, value=STRING, value_base64=_BASE64
    ),
    "KeyRange": closed_object(
        [],
        prefix={"type": "string", "description": "The prefix of the keys. By default, all keys."},
        start={"type": "string", "description": "The inclusive lower bound."},
        end={"type": "string", "description": "The exclusive upper bound."},
        **{
            f"{name}_base64": {**_BASE64, "description": f"Replaces `{name}` for binary keys."}
            for name in ("prefix", "start", "end")
        },
    ),
    "TxnOperation": closed_object(
        ["op"],
        op={"enum": ["put", "append", "delete", "add"]},
        **_KEY,
        **_WRITTEN_VALUE,
        number={**_NUMBER, "default": 1, "description": "The amount to add."},
        if_version={
            **_VERSION,
            "description": "The version that the key must have after the preceding writes.",
        },
        ttl=_TTL,
    ),
    "TxnAnswer": closed_object(
        ["versions", "numbers"],
        versions=array_of(INTEGER),
        numbers=array_of({"type": ["integer", "null"]}, description="The result of each `add`."),
    ),
    "AddRequest": closed_object([], **_KEY, number={**_NUMBER, "default": 1}, ttl=_TTL),
    "AddAnswer": closed_object(["number", "version"], number=INTEGER, version=INTEGER),
    "RenewRequest": closed_object(
        ["keys"],
        keys={
            "type": "array",
            "minItems": 1,
            "maxItems": 1024,
            "items": {
                "type": "array",
                "prefixItems": [
                    {
                        "anyOf": [
                            {"type": "string", "minLength": 1, "maxLength": KEY_BYTES_MAX},
                            _BINARY_KEY,
                        ]
                    },
                    {**_VERSION, "minimum": 1},
                ],
                "minItems": 2,
                "maxItems": 2,
            },
            "description": "Pairs of a key and its expected version. A key that has been "
            "written since is not renewed.",
        },
    ),
    "RenewAnswer": closed_object(
        ["gone"],
        gone=array_of(
            INTEGER,
            description="Zero-based indexes of the keys that no longer exist or have a "
            "different version.",
        ),
    ),
    "TtlRequest": closed_object(["ttl"], ttl=_TTL_SECONDS),
    "TtlAnswer": closed_object(["ttl"], ttl={"type": ["number", "null"], "minimum": 0}),
    "SnapshotRequest": {
        **closed_object([], keys=_KEY_LIST, range=schema("KeyRange")),
        "minProperties": 1,
        "maxProperties": 1,
    },
    "DeleteRequest": closed_object(["keys"], keys=_KEY_LIST),
    "DeleteAnswer": closed_object(
        [],
        deleted={"type": "integer", "description": "Number of keys deleted."},
        would_delete={"type": "integer", "description": "Replaces `deleted` in a dry run."},
        keys={
            "type": "array",
            "description": "For a list of keys, one entry per distinct key, in order.",
            "items": {"type": "object", "properties": {**_KEY, "existed": BOOLEAN}},
        },
    ),
    "SnapshotAnswer": closed_object(
        ["keys"],
        keys=array_of(
            schema("ListedKey"),
            description="One entry per key, in order. A missing key has version 0 and no value. "
            "For a range, one entry per existing key, in key order.",
        ),
    ),
    "Keys": closed_object(
        ["keys", "token"],
        keys=array_of(schema("ListedKey")),
        token={"type": ["string", "null"], "description": "Token for the next page."},
    ),
    "Records": closed_object(
        ["columns", "missing_columns", "records", "token"],
        columns=array_of(STRING, description="The requested fields, or else those of this page."),
        missing_columns=array_of(STRING, description="Those that no record of this page has."),
        records=array_of(closed_object(["record"], **_KEY, record=_RECORD)),
        token={"type": ["string", "null"], "description": "Token for the next page."},
    ),
    "Count": closed_object(["count"], count={"type": "integer", "minimum": 0}),
    "ListedKey": closed_object(
        ["version"],
        key=STRING,
        key_base64={"type": "string", "description": "Replaces `key` if it is not UTF-8."},
        version=INTEGER,
        value=STRING,
        value_base64={
            "type": "string",
            "description": "Replaces `value` if it is not UTF-8.",
        },
        is_prefix={
            "type": "boolean",
            "description": "True for a common prefix in a listing with a delimiter.",
        },
        deletion={
            "type": "boolean",
            "description": "True for a sibling that represents a conflicting hinted delete.",
        },
    ),
    "Done": closed_object(
        [],
        config={"type": "integer", "description": "Number of the new configuration."},
        gid=INTEGER,
        leader=STRING,
        dry_run={**BOOLEAN, "description": "Only a dry run has this and the following fields."},
        expect={**INTEGER, "description": "Number of the current configuration."},
        moves=array_of(_OPEN, description="The `shards` that go `from` one group `to` another."),
        steps=array_of(STRING, description="What a leadership transfer would do."),
        warnings=array_of(STRING),
        waiting=array_of(STRING, description="What keeps the action from starting now."),
    ),
    "Compaction": closed_object(
        ["freed_bytes", "complete", "nodes"],
        freed_bytes=INTEGER,
        complete={"type": "boolean", "description": "Whether no node has an `error`."},
        nodes=array_of(
            closed_object(
                ["node", "before_bytes", "after_bytes", "freed_bytes", "error"],
                node=STRING,
                before_bytes={"type": ["integer", "null"]},
                after_bytes={"type": ["integer", "null"]},
                freed_bytes={"type": ["integer", "null"]},
                error={"type": ["string", "null"]},
            )
        ),
    ),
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
            "kind": {"enum": list(KINDS)},
            "id": {
                "type": "string",
                "description": "Identifies a restart, decision or migration event in the logs of "
                "all nodes.",
            },
            "text": {"type": "string", "description": "Human-readable description."},
        },
        "additionalProperties": True,
    },
    "Cluster": closed_object(
        ["number", "at", "by", "config", "nodes", "groups", "shards", "rates"],
        number=INTEGER,
        at={"type": "string", "format": "date-time"},
        by={"type": "string", "description": "The node that collected the snapshot."},
        config=_OPEN,
        outage={
            "type": ["string", "null"],
            "description": "The nodes that are needed to restore quorum, and the commands "
            "that start them.",
        },
        warnings=array_of(
            STRING,
            description="Groups that would avoidably lose quorum if one zone, rack or "
            "host failed, and undelivered hinted writes.",
        ),
        findings=array_of(
            _OPEN,
            description="Problems, each with `kind`, `severity`, `text`, `node` and `group`.",
        ),
        healing=array_of(
            STRING, description="The next repair and rebalancing steps, and their reasons."
        ),
        activity={
            "type": ["object", "null"],
            "description": "The steps that are in progress, due or announced. Null if the "
            "controller has no leader.",
            "required": ["state", "repairs", "rebalancing"],
            "properties": {
                "state": {
                    "type": "string",
                    "description": "The state of rebalancing: `disabled`, `idle`, `active`, "
                    "`waiting` or `blocked`.",
                },
                "repairs": array_of(STRING),
                "rebalancing": array_of(STRING),
            },
        },
        migration={
            "type": ["object", "null"],
            "description": "How many of the `shards` that configuration `config` moves have "
            "`arrived`. Null if all have. `seconds_left` is an estimate, or null if unknown.",
            "required": ["config", "shards", "arrived"],
            "properties": {
                "config": INTEGER,
                "shards": INTEGER,
                "arrived": INTEGER,
                "seconds_left": {"type": ["integer", "null"]},
            },
        },
        balance={
            "type": ["object", "null"],
            "description": "How even the nodes are. Null if the controller has no leader.",
            "required": ["enabled", "peaks", "notes"],
            "properties": {
                "enabled": {"type": "boolean", "description": "Whether rebalancing is on."},
                "peaks": {
                    **_OPEN,
                    "description": "For `shards`, `load` and `data`: the `node` with the "
                    "largest share, and the `ratio` of that share to an equal share.",
                },
                "notes": array_of(
                    STRING, description="The next step and its reason, or why no step can help."
                ),
            },
        },
        nodes=array_of(_OPEN),
        groups=array_of(_OPEN),
        shards=array_of(_OPEN),
        rates=_OPEN,
    ),
    "Past": closed_object(
        ["step_seconds", "samples"],
        step_seconds=INTEGER,
        samples=array_of(
            _OPEN,
            description="Rates and latencies for the time step that ended at `at`, in the "
            "format of `rates` in the Cluster document.",
        ),
    ),
    "Health": closed_object(
        ["status", "node", "reasons", "warnings"],
        status={"enum": ["healthy", "unhealthy"]},
        node=STRING,
        reasons=array_of(STRING),
        warnings=array_of(STRING),
    ),
    "Status": {
        "type": "object",
        "required": ["node", "cluster", "version", "state", "ready", "config", "groups"],
        "properties": {
            "node": STRING,
            "cluster": STRING,
            "version": STRING,
            "state": {"enum": ["starting", "running", "stopping"]},
            "ready": BOOLEAN,
            "config": INTEGER,
            "groups": array_of(_OPEN),
        },
        "additionalProperties": True,
    },
}
