"""Tests that a run which would never end fails with its seed and a stack."""

import asyncio
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from simulator import watchdog
from simulator.watchdog import RunHung, run_with_watchdog

ROOT = Path(__file__).parents[2]


def shorten_real_limit(patch: pytest.MonkeyPatch) -> None:
    """Call this just before hanging, so that a slow machine cannot trigger the limit earlier."""
    patch.setattr(watchdog, "CALLBACK_SECONDS_MAX", watchdog.CHECK_SECONDS)


async def retries_forever(patch: pytest.MonkeyPatch) -> None:
    while True:  # noqa: ASYNC110
        await asyncio.sleep(1)


async def waits_forever(patch: pytest.MonkeyPatch) -> None:
    await asyncio.Event().wait()


async def ignores_cancellation(patch: pytest.MonkeyPatch) -> None:
    while True:
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            shorten_real_limit(patch)


async def spins(patch: pytest.MonkeyPatch) -> None:
    shorten_real_limit(patch)
    while True:
        with suppress(Exception):
            sum(range(100))


async def blocks(patch: pytest.MonkeyPatch) -> None:
    shorten_real_limit(patch)
    threading.Event().wait()


@pytest.mark.long_except("waits_forever", "blocks")
@pytest.mark.parametrize(
    "hang", [retries_forever, waits_forever, ignores_cancellation, spins, blocks]
)
def test_a_hung_run_fails_with_its_seed_and_the_innermost_function(hang, monkeypatch) -> None:
    async def outer() -> None:
        await hang(monkeypatch)

    async def main() -> None:
        await asyncio.create_task(outer())

    with pytest.raises(RunHung, match=f"in {hang.__name__}") as caught:
        run_with_watchdog(main(), virtual_seconds=60, seed=4711)

    assert caught.value.__notes__ == ["seed: 4711"]


def test_a_run_that_ends_keeps_its_result_or_error() -> None:
    async def divide(divisor: int) -> float:
        await asyncio.sleep(59)
        return 6 / divisor

    assert run_with_watchdog(divide(3), virtual_seconds=60) == 2
    with pytest.raises(ZeroDivisionError):
        run_with_watchdog(divide(0), virtual_seconds=60)


CAMPAIGN = """
import asyncio, sys
from {module}.__main__ import main
from shardkv.store.async_store import AsyncStore
from simulator import scenario, watchdog
from tests.robustness import runner

async def waits_forever(*args, **options):
    await asyncio.Event().wait()

async def spins(*args, **options):
    watchdog.CALLBACK_SECONDS_MAX = 0.25
    try:
        while True:
            pass
    finally:
        asyncio.get_running_loop().call_soon(setattr, watchdog, "CALLBACK_SECONDS_MAX", 120)
        AsyncStore.put = waits_forever

def hang_again(*args, create=AsyncStore.__init__, **options):
    AsyncStore.put = {hang}
    create(*args, **options)

# The workers import this file too.
AsyncStore.__init__ = hang_again
scenario.HANG_SECONDS = runner.STEP_SECONDS_MAX = 15
if __name__ == "__main__":
    sys.exit(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("hang", ["waits_forever", "spins"])
@pytest.mark.parametrize(
    ("module", "options"),
    [
        ("tests.robustness", "--failures 2"),
        ("simulator", "--seconds 2 --topology T0 --faults none --shrink-seconds 0"),
    ],
)
def test_a_parallel_campaign_reports_each_hung_seed(
    tmp_path: Path, module: str, options: str, hang: str
) -> None:
    script = tmp_path / "campaign.py"
    script.write_text(
        f"import sys; sys.path.insert(0, {str(ROOT)!r})" + CAMPAIGN.format(module=module, hang=hang)
    )
    command = [sys.executable, script, "--seeds", "1..2", "--jobs", "2", *options.split()]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode == 1, done.stderr
    assert done.stdout.count(" hangs: ") == 2, done.stdout + done.stderr
    assert done.stdout.count(f" in {hang}\n") >= 2
    assert "seed 1" in done.stdout and "seed 2" in done.stdout
