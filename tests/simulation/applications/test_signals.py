"""Tests for signals with several processes and under faults. See also `test_cpython_parity.py`."""

import signal
import time
from contextlib import suppress

import pytest

import shardkv
from simulator.applications.processes import NotSimulated
from tests.support.app_examples import first_failure
from tests.support.stdlib_programs import handling, time_out

pytestmark = pytest.mark.long


@pytest.fixture
def real_handler():
    with handling(signal.SIGTERM, time_out):
        yield
        assert signal.getsignal(signal.SIGTERM) is time_out


@pytest.mark.shardkv_sim(seeds=3)
def test_each_process_inherits_the_real_handler_and_may_replace_it(shardkv_sim, real_handler):
    def work(kv):
        received = []
        with pytest.raises(TimeoutError):
            signal.raise_signal(signal.SIGTERM)
        signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
        time.sleep(1)
        signal.raise_signal(signal.SIGTERM)
        return received

    assert shardkv_sim.run(work, work) == [[signal.SIGTERM]] * 2


def test_a_fatal_signal_fails_the_test_instead_of_killing_pytest():
    outcome = first_failure(lambda sim: sim.run(lambda _: signal.raise_signal(signal.SIGKILL)))

    assert isinstance(outcome.failure, NotSimulated)
    assert "the default action of signal 9" in str(outcome.failure)


@pytest.mark.shardkv_sim(seeds=10)
def test_a_client_works_after_an_alarm_has_interrupted_its_call(shardkv_sim):
    def work(kv):
        signal.signal(signal.SIGALRM, time_out)
        with pytest.raises(TimeoutError):
            signal.setitimer(signal.ITIMER_REAL, 0.02)
            while True:
                with suppress(shardkv.ShardKVError):
                    kv.add("count")
        kv.put("done", "yes", timeout=500)

    shardkv_sim.run(work, work, restart=True)
    assert shardkv_sim.kv.get("done") == b"yes"
