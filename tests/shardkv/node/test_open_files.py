"""Tests that connection limits leave enough file descriptors for storage."""

import pytest

from labrpc.limits import CONNECTIONS_MAX
from shardkv.node.open_files import FILES_MIN, OTHER_FILES, TABLES_MAX, connection_limits


@pytest.mark.parametrize("tls", [False, True])
@pytest.mark.parametrize("files", [FILES_MIN, 4096, 10_000, 65_536, 2**20])
def test_connection_limits_reserve_descriptors_for_storage(files: int, tls: bool) -> None:
    clients, peers, http = connection_limits(files, tls=tls)

    partners = clients.connections_max + clients.reserved_connections + peers.connections_max
    to_other_nodes = peers.connections_max
    connected = (3 if tls else 2) * partners + 2 * to_other_nodes + http
    assert connected + min(files // 5, TABLES_MAX) + OTHER_FILES <= files
    assert min(clients.connections_max, peers.connections_max, http) >= 20


def test_high_descriptor_limit_allows_maximum_connections() -> None:
    """This is the limit that `deploy/systemd` sets."""
    assert connection_limits(65_536, tls=True).clients.connections_max == CONNECTIONS_MAX
