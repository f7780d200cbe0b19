"""Tests that the calling-thread path and the request engine agree on real clusters."""

from collections.abc import Callable
from pathlib import Path

import pytest

import shardkv
from shardkv import KEEP, Add, Put, ShardKVError, Store, Unauthenticated, Version
from shardkv.protocol.files import HEAD
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.certs import Authority, variables
from tests.support.processes import running, wait_for
from tests.support.thread_handoffs import hand_offs
from tests.support.versions import RELEASE_0_9, version_of

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

Call = Callable[[Store, str], object]
PLAIN: list[Call] = [
    lambda kv, key: kv.get(key, "absent"),
    lambda kv, key: kv.put(key, "1", if_version=0) > 0,
    lambda kv, key: kv.put(key, "2", if_version=0),
    lambda kv, key: kv.append(key, "0", timeout=0.9) == kv.get_row(key).version,
    lambda kv, key: kv.put(key, "5", idempotency_key=key) == kv.put(key, "5", idempotency_key=key),
    lambda kv, key: kv.delete(key, if_version=0),
    lambda kv, key: kv.put(key, bytes(700_000)) and len(kv.get(key, b"")),
    lambda kv, key: kv.delete(key) or key in kv,
    lambda kv, key: kv.put(key, "s", session=(s := kv.session())) and s.position(0) > (0, 0),
    lambda kv, key: (kv.get(key, session=(s := kv.session())), s.position(0) > (0, 0)),
]
WITH_TTL: list[Call] = [
    lambda kv, key: kv.put(key, "1", ttl=60) > 0,
    lambda kv, key: kv.put(key, "2", ttl=60, if_version=0),
    lambda kv, key: (
        kv.put(key, "3", ttl=60, idempotency_key="t")
        == kv.put(key, "3", ttl=60, idempotency_key="t")
    ),
    lambda kv, key: kv.append(key, "0", ttl=KEEP) > 0,
    lambda kv, key: kv.add(key, 2, ttl=KEEP),
    lambda kv, key: (
        kv.put(key, "s", ttl=60, session=(s := kv.session())) and s.position(0) > (0, 0)
    ),
]
TRANSACTIONS: list[Call] = [
    lambda kv, key: kv.txn([Version(key)], [Put(key, "1"), Add(key, 2)]).numbers,
    lambda kv, key: kv.txn([Version(key)], session=(s := kv.session())) and s.position(0) > (0, 0),
    lambda kv, key: (
        kv.batch([Put(key, "s")], session=(s := kv.session())) and s.position(0) > (0, 0)
    ),
    lambda kv, key: kv.transact(lambda t: t.put(key, t[key], ttl=60)),
    lambda kv, key: kv.batch([Put(key, "t"), Put(key, "u", if_version=0)]),
    lambda kv, key: kv.txn([], [Put(key, "t"), Put(key, "u", if_version=0)]),
    lambda kv, key: kv.transact(lambda t: t.put(key, str(len(t.list(key))))),
    lambda kv, key: [*kv.get_many([key, "web/none"]).values()],
]
OTHERS: list[Call] = [
    lambda kv, key: kv.txn([Version("forbidden")], [Put(key, "v")]),
    lambda kv, key: kv.batch([Put(key, "v"), Put("forbidden", "v")]),
    lambda kv, key: kv.transact(lambda t: t["forbidden"]),
    lambda kv, key: round(kv.remaining(key) or 0, -2),
    lambda kv, key: kv.add(key),
    lambda kv, key: kv.txn([Version("web/none", 0), Version("web/none")]),
    lambda kv, key: kv.get_many([key, "forbidden", ""]),
    lambda kv, key: kv.get_many([key], timeout=0),
    lambda kv, key: kv.get(key, consistency="spread"),
    lambda kv, key: kv.put(key, bytes(700_000)) and kv.append(key, bytes(700_000)),
    lambda kv, key: kv.put("forbidden", "v"),
    lambda kv, key: kv.put("forbidden", "v", ttl=60),
    lambda kv, key: kv.get("forbidden"),
    lambda kv, key: kv.get(""),
    lambda kv, key: kv.get(key, max_age=1),
    lambda kv, key: kv.get(key, timeout=0),
    lambda kv, key: kv.get(key, timeout=float("nan")),
    lambda kv, key: kv.get(key, timeout="1"),
    lambda kv, key: kv.get(key, session="token"),
    lambda kv, key: kv.put(key, 1),
    lambda kv, key: kv.put(key, HEAD),
    lambda kv, key: kv.put(key, bytes(2_000_000)),
    lambda kv, key: kv.put(key, bytes(2_000_000), ttl=1),
    lambda kv, key: kv.put("", "v", ttl=1),
    lambda kv, key: kv.put(key, "v", ttl=0),
    lambda kv, key: kv.put(key, "v", if_version=-1),
    lambda kv, key: kv.put(key, "v", consistency="most"),
    lambda kv, key: kv.delete(key, idempotency_key=""),
    lambda kv, key: kv.add(key, 1.5),
]


def outcomes(kv: Store, key: str, calls: list[Call]) -> list[object]:
    found: list[object] = []
    for call in calls:
        try:
            found.append(call(kv, key))
        except shardkv.VersionMismatch as error:  # its text has the version, which differs
            found.append((type(error), error.operation))
        except ShardKVError as error:
            found.append((type(error), error.operation, str(error)))
    return found


def compare(kv: Store, fast: list[Call], others: list[Call]) -> None:
    """Require the engine's outcomes, and that the `fast` calls need no hand-off once warm."""
    wait_for(lambda: not hand_offs(lambda: outcomes(kv, "web/warm", fast)), "a warm pool")
    direct = outcomes(kv, "web/a", fast + others)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Store, "_calling_thread", lambda _: None)
        assert direct == outcomes(kv, "web/b", fast + others)


def test_with_mutual_tls_and_a_limited_user_whose_token_is_replaced(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    node, client = authority.sign("node", ("IP:127.0.0.1",)), authority.sign("client", ("app",))
    env = variables(client)
    with running(
        tmp_path / "c", nodes=1, replicas=1, shards=1, settings=variables(node)
    ) as cluster:
        protect(cluster, **env)
        token = add_user(cluster, "web", "--write", "web/", **env)
        with shardkv.connect(cluster.endpoints, tls=client, token=token) as kv:
            compare(kv, PLAIN + WITH_TTL + TRANSACTIONS, OTHERS)

            as_ops(cluster, "user", "remove", "web", **env)
            with pytest.raises(Unauthenticated):
                wait_for(lambda: kv.get("web/none"), "the end of the login")
            add_user(cluster, "web", "--write", "web/", **env)
            wait_for(lambda: outcomes(kv, "web/none", PLAIN[:1]) == ["absent"], "the new login")
            wait_for(lambda: not hand_offs(lambda: kv.put("web/a", "v")), "a new connection")


def test_with_a_node_of_the_previous_release(tmp_path: Path) -> None:
    settings = {"PYTHONPATH": version_of(RELEASE_0_9, tmp_path / "old")[-1]}
    one_node = running(tmp_path / "c", nodes=1, replicas=1, shards=1, settings=settings)
    with one_node as cluster, shardkv.connect(cluster.endpoints) as kv:
        compare(kv, PLAIN + WITH_TTL, TRANSACTIONS)
