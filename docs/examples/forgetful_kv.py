"""A deliberately broken key/value server that applies retried requests twice.

    python -m labs run 4A --edition 2024 --impl docs/examples/forgetful_kv.py:ForgetfulKv

The tests fail as soon as a reply is lost: an appended element appears twice, or a retried put fails
because its first attempt already incremented the version.
"""

from compact_kv import CompactKv


class ForgetfulKv(CompactKv):
    """`CompactKv` without deduplication."""

    def is_repeated(self, clerk: int, number: int) -> bool:
        return False
