"""Hand-written protobuf encoding that avoids copying large fields.

`SerializeToString` copies a field two or three times, and so does parsing. For 0.5 MiB, that costs
more than all other processing of the message. A large message is therefore sent in two parts: a
head that ends with the tag and length of the large field, followed by the field's bytes unchanged.
The receiver decodes the same message, because protobuf accepts fields in any order.
"""

from typing import Final

from google.protobuf.message import Message

FRAMES: Final = 2
"""The field number of `wire.Frames.frames`."""
REQUESTS: Final = 2
"""The field number of `wire.Requests.requests`."""
REQUEST_BODY: Final = 3
ANSWERS: Final = 2
"""The field number of `wire.Answers.answers`."""
ANSWER_BODY: Final = 2
_BYTES: Final = 2  # the wire type of length-delimited fields


def large_field(number: int, size: int) -> bytes:
    """Return the tag and length that precede the content of a field of `size` bytes."""
    assert number < 16, "its tag is one byte"
    head = bytearray([number << 3 | _BYTES])
    while size > 0x7F:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    head.append(size)
    return bytes(head)


def large_head(outer: int, item: Message, inner: int, size: int) -> bytes:
    """Return the bytes that precede the content of an item's large field `inner`.

    The item is the only element in field `outer` of the enclosing message.

    Args:
        item: The item without the large field.
        size: The length of the large field.
    """
    prefix: bytes = item.SerializeToString() + large_field(inner, size)
    return large_field(outer, len(prefix) + size) + prefix


def only_field(number: int, message: bytes) -> bytes | None:
    """Return the content of a field if it is the only one in the message, and otherwise None."""
    head = large_field(number, 0)[:1]
    if not message.startswith(head):
        return None
    size, at = 0, 1
    while at < len(message) and at <= 5:
        byte = message[at]
        size |= (byte & 0x7F) << 7 * (at - 1)
        at += 1
        if byte <= 0x7F:
            return message[at:] if len(message) - at == size else None
    return None
