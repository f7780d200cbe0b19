"""Tests that every request option has its documented effect on every interface that accepts it.

`tests/support/options/` lists the endpoints and their options from the product's own tables. Each
check below describes the effect of an option once, and runs on every endpoint that has the option.
Options select code paths, so many checks are repeated with each other option added.

An option without a check fails `test_every_option_has_a_check`.
"""

import asyncio
import json
import re
from collections.abc import Callable, Iterator
from email.utils import formatdate
from itertools import combinations
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shardkv import KEEP
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.siblings import read_siblings
from shardkv.common.limits import BATCH_OPERATIONS_MAX
from shardkv.node.hinted_handoff.writes import sibling_key
from shardkv.protocol.hinted_handoff import ID_BYTES
from shardkv.protocol.reads import READ, decode_read
from shardkv.protocol.replica_waits import WAIT_FOR_REPLICAS, decode_wait
from shardkv.protocol.usage import HOT
from shardkv.recipes.lock_queue import claim_prefix
from tests.support.options import cli_endpoints, grpc_endpoints, http_endpoints, python_endpoints
from tests.support.options.cluster import HINTED_PREFIX, Cluster, key_in_other_shard, shard_of
from tests.support.options.endpoint import WATCH_SECONDS, Endpoint, Rejected, Reply

pytestmark = pytest.mark.filterwarnings("ignore:.* skipped 1 :UserWarning")

INTERFACES = (http_endpoints, grpc_endpoints, python_endpoints, cli_endpoints)
ENDPOINTS = [endpoint for interface in INTERFACES for endpoint in interface.endpoints()]

TESTED_ELSEWHERE = {
    "http/test_action_options.py": r"http (POST /cluster/|GET /events )",
    "records/test_blocking_view.py": r"\w+ view\.(update (other|named)|within transaction)$",
    "records/indexes/test_builds.py": r"\w+ view\.(create_index|drop_index|indexes|where) ",
    "http/test_key_watches.py": r"http GET /watch Last-Event-ID$",
    "records/test_rewrites.py": r"\w+ view\.migrate ",
    "records/test_import_file.py": r"\w+ view\.import_file ",
    "http/test_queries.py": r"http GET /query(/count)? (prefix|where|order|columns|limit|token)$",
    "cli/test_query_command.py": r"cli query (?!timeout)",
    "http/test_users.py": r"http POST /login (name|secret)$",
}
"""Patterns for the options that another test checks."""
EXEMPT = {
    r"\w+ session token$": "Every check of the option `session` passes its token this way.",
    r"\w+ compact timeout$": "Only an embedded store compacts, which needs a real disk.",
    r"\w+ shards_of timeout$": "A client with a configuration sends no request for it.",
    r"asyncio files\.(names|recorded_upload) ": "Only uploads and the collector call them.",
    r"cli (export backup|watch command)$": "Tested with real processes.",
    r"cli lock timeout$": "It reaches the client as in every other command; --wait is checked.",
}
"""Patterns for the options that have no check of their own, with the reason."""

WRITES = "put append add delete"
READS = "get list count"
KEYS = ["a", "d/a", "d/b/1", "d/b/2", "d/c:1", "d/e", "e"]
"""The keys that the read-only checks see. The value of each is its name in capitals."""
FILES = ["f/1", "f/2", "f/3", "g"]
OLD = "10"
WRITTEN = {
    "put": "5",
    "create": "5",
    "append": "105",
    "add": "15",
    "delete": None,
    "pop": None,
    "modify": "10!",
}
"""The value of a key that had the value `OLD`, after an operation with the default operands."""
TIMED_OUT = "^(unavailable|outcome-unknown|not-enough-replicas|too-stale)"
MISMATCH = "^version-mismatch"


class Case:
    """An endpoint on a cluster, with a new key and the options that every request gets."""

    def __init__(self, endpoint: Endpoint, cluster: Cluster, extra: dict[str, Any]) -> None:
        self.endpoint, self.cluster, self.extra = endpoint, cluster, extra
        self.operation, self.accepts = endpoint.operation, endpoint.accepts
        self.kv = python_endpoints.blocking_store(cluster)
        self.key = cluster.new_name()
        self.version = 0
        """The version that `CURRENT` stands for."""
        self.seconds = 0.0
        """The duration of the latest request."""

    def send(self, **options: Any) -> Reply:
        """Send a request. None removes an operand."""
        extra = {
            name: self.cluster.new_name() if v is NEW_NAME else v for name, v in self.extra.items()
        }
        if extra.get("if_version") is CURRENT:
            extra["if_version"] = self.version
        given = {k: v for k, v in (self._operands() | extra | options).items() if v is not None}
        started = self.cluster.loop.time()
        try:
            return self.endpoint.send(self.cluster, given)
        finally:
            self.seconds = self.cluster.loop.time() - started

    def fails(self, error: str, **options: Any) -> None:
        with pytest.raises(Rejected, match=error):
            self.send(**options)

    def _operands(self) -> dict[str, Any]:
        key = {"key": self.key}
        match self.operation:
            case "put" | "append" | "create" | "upload" | "lock" | "lease":
                return key | {"value": "5"}
            case "add":
                return key | {"number": 5}
            case "expire":
                return key | {"ttl": 500}
            case "check_range" | "query":
                return {"prefix": self.key}
            case "renew" | "check":
                return key | {"version": 1}
            case "merge":
                return key | {name: "5" for name in ("value", "seen") if self.accepts(name)}
            case "delete_range" | "watch":
                return {"prefix" if self.accepts("prefix") else "start": self.key}
            case "import_file":
                return {"prefix": self.key, "path": self.local_file("csv", "key,value\na,1\n")}
            case "export_file":
                return {"prefix": self.key, "path": self.local_file("jsonl")}
        return key if self.accepts("key") else {}

    def prepare(self, **options: Any) -> int:
        """Give the key the value `OLD`, unless the operation needs an absent key."""
        if self.operation != "create":
            self.version = self.kv.put(self.key, OLD, **options)
        return self.version

    def value(self) -> str | None:
        value = self.kv.get(self.key)
        return None if value is None else value.decode()

    def keys_below(self) -> dict[str, str]:
        """Return the rows that have the key as their prefix, without that prefix."""
        rows = self.kv.list(self.key, values=True)
        return {row.key.decode().removeprefix(self.key): row.value.decode() for row in rows}

    def local_file(self, suffix: str, text: str | None = None, encoding: str = "utf-8") -> Path:
        path = self.cluster.directory / f"{self.cluster.new_name()}{suffix}"
        if text is not None:
            path.write_text(text, encoding)
        return path

    def later(self, seconds: float, write: Callable[[Any], Any]) -> None:
        """Write with the asyncio client during the next request."""
        loop = self.cluster.loop
        loop.call_later(seconds, lambda: loop.create_task(write(self.cluster.kv)))


NEW_NAME, CURRENT = object(), object()
SESSION = ReadSession().token
WRITE_EXTRAS = {
    "ttl": 900,
    "consistency": "all",
    "session": SESSION,
    "idempotency_key": NEW_NAME,
    "if_version": CURRENT,
}
EXTRAS = {
    **dict.fromkeys(("put", "append", "add"), WRITE_EXTRAS),
    "delete": {name: value for name, value in WRITE_EXTRAS.items() if name != "ttl"},
    "get": {"consistency": "spread", "session": SESSION, "with_ttl": True},
    "delete_range": {"dry_run": True},
}
"""For each operation, the options that select another code path."""


class Check(NamedTuple):
    run: Callable[[Case], None]
    operations: list[str]
    options: list[str]
    cluster: str
    extras: tuple[str, ...]

    def applies_to(self, endpoint: Endpoint) -> bool:
        has_option = any(map(endpoint.accepts, self.options))
        return has_option and endpoint.operation in self.operations


CHECKS: list[Check] = []


def check(operations: str, options: str, on: str = "scratch", also_with: str = "") -> Any:
    """Register a check for the endpoints that have one of the operations and one of the options.

    Args:
        on: The fixture of the cluster to use.
        also_with: Repeat the check with each of these options; see `EXTRAS`.
    """
    fields = (operations.split(), options.split(), on, tuple(also_with.split()))
    return lambda function: CHECKS.append(Check(function, *fields))


def upload(kv: Any, key: str, data: bytes = b"0123456789") -> Any:
    with kv.files.open(key, "wb") as file:
        file.write(data)
    return kv.files.stat(key)


def start(directories: pytest.TempPathFactory, nodes: int) -> Cluster:
    cluster = Cluster(directories.mktemp("options"), nodes)
    cluster.run(cluster.kv.put_many, {key: key.upper() for key in KEYS})
    return cluster


@pytest.fixture(scope="module")
def scratch(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node, on which checks write their own keys."""
    yield (cluster := start(tmp_path_factory, 1))
    cluster.close()


@pytest.fixture(scope="module")
def read_only(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node with only `KEYS`."""
    yield (cluster := start(tmp_path_factory, 1))
    cluster.close()


@pytest.fixture(scope="module")
def emptied(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node, on which checks may delete every key."""
    yield (cluster := start(tmp_path_factory, 1))
    cluster.close()


@pytest.fixture(scope="module")
def replicated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes."""
    yield (cluster := start(tmp_path_factory, 3))
    cluster.close()


@pytest.fixture(scope="module")
def no_quorum(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The only survivor of three nodes, whose data is older than the default `max_age`."""
    cluster = start(tmp_path_factory, 3)
    for _ in range(3):  # A replica tracks its age only once it gets stale reads.
        cluster.run(cluster.front.clerk.get, "a", consistency="stale")
    cluster.run(asyncio.sleep, 1)
    for name in ("n2", "n3"):
        cluster.run(cluster.sim.nodes[name].kill)
    cluster.quorum_lost_at = cluster.loop.time()
    cluster.run(asyncio.sleep, 15)
    yield cluster
    cluster.close()


@pytest.fixture(scope="module")
def busy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node on which `KEYS` have just been written repeatedly."""
    cluster = start(tmp_path_factory, 1)
    for _ in range(20):
        cluster.run(cluster.kv.put_many, dict.fromkeys(KEYS, "v"))
        cluster.run(asyncio.sleep, 0.1)
    yield cluster
    cluster.close()


# Writes


@check(f"{WRITES} create pop modify", "key value number encoded", also_with="encoded")
def write_is_applied(case: Case) -> None:
    case.prepare()
    case.send()
    assert case.value() == WRITTEN[case.operation]


@check("put append add create modify", "ttl", also_with="consistency idempotency_key if_version")
def ttl_is_set_or_kept(case: Case) -> None:
    case.prepare()
    case.send(ttl=500)
    _, case.version, remaining = case.kv.get_with_ttl(case.key)
    assert remaining == pytest.approx(500, abs=5)
    if case.operation != "create":
        case.send(ttl=KEEP)
        assert case.kv.remaining(case.key) == pytest.approx(500, abs=5)


@check(WRITES, "if_version", also_with="ttl consistency idempotency_key")
def write_needs_the_given_version(case: Case) -> None:
    version = case.prepare()
    for wrong in (0, version + 1):
        case.fails(MISMATCH, if_version=wrong)
    case.send(if_version=version)
    assert case.value() == WRITTEN[case.operation]


@check(WRITES, "idempotency_key", also_with="ttl consistency if_version")
def retry_is_not_applied_again(case: Case) -> None:
    case.prepare()
    name = case.cluster.new_name()
    case.send(idempotency_key=name)
    version = case.kv.put(case.key, OLD)
    case.send(idempotency_key=name)
    assert case.value() == OLD
    case.version = version


@check(f"{WRITES} {READS} delete_range", "session", also_with="ttl consistency idempotency_key")
def session_keeps_its_marks_and_covers_the_request(case: Case) -> None:
    written, given, shard, unrelated = ReadSession(), ReadSession(), shard_of(case.key), 77
    case.prepare(session=written)
    given.note(unrelated, 1, 1)
    selection = {}
    if case.operation in ("list", "count", "delete_range"):
        selection = {"prefix": case.key} if case.accepts("prefix") else {"end": case.key + "~"}

    returned = ReadSession(token=case.send(session=given.token, **selection).session)

    assert returned.position(unrelated) == given.position(unrelated)
    assert returned.position(shard) >= written.position(shard)
    assert returned.position(shard) > written.position(shard) or case.operation in READS.split()


@check(
    f"{WRITES} expire persist",
    "consistency",
    "replicated",
    "ttl session idempotency_key if_version",
)
def only_consistency_all_waits_for_a_slow_replica(case: Case) -> None:
    sim, delay = case.cluster.sim, 0.2
    slow = next(node for node in reversed(sim.nodes.values()) if node is not sim.leader(1))
    case.prepare(ttl=900)
    slow.drive.stall()
    if not case.extra:
        case.send()
        assert case.seconds < delay
        case.prepare(ttl=900)
    case.cluster.loop.call_later(delay, slow.drive.heal)
    with case.cluster.recording(WAIT_FOR_REPLICAS) as calls:
        case.send(consistency="all")
    assert case.seconds >= delay
    assert {decode_wait(body).shards for _, body in calls} == {(shard_of(case.key),)}


@check("delete", "consistency")
def command_with_several_keys_waits_for_all_their_shards(case: Case) -> None:
    if case.endpoint.name.startswith("cli"):
        words = ["--delete"] * bool(case.endpoint.variant) + [key_in_other_shard(case.key)]
        with case.cluster.recording(WAIT_FOR_REPLICAS) as calls:
            case.send(consistency="all", more_words=words)
        assert {shard for _, body in calls for shard in decode_wait(body).shards} == {0, 1}


@check("put delete", "consistency", "no_quorum", "ttl session idempotency_key if_version")
def consistency_one_makes_only_a_plain_write_a_hinted_write(case: Case) -> None:
    case.key = HINTED_PREFIX + case.key
    case.version, node = 1, case.cluster.front.clerk
    case.cluster.run(node.put, case.key, OLD, consistency="one")
    if case.extra or case.endpoint.variant:
        case.fails(TIMED_OUT, consistency="one", timeout=0.2)
        expected = OLD
    else:
        case.fails(TIMED_OUT, timeout=0.2)
        case.send(consistency="one")
        expected = WRITTEN[case.operation]
    assert case.cluster.run(node.get, case.key, consistency="one") == (
        expected and expected.encode()
    )


@check("check", "version equals at_least exists absent encoded", also_with="encoded")
def transaction_needs_its_check_to_pass(case: Case) -> None:
    version, missing = case.prepare(), case.cluster.new_name()
    for option, passing, failing in (
        ("version", {"version": version}, {"version": version + 1}),
        ("equals", {"equals": OLD}, {"equals": "11"}),
        ("at_least", {"at_least": 10}, {"at_least": 11}),
        ("exists", {"exists": True}, {"exists": True, "key": missing}),
        ("absent", {"absent": True, "key": missing}, {"absent": True}),
    ):
        if case.accepts(option):
            case.send(**{"version": None} | passing)
            case.fails("^check-failed", **{"version": None} | failing)


@check("check_range", "prefix start end rows encoded", "read_only", "encoded")
def transaction_needs_its_range_to_hold_the_given_rows(case: Case) -> None:
    versions = {row.key.decode(): row.version for row in case.kv.list()}
    case.send(prefix="d/none")
    for bounds in ({"prefix": "d/b"}, {"prefix": "d/", "start": "d/b/2", "end": "d/e"}):
        if case.accepts(*bounds):
            case.fails("^check-failed.*(its range|that prefix)", **bounds)
        if case.accepts("rows"):
            rows = {key: versions[key] for key in selected(KEYS, bounds)}
            case.send(**bounds, rows=rows)
            case.fails("^check-failed", **bounds, rows=dict([*rows.items()][1:]))
            case.fails("^check-failed", **bounds, rows=rows | {"d/b/2": versions["d/b/2"] + 1})


@check("put", "atomic")
def atomic_batch_is_never_split(case: Case) -> None:
    many = [word for n in range(BATCH_OPERATIONS_MAX) for word in (f"{case.key}{n}", "v")]
    case.fails(MISMATCH, atomic=True, if_version=7, more_words=many)
    assert case.keys_below() == {}


@check("delete", "report")
def report_says_that_the_key_existed(case: Case) -> None:
    case.prepare()
    assert '"existed": true' in case.send(report=True).text


@check("expire persist remaining renew", "key ttl version encoded", also_with="encoded")
def ttl_is_read_or_changed(case: Case) -> None:
    version = case.prepare(ttl=100)
    match case.operation:
        case "remaining":
            assert case.send().ttl == pytest.approx(100, abs=5)
        case "renew":
            case.cluster.run(asyncio.sleep, 3)
            case.send(version=version + 1)
            before = case.kv.remaining(case.key)
            case.send(version=version)
            assert case.kv.remaining(case.key) > before + 1
        case _:
            case.send()
            expected = pytest.approx(500, abs=5) if case.operation == "expire" else None
            assert case.kv.remaining(case.key) == expected


@check("delete_range", "prefix start end all_keys dry_run progress encoded", "emptied", "encoded")
def range_delete_removes_exactly_its_selection(case: Case) -> None:
    nothing, totals = {"prefix": None, "start": None}, []
    progress = {"progress": totals.append} if case.accepts("progress") else {}
    case.fails("^(invalid-argument|bad-request|usage-error)", **nothing)
    for selection in ({"prefix": "d/b"}, {"start": "d/b/2", "end": "d/e"}, {"all_keys": True}):
        if case.accepts(*selection):
            case.kv.put_many(dict.fromkeys(KEYS, "v"))
            doomed = selected(KEYS, selection)
            if case.accepts("dry_run"):
                assert case.send(**nothing | selection, dry_run=True).count == len(doomed)
            assert case.send(**nothing | selection | progress).count == len(doomed)
            assert {row.key.decode() for row in case.kv.list()} == set(KEYS) - set(doomed)
            assert totals[-1:] == [len(doomed)] * len(progress)


# Reads


@check("get", "key encoded", "read_only", "encoded consistency")
def get_returns_the_value(case: Case) -> None:
    assert case.send(key="d/a").value == "D/A"


@check("contains shards_of stat wait_for_replicas", "key")
def query_is_about_the_given_key(case: Case) -> None:
    info = upload(case.kv, case.key)
    results = {
        "contains": True,
        "shards_of": [shard_of(case.key)],
        "stat": info,
        "wait_for_replicas": 1,
    }
    assert case.send().value == results[case.operation]


@check("get pop modify", "default")
def default_stands_for_a_missing_value(case: Case) -> None:
    assert case.send(default="none").value == ("none!" if case.operation == "modify" else "none")


@check("get", "with_ttl")
def get_returns_the_ttl_on_request(case: Case) -> None:
    case.prepare(ttl=100)
    assert case.send().ttl is None
    assert case.send(with_ttl=True).ttl == pytest.approx(100, abs=5)


def read_known_key(case: Case, **options: Any) -> None:
    if case.operation == "get":
        assert case.send(key="d/a", **options).value == "D/A"
    elif case.operation == "export_file":
        case.send(prefix="d/a", path=(path := case.local_file("csv")), format="csv", **options)
        assert "D/A" in path.read_text()
    else:
        reply = case.send(prefix="d/a", **options)
        assert reply.count == 1 or reply.keys == ["d/a"]


@check(f"{READS} export_file", "consistency max_age", "no_quorum")
def stale_read_needs_no_quorum_within_max_age(case: Case) -> None:
    age = round(case.cluster.loop.time() - case.cluster.quorum_lost_at)
    read_known_key(case, consistency="stale", max_age=2 * age)
    with pytest.raises(Rejected, match=TIMED_OUT):
        read_known_key(case, consistency="stale", max_age=age - 3, timeout=0.2)


@check(READS, "session", "read_only")
def stale_read_is_not_older_than_its_session(case: Case) -> None:
    ahead = ReadSession()
    ahead.note(shard_of("d/a"), 10**6, 10**6)
    with pytest.raises(Rejected, match=TIMED_OUT):
        read_known_key(case, consistency="stale", session=ahead.token, timeout=0.2)


@check("get", "consistency", "replicated")
def spread_read_may_go_to_a_follower_but_is_not_stale(case: Case) -> None:
    for level, stale in {"linearizable": [], "all": [], "spread": [False], "stale": [True]}.items():
        with case.cluster.recording(READ) as calls:
            read_known_key(case, consistency=level)
        assert [decode_read(body).stale for _, body in calls[:1]] == stale, level


@check("get", "consistency", "no_quorum")
def consistency_one_reads_a_hinted_write(case: Case) -> None:
    key = HINTED_PREFIX + case.key
    case.cluster.run(case.cluster.front.clerk.put, key, OLD, consistency="one")
    assert case.send(key=key, consistency="one").value == OLD


def selected(keys: list[str], options: dict[str, Any]) -> list[str]:
    """The model of a listing."""
    prefix, reverse = options.get("prefix", ""), options.get("reverse", False)
    found = [key for key in keys if key.startswith(prefix)]
    found = [key for key in found if options.get("start", "") <= key < options.get("end", "~")]
    if delimiter := options.get("delimiter"):
        found = {prefix + "".join(key[len(prefix) :].partition(delimiter)[:2]) for key in found}
    if after := options.get("after"):
        found = [key for key in found if (key < after if reverse else key > after)]
    return sorted(found, reverse=reverse)[: options.get("limit")]


SELECTION = {
    "prefix": "d/", "start": "d/b/2", "end": "d/e", "reverse": True, "delimiter": "b/",
    "after": "d/a", "limit": 2, "values": True, "encoded": True,
}  # fmt: skip


@check("list count", " ".join(SELECTION), "read_only")
def listing_matches_the_model_for_each_pair_of_options(case: Case) -> None:
    offered = [item for item in SELECTION.items() if case.accepts(item[0])]
    for options in map(dict, (*combinations(offered, 1), *combinations(offered, 2))):
        reply, keys = case.send(**options), selected(KEYS, options)
        if case.operation == "count":
            assert reply.count == len(keys), options
        else:
            has_values = "values" in options or not case.accepts("values")
            values = [key.upper() if has_values and key in KEYS else None for key in keys]
            assert (reply.keys, reply.values) == (keys, values), options


@check("list", "token", "read_only")
def token_continues_the_listing(case: Case) -> None:
    assert case.send(limit=2, token=case.send(limit=2).token).keys == KEYS[2:4]


@check("watch", "prefix key existing limit encoded", also_with="encoded")
def watch_reports_its_selection(case: Case) -> None:
    key, below = case.key, case.key + "below"
    case.kv.put_many({key: OLD, below: OLD})
    assert sorted(case.send(prefix=key, existing=True).keys) == [key, below]
    assert case.send(prefix=None, key=key, existing=True).keys == [key]
    case.later(WATCH_SECONDS / 2, lambda kv: kv.put_many({below: "5", "elsewhere": "5"}))
    assert case.send(prefix=key).keys == [below]
    if case.accepts("limit"):
        assert len(case.send(prefix=key, existing=True, limit=1).keys) == 1


@check("usage", "prefix delimiter depth limit encoded", "read_only", "encoded")
def usage_groups_the_selected_keys(case: Case) -> None:
    assert set(case.send().keys) == {"", "d/"}
    assert set(case.send(prefix="d/").keys) == {"d/", "d/b/"}
    assert set(case.send(depth=2).keys) == {"", "d/", "d/b/"}
    assert set(case.send(delimiter=":").keys) == {"", "d/c:"}
    assert case.send(limit=1).keys == ["d/"]


@check("count usage", "progress", "read_only")
def progress_reaches_the_number_of_keys(case: Case) -> None:
    totals: list[int] = []
    case.send(progress=totals.append)
    assert totals[-1] == len(KEYS)


@check("hot", "prefix limit only_shards encoded", "busy", "encoded")
def hot_reports_the_selected_keys(case: Case) -> None:
    assert set(case.send(prefix="d/b").keys) == {"d/b/1", "d/b/2"}
    assert len(case.send(limit=1).keys) == 1
    if case.accepts("only_shards"):
        assert case.send(only_shards=True).keys == []


# Siblings


def add_sibling(case: Case) -> str:
    case.prepare()
    sibling = sibling_key(case.key.encode(), b"\x01" * ID_BYTES)
    case.kv.put(sibling, "conflict")
    return sibling.decode()


@check("copies", "key")
def siblings_of_the_key_are_returned(case: Case) -> None:
    sibling = add_sibling(case)
    assert case.send().keys == [sibling]


@check("with_copies", "prefix")
def keys_with_siblings_are_listed(case: Case) -> None:
    add_sibling(case)
    assert case.send(prefix=case.key).keys == [case.key]
    assert case.send(prefix=case.key + "x").keys == []


@check("get list", "shows_all copies everything")
def command_shows_siblings_on_request(case: Case) -> None:
    sibling, plain = add_sibling(case), case.key + "plain"
    case.kv.put(plain, "v")
    if case.operation == "get":
        assert case.send(shows_all=True).keys == [sibling]
    else:
        assert case.send(prefix=case.key, copies=True).keys == [case.key]
        assert case.send(prefix=case.key, everything=True).keys == [case.key, plain, sibling]
        assert case.send(prefix=case.key, everything=True, values=True).values == [
            OLD,
            "v",
            "conflict",
        ]
        first, case.key = case.key, plain
        add_sibling(case)
        assert case.send(prefix=first, copies=True, limit=1).keys == [first]
        assert case.send(prefix=first, copies=True, after=first).keys == [plain]


@check("merge", "key value seen if_version as_it_is encoded", also_with="encoded")
def merge_needs_the_state_that_was_seen(case: Case) -> None:
    add_sibling(case)
    found = case.cluster.run(read_siblings, case.cluster.kv, case.key.encode())
    if case.accepts("seen"):
        case.fails("^(version-mismatch|siblings-changed)", seen="0" * 16)
        case.send(seen=found.seen)
    else:
        case.fails(MISMATCH, copies=found.copies, if_version=case.version + 1)
        case.send(copies=found.copies, if_version=case.version)
    assert (case.value(), case.kv.copies(case.key)) == ("5" if case.accepts("value") else OLD, [])
    if case.accepts("as_it_is"):
        add_sibling(case)
        found = case.cluster.run(read_siblings, case.cluster.kv, case.key.encode())
        case.send(as_it_is=True, value=None, seen=found.seen)
        assert (case.value(), case.kv.copies(case.key)) == (OLD, [])


# Files


@check("upload", "key value if_version idempotency_key")
def upload_honors_its_guards(case: Case) -> None:
    old, guards = upload(case.kv, case.key), {}
    if case.accepts("if_version"):
        case.fails(MISMATCH, if_version=0)
        guards["if_version"] = old.version
    if case.accepts("idempotency_key"):
        guards["idempotency_key"] = case.key
    case.send(**guards)
    with case.kv.files.open(case.key) as file:
        assert file.read() == b"5"
    if case.accepts("idempotency_key"):
        newer = upload(case.kv, case.key)
        case.send(**guards)
        assert case.kv.files.stat(case.key) == newer


@check("download", "key offset length Range If-Range encoded", also_with="encoded")
def download_returns_the_requested_bytes(case: Case) -> None:
    etag = upload(case.kv, case.key).etag
    for options, expected in (
        ({}, "0123456789"),
        ({"offset": 2, "length": 3}, "234"),
        ({"Range": "bytes=2-4", "If-Range": f'"{etag}"'}, "234"),
        ({"Range": "bytes=2-4", "If-Range": '"other"'}, "0123456789"),
    ):
        if case.accepts(*options):
            assert case.send(**options).value == expected, options


@check("delete_file", "key encoded", also_with="encoded")
def file_is_deleted(case: Case) -> None:
    upload(case.kv, case.key)
    case.send()
    assert case.key not in case.kv


@check("list_files", "prefix after limit long")
def file_listing_matches_the_model(case: Case) -> None:
    keys = [upload(case.kv, case.key + name).key.decode() for name in FILES]
    for more in ({}, {"after": keys[0]}, {"limit": 2}):
        if case.accepts(*(options := {"prefix": case.key + "f/"} | more)):
            assert case.send(**options).keys == selected(keys, options)
    if case.accepts("long"):
        assert case.send(prefix=case.key, long=True, as_text=True).text.split()[0] == "10"


@check(
    "get put delete download upload delete_file",
    "If-Match If-None-Match If-Modified-Since If-Unmodified-Since",
    also_with="consistency with_ttl ttl",
)
def http_precondition_decides_the_response(case: Case) -> None:
    is_file = case.operation in ("download", "upload", "delete_file")
    past, future = formatdate(10**9, usegmt=True), formatdate(4 * 10**9, usegmt=True)
    for header, passing, failing in (
        ("If-Match", '"{}"', '"99999999"'),
        ("If-None-Match", '"99999999"', '"{}"'),
        ("If-Unmodified-Since", future, past),
        ("If-Modified-Since", past, future),
    ):
        if case.accepts(header):
            tag = upload(case.kv, case.key).etag if is_file else case.prepare()
            is_cache_check = header in ("If-None-Match", "If-Modified-Since")
            if is_cache_check and case.operation in ("get", "download"):
                assert case.send(**{header: failing.format(tag)}).status == 304
            else:
                case.fails(MISMATCH, **{header: failing.format(tag)})
            assert case.send(**{header: passing.format(tag)}).status in (200, 204)


@check("delete_file", "If-Match")
def precondition_still_holds_when_the_file_is_deleted(case: Case) -> None:
    etag, node = upload(case.kv, case.key).etag, case.cluster.front.clerk
    delete = node.delete

    async def overtaken(key: bytes, **options: Any) -> None:
        async with node.files.open(key, "wb") as file:
            await file.write(b"newer")
        await delete(key, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node, "delete", overtaken)
        case.fails(MISMATCH, **{"If-Match": f'"{etag}"'})


@check("get", "wait")
def long_poll_lasts_until_a_change_or_its_limit(case: Case) -> None:
    known = {"If-None-Match": f'"{case.prepare()}"'}
    assert case.send(wait=0.5, **known).status == 304
    assert case.seconds == pytest.approx(0.5, abs=0.1)
    case.later(0.2, lambda kv: kv.put(case.key, "5"))
    assert case.send(wait=0.5, **known).value == "5"


# Imports and exports

IMPORTS = [
    ({"format": "jsonl"}, '{"key": "a", "value": "1"}\n', {"a": "1"}),
    ({"encoding": "cp1251"}, "key,value\na,ж\n", {"a": "ж"}),
    ({"separator": "!"}, "key!value\na!1,2\n", {"a": "1,2"}),
    ({"header": False}, "key,value\na,1\n", {"key": "value", "a": "1"}),
    ({"header": True}, "b,2\na,1\n", {"a": "1"}),
    ({"key_field": "y", "value_field": "x"}, "x,key,value,y\n1,2,3,a\n", {"a": "1"}),
    ({"quotes": False}, 'key,value\na,"1"\n', {"a": '"1"'}),
    ({"skip_empty_keys": True}, "key,value\n,2\na,1\n", {"a": "1"}),
    ({"keep_last": True}, "key,value\na,1\na,2\n", {"a": "2"}),
    ({"skip_lines": 1}, "b,2\nkey,value\na,1\n", {"a": "1"}),
]


@check("import_file", " ".join(["path prefix", *(name for row in IMPORTS for name in row[0])]))
def import_honors_layout_options(case: Case) -> None:
    for options, text, expected in IMPORTS:
        case.key = case.cluster.new_name()
        case.send(path=case.local_file("csv", text, options.get("encoding", "utf-8")), **options)
        assert case.keys_below() == expected, options


@check("import_file", "if_absent ttl_field")
def import_sets_ttls_and_spares_existing_keys(case: Case) -> None:
    case.kv.put(case.key + "a", OLD)
    path = case.local_file("csv", "key,value,t\na,1,500\nb,2,500\n")
    case.send(path=path, if_absent=True, ttl_field="t")
    assert case.keys_below() == {"a": OLD, "b": "2"}
    assert case.kv.remaining(case.key + "b") == pytest.approx(500, abs=5)


@check("export_file", "path prefix format keep_ttl overwrite")
def export_honors_format_options(case: Case) -> None:
    case.prepare(ttl=500)
    for keep_ttl in (True, False):
        case.send(path=(path := case.local_file("csv")), format="jsonl", keep_ttl=keep_ttl)
        rows = map(json.loads, path.read_text().splitlines())
        assert [(row["value"], "ttl" in row) for row in rows] == [(OLD, True)] * keep_ttl
    if case.accepts("overwrite"):
        with pytest.raises(FileExistsError):
            case.send(path=path)
        case.send(path=path, overwrite=True)
        assert "key,value" in path.read_text()
    else:  # Without a format, the command writes a directory.
        for keep_ttl in (False, None):
            case.send(path=(path := case.local_file("export")), keep_ttl=keep_ttl)
            assert ('"value"' in (path / "keys.jsonl").read_text()) == (keep_ttl is None)


@check("export_file", "values_only")
def export_leaves_out_files_on_request(case: Case) -> None:
    case.kv.put(case.key + "a", OLD)
    with case.kv.files.open(case.key + "b", "wb") as file:
        file.write(b"data")
    case.send(path=(path := case.local_file("csv")), format="json", values_only=True)
    assert json.loads(path.read_text()) == {case.key + "a": OLD}


# Locks and leases


@check("lock lease", "key value ttl command encoded", also_with="encoded")
def lock_or_lease_has_its_value_and_ttl_while_held(case: Case) -> None:
    kv, seen = case.cluster.kv, []
    prefix = claim_prefix(case.key.encode()) if case.operation == "lock" else case.key

    async def look() -> None:
        seen.extend([await kv.get_with_ttl(row.key) async for row in kv.list(prefix)])

    case.send(ttl=500, during=look)
    assert [(row.value, row.remaining) for row in seen] == [(b"5", pytest.approx(500, abs=5))]


@check("lock", "wait conflict")
def wait_for_a_held_lock_is_limited(case: Case) -> None:
    lock = case.cluster.run(case.cluster.front.clerk.lock, case.key)
    case.cluster.run(lock.acquire)
    case.fails("LockTimeout|lock-timeout", wait=0.5)
    assert case.seconds == pytest.approx(0.5, abs=0.2)
    if case.accepts("conflict"):
        case.fails("^exit status 42", wait=0, conflict=42)
    case.cluster.run(lock.end, is_failing=False)


@check("cache", "prefix mib max_age")
def cache_holds_its_prefix_within_its_limits(case: Case) -> None:
    """`tests/simulation/test_cache.py` tests what the limits do."""
    assert case.send(prefix="p/", mib=3, max_age=7).value == {
        "prefix": b"p/",
        "mib": 3,
        "max_age": 7,
    }


@check("holder", "key")
def holder_of_the_lock_is_returned(case: Case) -> None:
    with case.kv.lock(case.key, value="me"):
        assert case.send().value == "me"


# Timeouts


@check(
    f"{WRITES} {READS} create modify pop check expire persist remaining renew delete_range watch "
    "usage copies with_copies merge upload download delete_file list_files import_file export_file "
    "check_range lease holder stat contains wait_for_replicas query",
    "timeout",
    "no_quorum",
    "ttl consistency idempotency_key if_version with_ttl dry_run",
)
def request_ends_at_its_timeout(case: Case) -> None:
    case.version = 1
    case.fails(TIMED_OUT, timeout=0.2)
    assert 0.15 <= case.seconds < 1


@check("put delete", "consistency", "no_quorum")
def write_that_cannot_be_hinted_ends_at_its_timeout(case: Case) -> None:
    case.fails(TIMED_OUT, consistency="one", timeout=0.2)
    assert 0.15 <= case.seconds < 1


@check("hot", "timeout", "replicated")
def hot_waits_for_a_node_only_until_its_timeout(case: Case) -> None:
    node = case.cluster.sim.nodes["n3"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(node.transport._handlers, HOT, lambda _: asyncio.Event().wait())
        if case.endpoint.name == "cli hot":
            case.fails("^unavailable.*partial result", timeout=0.2)
        else:
            case.send(timeout=0.2)
    assert 0.15 <= case.seconds < 0.5


@pytest.mark.parametrize(
    "endpoint", [each for each in ENDPOINTS if any(c.applies_to(each) for c in CHECKS)], ids=str
)
def test_options_have_their_effect(endpoint: Endpoint, request: pytest.FixtureRequest) -> None:
    extras = EXTRAS.get(endpoint.operation, {}) | {"encoded": True}
    for each in (each for each in CHECKS if each.applies_to(endpoint)):
        names = [name for name in each.extras if name in extras and endpoint.accepts(name)]
        for extra in ({}, *({name: extras[name]} for name in names)):
            try:
                each.run(Case(endpoint, request.getfixturevalue(each.cluster), extra))
            except BaseException as error:
                error.add_note(f"check: {each.run.__name__}; additional options: {[*extra]}")
                raise


def test_every_option_has_a_check() -> None:
    offered, checked = set(), set()
    for endpoint in ENDPOINTS:
        covered = {name for each in CHECKS if each.applies_to(endpoint) for name in each.options}
        for option, name in endpoint.options.items():
            offered.add((endpoint.name, option))
            if name in covered:
                checked.add((endpoint.name, option))
    unchecked = {" ".join(each) for each in offered - checked}
    for pattern in (*TESTED_ELSEWHERE.values(), *EXEMPT):
        excused = {each for each in unchecked if re.match(pattern, each)}
        assert excused, f"{pattern} is no longer needed"
        unchecked -= excused
    assert not unchecked, "; ".join(sorted(unchecked))
    assert all((Path(__file__).parent / name).is_file() for name in TESTED_ELSEWHERE)
