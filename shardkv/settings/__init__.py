"""Node settings and TLS certificates: sources, parsing and validation."""

from typing import Final

SETTINGS_FILE: Final = "node.yaml"
"""Name of the configuration file in a node's data directory."""
