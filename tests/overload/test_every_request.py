"""Sends each kind of request from a thousand clients at once, which wait and then leave.

The kinds come from the product's tables of routes, methods and commands, so a new one fails here
until it has a request. `costs.py` turns the work that they cause into virtual time.
"""

from functools import partial

import pytest

from shardkv.redis.keyspace_commands import FLUSH_COMMANDS
from tests.overload import (
    grpc_requests,
    http_requests,
    index_requests,
    redis_requests,
    rpc_requests,
)
from tests.overload.scene import measure

ITERATION_SECONDS_MAX = 0.3
"""Merely receiving a thousand requests takes about half of this."""
LEFTOVER_SECONDS_MAX = 0.05
WRITE_SECONDS_MAX = 1.5
TRANSIENT_BYTES_MAX = 100_000_000
"""About what an idle node uses."""

INTERFACES = {
    "http": http_requests,
    "grpc": grpc_requests,
    "rpc": rpc_requests,
    "redis": redis_requests,
    "index": index_requests,
}
CASES = {
    f"{name} {kind}": (interface, kind)
    for name, interface in INTERFACES.items()
    for kind in interface.KINDS
}


def test_every_kind_has_a_request():
    assert set(http_requests.CALLS) == set(http_requests.KINDS)
    assert set(grpc_requests.REQUESTS) == set(grpc_requests.KINDS)
    assert {*rpc_requests.REQUESTS, *rpc_requests.WRITES} == set(rpc_requests.KINDS)
    assert set(redis_requests.COMMAND_LINES) == set(redis_requests.KINDS)


@pytest.mark.long
@pytest.mark.parametrize(("interface", "kind"), CASES.values(), ids=CASES)
def test_a_flood_harms_no_other_client_and_ends_with_its_own(interface, kind, tmp_path):
    measured = measure(tmp_path, partial(interface.connect, kind))

    assert measured.elections == 0, measured
    assert not measured.lost or kind in FLUSH_COMMANDS, measured  # A flush deletes the lease.
    assert measured.longest_iteration <= ITERATION_SECONDS_MAX, measured
    assert measured.leftover_seconds <= LEFTOVER_SECONDS_MAX, measured
    assert measured.longest_write <= WRITE_SECONDS_MAX, measured
    # Tracing is eight times slower, and a flood cannot hold more than it has read.
    if measured.bytes_read > TRANSIENT_BYTES_MAX:
        traced = measure(tmp_path, partial(interface.connect, kind), traces_memory=True)
        assert traced.transient_bytes <= TRANSIENT_BYTES_MAX, traced
