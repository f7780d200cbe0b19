"""A failed connection is a finding only if its target ran throughout the rehearsal."""

import pytest

from labrpc.errors import Unknown
from labrpc.sim.loop import run
from shardkv.diagnosis.self_checks import fetch_self_checks
from shardkv.protocol import admin
from shardkv.protocol.self_check import SELF_CHECK, FailedConnection, Rehearsal, SelfCheck
from tests.support.node_reports import node

N1 = node("n1")
N2 = node("n2")
FAILURES = (FailedConnection("n2", "peer", "refused"),)
FIELDS = ("failed_connections", "unreachable")


def fetch(report, n2_afterward):
    """Return what a caller makes of n1's report, given the status that n2 has by then."""
    replies = {(N1.client, SELF_CHECK): report, (N2.client, admin.STATUS): n2_afterward}

    class Nodes:
        async def call(self, to, method, body, timeout):
            if (reply := replies.get((to, method))) is None:
                raise Unknown("no response")
            return admin.encode(reply)

    return run(fetch_self_checks(Nodes(), {"n1": N1, "n2": N2}, 0))["n1"]


@pytest.mark.parametrize("field", FIELDS)
def test_a_failure_counts_if_its_target_is_still_running(field):
    check = fetch(SelfCheck(Rehearsal(**{field: FAILURES})), N2)

    assert check == SelfCheck(Rehearsal(failed_connections=FAILURES))


@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize(
    "afterward",
    [None, N2._replace(state="stopping"), N2._replace(boot=N2.boot + 1)],
    ids=["stopped", "stopping", "restarted"],
)
def test_a_rehearsal_that_overlaps_a_restart_is_neither_a_failure_nor_a_success(field, afterward):
    check = fetch(SelfCheck(Rehearsal(**{field: FAILURES})), afterward)

    assert check == SelfCheck(is_current=0)


def test_an_old_rehearsal_may_have_found_the_target_down():
    check = fetch(SelfCheck(Rehearsal(unreachable=FAILURES), is_current=0), N2)

    assert check == SelfCheck(is_current=0)
