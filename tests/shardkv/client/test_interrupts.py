"""Tests that an exception that interrupts a blocking call reaches its caller unchanged."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial

import pytest

import shardkv


class SoftTimeLimit(Exception):
    pass


def expire(*_: object) -> None:
    raise SoftTimeLimit


class Limiter:
    def __call__(self, *_: object) -> None:
        raise SoftTimeLimit

    def expire(self, *_: object) -> None:
        raise SoftTimeLimit


class InterruptedCodec:
    """Receives a signal the first time that it is called."""

    def __init__(self) -> None:
        self._signals = [signal.SIGUSR1]

    def dumps(self, value: bytes) -> bytes:
        if self._signals:
            signal.raise_signal(self._signals.pop())
        return value

    loads = dumps


@pytest.fixture(scope="module")
def kv() -> Iterator[shardkv.Store]:
    with shardkv.open(":memory:", shards=1) as store:
        yield store


@pytest.fixture(
    params=[expire, partial(expire, 1), Limiter(), Limiter().expire],
    ids=["function", "partial", "object", "method"],
)
def handler(request: pytest.FixtureRequest) -> Iterator[None]:
    before = signal.signal(signal.SIGUSR1, request.param)
    yield
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.usefixtures("handler")
def test_a_view_does_not_report_a_signal_as_a_codec_error(kv: shardkv.Store) -> None:
    kv.put("view/key", "value")

    with pytest.raises(SoftTimeLimit):
        kv.view("view/", InterruptedCodec())["key"] = b"other"
    with pytest.raises(SoftTimeLimit):
        kv.view("view/", InterruptedCodec()).get("key")
    with kv.view("view/", InterruptedCodec()).watch(existing=True) as changes:
        with pytest.raises(SoftTimeLimit):
            next(changes)
        assert changes.next(0) == ("key", b"value", kv.get_row("view/key").version)


@pytest.mark.usefixtures("handler")
def test_transact_does_not_retry_a_function_that_a_signal_interrupted(kv: shardkv.Store) -> None:
    signals = [signal.SIGUSR1]

    def function(t: shardkv.Transaction) -> None:
        t.get("counter")
        if signals:
            with shardkv.outside():
                kv.add("counter")  # A conflict, after which any other exception leads to a retry.
            signal.raise_signal(signals.pop())

    with pytest.raises(SoftTimeLimit):
        kv.transact(function)


GREEN = """
import sys, warnings
warnings.simplefilter("ignore")  # eventlet's own
if sys.argv[1] == "gevent":
    from gevent import Timeout, monkey
    monkey.patch_all()
else:
    from eventlet import Timeout, monkey_patch
    monkey_patch()
from labrpc.grpc.green_threads import OneShotEvent

assert not OneShotEvent().acquire(0.01)
for seconds in (-1, 30):
    deadline = TimeoutError("the caller's deadline")
    try:
        with Timeout(0.01, deadline):
            OneShotEvent().acquire(seconds)
    except TimeoutError as error:
        assert error is deadline
    else:
        sys.exit("the deadline was swallowed")
"""


@pytest.mark.long
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
def test_a_green_thread_gets_its_own_deadline_while_it_waits(library: str) -> None:
    subprocess.run([sys.executable, "-c", GREEN, library], timeout=60, check=True)
