"""Tests for the HTTP API of real nodes: raw requests, OpenAPI conformance and node kills."""

import contextlib
import http.client
import json
import signal
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis.errors import FlakyStrategyDefinition
from schemathesis.checks import not_a_server_error
from schemathesis.config import SchemathesisConfig
from schemathesis.generation import GenerationMode
from schemathesis.specs.openapi.checks import positive_data_acceptance

from tests.support.http import series
from tests.support.platforms import needs_linux
from tests.support.processes import Cluster, run_program, running, wait_for

pytestmark = pytest.mark.long

WALKS = 30
EXAMPLES = 6
"""The number of examples per operation and mode. They are the same in every run."""
REFUSALS = ["400", "403", "404", "405", "406", "412", "413", "414", "415", "428", "5xx"]
OURS = [positive_data_acceptance, not_a_server_error]
"""Checks that are excluded because a schema cannot express the rules: constraints between fields,
such as a maximum age that only stale reads accept, and 503 or 504 as valid responses to a timeout
of a millisecond."""
JSON = {"Content-Type": "application/json"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("http"), groups=2, shards=8) as cluster:
        yield cluster


def port(cluster: Cluster, name: str = "n1") -> int:
    return int(cluster.nodes[name].client.rpartition(":")[2]) + 2


def ask(
    port: int, method: str, target: str, body: bytes | None = None, headers: dict[str, str] = JSON
) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
    try:
        connection.request(method, target, body, headers)
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


def wait_ready(port: int) -> None:
    def ready() -> bool:
        try:
            return ask(port, "GET", "/readyz")[0] == 200
        except OSError:
            return False

    wait_for(ready, f"the node at {port} to be ready")


def get_json(port: int, target: str) -> Any:
    status, body = ask(port, "GET", target)
    assert status == 200, (target, status, body)
    return json.loads(body)


def schema_of(cluster: Cluster, mode: str = "all") -> Any:
    """Load a running node's OpenAPI document, with the expected rejections and the generation
    mode."""
    refusals = {"negative_data_rejection": {"expected-statuses": REFUSALS}}
    return schemathesis.openapi.from_url(
        f"http://127.0.0.1:{port(cluster)}/openapi.json",
        config=SchemathesisConfig.from_dict({"checks": refusals, "generation": {"mode": mode}}),
    )


def test_api_conforms_to_its_openapi_document(cluster: Cluster) -> None:
    """Schemathesis sends valid and invalid requests for every operation, from a fixed seed."""
    schema = schema_of(cluster)
    whole = schema.exclude(path=["/events", "/watch"])  # these two are endless streams
    operations = [found.ok() for found in whole.get_all_operations()]
    assert len(operations) >= 18
    for operation in operations:
        for mode in (GenerationMode.POSITIVE, GenerationMode.NEGATIVE):
            if mode is GenerationMode.NEGATIVE and not (
                operation.query or operation.headers or operation.body
            ):
                continue

            @settings(
                max_examples=EXAMPLES,
                derandomize=True,
                database=None,
                deadline=None,
                phases=[Phase.explicit, Phase.generate],
                suppress_health_check=list(HealthCheck),
            )
            @given(case=operation.as_strategy(generation_mode=mode))
            def check_case(case: Any) -> None:
                answer = case.call_and_validate(timeout=40, excluded_checks=OURS)
                assert answer.status_code not in (500, 501, 502), answer.text

            check_case()
    status, _ = ask(port(cluster), "GET", "/livez")
    assert status == 200


def test_openapi_links_chain_requests(cluster: Cluster) -> None:
    """Schemathesis follows the links: a written key is read, appended to, overwritten and deleted
    at the version from the previous response."""
    schema = schema_of(cluster, "positive")
    followed: Counter[str] = Counter()
    broken: list[BaseException] = []

    class Walk(schema.include(path_regex="^/(kv|append)/").as_state_machine()):  # type: ignore[misc]
        def before_call(self, case: Any) -> None:
            case.headers.pop("Shardkv-Session", None)  # a generated token is never valid
            case.query.pop("timeout", None)
            if case.method == "GET":  # most generated options are incompatible
                case.query.clear()
                case.headers.clear()

        def get_call_kwargs(self, case: Any) -> dict[str, Any]:
            return {"timeout": 40}

        def after_call(self, response: Any, case: Any) -> None:
            followed[f"{case.method} {response.status_code}"] += 1

        def validate_response(self, response: Any, case: Any, **more: Any) -> None:
            try:
                case.validate_response(response, excluded_checks=OURS)
                assert response.status_code not in (500, 501, 502), response.text
            except BaseException as error:
                broken.append(error)
                raise

    # Hypothesis requires a replayed walk to be deterministic, but key contents and timeouts are
    # not. It then stops, which does not indicate a bug.
    with contextlib.suppress(FlakyStrategyDefinition):
        Walk.run(
            settings=settings(
                max_examples=WALKS,
                stateful_step_count=6,
                derandomize=True,
                database=None,
                deadline=None,
                phases=[Phase.generate],
                suppress_health_check=list(HealthCheck),
            )
        )

    assert not broken
    assert followed["GET 200"] and followed["PUT 200"] + followed["PUT 204"], followed
    assert followed["DELETE 200"] + followed["DELETE 204"], followed


def test_write_on_any_node_is_readable_on_the_others(cluster: Cluster) -> None:
    for name in cluster.nodes:
        for number in range(8):
            body = json.dumps({"value": f"{name} {number}"}).encode()
            assert ask(port(cluster, name), "PUT", f"/kv/{name}-{number}", body)[0] == 200
    for name in cluster.nodes:
        for other in cluster.nodes:
            for number in range(8):
                found = get_json(port(cluster, other), f"/kv/{name}-{number}")
                assert (found["key"], found["value"]) == (f"{name}-{number}", f"{name} {number}")
    assert cluster.cli("get", "n1-3").out == b"n1 3"
    counted = series(ask(port(cluster), "GET", "/metrics")[1])
    assert counted["shardkv_fsync_seconds_count"][0][1] > 0
    assert {labels["database"] for labels, _ in counted["shardkv_database_bytes"]} == {
        "data",
        "log",
    }
    reads = {labels["source"]: n for labels, n in counted["shardkv_row_reads_total"]}
    assert set(reads) == {"memory", "leveldb"} and sum(reads.values()) > 0
    shown = {node["node"]: node for node in get_json(port(cluster), "/cluster")["nodes"]}
    by_name = {
        node["node"]: node for node in json.loads(cluster.cli("status", "--json").out)["nodes"]
    }
    for name in cluster.nodes:  # each node reports its storage size and cache hit rate
        assert min(node[name]["data_bytes"] for node in (shown, by_name)) > 0
        assert min(node[name]["log_bytes"] for node in (shown, by_name)) > 0
        assert 0 <= by_name[name]["cache_hit_percent"] <= 100
    assert counted["process_open_fds"][0][1] > 10
    frames = {labels["outcome"]: n for labels, n in counted["shardkv_peer_frames_total"]}
    assert frames["sent"] > 0 and frames["received"] > 0 and frames["failed"] == 0


def test_event_stream_reports_a_node_kill_and_restart(cluster: Cluster) -> None:
    victim = "n3"
    connection = http.client.HTTPConnection("127.0.0.1", port(cluster), timeout=20)
    connection.request("GET", "/events")
    stream = connection.getresponse()
    cluster.kill(victim)
    cluster.wait_ended(victim)
    _read_until(stream, f"{victim} is not responding")
    assert ask(port(cluster), "PUT", "/kv/meanwhile", b'{"value":"kept"}')[0] == 200
    cluster.restart(victim)
    _read_until(stream, f"{victim} is responding again")
    stream.close()
    connection.close()

    wait_ready(port(cluster, victim))
    assert get_json(port(cluster, victim), "/kv/meanwhile")["value"] == "kept"


def test_idempotent_requests_are_applied_once_under_node_kills(cluster: Cluster) -> None:
    """After an ambiguous result, the client retries at another node with the same idempotency key.
    Nothing may be applied twice."""
    ports = [port(cluster, name) for name in cluster.nodes]
    tries = 0
    for number in range(60):
        if number in (15, 35):
            victim = ("n1", "n2")[number > 20]
            cluster.kill(victim)
        if number in (28, 50):
            cluster.wait_ended(victim)
            cluster.restart(victim, wait=False)
        deadline = time.monotonic() + 30
        done = False
        while not done:
            assert time.monotonic() < deadline, f"append {number} never succeeded"
            tries += 1
            done = _append(ports[tries % 3], number)
    expected = "".join(f"{number} " for number in range(60))
    assert get_json(ports[2], "/kv/once")["value"] == expected
    for each in ports:
        wait_ready(each)


def _append(port: int, number: int) -> bool:
    """Return whether the append is known to have succeeded. Disconnect after half a second in any
    case."""
    headers = {"Content-Type": "application/octet-stream", "Idempotency-Key": f"append-{number}"}
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=0.5)
    try:
        connection.request("POST", "/append/once", b"%d " % number, headers)
        status = connection.getresponse().status
    except OSError:
        return False
    finally:
        connection.close()
    assert status in (204, 429, 503, 504), status
    return status == 204


def _read_until(stream: http.client.HTTPResponse, text: str) -> None:
    deadline = time.monotonic() + 20
    for line in stream:
        if text.encode() in line and b'"findings"' not in line:  # an event, not a snapshot
            return
        assert time.monotonic() < deadline, f"never received: {text}"
    raise AssertionError(f"the stream ended before: {text}")


@needs_linux("/proc")
def test_http_can_be_switched_off_and_its_port_must_be_free(
    cluster: Cluster, tmp_path: Path
) -> None:
    taken = port(cluster)
    made = run_program(
        "init", "--data", str(tmp_path / "n9"), "--node", "n9", "--client",
        f"127.0.0.1:{taken + 70}", "--http", f"127.0.0.1:{taken}", "--join", cluster.endpoints[0],
    )  # fmt: skip
    assert made.status == 0, made
    refused = run_program("node", "--data", str(tmp_path / "n9"))
    assert (refused.status, "in use" in refused.err) == (5, True), refused
    node = cluster.start_node(tmp_path / "n9", "--http", "off")
    wait_for(lambda: b"n9" in cluster.cli("status").out, "n9 to be known")
    mapped = Path(f"/proc/{node.pid}/maps").read_text()
    assert "httptools" not in mapped, "a disabled HTTP server must not be imported"
    node.send_signal(signal.SIGTERM)
    assert node.wait(10) == 0


def test_sigterm_exits_cleanly_with_an_open_stream(cluster: Cluster) -> None:
    """The HTTP server must not intercept signals: SIGTERM still transfers leadership and exits with
    0."""
    cluster.kill("n2")
    process = cluster.restart("n2")  # now a child process, whose exit status is visible
    wait_ready(port(cluster, "n2"))
    connection = http.client.HTTPConnection("127.0.0.1", port(cluster, "n2"), timeout=20)
    connection.request("GET", "/events")
    stream = connection.getresponse()
    stream.readline()
    process.send_signal(signal.SIGTERM)
    assert process.wait(10) == 0
    stream.close()
    connection.close()
