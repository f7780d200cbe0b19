"""Tests for a file that is closed explicitly while an exception is being handled."""

import pytest

from shardkv import FileNotWritten
from tests.support.both_clients import done, is_blocking, on_both_clients, read_file, write_file


async def open_and_write(kv, data):
    opening = kv.files.open("f", "wb")
    file = opening if is_blocking(kv) else await opening
    await done(file.write(data))
    return file


@on_both_clients
async def test_close_in_finally_keeps_the_old_file_and_the_exception(kv):
    await write_file(kv, "f", b"old")
    file = await open_and_write(kv, b"half")
    with pytest.raises(KeyError):
        try:
            raise KeyError
        finally:
            await done(file.close())

    await done(file.close())
    assert await read_file(kv, "f") == b"old"


@on_both_clients
async def test_close_in_except_reports_that_the_file_was_not_written(kv):
    await write_file(kv, "f", b"old")
    file = await open_and_write(kv, b"half")
    try:
        raise KeyError
    except KeyError:
        with pytest.raises(KeyError, match="file was not written"):
            await done(file.close())

    assert await read_file(kv, "f") == b"old"


@on_both_clients
async def test_an_older_or_a_finished_exception_does_not_prevent_publication(kv):
    try:
        raise KeyError
    except KeyError:
        file = await open_and_write(kv, b"crash ")
        try:
            raise ValueError
        except ValueError:
            await done(file.write(b"report"))
        await done(file.close())

    assert await read_file(kv, "f") == b"crash report"


@pytest.mark.parametrize("silent", [SystemExit, GeneratorExit])
@on_both_clients
async def test_close_during_a_silent_exit_reports_that_the_file_was_not_written(kv, silent):
    file = await open_and_write(kv, b"half")
    with pytest.raises(FileNotWritten, match=silent.__name__):
        try:
            raise silent
        finally:
            await done(file.close())
