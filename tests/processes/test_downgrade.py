"""Tests what released versions do with a directory at feature level 9."""

import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from tests.support.processes import running, wait_for
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.long

GET = "import shardkv, sys\nwith shardkv.open(sys.argv[1]) as kv: print(kv.get('key'))"


def test_no_release_below_the_level_opens_an_embedded_store(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "db") as kv:
        kv.put("key", "value")

    def get(release: str) -> subprocess.CompletedProcess[str]:
        source = version_of(RELEASES[release], tmp_path / release)[-1]
        command = [sys.executable, "-c", GET, tmp_path / "db"]
        return subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)

    for release in ("0.3.0", "0.4.0", "0.6.0", "0.7.0", "0.9.0"):
        ended = get(release)
        assert ended.returncode and "newer" in ended.stderr, ended
    with shardkv.open(tmp_path / "db") as kv:
        assert kv.get("key") == b"value"


def test_only_a_release_that_reads_the_level_starts_after_a_crash(tmp_path: Path) -> None:
    with running(tmp_path / "cluster") as cluster:
        assert cluster.cli("put", "key", "value").status == 0
        data = cluster.nodes["n1"].data
        assert cluster.cli("ctl", "wait").status == 0
        cluster.kill("n1")

        for release in ("0.6.0", "0.9.0"):
            too_old = version_of(RELEASES[release], tmp_path / release)
            status = cluster.start_node(data, program=too_old).wait(30)
            said = (cluster.directory / f"{data.name}.err").read_text()
            assert status == 4 and "newer" in said, said

        cluster.restart("n1")
        assert cluster.cli("ctl", "wait").status == 0
        assert cluster.cli("ctl", "verify").status == 0


def test_0_9_does_not_run_a_controller_replica_at_the_level(tmp_path: Path) -> None:
    with running(tmp_path / "cluster", nodes=4, groups=1) as cluster:
        cluster.kill("n3")  # It holds only the controller, whose level no startup check reads.
        too_old = version_of(RELEASES["0.9.0"], tmp_path / "old")
        old = cluster.start_node(cluster.nodes["n3"].data, program=too_old)

        stopped = b"the replica of group 0 on n3 has stopped"
        wait_for(lambda: stopped in cluster.cli("status").out, "the replica stops", 20, pause=0.5)

        old.kill()
        old.wait()
        cluster.restart("n3")
        assert cluster.cli("ctl", "wait").status == 0
