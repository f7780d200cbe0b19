"""Recognizes a `Transact` call that checks a range, before it is admitted and decoded."""

from typing import Final

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.large_fields import large_field

CHECKS_MAX: Final = 128
"""How many checks are examined. A call with more already has a high cost because of its size."""
_CHECK_TAG: Final = large_field(kv.TransactRequest.CHECKS_FIELD_NUMBER, 0)[:1]
_RANGE_TAG: Final = large_field(kv.Check.RANGE_FIELD_NUMBER, 0)[:1]
_LENGTH_BYTES_MAX: Final = 5


def checks_range(raw: bytes) -> bool:
    """Return whether an encoded `TransactRequest` has a range check. It may be malformed.

    Protobuf's encoders write the fields in order and omit the empty `key` of a range check. The
    answer only chooses a queue, so a call that is encoded differently still gets the right result.
    """
    at = 0
    for _ in range(CHECKS_MAX):
        if not raw.startswith(_CHECK_TAG, at):
            return False
        at += 1
        size = 0
        for place, byte in enumerate(raw[at : at + _LENGTH_BYTES_MAX]):
            size |= (byte & 0x7F) << 7 * place
            at += 1
            if byte <= 0x7F:
                break
        if raw.startswith(_RANGE_TAG, at, at + size):
            return True
        at += size
    return False
