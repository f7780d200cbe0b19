"""Tests for exporting spans from a real cluster, including to an unavailable collector."""

import http.client
import time
from pathlib import Path

import pytest

from tests.support.processes import Cluster, running, wait_for
from tests.support.trace_collector import PARENT, TRACE, collector

pytestmark = pytest.mark.long

NAMES = (
    b"PUT /kv/{key}",
    b"clerk.put",
    b"node.write",
    b"raft.replicate",
    b"raft.append",
    b"raft.apply",
)


def put(cluster: Cluster, headers: dict[str, str]) -> None:
    port = int(cluster.endpoints[0].rpartition(":")[2]) + 2
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    given = {"Content-Type": "application/octet-stream", **headers}
    connection.request("PUT", "/kv/traced", b"canary-value", given)
    answer = connection.getresponse()
    assert (answer.status, answer.read()) == (204, b"")
    connection.close()


def test_http_request_is_exported_as_one_trace(tmp_path: Path) -> None:
    """Spans from all three processes join the caller's trace, and untraced requests emit none."""
    with collector() as (address, came):
        settings = {"SHARDKV_TRACE_ENDPOINT": address, "SHARDKV_TRACE_PER_MILLION": "0"}
        with running(tmp_path, settings=settings) as cluster:
            put(cluster, {})
            put(cluster, {"traceparent": PARENT})

            def all_there() -> bool:
                found = b"".join(came)
                wanted = (*NAMES, *(node.encode() for node in cluster.nodes))
                return all(name in found for name in wanted)

            wait_for(all_there, "every span to be collected")
            put(cluster, {"traceparent": PARENT.replace("-01", "-00")})
        spans = b"".join(came)
        assert spans.count(b"PUT /kv/{key}") == 1, "the other requests must not be traced"
        assert bytes.fromhex(TRACE) in spans
        assert all(node.encode() in spans for node in cluster.nodes)
        assert b"canary" not in spans and b"/kv/traced" not in spans


def test_unreachable_collector_does_not_delay_requests(tmp_path: Path) -> None:
    settings = {"SHARDKV_TRACE_ENDPOINT": "http://127.0.0.1:9", "SHARDKV_TRACE_PER_MILLION": "0"}
    with running(tmp_path, settings=settings) as cluster:
        begun = time.monotonic()
        for _ in range(20):
            put(cluster, {"traceparent": PARENT})
        assert time.monotonic() - begun < 10
        assert cluster.interrupt() == 0
