"""Tests how much a group may import between two measurements of its disks."""

from shardkv.common.limits import MIB
from shardkv.group.migration.reserve import ImportBudget
from shardkv.protocol.placement import Volume


def test_an_import_resumes_once_a_flush_has_compressed_its_rows() -> None:
    budget = ImportBudget(1)

    def may_pull(free_mib: int) -> bool:
        budget.renew({"n1": Volume("", free_mib * MIB, 100 * MIB, 0)}, 0.0, may_use_reserve=False)
        return budget.bytes_left > 0

    assert may_pull(100)
    budget.charge(30 * MIB)
    assert not may_pull(70)
    assert may_pull(97)
