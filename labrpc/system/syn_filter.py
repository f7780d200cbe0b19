"""Makes the kernel ignore a share of the connection attempts from some addresses. Linux only.

This is a classic BPF filter on one listening socket, which needs no privileges. Accepted sockets
inherit it, but it matches only SYN packets. An ignored client resends its SYN after a second, as it
does when a listen queue is full.
"""

import socket
import sys
from array import array
from collections.abc import Sequence
from ipaddress import ip_address
from struct import Struct, pack
from typing import Final

ADDRESSES_MAX: Final = 250
"""A conditional jump can skip at most 255 instructions."""

_SO_ATTACH_FILTER: Final = 26
_INSTRUCTION: Final = Struct("=HBBI")
"""The operation, the instructions to skip if it is true and if it is false, and its operand."""
_LOAD_WORD: Final = 0x20
_LOAD_BYTE: Final = 0x30
_IF_EQUAL: Final = 0x15
_IF_GREATER: Final = 0x25
_IF_ANY_BIT: Final = 0x45
_RETURN: Final = 0x06
_WORD_MAX: Final = 0xFFFFFFFF
_KEEP: Final = (_RETURN, 0, 0, _WORD_MAX)
_IGNORE: Final = (_RETURN, 0, 0, 0)

_TCP_FLAGS: Final = 13
_SYN: Final = 0x02
_IP_HEADER: Final = 0xFFF00000  # SKF_NET_OFF
_RANDOM: Final = 0xFFFFF038  # SKF_AD_OFF + SKF_AD_RANDOM
_SOURCE_ADDRESS: Final = {socket.AF_INET: _IP_HEADER + 12, socket.AF_INET6: _IP_HEADER + 20}
"""The offset of the last 32 bits of the source address, which are all that is compared."""


def filter_syns(listening: socket.socket, addresses: Sequence[str], share: float) -> None:
    """Let only `share` of the attempts from these addresses pass, replacing any earlier filter.

    Raises:
        OSError: The kernel or a sandbox rejected the filter.
    """
    words = [int(ip_address(address)) & _WORD_MAX for address in addresses[:ADDRESSES_MAX]]
    program = [
        (_LOAD_BYTE, 0, 0, _TCP_FLAGS),
        (_IF_ANY_BIT, 0, len(words) + 1, _SYN),
        (_LOAD_WORD, 0, 0, _SOURCE_ADDRESS[listening.family]),
        *((_IF_EQUAL, len(words) - at, 0, word) for at, word in enumerate(words)),
        _KEEP,
        (_LOAD_WORD, 0, 0, _RANDOM),
        (_IF_GREATER, 1, 0, int(share * _WORD_MAX)),
        _KEEP,
        _IGNORE,
    ]
    code = array("B", b"".join(_INSTRUCTION.pack(*instruction) for instruction in program))
    if sys.platform == "linux":
        pointer, _ = code.buffer_info()
        listening.setsockopt(
            socket.SOL_SOCKET, _SO_ATTACH_FILTER, pack("HP", len(program), pointer)
        )
