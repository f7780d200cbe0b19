"""Bounds of the HTTP interface. What exceeds one is refused, or its connection is closed.

Sizes are bytes, times seconds. The store's own bounds are in `shardkv/limits.py`.
"""

from typing import Final

from shardkv.limits import BATCH_BYTES_MAX, KEY_BYTES_MAX, KIB, MIB, VALUE_BYTES_MAX

URL_BYTES_MAX: Final = 3 * KEY_BYTES_MAX + 4 * KIB
"""Enough for the longest key with every byte percent-encoded, and for a query."""
HEADERS_BYTES_MAX: Final = 32 * KIB
"""Enough for a session's token, which has up to 24 KB once the session has seen 1,024 shards."""
HEADERS_MAX: Final = 100
RAW_BODY_BYTES_MAX: Final = VALUE_BYTES_MAX
JSON_BODY_BYTES_MAX: Final = 6 * VALUE_BYTES_MAX + 4 * KIB
r"""JSON may write each byte of a value as `\u0000`."""
BATCH_BODY_BYTES_MAX: Final = 6 * BATCH_BYTES_MAX + 64 * KIB
ACTION_BODY_BYTES_MAX: Final = 64 * KIB
BODIES_BYTES_MAX: Final = 64 * MIB
"""What all bodies together may take that a node is reading. Past it a request is answered 503."""

HEADERS_SECONDS: Final = 10.0
"""How long headers may take, from a connection's opening or a request's first byte."""
BODY_SECONDS: Final = 10.0
"""How long the first piece of a body may take, and then all the rest of it, if that is short."""
BODY_RATE_MIN: Final = 4 * KIB
"""Bytes a second of a long body: each so many give it a second more."""
FILE_SECONDS: Final = 30.0
"""How long a client that sends a file may pause. Then it is cut off."""
SEND_SECONDS: Final = 20.0
"""How long a client may take nothing of an answer that waits for it. Then it is cut off."""
GONE_SECONDS: Final = 10.0
"""The same, for a client whose machine says nothing any more."""
LINGER_SECONDS: Final = 10.0
"""How long a client whose request was refused may go on sending it. Then it is cut off."""
KEEP_ALIVE_SECONDS: Final = 4200
"""An idle connection is closed after this long. Whoever keeps connections for others must close
them first, or a request may meet the end of its connection: Google's load balancers keep theirs for
10 minutes, Envoy for an hour, AWS's for 4,000 s at most."""
EVICTABLE_AFTER_SECONDS: Final = 75
"""A connection that was idle for this long is closed earlier, if a new one finds no room."""
STOP_SECONDS: Final = 1.0
"""How long requests may still take when the node stops."""

PIPELINE_MAX: Final = 256
"""How many requests of one connection may wait until those before them are answered."""
CONNECTIONS_MAX: Final = 1024
STREAMS_MAX: Final = 64
"""How many clients may read `/events` at a time; and how many may watch keys, or wait for one."""
LISTINGS_MAX: Final = 16
"""How many lists may be streamed at a time."""

TIMEOUT_SECONDS_DEFAULT: Final = 10.0
TIMEOUT_SECONDS_MAX: Final = 60.0
TIMEOUT_SECONDS_MIN: Final = 0.001
ACTION_SECONDS: Final = 30.0
RETRY_SECONDS: Final = 1
"""What `Retry-After` says by default: whole seconds, since it allows no fractions."""
