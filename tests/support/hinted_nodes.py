"""Settings and queries for real nodes that accept hinted writes."""

import json

from tests.support.processes import Cluster

HINTED_SETTINGS = {"SHARDKV_KEEP_WRITES": "cart/", "SHARDKV_HEAL": "false"}


def hinted_key_counts(cluster: Cluster) -> dict[str, int]:
    """Return each node's number of keys with hinted writes, as `shardkv status` reports it."""
    nodes = json.loads(cluster.cli("status", "--json").out)["nodes"]
    return {node["node"]: node["kept"]["keys"] for node in nodes if node["kept"]}
