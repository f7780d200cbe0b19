"""The `session.owner` RPC: a node asks a replica of a shard which user opened a session."""

from typing import Final

from shardkv.protocol.fields import as_tuple, optional, session_id, shard_id, string
from shardkv.protocol.kv import message

OWNER: Final = "session.owner"

decode_owner_request: Final = message(as_tuple, shard_id, session_id)
decode_owner_reply: Final = message(lambda owner: owner, optional(string("user")))
