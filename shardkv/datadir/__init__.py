"""What lies on a node's disk, besides the databases themselves."""

from typing import Final

CLUSTER_FILE: Final = "cluster.yaml"
