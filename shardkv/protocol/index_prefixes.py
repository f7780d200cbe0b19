"""The prefixes of the rows of indexes that the codecs need. They cannot import `indexes.py`."""

from typing import Final

from shardkv.protocol.files import HIDDEN

INDEX_ROWS: Final = HIDDEN + b"x"
"""The prefix of all rows of indexes."""
GUARD: Final = INDEX_ROWS + b"g"
