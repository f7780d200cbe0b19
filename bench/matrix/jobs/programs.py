"""Short-lived clients, and the command-line tools. Their times include the start of a process."""

import sys
from pathlib import Path
from typing import Final

from bench.matrix.clients.base import StoreClient, run
from bench.matrix.dataset import FIRST_KEY, PREFIX, Dataset
from bench.matrix.job import Jobs, Steps, Timed, WrongResult, expect
from bench.matrix.jobs.keys import LOAD, expect_changes

BACK_UP: Final = "backup, per key"
BACKUP: Final = Path("backup")
JOBS: Final = Jobs[StoreClient](LOAD)


@JOBS.add("python: import")
def python_import(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: run(sys.executable, "-c", store.import_code))


@JOBS.add("open, get and close")
def open_and_get(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(store.short_session(FIRST_KEY, {}), data.values[FIRST_KEY]))


@JOBS.add("open, 20 puts and close")
def open_and_put(store: StoreClient, data: Dataset) -> Steps:
    yield Timed(lambda: store.short_session(FIRST_KEY, data.change(20)))
    expect_changes(store, data)


@JOBS.add("python: import, open, get")
def python_get(store: StoreClient, data: Dataset) -> Steps:
    code = store.get_code(FIRST_KEY)
    with store.released():
        printed = yield Timed(lambda: run(sys.executable, "-c", code))
    expect(data.values[FIRST_KEY] in printed, True)


@JOBS.add("CLI get")
def cli_get(store: StoreClient, data: Dataset) -> Steps:
    with store.released():
        printed = yield Timed(lambda: store.cli_get(FIRST_KEY))
    expect(data.values[FIRST_KEY] in printed, True)


@JOBS.add("CLI export, per key", once=True)
def cli_export(store: StoreClient, data: Dataset) -> Steps:
    path = Path("export.jsonl")
    with store.released():
        yield Timed(lambda: store.cli_export(PREFIX, path), data.size)
    expect(path.read_bytes().count(b'"key"'), data.size)
    path.unlink()


@JOBS.add(BACK_UP, once=True)
def back_up(store: StoreClient, data: Dataset) -> Steps:
    with store.released():
        yield Timed(lambda: store.back_up(BACKUP), data.size)
    _expect_room_for_values(BACKUP, data)


@JOBS.add("restore, per key", once=True, needs=[BACK_UP])
def restore(store: StoreClient, data: Dataset) -> Steps:
    """shardkv and etcd verify their checksums while they restore. The result is not started."""
    target = Path("restored")
    yield Timed(lambda: store.restore(BACKUP, target), data.size)
    _expect_room_for_values(target, data)


@JOBS.add("CLI import, per key", once=True)
def cli_import(store: StoreClient, data: Dataset) -> Steps:
    path = Path("import.csv")
    with path.open("w") as file:
        file.write("key,value\n")
        file.writelines(f"{k},{value.decode()}\n" for k, value in data.bulk_values("i/").items())
    with store.released():
        yield Timed(lambda: store.cli_import(path), data.bulk_size)
    expect(store.count_imported(f"i/{PREFIX}"), data.bulk_size)


def _expect_room_for_values(path: Path, data: Dataset) -> None:
    """Verify the size of a file or directory. Hexadecimal digits compress to half at best."""
    found = sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())
    if found < data.size * data.value_bytes // 2:
        raise WrongResult(f"{path} has only {found:,} bytes, which cannot hold all values")
