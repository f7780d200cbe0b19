"""Tests that `shardkv_sim` guards a real cluster against sockets and `atexit` callbacks."""

import subprocess
import sys
import threading
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import redis
from ruamel.yaml import YAML

import shardkv
from shardkv.http.routes import ROUTES
from simulator.applications.patches import patched
from simulator.applications.processes import NotSimulated
from simulator.applications.socket_guard import HTTP_WRITE
from tests.support import tls_gateways
from tests.support.app_examples import failing_seeds, first_failure
from tests.support.processes import environment, wait_for
from tests.support.redis_gateways import gateway, is_served
from tests.support.redis_wire import real_server

pytestmark = pytest.mark.long

tls_gateway = tls_gateways.tls_gateway

KEY = "simulated-sockets"


@pytest.fixture
def kv(cluster):
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put(KEY, "real")
        yield kv
        kv.delete(KEY)


@pytest.fixture(scope="module")
def gateway_url(cluster):
    with gateway(cluster) as url, redis.Redis.from_url(url) as client:
        wait_for(lambda: is_served(client), "the cluster")
        yield url


def test_the_gateway_is_refused_only_during_the_test(kv, gateway_url):
    with redis.Redis.from_url(gateway_url) as client:
        client.ping()

        failure = first_failure(lambda sim: sim.run(lambda _: client.delete(KEY)), [1]).failure
        with patched(), pytest.raises(shardkv.Closed, match="Redis gateway"):
            client.delete(KEY)  # as in a fixture

        assert isinstance(failure, NotSimulated)
        assert "Redis gateway" in str(failure)
        assert client.get(KEY) == b"real"


def test_a_real_redis_is_allowed_with_or_without_a_password(tmp_path):
    with real_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as client:
        with patched():
            client.set("count", 1)
        assert not list(failing_seeds(lambda _: client.incr("count"), [1]))
        assert client.get("count") == b"2"

        client.config_set("requirepass", "password")
        with patched():
            assert client.get("count") == b"2"


def test_a_gateway_with_tls_and_users_is_refused(tls_gateway):
    with tls_gateway.user("app", "--write-all") as client:
        client.set(KEY, "real")
        with patched(), pytest.raises(shardkv.Closed, match="Redis gateway"):
            client.delete(KEY)
        assert client.get(KEY) == b"real"


def test_an_http_write_is_refused(kv, cluster):
    nodes = YAML(typ="safe").load(cluster.data / "cluster.yaml")["nodes"]
    with closing(HTTPConnection(nodes["n1"]["http"])) as connection:
        connection.connect()
        failure = first_failure(lambda _: connection.request("DELETE", f"/kv/{KEY}"), [1]).failure

    assert "an HTTP write to shardkv's node" in str(failure)
    assert kv.get(KEY) == b"real"


def test_another_http_server_with_the_same_path_is_allowed():
    with ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            with patched(), closing(HTTPConnection(*server.server_address)) as connection:
                connection.request("DELETE", f"/kv/{KEY}")
                with connection.getresponse() as response:
                    assert b"Unsupported method ('DELETE')" in response.read()
        finally:
            server.shutdown()


def test_the_guard_knows_every_route_that_writes():
    lines = {f"{route.method} {route.path} " for route in ROUTES if route.method != "GET"}

    unguarded = {line for line in lines if not HTTP_WRITE.match(line.encode())}

    assert unguarded == {"POST /login ", "POST /logout "}


@pytest.mark.parametrize(("test", "value"), [("simulated", b"real"), ("ordinary", b"real++")])
def test_a_flush_at_exit_is_refused_after_a_simulated_test(
    kv, cluster, gateway_url, tmp_path, test, value
):
    (tmp_path / "test_app.py").write_text(f"""
import atexit, redis, shardkv

kv = shardkv.connect("{cluster.endpoints[0]}")
kv.count()
atexit.register(kv.close)
atexit.register(kv.append, "{KEY}", "+")
atexit.register(redis.Redis.from_url("{gateway_url}").append, "{KEY}", "+")

def test_simulated(shardkv_sim):
    pass

def test_ordinary():
    pass
""")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "pytest_shardkv", "--shardkv-seed=1", "-k", test],
        cwd=tmp_path,
        env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
        check=True,
    )

    assert kv.get(KEY) == value
    assert done.stderr.count("was refused at exit") == (2 if test == "simulated" else 0)
