"""What earlier releases have left in settings files, which are never converted."""

from typing import Final

FIXED_PORTS: Final = {"peer": "127.0.0.1:7401", "http": "127.0.0.1:7402"}
"""The addresses of an existing node whose settings omit them.

Before 0.8.0, they did not follow the client address, and an upgrade must not move a node's ports.
"""

ENDPOINTS_FILE: Final = "endpoints"
"""The other nodes' client addresses, one per line. The first releases saved no other list."""
