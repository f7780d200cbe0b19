"""Endpoints that were read from a cluster file or from node directories."""

from collections.abc import Iterable


class RecordedEndpoints(tuple[str, ...]):
    """Addresses, together with the cluster IDs that their source records.

    Files outlive their cluster's processes, and another cluster may use the ports by now.
    `find_cluster` therefore rejects any cluster that is not in `clusters`.

    Attributes:
        source: The file or directories, for error messages.
    """

    clusters: frozenset[bytes]
    source: str

    @classmethod
    def of(
        cls, addresses: Iterable[str], clusters: Iterable[bytes], source: str
    ) -> "RecordedEndpoints":
        endpoints = cls(dict.fromkeys(addresses))
        endpoints.clusters, endpoints.source = frozenset(clusters), source
        return endpoints
