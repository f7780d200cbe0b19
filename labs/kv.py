"""Result types shared by the versioned key/value labs."""

from enum import Enum
from typing import NamedTuple


class Err(Enum):
    """The status of a call in the versioned edition."""

    OK = "OK"
    NO_KEY = "ErrNoKey"
    VERSION = "ErrVersion"
    MAYBE = "ErrMaybe"
    """The clerk cannot know whether the put was applied. Servers never return this."""


class Read(NamedTuple):
    """The result of a versioned get, which is ("", 0, NO_KEY) if the key does not exist."""

    value: str
    version: int
    err: Err


NO_KEY = Read("", 0, Err.NO_KEY)
