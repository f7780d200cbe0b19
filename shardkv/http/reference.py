"""`docs/http.md`, written from the OpenAPI document: `python -m shardkv.http.reference`."""

import sys
from collections.abc import Iterable
from typing import Any, Final

from shardkv.http import limits
from shardkv.http.openapi import WHY, document_of
from shardkv.http.routes import ROUTES

HEAD: Final = """# HTTP

Every node answers for every key, at its `http` address (its `client` port + 2; `http: off` switches
this off). At `/` is a web page. At `/docs` and `/openapi.json` the node shows the fields of each
body and answer. `make http-docs` writes this page from them.

```sh
curl -X PUT localhost:7402/kv/greeting -H 'Content-Type: application/json' -d '{"value": "hello"}'
curl localhost:7412/kv/greeting              # {"key":"greeting","value":"hello","version":1}
curl -X PUT localhost:7402/kv/photo -H 'Content-Type: application/octet-stream' \\
     --data-binary @me.jpg
curl -H 'Accept: application/octet-stream' localhost:7402/kv/photo > copy.jpg
curl -X PUT localhost:7402/kv/job -H 'If-None-Match: *' -H 'Content-Type: application/json' \\
     -d '{"value": "mine"}'                              # 412 if somebody has it
curl localhost:7402/batch -H 'Content-Type: application/json' -d '{"operations": [
       {"op": "put", "key": "{user:7}name", "value": "Ada", "if_version": 0},
       {"op": "append", "key": "{user:7}log", "value": "named;"}]}'   # both or neither
curl localhost:7402/txn -H 'Content-Type: application/json' -d '{
       "if": [{"key": "stock", "at_least": 1}],
       "then": [{"op": "add", "key": "stock", "number": -1}]}'
curl 'localhost:7402/kv?prefix=user/&limit=100'
curl -X POST localhost:7402/cluster/move -H 'Shardkv-Confirm: move' \\
     -H 'Content-Type: application/json' -d '{"shard": 3, "gid": 2}'
```

## What holds

- **A key is the raw path** after `/kv/`, percent-decoded once, to bytes: `a%2Fb` and `a/b` are the
  same key, `%252F` is the key `%2F`, and nothing is normalised.
- **JSON or bytes**, by `Content-Type` and `Accept`. JSON is UTF-8. A key or value that is no text
  stands in lists, batches and transactions as `key_base64` and `value_base64`. Elsewhere ask for
  bytes: JSON is refused with 406, for a write *before* it is done.
- **A plain body is the value.** `curl -X PUT localhost:7402/kv/a -d hello` stores `hello`: a `PUT`
  with the form type, `text/plain` or no type is stored unchanged. If the body looks like a wrapper
  (`{"value": ...}` or `value=...`), it gets 415 until you declare JSON or bytes. `POST /append/`
  always needs one of these two types, so that an HTML form cannot call it.
- **Versions are ETags.** `If-Match: "3"` writes only if the key is at version 3, and
  `If-None-Match: *` only if it is absent. Otherwise the answer is 412, and nothing was done. Both
  also take `*` and lists, which cost a read before the write. Keep the ETag as text: a version has
  up to 63 bits, a number of JavaScript only 53.
- **Conditions mean what they do in RFC 9110.** Files also have dates (`Last-Modified`), and take
  one `Range`. Values have no dates: reads ignore such conditions, writes refuse them.
- **After a 504, a 500 or a broken connection a write may have been done**, or may yet be. Read
  before you repeat it, or [name it](data-model.md#writes-that-are-done-once) from the start:
  `Idempotency-Key: NAME`, or `"NAME"`, which is the same. Then you may send it again, through any
  node, and get the first answer, also if that is a refusal. The same name with another body,
  condition or method is 409.
- **`POST /batch`** answers `{"versions": [1, 4]}`, a new version for each key, 0 for a delete. If
  one write is refused, nothing was done, and `"operation": 1` says which, from 0. With an
  `Idempotency-Key` all keys must lie in one shard (else 400, `not-one-shard`).
- **`POST /txn`** answers 412, `check-failed`, if a check is not true; `"check": 1` says which, from
  0. `/txn` and `/add` take no `Idempotency-Key`: write a
  [marker](transactions.md#when-it-is-refused).
- **`Shardkv-Ttl`** is the field `ttl` of an operation in `/batch`, `/txn` and `/add`
  ([ttl.md](ttl.md)).
- **`GET /kv` lists keys**, a page at a time: send its `token` for the next one. With `Accept:
  application/x-ndjson` it streams all keys, one a line. The last line is `{"end":true,...}`, or
  `{"problem":...}` if it could not be finished.
- **Nothing that changes a write is ignored.** Unknown query parameters, JSON fields and
  `Shardkv-...` headers are a 400, and so is a header that the route does not carry out. So a file
  takes no `Shardkv-Ttl`, and nothing takes a part of a value (`Content-Range`).
- **HTTP/1.1 only.** Some clients ask for HTTP/2 first (`curl --http2`, Java's `HttpClient` unless
  it is told `version(HTTP_1_1)`). With a body that is 501, and nothing was done.

## Who may reach it

A new cluster asks nobody who it is ([security.md](security.md)). With TLS a client without a
certificate gets only `/livez` and `/readyz` of it, else 403 (`certificate-required`).

A protected cluster takes a token, or a name with a password or token: `curl -u web:SECRET`, or
`Authorization: Bearer TOKEN`. A certificate does as well, if it did not come through a proxy. Who
shows nothing is 401 (`login-required`), who is wrong 401 (`wrong-login`), and who may not 403
(`not-allowed`): then nothing was done.

Pages of other sites must not reach the store through your browser:

- A request that comes from a page of another origin (`Origin`, `Sec-Fetch-Site`) is 403. That also
  holds for what such a page embeds, since it would learn which keys there are. There are no CORS
  headers.
- Over plain HTTP, except on loopback, browsers do not say which page asks. There the node gives
  keys only to its own pages, which send `Referer` or `Shardkv-Page: 1`. Others get 403
  (`unknown-page`). If you type a key's address, you get a link: click it.
- On loopback `Host` must be `localhost`, a literal address, or the configured host, else it is 421:
  somebody else may have pointed a name here (DNS rebinding).
- An operator's action needs the header `Shardkv-Confirm` with its name, and a JSON body. It is
  taken only from this machine and not through a proxy, unless `http_actions` is `any`; `off`
  refuses all.
- The web page talks to its own node alone. When that ends, it names the pages of the others.
- `GET /set` writes only for `curl`, `wget` and HTTPie on the node's own machine. With
  `http_get_writes: true` in `node.yaml`, or `SHARDKV_HTTP_GET_WRITES=true`, everybody may use it:
  then whatever follows links writes, too.

## gRPC

Each node also serves gRPC, at its `client` port. A program in Go, Java or another language needs
only `labrpc/grpc/kv.proto`, which says what each call and each status means.
[client.mjs](examples/client.mjs) is one in JavaScript: it writes, reads, and repeats safely what
got no answer.
"""

EVENTS: Final = """## The cluster as JSON

`GET /cluster` answers one snapshot, at most 1.5 s old. `GET /events` streams server-sent events:
`cluster` is a snapshot each second, and four a second while shards move; `log` is what happened.
The `id` of a `log` event is its number, so a browser that comes back gets what it missed.

```text
{"number": 17, "at": "2026-11-21T12:34:27.048Z", "by": "n1",
 "config": {"number": 2, "shards": 64, "groups": [1, 2]},
 "nodes": [{"node": "n1", "state": "running",           running | starting | stopping | silent
            "last_seen_seconds": 0.0, "version": "0.4.0", "uptime_seconds": 12,
            "client": "127.0.0.1:7400", "http": "127.0.0.1:7402", "leads": [0, 1],
            "reads_per_second": 120.0, "writes_per_second": 40.0, "rejected_per_second": 0.0,
            "placement": "active",                      active | cordoned | draining | drained
            "health": "alive",                             alive | suspect | dead, by the
            "roomy": true, "quick": true,                  controller's leader; and its disk
            "data_bytes": 9437184, "log_bytes": 4194304,   files, up to a minute ago
            "cache_hit_percent": 93.1,                     rows read that were in memory
            "waiting": 3,                                  operations in flight
            "read_ms": {"p50": 2.0, "p99": 5.0}, "write_ms": {"p50": 5.0, "p99": 15.0},
            "fsync_ms": {"p50": 0.25, "p99": 1.0}}],       synced batches of its log
 "groups": [{"gid": 1, "role": "store",                  gid 0 is the controller
             "leader": "n1",                              null: nobody says that it leads
             "term": 3, "commit": 90, "config": 2,
             "voters": ["n1", "n2", "n3"], "outgoing": [], "learners": [],
             "phases": {"serving": 31, "leaving": 1},
             "replicas": [{"node": "n1", "role": "leader", "term": 3, "applied": 90, "lag": 0,
                           "log_bytes": 4711}]}],
 "shards": [{"shard": 0, "owner": 2,                     by the configuration; null: nobody
             "phase": "moving",                           serving | moving | unassigned | unknown
             "holders": [{"gid": 1, "phase": "moving", "other": 2, "progress": "",
                          "bytes_left": 0, "bytes_per_second": 0},
                         {"gid": 2, "phase": "arriving", "other": 1, "progress": "rows",
                          "bytes_left": 65536, "bytes_per_second": 32768}]}],
 "rates": {"reads_per_second": 120.0, "writes_per_second": 40.0, "rejected_per_second": 0.0,
           ...}}                                         and the latencies, as of a node
```

Rates and latencies are of the last second and of the whole node, HTTP or not. They are null for a
node that is silent or was just started. Latencies are upper bounds of buckets. A shard in a group
is `serving`, `moving` (it serves, and is copied), `leaving` (frozen for the last piece), `arriving`
(`progress`: `waiting`, `rows`, `changes`; `bytes_left` is an estimate) or `parked` (unassigned).

```text
{"number": 5, "at": "...", "kind": "leader", "text": "n1 leads group 1 in term 3",
 "gid": 1, "node": "n1", "term": 3}
```

| `kind` | also has | when |
|---|---|---|
| `leader` | `gid`, `node`, `term` | a group has a new leader, or a leader a new term |
| `leaderless` | `gid` | nobody says that it leads a group |
| `config` | `config` | a configuration was heard of |
| `shard` | `gid`, `phase`, `other`, `shards`, `config` | shards went into a phase, or are `gone` |
| `node` | `node`, `is` | `silent`, `back`, `restarted`, or `seen` for the first time |
| `members` | `gid`, `voters` | a group has other voters |
| `replica` | `gid`, `node` | a replica has stopped; its node's log says why |
"""


UNUSUAL: Final = (409, 412, 429, 500, 503, 504, 507)
"""Statuses that say here more than elsewhere."""

KNOWN: Final = frozenset(
    ("If-Match", "If-None-Match", "If-Modified-Since", "If-Unmodified-Since", "If-Range", "Range")
) | {"key", "value", "values", "prefix", "after", "limit"}
"""Parameters that need no row: the page explains them above, or they mean what they say."""

ELSEWHERE_MIN: Final = 4
"""A meaning that a parameter has in more routes than this is the usual one, and names none."""


def reference() -> str:
    """The whole page."""
    document = document_of(ROUTES)
    return "\n".join([HEAD, *_routes(document), *_problems(), *_limits(), EVENTS])


def _routes(document: dict[str, Any]) -> list[str]:
    """A row for each route, then one for each meaning of a parameter."""
    lines = ["## Routes", "", "| route | | parameters |", "|---|---|---|"]
    meanings: dict[str, dict[str, list[tuple[str, str]]]] = {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            names = []
            for parameter in operation.get("parameters", ()):
                if parameter["in"] != "path":  # the key is told of above
                    names.append(name := f"`{parameter['name']}`")
                    if parameter["name"] in KNOWN:
                        continue
                    found = meanings.setdefault(name, {})
                    found.setdefault(parameter["description"], []).append((method.upper(), path))
            told = operation["summary"].rstrip(".")
            lines.append(f"| `{method.upper()} {path}` | {told} | {', '.join(names)} |")
    lines += ["", "Names in capitals are headers, the others stand in the query.", ""]
    lines += ["| parameter | |", "|---|---|"]
    for name, found in sorted(meanings.items(), key=lambda item: item[0].lower()):
        for meaning, routes in sorted(found.items(), key=lambda item: len(item[1])):
            where = f"{_where(routes, found.values())}: " if len(found) > 1 else ""
            lines.append(f"| {name} | {where}{meaning} |")
    return [*lines, ""]


def _where(routes: list[tuple[str, str]], all_routes: Iterable[list[tuple[str, str]]]) -> str:
    """Where a parameter has one of its meanings, in few words."""
    if len(routes) > ELSEWHERE_MIN:
        return "elsewhere"
    others = {path for found in all_routes if found is not routes for _, path in found}
    names = (path if path not in others else f"{method} {path}" for method, path in routes)
    return ", ".join(f"`{name}`" for name in dict.fromkeys(names))


def _problems() -> list[str]:
    lines = [
        "## Problems",
        "",
        "What is not done is answered with `application/problem+json` (RFC 9457): `type` is a",
        "stable name, `detail` says what, which limit, and what to do. Statuses that are not in",
        "this table have their usual meaning, and nothing was done.",
        "",
        "| status | |",
        "|---|---|",
    ]
    return [*lines, *(f"| {status} | {WHY[status]} |" for status in UNUSUAL), ""]


def _limits() -> list[str]:
    rows = {
        "a URL": f"{limits.URL_BYTES_MAX} bytes",
        "headers": f"{limits.HEADERS_MAX}, together {limits.HEADERS_BYTES_MAX} bytes",
        "time for the headers": f"{limits.HEADERS_SECONDS:g} s",
        "time for the body": f"{limits.BODY_SECONDS:g} s, and one more for each "
        f"{limits.BODY_RATE_MIN} bytes",
        "a client that takes nothing of its answer": f"cut off after {limits.SEND_SECONDS:g} s; "
        "a slow one is not",
        "a client that pauses while it sends a file": f"cut off after {limits.FILE_SECONDS:g} s",
        "a refused client that sends on": f"cut off after {limits.PARTING_SECONDS:g} s",
        "an idle connection": f"closed after {limits.KEEP_ALIVE_SECONDS} s; after "
        f"{limits.GIVES_WAY_SECONDS} s, if a new one finds no room",
        "connections of a node": f"{limits.CONNECTIONS_MAX}",
        "bodies being read at a time": f"{limits.BODIES_BYTES_MAX} bytes",
        "readers of `/events`": f"{limits.STREAMS_MAX}",
        "watches of keys, and reads that `wait`": f"{limits.STREAMS_MAX}",
        "lists being streamed": f"{limits.LISTINGS_MAX}",
        "`timeout`": f"{limits.TIMEOUT_SECONDS_MIN:g} to {limits.TIMEOUT_SECONDS_MAX:g} s",
    }
    lines = [
        "## Limits",
        "",
        "Those of connections. [data-model.md](data-model.md#limits) has those of keys and values.",
        "",
        "| | |",
        "|---|---|",
    ]
    return [*lines, *(f"| {name} | {limit} |" for name, limit in rows.items()), ""]


if __name__ == "__main__":
    sys.stdout.write(reference())
