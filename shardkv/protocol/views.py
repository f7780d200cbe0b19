"""The RPC that returns a node's cached configurations when the controller is unavailable.

A client normally reads the configuration from the controller, linearizably. That requires a
controller quorum, so without one a newly started client could not even perform a stale read, which
needs no quorum. Every node therefore serves its own cached view. The view may be stale, but it is
used only for routing: the shard's phase still decides whether a request is served.

If the controller is recovered from a survivor that lacks some configurations, recovery fetches them
from the nodes one at a time (`shardkv/cluster/recovery/controller_history.py`). A node has the most
recent configurations that it received, and those that its groups have applied.

An empty request returns [format, encoded view or nil]. The request [format, number] returns
[format, newest known number, encoded configuration or nil].
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from shardctrler.codec import BadConfig, decode_config, encode_config
from shardctrler.old_settings import decode_reply_view, encode_reply_view
from shardctrler.types import ConfigNumber, ShardConfig, View
from shardkv.protocol.fields import octets, uint
from shardkv.protocol.kv import FORMAT, BadFrame, message, pack

VIEW: Final = "view"


def encode_view_reply(view: View | None) -> bytes:
    return pack((FORMAT, None if view is None else encode_reply_view(view)))


def _optional_config[T](read: Callable[[bytes], T]) -> Callable[[Any], T | None]:
    """Wrap a decoder from `shardctrler/codec.py` so that it also accepts nil."""

    def decoded(data: Any) -> T | None:
        try:
            return None if data is None else read(octets("configuration", data))
        except BadConfig as error:
            raise BadFrame(str(error)) from None

    return decoded


decode_view_reply: Final[Callable[[bytes], View | None]] = message(
    lambda view: view, _optional_config(decode_reply_view)
)


class Page(NamedTuple):
    """The reply to a request for one configuration.

    `newest` is the number of the newest configuration that the node knows, or 0 if it knows none.
    `config` is the requested configuration, or None if the node does not have it.
    """

    newest: int
    config: ShardConfig | None


def encode_page_request(number: int) -> bytes:
    return pack((FORMAT, number))


decode_page_request: Final = message(ConfigNumber, uint("config number"))


def encode_page(page: Page) -> bytes:
    newest, config = page
    return pack((FORMAT, newest, None if config is None else encode_config(config)))


decode_page: Final = message(Page, uint("config number"), _optional_config(decode_config))
