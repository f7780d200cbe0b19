"""Tests for the limit on responses that clients do not read, in virtual time."""

import asyncio

from labrpc.admission.slow_readers import CHECK_SECONDS, SlowReaders
from labrpc.sim.loop import run


class Connection:
    """A transport whose client reads `rate` bytes between two checks."""

    def __init__(self, unsent, rate=0):
        self.unsent, self.rate, self.is_aborted = unsent, rate, False

    def get_write_buffer_size(self):
        self.unsent -= self.rate
        return self.unsent

    def abort(self):
        self.is_aborted = True


def aborted_of(connections, resumed=()):
    async def main():
        readers = SlowReaders(bytes_max=100)
        for connection in connections:
            readers.add(connection)
        for connection in resumed:
            readers.discard(connection)
        await asyncio.sleep(2.5 * CHECK_SECONDS)

    run(main())
    return [connection.is_aborted for connection in connections]


def test_stalled_clients_within_the_limit_stay_connected():
    assert aborted_of([Connection(50), Connection(50)]) == [False, False]


def test_the_largest_stalled_clients_are_closed_until_the_rest_fit():
    connections = [Connection(size) for size in (30, 80, 60, 70)]

    assert aborted_of(connections) == [False, True, False, True]


def test_clients_that_read_stay_connected_above_the_limit():
    assert aborted_of([Connection(500, rate=1), Connection(20)]) == [False, True]


def test_a_connection_that_has_resumed_no_longer_counts():
    connections = [Connection(90), Connection(80)]

    assert aborted_of(connections, resumed=connections[1:]) == [False, False]
