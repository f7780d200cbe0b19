"""Rejection of typed gRPC writes that have fields which this node would ignore."""

from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from labrpc.errors import Refused


def check_known_fields(*messages: Message) -> None:
    """Raise `Refused` if a message has a field that this node's `kv.proto` lacks.

    Protobuf silently skips such a field, and also a known field that has the wrong type. It may be
    a safety option of a newer version, so the write must not be applied without it.

    Args:
        messages: A write request and the messages nested in it.
    """
    for message in messages:
        unknown = UnknownFieldSet(message)
        if len(unknown):
            raise Refused(
                "INVALID_ARGUMENT",
                f"field {unknown[0].field_number} of {message.DESCRIPTOR.name} is unknown to "
                "this node or has the wrong type; upgrade the node, or use its version of kv.proto",
            )
