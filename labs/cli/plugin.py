"""The pytest plugin for `labs run`, loaded in every process that runs tests.

It keeps only the selected official tests and runs each with the requested seeds. It also adds these
`user_properties` to each report: the official test (`TEST`), the run's statistics (`FIGURES`), the
lines that explain a failure (`FOUND`), and the path of the visualization (`PAGE`).

PYTEST_DONT_REWRITE: this module is imported before pytest starts.
"""

import inspect
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

from labs.cli import catalog, replay_command
from labs.cli.catalog import LabTest
from labs.harness import failure_report, run_stats
from labs.harness.edition import (
    REPEAT_MARK,
    Edition,
    configure,
    implementation,
    is_real_time,
    plain_id,
)
from labs.harness.run_stats import RunStats
from labs.harness.source_lint import lint_source
from labs.loading import load
from shardkv.util.output_files import is_stream
from simulator.page import files
from simulator.page.record import RECORDER, Finding, Recorder

TEST, FIGURES, FOUND, PAGE = "lab_test", "lab_figures", "lab_found", "lab_page"

RECOGNISED: Final = pytest.StashKey[LabTest]()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("labs")
    group.addoption("--lab-part", default="all")
    group.addoption("--lab-test", default=None)
    group.addoption("--lab-edition", default=None)
    group.addoption("--lab-seed", default=None)
    group.addoption("--lab-repeat", type=int, default=1)
    group.addoption("--lab-page", default=None)


@pytest.fixture(autouse=True)
def lab_seed(request: pytest.FixtureRequest) -> None:
    """Set the seed before the test's own fixtures read it."""
    seed = getattr(request, "param", None)
    if seed is not None:
        configure(seed=seed)


@pytest.hookimpl(trylast=True)  # so that the seed comes last in the test ID
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    repeat: int = metafunc.config.getoption("--lab-repeat")
    seed: str | None = metafunc.config.getoption("--lab-seed")
    if repeat == 1 and seed is None:
        return  # each test uses its default seed
    drawn = seeds(seed, repeat)
    ids = [f"{REPEAT_MARK}{seed}" for seed in drawn]
    metafunc.parametrize("lab_seed", drawn, ids=ids, indirect=True)


def seeds(first: str | None, repeat: int) -> list[str]:
    """Return `repeat` seeds, counting up from `first` (default 1).

    A non-numeric seed `word` gives `word/0`, `word/1` and so on.
    """
    first = "1" if first is None else first
    if repeat == 1:
        return [first]
    if first.isascii() and first.isdigit():
        return [str(int(first) + number) for number in range(repeat)]
    return [f"{first}/{number}" for number in range(repeat)]


@pytest.hookimpl(tryfirst=True)  # before pytest-xdist adds its group names to the IDs
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    part, name, edition = (
        config.getoption(f"--lab-{option}") for option in ("part", "test", "edition")
    )
    chosen: list[pytest.Item] = []
    for item in items:
        test = catalog.recognise(plain_id(item.nodeid), _edition_of(item))
        if test is not None and catalog.matches(test, part, name, edition):
            item.stash[RECOGNISED] = test
            item.user_properties.append((TEST, (test.nodeid, test.edition)))
            chosen.append(item)
    items[:] = chosen


def _edition_of(item: pytest.Item) -> str | None:
    """Return the edition that a test declares, as a parameter or for its whole module."""
    said = getattr(getattr(item, "module", None), "EDITION", None)
    callspec = getattr(item, "callspec", None)
    if callspec is not None:
        said = callspec.params.get("edition", said)
    return said.value if isinstance(said, Edition) else None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    collected_stats: list[RunStats] = []

    def note(of_run: RunStats) -> None:
        collected_stats[:] = [of_run]
        item.user_properties.append((FIGURES, tuple(of_run)))

    recorder = Recorder()
    token = RECORDER.set(recorder)
    try:
        with run_stats.reporting_to(note):
            result = yield
    except pytest.skip.Exception:
        raise
    except (Exception, pytest.fail.Exception) as error:
        found = failure_report.findings_of(error, recorder if recorder.groups else None)
        found += _habits()
        item.user_properties.append((FOUND, failure_report.lines(found)))
        _leave_page(item, recorder, collected_stats, found)
        raise
    finally:
        RECORDER.reset(token)
    if item.config.getoption("--lab-page") is not None:
        _leave_page(item, recorder, collected_stats, [])
    return result


def _habits() -> list[Finding]:
    """Return warnings about calls in the student's source that break under virtual time."""
    name = implementation()
    file = None if name is None else inspect.getsourcefile(load(name))
    if file is None:
        return []
    source = Path(file).read_text(encoding="utf-8", errors="replace")
    return [Finding(text=habit.describe(Path(file).name)) for habit in lint_source(source)]


def _leave_page(
    item: pytest.Item, recorder: Recorder, collected_stats: list[RunStats], found: list[Finding]
) -> None:
    """Write the run's visualization, unless the lab has no Raft servers to show."""
    if not recorder.groups or not collected_stats:
        return
    test, seed = item.stash[RECOGNISED], collected_stats[0].seed
    names = (test.official.name, test.edition)
    about = {
        "title": " ".join(names),
        "seed": seed,
        "again": replay_command.command(test, seed, implementation(), is_real_time()),
    }
    wanted: str | None = item.config.getoption("--lab-page")
    path: Path | str = wanted or files.path_of(*names, seed)
    if wanted is not None and len(item.session.items) > 1 and not is_stream(wanted):
        # Several runs share one requested path, so give each a distinct name.
        path = Path(wanted)
        path = path.with_name(f"{path.stem}-{files.path_of(*names, seed).name}")
    item.user_properties.append((PAGE, files.write(path, recorder, about, found)))
