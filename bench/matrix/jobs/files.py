"""Files. The large one has 1 KiB for each key of a bulk write."""

import os
from typing import Final

from bench.matrix.clients.base import StoreClient
from bench.matrix.dataset import Dataset
from bench.matrix.job import Jobs, Steps, Timed, expect

WRITE: Final = "file write, per MiB"
KIB: Final = 1024
JOBS: Final = Jobs[StoreClient]()


@JOBS.add(WRITE, once=True)
def write(store: StoreClient, data: Dataset) -> Steps:
    content = os.urandom(data.bulk_size * KIB)
    yield Timed(lambda: store.write_file("large", content), data.bulk_size / KIB)
    expect(b"".join(store.read_file("large")) == content, True)


@JOBS.add("file read, per MiB", needs=[WRITE])
def read(store: StoreClient, data: Dataset) -> Steps:
    length = data.bulk_size * KIB
    yield Timed(lambda: expect(sum(map(len, store.read_file("large"))), length), length / KIB**2)


@JOBS.add("file of 4 KiB, write and read")
def small_file(store: StoreClient, data: Dataset) -> Steps:
    padding = os.urandom(4 * KIB - 8)

    def call() -> None:
        store.write_file("small", content := os.urandom(8) + padding)
        expect(b"".join(store.read_file("small")), content)

    yield Timed(call)
