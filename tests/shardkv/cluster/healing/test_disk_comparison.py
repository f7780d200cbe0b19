"""Tests of which peer may take over from a leader with a slow disk."""

import pytest

from shardkv.cluster.healing.slow_disks import Peer, choose_successor, is_doing_better
from shardkv.protocol.monitoring import DiskSpeed

FAST = DiskSpeed(latency_ms=3)
SLOW = DiskSpeed(slow_ms=300, latency_ms=350)
HUNG = DiskSpeed(wait_ms=8000, has_stalled=1)


@pytest.mark.parametrize(
    ("own", "peer", "expected"),
    [
        (SLOW, Peer(DiskSpeed(latency_ms=99)), True),
        (SLOW, Peer(DiskSpeed(latency_ms=100)), False),
        (SLOW, Peer(FAST._replace(wait_ms=100)), False),
        (SLOW, Peer(FAST, round_trip_ms=290), True),
        (SLOW, Peer(FAST, round_trip_ms=291), False),
        (DiskSpeed(latency_ms=900), Peer(DiskSpeed()), False),
        (HUNG, Peer(SLOW), True),
        (HUNG, Peer(FAST._replace(wait_ms=1000)), False),
        (HUNG._replace(wait_ms=7999), Peer(FAST), False),
        pytest.param(HUNG._replace(has_stalled=0), Peer(FAST), False, id="paused process"),
    ],
)
def test_a_peer_is_doing_better_only_by_a_wide_margin(own, peer, expected) -> None:
    assert is_doing_better(peer, own) == expected


def test_the_successor_has_space_and_is_preferably_fast_and_in_service() -> None:
    peers = {"n1": Peer(FAST, has_disk_space=False), "n2": Peer(SLOW)}
    peers |= dict.fromkeys(["n3", "n5", "n4"], Peer(FAST))

    for expected in ("n4", "n5", "n3", "n2", None):
        assert choose_successor(peers, avoid={"n3"}) == expected
        peers.pop(expected, None)
