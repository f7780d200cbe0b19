"""Cluster diagnosis: missing nodes, shard availability, readiness and events."""
