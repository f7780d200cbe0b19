"""Scorecard rows for the checks of the links between nodes."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

DIRECTIONS = "tests/simulation/test_link_directions.py"

_ROWS = (
    (
        "LC1",
        "the health check tests the link between two followers in one direction",
        DIRECTIONS,
        Edit("shardkv.diagnosis.health_checks", "if source == node", "if source == node < to"),
    ),
    (
        "LC2",
        "the healer tests each link in one direction",
        DIRECTIONS,
        Edit(
            "shardkv.cluster.healing.peer_links",
            "failed_links(self._transport, links, clients)",
            "failed_links(self._transport, [(a, b) for a, b in links if a < b], clients)",
        ),
    ),
    (
        "LC3",
        "a step needs only the links from its receivers",
        "tests/shardkv/cluster/healing/test_required_links.py",
        Edit(
            "shardkv.cluster.healing.preconditions",
            ", *[(other, node) for node, other in pairs]",
            "",
        ),
    ),
)


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
