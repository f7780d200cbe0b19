"""Limits of the HTTP API. Exceeding one rejects the request or closes the connection.

Sizes are in bytes and times in seconds. The store's own limits are in `shardkv/common/limits.py`.
"""

from typing import Final

from shardkv.common.limits import BATCH_BYTES_MAX, KEY_BYTES_MAX, KIB, MIB, VALUE_BYTES_MAX

URL_BYTES_MAX: Final = 3 * KEY_BYTES_MAX + 4 * KIB
"""Enough for the longest key with every byte percent-encoded, plus a query string."""
HEADERS_BYTES_MAX: Final = 32 * KIB
"""Enough for a session token, which grows to 24 KB once the session has seen 1,024 shards."""
HEADERS_MAX: Final = 100
RAW_BODY_BYTES_MAX: Final = VALUE_BYTES_MAX
JSON_BODY_BYTES_MAX: Final = 6 * VALUE_BYTES_MAX + 4 * KIB
r"""JSON may escape each byte of a value as `\u0000`."""
BATCH_BODY_BYTES_MAX: Final = 6 * BATCH_BYTES_MAX + 64 * KIB
ACTION_BODY_BYTES_MAX: Final = 64 * KIB
BODIES_BYTES_MAX: Final = 64 * MIB
"""Total size of the bodies that a node reads concurrently. Requests beyond it get 503."""
UNSENT_BYTES_MAX: Final = 64 * MIB
"""Total size of the unsent responses above which clients that do not read are disconnected."""

HEADERS_SECONDS: Final = 10.0
"""Timeout for the headers, from the connection's start or the request's first byte."""
BODY_SECONDS: Final = 10.0
"""Timeout for the first chunk of a body, and again for the rest if the body is short."""
BODY_RATE_MIN: Final = 4 * KIB
"""Minimum bytes per second for a long body. Each such amount extends the timeout by 1 second."""
FILE_SECONDS: Final = 30.0
"""How long a client may pause during a file upload before it is disconnected."""
SEND_SECONDS: Final = 20.0
"""How long a client may read nothing of a pending response before it is disconnected."""
DEAD_CLIENT_SECONDS: Final = 10.0
"""Like `SEND_SECONDS`, for a client whose machine has stopped responding."""
LINGER_SECONDS: Final = 10.0
"""How long a client may keep sending a rejected request before it is disconnected."""
HALF_CLOSE_SECONDS: Final = 0.1
"""How soon after the start of long-running work the end of input still counts as a half-close.

TCP does not reveal whether a client that stops sending is still reading. One that half-closes does
so right after its request. One that closes later has given up, so its work is canceled.
"""
KEEP_ALIVE_SECONDS: Final = 4200
"""Idle timeout of a connection.

It must exceed the idle timeout of any proxy in front of the node, or the proxy may send a request
on a connection that is closing. Google's load balancers keep idle connections for 10 minutes, Envoy
for 1 hour, and AWS's load balancers for at most 4,000 seconds.
"""
EVICTABLE_AFTER_SECONDS: Final = 75
"""A connection that has been idle for this long may be evicted when the port is full."""
STOP_SECONDS: Final = 1.0
"""Grace period for in-flight requests when the node stops."""

PIPELINE_MAX: Final = 256
"""Maximum number of pipelined requests that may be queued on one connection."""
CONNECTIONS_MAX: Final = 1024
LISTINGS_MAX: Final = 16
"""Maximum number of concurrent streamed lists."""
SCANS_MAX: Final = 2
"""Maximum number of concurrent size scans. Each holds up to 10,000 prefixes in memory."""

TIMEOUT_SECONDS_DEFAULT: Final = 10.0
TIMEOUT_SECONDS_MAX: Final = 60.0
TIMEOUT_SECONDS_MIN: Final = 0.001
ACTION_SECONDS: Final = 30.0
RETRY_SECONDS: Final = 1
"""Default value of `Retry-After`, which allows only whole seconds."""
PROBE_PATHS: Final = (b"/livez", b"/readyz")
"""Paths served without a client certificate, because probes have none and learn nothing secret.

A cluster with authentication requires a user instead of a certificate, and accepts any kind of
credential for that user.
"""
