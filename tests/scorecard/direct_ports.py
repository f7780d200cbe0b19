"""Scorecard rows for direct connections: their borrowed ports, and the move of a stream."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

TESTS = "tests/labrpc/test_direct_port.py::"
PORT = "labrpc.grpc.direct.direct_port"
STREAM = "labrpc.grpc.message_stream"
MOVE = "tests/labrpc/test_stream_upgrade.py::test_the_move_neither_loses_nor_reorders_a_message"

_ROWS = (
    (
        "O01", "a key stays valid after its offer was withdrawn",
        "test_key_is_worthless_once_its_port_has_closed",
        Edit(PORT, "self._offers.pop(offer.key, None)", "self._offers.get(offer.key)"),
    ),
    (
        "O02", "a starting node does not wait for a borrowed port",
        "test_starting_server_waits_for_a_borrowed_port",
        Edit(PORT, "if number:", "if False:"),
    ),
    (
        "O03", "peers that never connect keep the fixed port open",
        "test_peers_that_never_connect_cannot_keep_a_server_from_starting",
        Edit(PORT, "addresses.check_not_reclaimed(self._fixed_number)", "pass"),
    ),
    (
        "O04", "the fixed port closes while another offer is pending",
        "test_fixed_port_is_open_only_while_an_offer_is_pending",
        Edit(PORT, " and self._fixed not in used", ""),
    ),
)  # fmt: skip
_MOVE_ROWS = (
    (
        "O05", "a message overtakes a write that waits for the move to a direct connection",
        Edit(STREAM, "not self._writes and ", ""),
    ),
    (
        "O06", "a stream moves without marking the end of its gRPC messages",
        Edit(STREAM, 'await self._grpc.write(b"")', "pass"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(TESTS + test))
    for id_, what, edit in _MOVE_ROWS:
        yield Row(id_, what, edit, ("test",), tests(MOVE))
