"""Tests for the Helm chart's pods and hooks, run as processes with TLS. The soak runs them."""

import io
import json
import re
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.containers import Host, require_tools, succeeded
from tests.support.helm import CHART, DOMAIN, HELM_PYTHON, HookFailed, Release, render
from tests.support.pods import LOAD
from tests.support.processes import ROOT, run_program, wait_for
from tests.support.restore_commands import packed, unpacking
from tests.support.versions import RELEASE_0_9, version_of

pytestmark = [pytest.mark.long, pytest.mark.retryable, pytest.mark.timeout(900)]

SURPLUS = ("shardkv-3", "shardkv-4", "shardkv-5")
STALE_DNS_SECONDS = 5
CLIENT = """
import os, sys, shardkv
from shardkv.settings.tls import of_environment

tls = of_environment(os.environ)
login = {}
if password_file := os.environ.get("SHARDKV_ADMIN_PASSWORD_FILE"):
    login = {"user": "admin", "password": open(password_file).read().strip()}
with shardkv.connect(os.environ["SHARDKV_ENDPOINTS"], tls=tls, timeout=120, **login) as kv:
    for number in range(60):
        if sys.argv[1] == "write":
            kv.put(f"key-{number}", b"%d" % number)
        assert kv.get(f"key-{number}") == b"%d" % number, number
        kv.put(f"probe-{number}", "written")
"""


def values(settings: dict[str, Any] | None = None, **more: Any) -> dict[str, Any]:
    """Return values that differ from the defaults only where that saves time."""
    quick = {"shards": 16, "preStopSeconds": 0}
    disk = {"ballast_bytes": 0, "free_percent_min": 0}
    return {**quick, "settings": {**disk, **(settings or {})}, **more}


@pytest.fixture
def release(tmp_path: Path) -> Iterator[Release]:
    require_tools(HELM_PYTHON)
    with closing(Host(tmp_path, "10.244.0")) as host:
        yield Release(host)


def install(release: Release, given: dict[str, Any], chart: Path = CHART) -> None:
    release.install(given, chart=chart)
    release.wait_ready()
    release.exec(0, sys.executable, "-c", CLIENT, "write")


def assert_serves(release: Release) -> None:
    """Every group is healthy, every key is there, and writes succeed."""
    release.wait_ready()
    assert release.shardkv("ctl", "wait") == "every group is healthy\n"
    release.exec(0, sys.executable, "-c", CLIENT, "check")


def wait_for_groups(release: Release, count: int) -> None:
    what = f"{count} groups"
    wait_for(lambda: what in release.shardkv("ctl", "query"), what, 180, pause=2)
    release.shardkv("ctl", "wait")


@contextmanager
def checked_load(release: Release, ports: tuple[int, ...] = (7400,)) -> Iterator[None]:
    """Write and read during the block. No operation may fail, and no write may be lost."""
    seeds = ",".join(f"shardkv-{n}.{DOMAIN}:{port}" for port in ports for n in range(3))
    client = release.start_client(sys.executable, "-c", LOAD, seeds)
    assert client.stdout is not None and client.stdout.readline() == b"begun\n"
    yield
    seen = json.loads(client.communicate(b"end\n", timeout=120)[0])
    assert (seen["failed"], seen["lost"]) == ([], 0) and seen["operations"] > 0, seen


def test_shrinking_is_refused_until_the_pods_are_drained(release: Release) -> None:
    install(release, values())
    release.upgrade(values(replicaCount=6))
    wait_for_groups(release, 2)

    refusal = r"shardkv-5 has a replica of group 2.*replicaCount=6"
    with pytest.raises(HookFailed, match=refusal):
        release.upgrade(values())
    with pytest.raises(HookFailed, match=refusal):
        release.upgrade(values(replicaCount=5, waitBeforeUpgrade=False))
    with pytest.raises(HookFailed, match=refusal):
        release.rollback(1)

    # If the pods were removed anyway, the hook lets the upgrade that brings them back through.
    release.upgrade(values(), hooks=False)
    release.upgrade(values(replicaCount=6))
    assert_serves(release)

    release.shardkv("ctl", "growth", "off")  # Five nodes would get more groups between the drains.
    release.shardkv("ctl", "drain", "shardkv-5")
    release.upgrade(values(replicaCount=5))
    release.shardkv("ctl", "drain", *SURPLUS[:2])
    release.rollback(1)
    assert sorted(release.pods) == [0, 1, 2]
    assert_serves(release)

    # The drained pods return with their old volumes, and are used like new nodes.
    release.shardkv("ctl", "growth", "auto")
    release.rollback(2)
    wait_for(
        lambda: "shardkv-5" in release.shardkv("ctl", "query"), "work for shardkv-5", 180, pause=2
    )
    assert_serves(release)


def test_empty_pods_are_cordoned_before_they_are_removed_and_forgotten_afterwards(
    release: Release,
) -> None:
    install(release, values())
    release.shardkv("ctl", "growth", "off")  # The fourth pod must stay empty.
    release.upgrade(values(replicaCount=4))
    wait_for(lambda: "shardkv-3" in release.shardkv("status"), "shardkv-3 to join", 60, pause=1)

    release.upgrade(values())

    assert "cordoned shardkv-3" in release.hook_logs["pre-upgrade"]
    assert "shardkv-3" not in release.shardkv("status")
    assert_serves(release)


def test_pods_restart_with_new_and_with_reused_addresses(release: Release) -> None:
    install(release, values())

    release.delete(0, 1, 2)
    for ordinal in range(3):
        release.create(ordinal)
    assert_serves(release)

    before = [release.pods[ordinal].ip for ordinal in range(3)]
    release.delete(0, 1, 2, publish=False)
    for ordinal in range(3):
        release.create(ordinal, ip=before[(ordinal + 1) % 3], publish=False)
    logs = [release.host.directory / f"shardkv-{ordinal}.log" for ordinal in range(3)]
    wait_for(lambda: all(log.read_text().count("node running") >= 3 for log in logs), "starts", 60)
    time.sleep(STALE_DNS_SECONDS)  # the fault: each name leads to another node
    release.publish()
    assert_serves(release)


def test_a_rolling_update_changes_the_ports_and_a_rollback_reverts_them(release: Release) -> None:
    install(release, values(preStopSeconds=1))

    with checked_load(release, ports=(7400, 7500)):
        release.upgrade(values(ports={"client": 7500, "peer": 7501, "http": 7502}))
        assert f"shardkv-0.{DOMAIN}:7500" in release.shardkv("status", "--json")
        release.rollback(1)

    assert_serves(release)


def test_the_hook_waits_for_a_pod_unless_the_rollout_replaces_it_first(release: Release) -> None:
    install(release, values())

    release.delete(1)
    with pytest.raises(HookFailed, match=r"timed out.*shardkv-1"):
        release.upgrade(values({"log_level": "debug"}, hookTimeoutSeconds=2))
    release.create(1)
    release.wait_ready()

    release.upgrade(values({"heartbeat_ms": "not a number"}), wait=False)
    assert release.pods[2].process.wait(60) == 2
    release.rollback(1)

    release.delete(0, 1, 2)  # as after `kubectl scale --replicas=0`
    release.upgrade(values())
    assert_serves(release)


def test_the_previous_release_upgrades(release: Release, tmp_path: Path) -> None:
    old = tmp_path / "0.9.0"
    release.host.add_image("shardkv:0.9.0", version_of(RELEASE_0_9, old), old)
    archive = subprocess.check_output(["git", "archive", RELEASE_0_9, "deploy/helm"], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(old)
    install(release, values(replicaCount=4, foundingNodes=4), old / "deploy/helm/shardkv")

    pinned = {"image": {"tag": "0.9.0"}}
    with pytest.raises(HookFailed, match="shardkv-3 has a replica"):
        release.upgrade(values())
    with pytest.raises(HookFailed, match="shardkv-3 has a replica"):
        release.upgrade(values(**pinned))
    release.shardkv("ctl", "drain", "shardkv-3")
    release.upgrade(values(foundingNodes=3, **pinned), wait=False)
    release.upgrade(values())

    assert_serves(release)


def test_a_backup_is_restored_into_new_pods(release: Release, tmp_path: Path) -> None:
    protected = {"auth": {"secretName": "auth"}, "groups": 2}
    install(release, values({"keep_writes": "cart/"}, **protected))
    release.shardkv("backup", "backup-1")
    archive = release.exec(0, "tar", "-c", "backup-1")
    succeeded(
        subprocess.run(
            ["tar", "-x", "-C", tmp_path], input=archive, capture_output=True, check=False
        )
    )
    release.uninstall()
    (tmp_path / "volumes").rename(tmp_path / "lost")

    restored = tmp_path / "restored"
    done = run_program("restore", str(tmp_path / "backup-1"), "--data", str(restored), seconds=120)
    assert done.status == 0, done
    release.install(values(awaitRestore=True, **protected))
    for ordinal in (2, 0, 1):
        name = f"shardkv-{ordinal}"
        release.exec(ordinal, *unpacking(name), stdin=packed(restored, name))
    release.wait_ready()
    release.upgrade(values(**protected))

    assert_serves(release)
    assert "admin" in release.shardkv("user", "list")
    assert json.loads(release.shardkv("backup", "again", "--json"))["settings"] == {
        "free_percent_min": ["0"],  # Test clusters have no disk watermark.
        "keep_writes": ["cart/"],
    }


def install_with_backup_user(release: Release, backup: dict[str, Any]) -> None:
    """Install with authentication, and create the backup pods' own token and certificate."""
    secrets = {"tokenSecretName": "backup-token", "tlsSecretName": "backup-tls"}
    install(release, values(auth={"secretName": "auth"}, backup=backup | secrets))
    release.shardkv("user", "add", "backups", "--backup", "--token", "backups.token")
    release.create_secret("backup-token", {"token": release.exec(0, "cat", "backups.token")})
    client = release.authority.sign("backups", ["backups"])
    files = {"ca.crt": client.ca, "tls.crt": client.certificate, "tls.key": client.key}
    release.create_secret("backup-tls", {k: Path(str(v)).read_bytes() for k, v in files.items()})


def test_the_cron_job_rotates_backups_with_a_backup_token(release: Release) -> None:
    install_with_backup_user(release, {"enabled": True, "keep": 2, "claimName": "backups"})
    (release.claim("backups") / "lost+found").mkdir()

    runs = [release.run_cron_job() for _ in range(3)]

    assert [b"pruned" in succeeded(run) for run in runs] == [False, False, True]
    assert not any(b"not recorded" in run.stderr for run in runs)
    other, _, newest = sorted(release.claim("backups").iterdir())
    assert other.name == "lost+found"
    verified = run_program("backup", "verify", str(newest), "--json")
    assert json.loads(verified.out)["keys"] == 120


def test_the_deployment_records_points_and_its_next_pod_continues_them(release: Release) -> None:
    follow = {"enabled": True, "claimName": "history", "everySeconds": 1}
    install_with_backup_user(release, {"follow": follow})
    (release.claim("history") / "lost+found").mkdir()
    log = release.host.directory / "deployment.log"

    def backup(*words: str) -> Any:
        return json.loads(release.exec_in_deployment("shardkv", "backup", *words, "--json"))

    first = release.start_deployment()
    wait_for(lambda: "has a point" in log.read_text(), "the first point", 120)
    assert release.start_deployment().wait(120) == 5
    first.terminate()
    assert first.wait(30) == 0
    release.shardkv("user", "add", "app", "--write-all", "--token", "app.token")
    release.shardkv("put", "between", "the pods", "--token-file", "app.token")
    second = release.start_deployment()
    wait_for(lambda: log.read_text().count("has a point") == 2, "a point of the next pod", 120)

    (series,) = backup("verify", "/backups")["series"]
    assert series["points"] >= 2
    assert backup("extract", "/backups", "/backups/extracted")["keys"] == 121
    assert len(backup("list", "/backups")["series"]) == 1
    assert second.poll() is None and "warning" not in log.read_text()


def test_a_changed_storage_size_leaves_an_existing_claim_template_alone(tmp_path: Path) -> None:
    """Helm's library has no cluster to ask, so the live object is written into a copy."""

    def stateful_set(chart: Path, size: str) -> dict[str, Any]:
        manifests = render(chart, {"storage": {"size": size}}, "upgrade")
        return next(one for one in manifests if one["kind"] == "StatefulSet")

    live = stateful_set(CHART, "10Gi")
    helpers = shutil.copytree(CHART, tmp_path / "chart") / "templates" / "_helpers.tpl"
    found = f"fromJson {json.dumps(json.dumps(live))} }}}}"
    helpers.write_text(re.sub(r"lookup .*", lambda _: found, helpers.read_text()))

    assert stateful_set(tmp_path / "chart", "20Gi") == live != stateful_set(CHART, "20Gi")
