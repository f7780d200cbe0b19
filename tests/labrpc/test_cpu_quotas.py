"""Tests for reading CPU quotas, from directories that are laid out like the cgroup file system."""

import subprocess
import sys
from contextlib import closing
from math import inf
from pathlib import Path

import pytest

from labrpc.system.cpu_quotas import CpuQuotas, QuotaUsage
from tests.support.platforms import needs_linux

pytestmark = needs_linux("cgroups")

V1 = {
    "cpu.cfs_quota_us": "50000\n",
    "cpu.cfs_period_us": "100000\n",
    "cpu.stat": "nr_periods 9\nthrottled_time 2000000000\n",
}
V1_UNLIMITED = V1 | {"cpu.cfs_quota_us": "-1\n", "cpu.stat": "throttled_time 0\n"}
V2 = {"cpu.max": "50000 100000\n", "cpu.stat": "usage_usec 9\nthrottled_usec 2000000\n"}
V2_UNLIMITED = {"cpu.max": "max 100000\n", "cpu.stat": "throttled_usec 0\n"}
LOCAL = {"cpu.stat.local": "throttled_usec 1000000\n"}
OTHER_NODE = """
import sys
from pathlib import Path
from labrpc.system.cpu_quotas import CpuQuotas
quotas = CpuQuotas(Path(sys.argv[1]), Path(sys.argv[2]))
print(quotas.read().shared_throttled, flush=True)
sys.stdin.read()
"""


def lay_out(root: Path, membership: str, cgroups: dict[str, dict[str, str]]) -> CpuQuotas:
    (root / "own").write_text(membership)
    for directory, files in cgroups.items():
        (root / directory).mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (root / directory / name).write_text(content)
    return CpuQuotas(root / "own", root)


@pytest.mark.parametrize(
    ("membership", "cgroups", "throttled", "cores"),
    [
        ("", {}, 0, inf),
        ("0::/pod/node", {"pod/node": V2_UNLIMITED}, 0, inf),
        ("0::/pod/node", {"pod/node": V2}, 2, 0.5),
        ("0::/pod/node", {"pod": V2, "pod/node": V2_UNLIMITED}, 2, 0.5),
        ("0::/pod/node", {"pod": V2, "pod/node": {"cpu.stat": "usage_usec 9\n"}}, 2, 0.5),
        ("0::/pod/node", {"pod": V2 | {"cpu.max": "25000 100000\n"}, "pod/node": V2}, 4, 0.25),
        ("0::/pod/node", {"pod": V2, "pod/node": V2_UNLIMITED | LOCAL}, 1, 0.5),
        ("0::/", {".": V2_UNLIMITED | LOCAL}, 1, inf),
        ("0::/\n2:memory:/a\n1:cpu,cpuacct:/node", {"cpu/node": V1}, 2, 0.5),
        ("1:cpu:/pod/node", {"cpu/pod": V1, "cpu/pod/node": V1_UNLIMITED}, 2, 0.5),
        ("1:cpu:/hidden/by/the/container", {"cpu": V1}, 2, 0.5),
    ],
)
def test_quotas_are_found_on_any_ancestor_in_either_cgroup_version(
    tmp_path: Path,
    membership: str,
    cgroups: dict[str, dict[str, str]],
    throttled: float,
    cores: float,
) -> None:
    with closing(lay_out(tmp_path, membership, cgroups)) as quotas:
        assert quotas.read() == pytest.approx(QuotaUsage(throttled, 0, cores))


@pytest.mark.long
def test_a_quota_is_shared_while_another_node_runs_under_it(tmp_path: Path) -> None:
    cgroups = {"pod": V2, "pod/a": V2 | {"cpu.max": "75000 100000\n"}, "pod/b": V2}
    (tmp_path / "other").write_text("0::/pod/b")
    command = [sys.executable, "-c", OTHER_NODE, str(tmp_path / "other"), str(tmp_path)]

    with closing(lay_out(tmp_path, "0::/pod/a", cgroups)) as quotas:
        assert quotas.read() == QuotaUsage(4, 0, 0.5)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
            assert other.stdout is not None
            assert float(other.stdout.readline()) == 2
            assert quotas.read() == QuotaUsage(4, 2, 0.75)
        assert quotas.read() == QuotaUsage(4, 0, 0.5)
