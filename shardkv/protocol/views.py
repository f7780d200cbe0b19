"""What a node knows of configurations, for those whom the controller cannot tell.

A clerk learns the configuration from the controller, linearizably. Without a majority of the
controller there is none to be had, and a clerk that has just begun could not even do a stale read,
which needs no majority. So every node tells what it knows itself. That may be old, and it is only
where to ask: what is served is decided by the phase of the shard, as always.

Where the controller itself goes on from a survivor that lacks configurations, nodes are asked for
them page by page (`shardkv/recovery/controller_history.py`): a node has the last ones that it heard
of, and those that its groups have applied.

Method `view`: an empty question, answered by [format, encoded view or nil]. Method `view.page`:
[format, number], answered by [format, number of the newest known, encoded configuration or nil].
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeVar

from shardctrler.codec import BadConfig, decode_config, decode_view, encode_config, encode_view
from shardctrler.types import ConfigNumber, ShardConfig, View
from shardkv.protocol.fields import octets, whole
from shardkv.protocol.kv import FORMAT, BadFrame, message, pack

T = TypeVar("T")
VIEW: Final = "view"
PAGE: Final = "view.page"
"""The methods."""


def encode_last(view: View | None) -> bytes:
    return pack((FORMAT, None if view is None else encode_view(view)))


def _decoded(read: Callable[[bytes], T]) -> Callable[[Any], T | None]:
    """What `shardctrler/codec.py` reads, or nil."""

    def decoded(data: Any) -> T | None:
        try:
            return None if data is None else read(octets("configuration", data))
        except BadConfig as error:
            raise BadFrame(str(error)) from None

    return decoded


decode_last: Final[Callable[[bytes], View | None]] = message(
    lambda view: view, _decoded(decode_view)
)


class Page(NamedTuple):
    """A configuration that a node was asked for, None if it does not have it; and the number of the
    newest that it knows of, 0 if of none."""

    newest: int
    config: ShardConfig | None


def encode_page_request(number: int) -> bytes:
    return pack((FORMAT, number))


decode_page_request: Final = message(ConfigNumber, whole("config number"))


def encode_page(page: Page) -> bytes:
    newest, config = page
    return pack((FORMAT, newest, None if config is None else encode_config(config)))


decode_page: Final = message(Page, whole("config number"), _decoded(decode_config))
