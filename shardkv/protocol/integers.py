"""Values that hold an integer as decimal text, for `Add` and `AtLeast`."""

import re
from typing import Final

from shardkv.common.limits import INTEGER_MAX

_NUMBER: Final = re.compile(rb"-?[0-9]{1,19}")


def parse_integer(value: bytes | None) -> int | None:
    """Parse a value as a decimal integer with an optional minus sign.

    Return 0 for an absent value, and None if the value is not such an integer or exceeds 63 bits.
    """
    if value is None:
        return 0
    if _NUMBER.fullmatch(value) is None:
        return None
    number = int(value)
    return number if -INTEGER_MAX <= number <= INTEGER_MAX else None
