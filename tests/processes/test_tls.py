"""Tests for client admission on a real cluster that uses TLS on all ports."""

import asyncio
import json
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import shardkv
from labrpc.errors import Refused, Unreachable
from labrpc.grpc.tls import MEMBERS_UNKNOWN
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from shardkv.protocol.admin import STATUS, Empty, NodeStatus, decode, encode
from shardkv.settings.tls import TlsFiles
from tests.support import certs
from tests.support.certs import Authority, tls, variables
from tests.support.processes import PROGRAM, Cluster, run_program, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="module")
def client(authority: Authority) -> TlsFiles:
    return authority.sign("client", ("someone",))


@pytest.fixture(scope="module")
def cluster(authority: Authority, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    node = authority.sign("node", ("IP:127.0.0.1",))
    running = Cluster(tmp_path_factory.mktemp("tls"), settings=variables(node))
    try:
        running.start()
        yield running
    except BaseException:
        print(running.logs())
        raise
    finally:
        running.close()


def http(cluster: Cluster) -> str:
    """Return n1's HTTP address."""
    return f"https://127.0.0.1:{cluster.base_port + 2}"


def ask(url: str, files: TlsFiles, *, data: bytes | None = None) -> tuple[int, bytes]:
    context = certs.client_context(files)
    context.set_alpn_protocols(["http/1.1"])
    request = urllib.request.Request(url, data=data, method="PUT" if data is not None else "GET")
    request.add_header("content-type", "application/octet-stream")
    try:
        with urllib.request.urlopen(request, context=context, timeout=10) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read()


def test_commands_and_clients_with_a_certificate_are_served(
    cluster: Cluster, client: TlsFiles
) -> None:
    endpoints = ",".join(cluster.endpoints)
    flags = ("--tls-ca", str(client.ca), "--tls-cert", str(client.certificate))
    done = run_program(
        "put", "a", "one", "--endpoints", endpoints, *flags, "--tls-key", str(client.key)
    )
    assert (done.status, done.err) == (0, "")

    got = run_program("get", "a", SHARDKV_ENDPOINTS=endpoints, **variables(client))
    assert got.out == b"one"
    status = partial(run_program, "status", SHARDKV_ENDPOINTS=endpoints, **variables(client))
    wait_for(lambda: status().status == 0, "a report from every node")

    with shardkv.connect(endpoints, tls=client) as kv:
        kv.put("b", b"two")
        assert kv.get("b") == b"two"


@pytest.mark.parametrize("runs", [("lock", "l"), ("watch", "c", "--key", "--existing")])
def test_child_commands_inherit_endpoint_and_tls_options(
    cluster: Cluster, client: TlsFiles, runs: tuple[str, ...]
) -> None:
    """This includes values given as options, which the child cannot see otherwise."""
    key = runs[0]
    named = ("--endpoints", ",".join(cluster.endpoints), "--tls-ca", str(client.ca))
    named += ("--tls-cert", str(client.certificate), "--tls-key", str(client.key))
    run_program("put", "c", "x", *named)
    limit = ("--limit", "1") if key == "watch" else ()
    done = run_program(*runs, *limit, *named, "--", *PROGRAM, "put", key, "yes")
    assert (done.status, done.err) == (0, "")
    assert run_program("get", key, *named).out == b"yes"


@pytest.mark.parametrize("kind", ["nothing", "only the CA", "another CA"])
def test_cli_explains_why_tls_handshake_failed(
    kind: str, cluster: Cluster, client: TlsFiles, tmp_path: Path
) -> None:
    other = Authority(tmp_path, "other").sign("stranger", ("someone",))
    env, reason = {
        "nothing": ({}, "the peer uses TLS but this process does not"),
        "only the CA": ({"SHARDKV_TLS_CA": str(client.ca)}, "but none is configured"),
        "another CA": (variables(other), "was not signed by the trusted CA"),
    }[kind]

    done = run_program("get", "a", SHARDKV_ENDPOINTS=",".join(cluster.endpoints), **env)

    assert done.status == 3
    assert reason in done.err
    assert done.err.count("\n") == 1


def test_http_requires_a_client_certificate_except_for_probes(
    cluster: Cluster, client: TlsFiles
) -> None:
    anybody, base = TlsFiles(client.ca), http(cluster)

    assert ask(f"{base}/livez", anybody) == (200, b"alive\n")
    wait_for(lambda: ask(f"{base}/readyz", anybody)[0] == 200, "n1 ready")
    for path in ("/kv/a", "/status", "/health", "/metrics", "/docs", "/openapi.json", "/"):
        status, body = ask(base + path, anybody)
        assert (status, json.loads(body)["type"].rpartition("/")[2]) == (
            403,
            "certificate-required",
        ), path
    assert ask(f"{base}/kv/h", client, data=b"three")[0] in (200, 201, 204)
    assert json.loads(ask(f"{base}/kv/h", client)[1])["value"] == "three"
    assert json.loads(ask(f"{base}/health", client)[1])["warnings"] == []


def test_http_refuses_a_certificate_of_another_ca_and_the_log_says_so(
    cluster: Cluster, client: TlsFiles, tmp_path: Path
) -> None:
    other = Authority(tmp_path, "other").sign("stranger", ("someone",))
    stranger = other._replace(ca=client.ca)
    log = cluster.nodes["n1"].data / "node.log"

    with pytest.raises((ssl.SSLError, urllib.error.URLError, ConnectionError)):
        ask(f"{http(cluster)}/livez", stranger)
    with pytest.raises((ssl.SSLError, urllib.error.URLError, ConnectionError)):
        ask(http(cluster).replace("https", "http") + "/livez", client)

    wait_for(
        lambda: "rejected a connection: invalid client certificate" in log.read_text(), "the log"
    )
    wait_for(lambda: "this port accepts only HTTPS" in log.read_text(), "the log")


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("n2", "the certificate is valid for someone, but for neither node n2 nor"),
        ("someone", "unknown node someone:"),
    ],
)
def test_client_certificate_cannot_open_a_raft_channel(
    name: str, reason: str, cluster: Cluster, client: TlsFiles
) -> None:
    """A CA-signed certificate that names no node grants access to the client port only."""

    async def is_refused() -> bool:
        transport = GrpcTransport(cluster.cluster, name, tls=tls(client))
        try:
            body = await transport.call(
                Address(cluster.nodes["n1"].client), STATUS, encode(Empty()), timeout=10
            )
            assert decode(NodeStatus, body).node == "n1"
            with pytest.raises(Refused) as caught:
                await transport.call(
                    Address(cluster.nodes["n1"].peer), STATUS, encode(Empty()), timeout=10
                )
        except Unreachable as error:
            # Until the node has loaded the member list, it asks unknown peers to try again.
            if MEMBERS_UNKNOWN not in str(error):
                raise
            return False
        finally:
            await transport.close()
        assert caught.value.code == "PERMISSION_DENIED"
        assert reason in caught.value.message
        return True

    wait_for(lambda: asyncio.run(is_refused()), "n1 to refuse the certificate")


@pytest.mark.parametrize(
    ("change", "said"),
    [
        pytest.param({"SHARDKV_TLS_KEY": "off"}, "tls_key must also be set", id="no key"),
        pytest.param({"SHARDKV_TLS_CA": "/nowhere"}, "/nowhere: cannot be read", id="no file"),
        pytest.param({"mode": "0644"}, "chmod 600", id="a key that anybody may read"),
        pytest.param(
            {"key": "client.key"}, "does not match the certificate", id="another certificate's key"
        ),
    ],
)
def test_unusable_certificates_are_reported_at_startup(
    change: dict[str, str], said: str, authority: Authority, client: TlsFiles, tmp_path: Path
) -> None:
    from shardkv.datadir import node_directory

    node = authority.sign(f"bad{change.get('mode', '')}", ("IP:127.0.0.1",))
    if "mode" in change:
        Path(str(node.key)).chmod(int(change["mode"], 8))
    if "key" in change:
        node = node._replace(key=authority.directory / change["key"])
    node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})
    env = variables(node) | {k: v for k, v in change.items() if k.startswith("SHARDKV_")}

    done = run_program("node", "--data", str(tmp_path / "n1"), **env)

    assert done.status == 2
    assert said in done.err
    assert client.key is not None


def test_a_public_address_without_tls_is_refused(tmp_path: Path) -> None:
    from shardkv.datadir import node_directory

    node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})

    for key in ("LISTEN_HOST", "CLIENT", "HTTP"):
        value = "0.0.0.0" if key == "LISTEN_HOST" else "0.0.0.0:26990"
        done = run_program("node", "--data", str(tmp_path / "n1"), **{f"SHARDKV_{key}": value})

        assert done.status == 2
        assert "refusing to listen on a public address without TLS" in done.err


def test_up_refuses_a_certificate_that_does_not_cover_its_nodes(
    authority: Authority, tmp_path: Path
) -> None:
    """Otherwise `up` would wait in vain for nodes that run but fail every handshake."""
    elsewhere = authority.sign("elsewhere", ("kv-1",))

    done = run_program("up", "--data", str(tmp_path / "data"), **variables(elsewhere))

    assert done.status == 2
    assert "node hosts 127.0.0.1, so connections to them would fail; it covers kv-1" in done.err
