"""The row that tells whether a shard's latest loss of writes has been *reported* to the indexes.

Every loss starts a new epoch of the shard's versions (`statemachine/shard.py`). Once the unique
indexes that the loss may have broken are suspended, the start of that epoch is stored in this row.
`shardkv/group/server/admission/lost_writes.py` states the invariant.
"""

from typing import Final

from shardctrler.types import ShardId
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.indexes import INDEX_ROWS, row_head, shard_tags

LOSS_REPORT: Final = row_head(INDEX_ROWS + b"l", HIDDEN)
"""What the key starts with. It is a row of indexes, for a prefix that cannot have any."""


def report_key(shard: ShardId, nshards: int) -> bytes:
    return LOSS_REPORT + shard_tags(nshards)[shard]


def encode_report(epoch_start: int) -> bytes:
    return b"%d" % epoch_start
