"""Tests that grpcio cannot deadlock with a thread that configures logging."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from labrpc.grpc.aio_logger import LOGGER, avoid_logging_lock
from labrpc.grpc.tls import Tls, TlsMaterial, dial, dial_with
from labrpc.transport import Address

WAIT_SECONDS = 10


@pytest.fixture
def logger() -> Iterator[logging.Logger]:
    """Return grpcio's logger as it is before the first connection."""
    logger = logging.getLogger(LOGGER)
    vars(logger).pop("isEnabledFor", None)
    level = logger.level
    yield logger
    logger.setLevel(level)
    avoid_logging_lock()


@pytest.mark.parametrize("uses_tls", [False, True], ids=["plain", "tls"])
def test_a_call_starts_while_another_thread_configures_logging(
    tmp_path: Path, logger: logging.Logger, uses_tls: bool
) -> None:
    """Otherwise, the call waits with grpcio's lock, which a finalizer in that thread may need."""
    is_configuring, has_started = threading.Event(), threading.Event()
    started_in_time: list[bool] = []

    def configure_logging() -> None:
        with logging._lock:  # as in `logging.config.dictConfig`
            logger.setLevel(logging.WARNING)
            is_configuring.set()
            started_in_time.append(has_started.wait(WAIT_SECONDS))

    async def main() -> None:
        address = Address(f"unix:{tmp_path}/closed")
        if uses_tls:
            material = TlsMaterial(ca=b"", certificate=b"", key=b"")
            channel = dial_with(address, Tls(lambda: material), material, ())
        else:
            channel = dial(address, None, ())
        thread = threading.Thread(target=configure_logging)
        thread.start()
        is_configuring.wait()
        call = channel.stream_stream("/Service/Method")()
        has_started.set()
        thread.join()
        call.cancel()
        await channel.close()

    asyncio.run(main(), debug=False)

    assert started_in_time == [True]


@pytest.mark.parametrize("threshold", [logging.NOTSET, logging.DEBUG, logging.ERROR])
@pytest.mark.parametrize("disabled_up_to", [logging.NOTSET, logging.WARNING])
@pytest.mark.parametrize("is_disabled", [False, True])
def test_grpcio_logs_the_same_messages(
    logger: logging.Logger,
    monkeypatch: pytest.MonkeyPatch,
    threshold: int,
    disabled_up_to: int,
    is_disabled: bool,
) -> None:
    avoid_logging_lock()
    monkeypatch.setattr(logger, "disabled", is_disabled)
    monkeypatch.setattr(logger.manager, "disable", disabled_up_to)
    logger.setLevel(threshold)

    for level in (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR):
        assert logger.isEnabledFor(level) == logging.Logger.isEnabledFor(logger, level)
