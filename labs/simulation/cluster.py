"""Compatibility re-export of the cluster in `simulator/cluster.py`."""

from simulator.cluster import SimCluster as SimCluster
