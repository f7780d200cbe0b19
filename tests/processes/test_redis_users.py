"""Tests for the Redis gateway on a cluster with authentication and TLS.

The gateway has no permissions of its own, and users are isolated from each other.
"""

import itertools
import json
import ssl
from pathlib import Path
from urllib.request import urlopen

import pytest
import redis
from redis.exceptions import AuthenticationError, NoPermissionError, NoScriptError

from tests.support import tls_gateways
from tests.support.auth_setup import as_ops
from tests.support.processes import Cluster, wait_for
from tests.support.redis_wire import listens
from tests.support.tls_gateways import TlsGateway, answers, gateway
from tests.support.users import PASSWORD

tls_gateway = tls_gateways.tls_gateway  # the fixture

pytestmark = pytest.mark.long


def test_clients_do_not_inherit_the_gateways_certificate_identity(tls_gateway: TlsGateway) -> None:
    tls_gateway.operate("user", "add", "certified", "--write-all", "--cert", "localhost")
    with tls_gateway.client(certified=True) as anybody:
        with pytest.raises(AuthenticationError, match="Authentication required"):
            anybody.get("billing/7")

        tls_gateway.operate("user", "set", "anybody", "--read", "public/")
        wait_for(lambda: answers(anybody, "GET", "public/7"), "the rights of anybody")
        with pytest.raises(AuthenticationError):
            anybody.get("billing/7")


def test_users_have_separate_permissions_and_state(tls_gateway: TlsGateway) -> None:
    with (
        tls_gateway.user("web", "--write", "web/") as web,
        tls_gateway.user("eve", "--read-all") as eve,
    ):
        assert web.acl_whoami() == b"web"
        assert web.hset("web/h", "a", 1) == 1 and web.keys("web/*") == [b"web/h"]
        sha = web.script_load("return 'mine'")
        for refused in (
            (web, "GET", "billing/7"), (web, "KEYS", "*"), (web, "DBSIZE"), (web, "FLUSHDB"),
            (web, "COPY", "billing/7", "web/7"), (eve, "HSET", "web/h", "a", 2), (eve, "FLUSHALL"),
            (web, "EVAL", "return redis.pcall('GET', 'billing/7')", 0),
            (web, "EVAL", "return redis.pcall('KEYS', '*')", 0),
        ):  # fmt: skip
            with pytest.raises(NoPermissionError):
                refused[0].execute_command(*refused[1:])
        assert web.info("keyspace") == {}
        with pytest.raises(NoScriptError):
            eve.evalsha(sha, 0)
        assert {each["user"] for each in eve.client_list()} == {"eve"}
        assert eve.client_kill_filter(_id=web.client_id()) == 0

        together = web.pipeline(transaction=False).hset("web/h", "b", 2).hset("other", "b", 2)
        done, not_done = together.execute(raise_on_error=False)
        assert done == 1 and isinstance(not_done, NoPermissionError)
        assert eve.hgetall("web/h") == {b"a": b"1", b"b": b"2"}

        tls_gateway.operate("user", "remove", "web")
        wait_for(lambda: not answers(web, "PING"), "the end of the removed user")
        with pytest.raises(AuthenticationError, match="invalid username-password"):
            web.hgetall("web/h")


def test_permission_prefix_can_have_a_hash_tag_or_another_database(tls_gateway: TlsGateway) -> None:
    with tls_gateway.user(
        "tagged", "--escaped", "--write", "{t1}:", "--write", r"\x00\x01one/"
    ) as own:
        items = [b"x" * 1000] * 100
        assert own.rpush("{t1}:q", *items) == 100 and own.lrange("{t1}:q", 0, -1) == items
        with own.pubsub() as hears:
            hears.psubscribe("{t1}:*")
            assert hears.get_message(timeout=None)["type"] == "psubscribe"
            own.publish("{t1}:news", "hello")
            assert hears.get_message(timeout=None)["data"] == b"hello"
        with pytest.raises(NoPermissionError):
            own.set("one/a", 1)
        assert own.pipeline(transaction=False).select(1).set("one/a", 1).execute() == [True] * 2


def test_subscribers_on_another_gateway_are_counted_within_permissions(
    tls_gateway: TlsGateway,
) -> None:
    with (
        gateway(tls_gateway.cluster, tls_gateway.files) as far,
        far.user("listener", "--write", "chat/", "--write", "pay/", "--read", "ro/") as listener,
        tls_gateway.user("speaker", "--write", "chat/", "--write", "ro/") as speaker,
        listener.pubsub() as hears,
    ):
        hears.subscribe("chat/a", "pay/a", "ro/a")
        hears.psubscribe("chat/*", "pay/*")
        assert [hears.get_message(timeout=None)["data"] for _ in range(5)] == [1, 2, 3, 4, 5]

        assert speaker.pubsub_channels() == [b"chat/a"] and speaker.pubsub_numpat() == 1
        assert dict(speaker.pubsub_numsub("chat/a", "pay/a")) == {b"chat/a": 1, b"pay/a": 0}
        assert speaker.publish("ro/a", "uncounted") == 0
        assert hears.get_message(timeout=None)["data"] == b"uncounted"
        assert speaker.publish("chat/a", "x") == 2


def test_wrong_passwords_are_throttled_but_tokens_are_not(tls_gateway: TlsGateway) -> None:
    with tls_gateway.user("ada", "--write-all") as by_token:
        tls_gateway.operate("user", "password", "ada", stdin=f"{PASSWORD}\n{PASSWORD}\n".encode())
        with tls_gateway.client(username="ada", password=PASSWORD) as ada:
            assert ada.get("billing/7") == b"secret"

        with tls_gateway.client(username="ada", password=PASSWORD + "!") as guesser:
            assert not answers(guesser, "PING")

        guesses = itertools.count()

        def refusal() -> str:
            with pytest.raises(redis.RedisError) as said:
                by_token.execute_command("AUTH", "ada", f"guess {next(guesses)}")
            return str(said.value)

        wait_for(lambda: "too many wrong passwords" in refusal(), "a refusal unread")
        by_token.close()
        assert by_token.get("billing/7") == b"secret"

    trust = ssl.create_default_context(cafile=str(tls_gateway.files.ca))
    with urlopen(f"https://127.0.0.1:{tls_gateway.http}/metrics", context=trust) as page:
        assert b'shardkv_redis_logins_total{outcome="slowed"} 1.0' in page.read()


def test_up_starts_a_gateway_that_ends_with_it(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, nodes=1, replicas=1)
    port = cluster.base_port + 3
    try:
        cluster.begin(*cluster.flags, "--redis")
        wait_for(lambda: "ready" in cluster.lines(), "ready")
        assert f"redis redis://127.0.0.1:{port}" in cluster.lines()
        cluster.endpoints = [f"127.0.0.1:{cluster.base_port}"]

        def refused() -> set[str]:
            said = json.loads(as_ops(cluster, "access", "who", "--json").out)
            return {one["program"] for one in said["connections"] if not one["stays"]}

        assert not refused(), "the gateway itself needs no permissions"
        with redis.Redis("127.0.0.1", port, socket_timeout=None) as client:
            assert client.set("a", 1)
        wait_for(lambda: refused() == {"redis-gateway"}, "a row for the client that has left")

        assert cluster.interrupt() == 0 and not listens(port)
    finally:
        cluster.close()
