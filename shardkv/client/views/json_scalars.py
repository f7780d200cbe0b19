"""The JSON form of single values, which is the same for every kind of model."""

import math
import sys
from datetime import date, datetime, time
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from typing import Final
from uuid import UUID

from shardkv.errors import InvalidArgument

_STORED_AS_TEXT: Final = (UUID, PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network)
_URL_CLASSES: Final = (("pydantic", "AnyUrl"), ("pydantic_core", "Url"))


def iso_text(value: datetime | time) -> str:
    """Return ISO 8601 text, with `Z` for UTC as pydantic and msgspec write it."""
    text = value.isoformat()
    return text[:-6] + "Z" if text.endswith("+00:00") else text


def to_json_scalar(value: object) -> str | int | float | bool | None:
    """Return what a model stores for a value that a query looks up, or raise `InvalidArgument`."""
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, Enum):
        return to_json_scalar(value.value)
    # The base class's method ignores a subclass's override, as JSON encoders do.
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, float):
        if not math.isfinite(value):
            raise InvalidArgument(f"cannot look up {value}, because JSON has only finite numbers")
        return float.__float__(value)
    if isinstance(value, datetime | time):
        return iso_text(value)
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, _STORED_AS_TEXT) or _is_pydantic_url(value):
        return str(value)
    raise InvalidArgument(
        f"cannot look up a value of type {type(value).__name__}; pass a str, int, float, bool, "
        "None, datetime, date, time, UUID or enum member"
    )


def _is_pydantic_url(value: object) -> bool:
    """Look only at modules that the program has imported, because pydantic is optional."""
    return any(
        isinstance(value, getattr(sys.modules.get(module), name, ()))
        for module, name in _URL_CLASSES
    )
