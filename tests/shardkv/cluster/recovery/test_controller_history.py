"""Tests for collecting from the nodes the history that a recovered controller is missing."""

from itertools import permutations
from typing import Any, cast

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardctrler.types import ConfigNumber, Directory, ShardConfig, View
from shardkv.cluster.recovery.assessment import RecoveryRefused
from shardkv.cluster.recovery.controller_history import (
    HistoryDiverged,
    MissedChanges,
    MissingHistory,
    describe_missed_changes,
    find_missed_changes,
    find_missing_history,
)
from shardkv.protocol.kv import BadFrame, pack
from shardkv.protocol.views import (
    Page,
    decode_page,
    decode_page_request,
    encode_page,
    encode_page_request,
    encode_view_reply,
)
from tests.support.stores import A, B, History

HISTORY = History()
ONE = HISTORY.then(A, A, B, B)
TWO = HISTORY.then(A, B, B, B)
THREE = HISTORY.then(B, B, B, B)
OTHER_TWO = History()
OTHER_TWO.then(A, A, B, B)
OTHER_TWO.then(B, A, B, B)


class Node:
    """A node's configuration pages, and the directory of the newest view that it has received."""

    def __init__(self, *configs: ShardConfig, version: int | None = None) -> None:
        self._configs = {config.number: config for config in configs}
        heard = None if version is None else View(configs[-1], Directory(version))
        self._view = encode_view_reply(heard)

    def answer(self, method: str, body: bytes) -> bytes:
        if not body:
            return self._view
        page = self._configs.get(decode_page_request(body))
        return encode_page(Page(max(self._configs, default=0), page))


class Network:
    def __init__(self, **nodes: Node | None) -> None:
        self.nodes = nodes

    async def call(self, to: str, method: str, body: bytes, *, timeout: float) -> bytes:
        node = self.nodes[to]
        if node is None:
            raise Unreachable("nobody is there")
        return node.answer(method, body)


def ask(survivor: View, **nodes: Node | None) -> MissingHistory:
    network = Network(**nodes)
    return run(
        find_missing_history(cast(Any, network), [Address(name) for name in nodes], survivor)
    )


def test_missing_configurations_are_collected_from_any_node() -> None:
    """One node has the newest configuration, another has a group at the one in between, and a third
    has none."""
    found = ask(
        View(ONE, Directory(4)), n1=Node(THREE, version=9), n2=Node(ONE, TWO), n3=Node(), n4=None
    )

    assert found.configs == (TWO, THREE)
    assert found.directory == Directory(9)


def test_no_history_is_missing_if_no_node_is_ahead() -> None:
    assert not ask(View(TWO, Directory(4)), n1=Node(TWO, version=4), n2=Node(ONE), n3=None)


def test_plan_reports_recoverable_and_missing_configurations() -> None:
    def plan(at_config: int, **nodes: Node | None) -> tuple[MissedChanges, list[str]]:
        network = Network(**nodes)
        addresses = [Address(name) for name in nodes]
        found = run(find_missed_changes(cast(Any, network), addresses, at_config))
        return found, describe_missed_changes(found)

    found, lines = plan(1, n1=Node(ONE, TWO, THREE), n2=Node(), n3=None)
    assert found == MissedChanges(1, 3, ())
    assert lines == [
        "configurations 2 to 3: missing from the survivor; they will be copied from other nodes"
    ]
    found, lines = plan(1, n1=Node(ONE), n2=Node(THREE))
    assert found == MissedChanges(1, 3, (2,))
    assert (
        "MISSING: no responding node has configuration 2" in lines[1]
        and "start the nodes" in lines[1]
    )
    found, lines = plan(3, n1=Node(THREE), n2=None)
    assert found == MissedChanges(3, 3, ())
    assert lines == [
        "configurations: the survivor has every one that the responding nodes know, up to 3"
    ]


def test_newer_directory_alone_counts_as_missing_history() -> None:
    found = ask(View(TWO, Directory(4)), n1=Node(TWO, version=5))

    assert found == MissingHistory((), Directory(5)) and found


def test_the_newest_directory_is_chosen_whichever_node_has_it() -> None:
    for versions in permutations((3, 5, 6)):
        nodes = {f"n{at}": Node(TWO, version=version) for at, version in enumerate(versions)}

        assert ask(View(TWO, Directory(4)), **nodes).directory == Directory(6)


def test_unavailable_configuration_stops_recovery_with_advice() -> None:
    with pytest.raises(HistoryDiverged, match=r"configuration 2 was committed.*start the nodes"):
        ask(View(ONE, Directory(4)), n1=Node(ONE), n2=Node(THREE))


def test_a_node_that_cannot_return_configurations_stops_the_recovery() -> None:
    class Older(Node):
        def answer(self, method: str, body: bytes) -> bytes:
            return self._view  # 0.9.0 ignores the request.

    with pytest.raises(RecoveryRefused, match="n2 runs another version"):
        ask(View(ONE, Directory(4)), n1=Node(ONE), n2=Older(THREE, version=9))


def test_conflicting_configurations_raise_history_diverged() -> None:
    with pytest.raises(HistoryDiverged, match="configuration 2 differs between"):
        ask(View(OTHER_TWO.configs[2], Directory(4)), n1=Node(TWO))


BAD = [
    pytest.param(decode_page_request, (1, -1), id="a negative number"),
    pytest.param(decode_page_request, (1, "2"), id="a number as text"),
    pytest.param(decode_page, (1, 2), id="no configuration"),
    pytest.param(decode_page, (1, 2, "text"), id="a configuration as text"),
    pytest.param(decode_page, (1, 2, b"\x00"), id="a damaged configuration"),
]


@pytest.mark.parametrize(("decode", "fields"), BAD)
def test_malformed_history_page_is_rejected(decode: Any, fields: tuple[object, ...]) -> None:
    with pytest.raises(BadFrame):
        decode(pack(fields))


def test_history_page_round_trips() -> None:
    for page in (Page(7, None), Page(0, None), Page(7, THREE)):
        assert decode_page(encode_page(page)) == page
    assert decode_page_request(encode_page_request(7)) == ConfigNumber(7)
