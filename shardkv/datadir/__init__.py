"""The files in a node's data directory, apart from the contents of its databases."""

from typing import Final

CLUSTER_FILE: Final = "cluster.yaml"
LOG_DATABASE: Final = "log"
