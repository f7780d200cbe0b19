"""Tests for backups to `s3://` URLs, against a real server."""

import asyncio
import gc
import json
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest
from fsspec.asyn import sync_wrapper

import shardkv
from shardkv.cluster.backup.history import catalog, errors, pruning, remote, segments
from shardkv.cluster.backup.history.remote import RemoteTarget
from shardkv.cluster.backup.history.segments import SegmentName
from shardkv.cluster.backup.history.targets import put
from shardkv.common.limits import MIB
from tests.support.following import History
from tests.support.object_store import BUCKET, ObjectStore, object_store
from tests.support.processes import PROGRAM, Cluster, run_program, wait_for
from tests.support.redis_gateways import program

pytestmark = pytest.mark.long
SERIES = "20270301T020000Z-0123abcd"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObjectStore]:
    with object_store(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def url(server: ObjectStore, tmp_path: Path) -> str:
    return f"s3://{BUCKET}/{tmp_path.name}"


def backup(server: ObjectStore, *words: str, cluster: Cluster | None = None, **env: str):
    endpoints = {"SHARDKV_ENDPOINTS": ",".join(cluster.endpoints)} if cluster else {}
    return run_program("backup", *words, seconds=90, **(server.environment | endpoints | env))


def points_at(url: str) -> list[catalog.Point]:
    try:
        return [point for one in catalog.list_series(RemoteTarget(url)) for point in one.points]
    except FileNotFoundError:
        return []


def wait_for_point(url: str) -> None:
    after = time.time() + 1
    wait_for(lambda: any(point.time > after for point in points_at(url)), "a new point", 90)


def unfinished_uploads(server: ObjectStore) -> list[str]:
    return [upload["Key"] for upload in server.files().list_multipart_uploads(BUCKET)]


def test_a_single_backup_is_uploaded_and_extracted(server, url, cluster: Cluster, tmp_path: Path):
    assert cluster.cli("put", "remote/greeting", "hello").status == 0

    taken = backup(server, url, "--json", "--keep-days", "7", cluster=cluster)

    assert taken.status == 0, taken
    [listed] = json.loads(backup(server, "list", url, "--json").out)["series"]
    assert listed["points"] == [json.loads(taken.out)["made"]]
    assert backup(server, "verify", url).status == 0
    assert backup(server, "extract", url, str(tmp_path / "backup")).status == 0
    exported = cluster.cli("export", "remote/", "-", "--from", str(tmp_path / "backup"))
    assert b'"value":"hello"' in exported.out
    direct = cluster.cli("restore", url, "--data", str(tmp_path / "new"))
    assert direct.status == 1 and "backup extract" in direct.err


@pytest.mark.timeout(300)
def test_following_outlasts_the_server_and_restarts_with_a_new_series(
    server: ObjectStore, url: str, cluster: Cluster, tmp_path: Path
) -> None:
    log, env = tmp_path / "log", {**server.environment, "SHARDKV_ENDPOINTS": cluster.endpoints[0]}
    words = (*PROGRAM, "backup", url, "--follow", "--every", "1")
    with shardkv.connect(cluster.endpoints) as kv:
        with program(*words, log=log, **env):
            wait_for_point(url)
            server.kill()
            kv.put("remote/outage", "written meanwhile")
            wait_for(lambda: "cannot write to the target" in log.read_text(), "the warning", 90)
            server.start()
            wait_for_point(url)
        with program(*words, log=log, **env) as process:
            wait_for_point(url)
            process.send_signal(signal.SIGTERM)
            assert process.wait(60) == 0

    history = History(tmp_path / "unused")
    history.target = RemoteTarget(url)
    first, second = history.series
    assert asyncio.run(history.extract(first.points[-1]))[b"remote/outage"] == b"written meanwhile"
    assert len(first.others) == 3, "the outage needed no new snapshot"
    assert backup(server, "verify", url).status == 0

    cluster_id, future = cluster.cluster.hex(), time.time() + 100
    assert pruning.prune(history.target, cluster_id, {second.name}, future, 0) == [
        f"pruned series {first.name}"
    ]
    assert history.series == [second]


@pytest.mark.parametrize("end", ["committed", "discarded", "forgotten", "server killed"])
def test_a_multipart_upload_appears_whole_or_not_at_all(server, url, monkeypatch, end: str) -> None:
    monkeypatch.setattr(remote, "PART_BYTES", 5 * MIB)
    target, data = RemoteTarget(url), Random(1).randbytes(11 * MIB)
    put(target, SERIES, "other", b"")
    file = target.create(SERIES, "large")
    for at in range(0, len(data), MIB):
        file.write(data[at : at + MIB])
    assert any(key.startswith(url.rpartition("/")[2]) for key in unfinished_uploads(server))

    if end == "server killed":
        server.kill()
        with pytest.raises(OSError, match="large"):
            file.commit()
        file.discard()
        server.start()
    elif end == "committed":
        file.commit()
    if end != "forgotten":
        file.discard()
        if end != "server killed":
            assert not any(url.rpartition("/")[2] in key for key in unfinished_uploads(server))
    del file
    gc.collect()  # fsspec closes a file that is collected, which must not publish it.

    assert ("large" in target.names(SERIES)) == (end == "committed")
    if end == "committed":
        with target.open(SERIES, "large") as stored:
            assert stored.read() == data


def test_a_lost_reply_to_the_completion_of_an_upload_is_temporary(server, url, monkeypatch) -> None:
    monkeypatch.setattr(remote, "PART_BYTES", 5 * MIB)
    target = RemoteTarget(url)
    call = target._large_uploads._call_s3

    async def complete_twice(method, *arguments, **options):
        if method == "complete_multipart_upload":  # as the client does if the reply is lost
            await call(method, *arguments, **options)
        return await call(method, *arguments, **options)

    monkeypatch.setattr(
        target._large_uploads, "call_s3", sync_wrapper(complete_twice, target._files)
    )

    with pytest.raises(OSError, match="upload does not exist") as caught:
        put(target, SERIES, "large", bytes(6 * MIB))

    assert errors.classify(caught.value)[0] == errors.TEMPORARY


def test_a_listing_of_several_pages_is_complete(server: ObjectStore, url: str) -> None:
    names = [SegmentName(number, 1_800_000_000 + number, False) for number in range(1, 1103)]
    server.files().pipe({f"{url}/{SERIES}/{name}": b"" for name in names})

    [series] = catalog.list_series(RemoteTarget(url))

    assert series.segments == names
    assert catalog.select(RemoteTarget(url), [series]).id == f"{SERIES}/1102"


def test_a_missing_or_truncated_object_is_named(server, url, cluster: Cluster, tmp_path) -> None:
    assert backup(server, url, cluster=cluster).status == 0
    [series] = catalog.list_series(RemoteTarget(url))
    snapshot = f"{url}/{series.name}/{series.others[0]}"
    assert segments.SNAPSHOT_NAME.fullmatch(series.others[0])

    server.files().pipe(snapshot, server.files().cat(snapshot)[:-5])
    truncated = backup(server, "extract", url, str(tmp_path / "backup"))
    server.files().rm(snapshot)
    missing = backup(server, "extract", url, str(tmp_path / "backup"))

    for done in (truncated, missing):
        assert done.status == 1 and series.others[0] in done.err, done
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("words", "env", "status", "message"),
    [
        ("s3://no-such-bucket/x", {}, 1, "bucket"),
        ("{url}", {"AWS_SECRET_ACCESS_KEY": "wrong"}, 1, "signature"),
        ("list {url}", {}, 1, "not a history"),
        ("{url} --keep 3", {}, 2, "--keep-days"),
        ("extract {url} {url}2", {}, 2, "local directory"),
        ("memory://b", {}, 2, "s3://"),
        ("nonesuch://a/b", {}, 2, "nonesuch"),
    ],
)
def test_a_wrong_url_is_reported(server, url, cluster, words, env, status, message) -> None:
    done = backup(server, *words.format(url=url).split(), cluster=cluster, **env)

    assert done.status == status and message in done.err, done
    assert "bug in shardkv" not in done.err
    assert server.files().ls("") == [BUCKET]
