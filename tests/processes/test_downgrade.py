"""Tests what released versions do with a directory at feature level 9."""

import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from tests.support.processes import running, wait_for
from tests.support.versions import RELEASES, version_of

pytestmark = pytest.mark.release

GET = "import shardkv, sys\nwith shardkv.open(sys.argv[1]) as kv: print(kv.get('key'))"
LEVEL_9_ROW = "starting with 09"


def test_no_release_below_the_level_opens_an_embedded_store(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "db") as kv:
        kv.put("key", "value")

    def get(release: str) -> subprocess.CompletedProcess[str]:
        source = version_of(RELEASES[release], tmp_path / release)[-1]
        command = [sys.executable, "-c", GET, tmp_path / "db"]
        return subprocess.run(command, cwd=source, capture_output=True, text=True, check=False)

    reasons = dict.fromkeys(("0.3.0", "0.7.0", "0.9.0"), "newer")
    for release, reason in (reasons | dict.fromkeys(("0.4.0", "0.6.0"), LEVEL_9_ROW)).items():
        ended = get(release)
        assert ended.returncode and reason in ended.stderr, ended
    with shardkv.open(tmp_path / "db") as kv:
        assert kv.get("key") == b"value"


def test_only_a_release_that_reads_the_level_starts_after_a_crash(tmp_path: Path) -> None:
    with running(tmp_path / "cluster") as cluster:
        assert cluster.cli("put", "key", "value").status == 0
        data = cluster.nodes["n1"].data
        wait_for(lambda: any((data / "data").glob("*.ldb")), "the flush of the level")
        assert cluster.cli("ctl", "wait").status == 0
        cluster.kill("n1")

        for release, expected, reason in (("0.6.0", 1, LEVEL_9_ROW), ("0.9.0", 4, "newer")):
            too_old = version_of(RELEASES[release], tmp_path / release)
            status = cluster.start_node(data, program=too_old).wait(30)
            said = (cluster.directory / f"{data.name}.err").read_text()
            assert status == expected and reason in said, said

        cluster.restart("n1")
        assert cluster.cli("ctl", "wait").status == 0
        assert cluster.cli("ctl", "verify").status == 0
