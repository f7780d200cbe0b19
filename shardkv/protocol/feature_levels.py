"""The `admin.speaks` RPC, which decides whether the cluster's feature level can rise."""

from typing import Final

from shardkv.protocol.fields import uint
from shardkv.protocol.kv import message

FORMAT_QUERY: Final = "admin.speaks"
"""The RPC that returns the newest command format that a node can read."""
decode_newest_format: Final = message(int, uint("format"))
