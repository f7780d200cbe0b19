"""Scripted scenarios. Unlike seeds, they keep their meaning when the generator changes."""

from typing import Final

from tests.signals.scenario import FOLLOWER, LEADER, OTHER_FOLLOWER, Action, Scenario


def _stop_after(fault: Action, node: int = OTHER_FOLLOWER, gate: str = "wait") -> Scenario:
    return Scenario((fault,), stops=(node,), gate=gate)


def _lasting(fault: str) -> Scenario:
    return Scenario((Action(fault),), is_lasting=True)


CASES: Final = {
    "wait-with-a-cut-off-follower": _stop_after(Action("cut link", LEADER, FOLLOWER)),
    "wait-with-separated-followers": _stop_after(Action("cut link"), LEADER),
    "hook-with-a-stalled-log": _stop_after(Action("large messages everywhere"), gate="pre-rollout"),
    "status-with-a-wrong-secret": _lasting("wrong secret"),
    "status-with-a-stalled-log": _lasting("large messages everywhere"),
    "status-with-an-emptied-disk": _lasting("emptied disk")._replace(grace=None),
    "transfer-with-latency": Scenario((Action("latency"),), command=Action("transfer")),
}
"""The scenarios that `mutations.py` relies on. `make test` runs them."""

MORE_CASES: Final = {
    "wait-with-a-wrong-secret": _stop_after(Action("wrong secret")),
    "hook-with-a-blocked-peer-port": _stop_after(Action("blocked peer port"), gate="pre-rollout"),
    "status-with-a-blocked-repair": _lasting("emptied small disk"),
    "recovery-after-a-failed-repair": Scenario(
        (Action("emptied disk"), Action("stalled disk")), delay=20.0
    ),
}
