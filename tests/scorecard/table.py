"""Collects all scorecard rows. The consensus rows come from `tests/raft/test_safeguards.py`."""

from tests.raft import test_safeguards as consensus
from tests.scorecard import (
    allocation,
    authenticated_cluster,
    backups,
    blocked_puts,
    change_tracking,
    child_guard,
    coordination,
    decisions,
    deletions,
    direct_ports,
    drills,
    failover,
    healing,
    hinted_handoff,
    indexes,
    internal_rows,
    link_checks,
    listings,
    pacing,
    permissions,
    raft_host,
    range_checks,
    read_leases,
    redis_bounds,
    redis_gateway,
    replica_reads,
    scopes,
    scripts,
    secret_rotation,
    sharding,
    shared_memory,
    shared_stores,
    signals,
    streams,
    transactions,
    write_consistency,
)
from tests.scorecard.trials import Row, chaos, scripted

NOT_IMPLEMENTED: dict[str, str] = {}
"""Safeguards of components that do not exist, with the reason for each."""

_IDS = (
    "A01 A03 A06 A07 A09 A11 A14 A16 A17 A19 A24 A26 A30 A31 A32 A33 A34 "
    "B01 B02 B03 B04 B06 B07 B12 B13 B20 B21 B22 B28 B29 B30 "
    "C01 C02 C04 C05 C08 C09 C18 D01 D02 D05 D11 D13 E01 E02 E05 E14 "
    "F01 F03 F04 F05 F06 F08 F09 F10 F13 F18 F21 F24 F27 F31 "
    "G01 G02 G03 G05 G07 G08 G14 H01 H01b H01c H02 H02b H03 H04 H05 H06 H07 H08 H09 H10 H11 H12 "
    "H13 H14 H15 H16 H17 "
    "J01 J02 J03 J04 J05 J06 J07 J08 J09 K01 K02 K03 K04 K05 K06 K07 K08 K09 K10 K11 K12 K13 "
    "M01 M02 M03 M04 M05 M06 M07 M08 M09 M10 M11 M12 M13 "
    "Q10 Q12 Q13 Q30 Q31 "
    "T01 T02 T03 T04 T05 T06 T07 T08 T09 T10 T11 T12 T13 T14 T15 T16 T17 T18 T20 "
    "T21 T22 T23 T24 T25 T27 T28 T29 T30 "
    "U01 U02 U03 U04 U05 U06 U07 U08 U09 U10 U11 U12 U13 U14 U15 U16 U17 U18 U19 U20 U21 U22 U23 "
    "U24 U25 U26 U27 U28 U41 U42 U43 U44 U45 "
    "W01 W02 W03 W04 W05 W06 W07 W08 W09 W10 W11 W12 W13 W14 W15 W16 W17 W18 W19 "
    "W20 W21 W22 W23 W24"
)
LISTED = _IDS.split()
"""IDs that the table must include. An ID without a row is reported as `not tried`."""


def _consensus() -> list[Row]:
    rows = [
        Row(guard.id, guard.what, guard.breaks, guard.caught_by, chaos(guard))
        for guard in consensus.TABLE
        if guard.id != "canary"
    ]
    scripts = [
        Row(script.id, script.what, script.breaks, script.caught_by, scripted(script))
        for script in consensus.SCRIPTS
    ]
    return rows + scripts


def rows() -> list[Row]:
    """Return all rows, sorted by ID."""
    all_rows = (
        *_consensus(),
        *sharding.rows(),
        *change_tracking.rows(),
        *streams.rows(),
        *authenticated_cluster.rows(),
        *backups.rows(),
        *raft_host.rows(),
        *replica_reads.rows(),
        *redis_bounds.rows(),
        *scripts.rows(),
        *transactions.rows(),
        *coordination.rows(),
        *decisions.rows(),
        *deletions.rows(),
        *direct_ports.rows(),
        *link_checks.rows(),
        *secret_rotation.rows(),
        *child_guard.rows(),
        *blocked_puts.rows(),
        *shared_stores.rows(),
        *shared_memory.rows(),
        *failover.rows(),
        *read_leases.rows(),
        *listings.rows(),
        *range_checks.rows(),
        *indexes.rows(),
        *scopes.rows(),
        *healing.rows(),
        *allocation.rows(),
        *signals.rows(),
        *drills.rows(),
        *redis_gateway.rows(),
        *pacing.rows(),
        *permissions.rows(),
        *hinted_handoff.rows(),
        *write_consistency.rows(),
        *internal_rows.rows(),
    )
    return sorted(all_rows, key=lambda row: row.id)
