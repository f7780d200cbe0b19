"""`shardkv files`: upload, download, list and remove files of any size."""

import codecs
import os
import sys
from collections.abc import Awaitable, Callable
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from raft import file_checks
from shardkv.cli import output
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import refused, usage_error
from shardkv.cli.file_transfer import (
    PIECE_BYTES,
    Job,
    Skipped,
    Totals,
    download_file,
    note_skipped,
    open_regular,
    transfer_all,
    upload,
    upload_jobs,
)
from shardkv.cli.main import LazyGroup
from shardkv.cli.options import KEY, escaped_option
from shardkv.cli.output import print_json
from shardkv.cli.request import (
    Request,
    cluster_options_with_timeout,
    print_result,
    run,
    run_on_store,
)
from shardkv.cli.terminal import progress_toward
from shardkv.common.limits import KIB, MIB
from shardkv.util.output_files import STANDARD_OUTPUT, descriptor_of, is_stream
from shardkv.util.text import byte_size, plural, shown, shown_path, text_fields

if TYPE_CHECKING:
    from shardkv.store.async_store import AsyncStore

CONCURRENCY: Final = 6
"""Number of concurrent transfers. Each large file has a few MiB in flight."""
STEP_SECONDS: Final = 60.0
"""Default `--timeout`, which applies to each step, such as one chunk of a file."""


@cli_command(
    "shardkv files put a.mp4 video/",
    "shardkv files get video/a.mp4 > a.mp4",
    "shardkv files ls -l",
    name="files",
    cls=LazyGroup,
    table={
        "put": ("shardkv.cli.files:put", "Upload a file or a directory tree."),
        "get": ("shardkv.cli.files:get", "Download a file, or all files under a prefix."),
        "ls": ("shardkv.cli.files:ls", "List files."),
        "rm": ("shardkv.cli.files:rm", "Remove files."),
    },
    suggestions={
        **dict.fromkeys(("delete", "del", "remove"), "rm"),
        **dict.fromkeys(("cat", "download"), "get"),
        "list": "ls",
        "upload": "put",
    },
)
def files() -> None:
    """Upload, download, list and remove files of any size.

    A file becomes visible only when its upload is complete. `shardkv get` and `put` work on values,
    which are limited to 1 MiB.
    """


@cli_command(
    "shardkv files put a.mp4 video/",
    "shardkv files put ./site",
    "tar c src | shardkv files put - backup/src.tar",
)
@click.argument("source", metavar="FILE|DIRECTORY|-", type=click.UNPROCESSED)
@click.argument("prefix", default="", type=KEY)
@cluster_options_with_timeout(STEP_SECONDS)
def put(request: Request, source: str, prefix: bytes) -> None:
    """Upload a file, or every file in a directory tree.

    The key is PREFIX followed by the file's name or, for a directory, by its relative path. For
    standard input (`-`), a pipe or a device, PREFIX is the whole key.

    Symbolic links to directories, special files and unreadable files inside the tree are skipped,
    and the command then exits with status 1.
    """
    place, totals = Path(source), Totals()
    if is_stream(source):
        if not prefix:
            raise usage_error(
                "a key is required when uploading from a pipe or device; pass it as PREFIX"
            )
        if source == "-" and sys.stdin is None:  # closed with `<&-`
            raise usage_error("cannot read `-`: standard input is closed")
        handle = 0 if source == "-" else os.open(place, os.O_RDONLY | os.O_CLOEXEC | os.O_NOCTTY)
        size = run_on_store(
            request, lambda kv: upload(kv.files, handle, prefix, request.timeout), write=True
        )
        _print_summary(request, Totals(1, size))
        return
    if file_checks.is_dir(place):
        jobs = upload_jobs(place, prefix, totals)
    elif file_checks.exists(place):
        jobs = [Job(prefix + os.fsencode(place.name), place, place.stat().st_size)]
    else:
        raise usage_error(f"{shown_path(source)}: no such file or directory")
    run(_transfer_all(request, jobs, _put_one, totals), write=True)
    _print_summary(request, totals)
    if totals.skipped:
        raise refused("some files were not uploaded")


async def _put_one(kv: "AsyncStore", job: Job, seconds: float, moved: Callable[[int], None]) -> int:
    with open_regular(job.path) as source:
        return await upload(kv.files, source.fileno(), job.key, seconds, moved)


@cli_command(
    "shardkv files get video/a.mp4 > a.mp4",
    "shardkv files get video/a.mp4 ./a.mp4",
    "shardkv files get video/ ./copies",
)
@click.argument("key", type=KEY)
@click.argument("to", required=False, type=click.UNPROCESSED, metavar="[PATH]")
@escaped_option
@cluster_options_with_timeout(STEP_SECONDS)
def get(request: Request, key: bytes, to: str | None) -> None:
    """Download a file to PATH, or to standard output if PATH is `-` or omitted.

    The file appears at PATH only when it is complete, and replaces any existing file. Symbolic
    links are followed. PATH can also be a device or a named pipe. If standard output is a terminal,
    unprintable characters are escaped as in `shardkv get`.

    If KEY ends with `/`, download every file under that prefix into the directory PATH. Keys that
    do not map to a path inside PATH, such as `../x`, are skipped, and the command then exits with
    status 1.
    """
    totals = Totals()
    if to == "":
        raise usage_error("PATH must not be empty")
    if not key.endswith(b"/"):
        if to is None and sys.stdout.isatty():
            raise usage_error(
                "standard output is a terminal; specify a PATH or redirect the output"
            )
        if to is None or descriptor_of(to) == 1:
            run(_get_stream(request, key))
            return
        path = Path(to)
        if to.endswith("/") or file_checks.is_dir(path):
            path /= os.fsdecode(key.rpartition(b"/")[2])
        run(_transfer_all(request, [Job(key, path, 0)], _get_one, totals))
    elif to in (None, STANDARD_OUTPUT):
        raise usage_error("a destination directory is required to download a prefix")
    else:
        run(_download_prefix(request, key, Path(to), totals))
    _print_summary(request, totals)
    if totals.skipped:
        raise refused("some files were not downloaded")


async def _get_stream(request: Request, key: bytes) -> None:
    async with request.store() as kv, kv.files.open(key, timeout=request.timeout) as source:
        if sys.stdout.isatty():
            decode = codecs.getincrementaldecoder("utf-8")("surrogateescape").decode
            while piece := await source.read(PIECE_BYTES):
                sys.stdout.write(output.for_terminal(decode(piece)))
            sys.stdout.write(output.for_terminal(decode(b"", final=True)))
            return
        try:
            await download_file(source, STANDARD_OUTPUT)
        except OSError as error:
            raise output.lost_output_error(error) from error


async def _download_prefix(
    request: Request, prefix: bytes, directory: Path, totals: Totals
) -> None:
    jobs: list[Job] = []
    async with request.store() as kv:
        async for info in kv.files.list(prefix, timeout=request.timeout):
            parts = info.key[len(prefix) :].split(b"/")
            if any(part in (b"", b".", b"..") or b"\0" in part for part in parts):
                why = "the key is not a valid relative path"
                totals.skipped.append(Skipped(shown(info.key), why, why))
            else:
                path = directory.joinpath(*[os.fsdecode(part) for part in parts])
                jobs.append(Job(info.key, path, info.size))
    await _transfer_all(request, jobs, _get_one, totals)


async def _get_one(kv: "AsyncStore", job: Job, seconds: float, moved: Callable[[int], None]) -> int:
    async with kv.files.open(job.key, timeout=seconds) as source:
        job.path.parent.mkdir(parents=True, exist_ok=True)
        await download_file(source, job.path, moved)
        return source.size


async def _transfer_all(
    request: Request,
    jobs: list[Job],
    copy: Callable[["AsyncStore", Job, float, Callable[[int], None]], Awaitable[int]],
    totals: Totals,
) -> None:
    async with request.store(writes=copy is _put_one) as kv:
        with progress_toward(sum(job.size for job in jobs), byte_size) as moved:
            await transfer_all(
                jobs,
                lambda job: copy(kv, job, request.timeout, moved),
                CONCURRENCY,
                totals,
                skips_io_errors=len(jobs) > 1,
            )


def _print_summary(request: Request, totals: Totals) -> None:
    text = f"{totals.files} {plural('file', totals.files)}, {totals.bytes} bytes"
    print_result(request, totals.fields(), [text])
    note_skipped(totals.skipped)


@cli_command(
    "shardkv files ls",
    "shardkv files ls -l video/",
)
@click.argument("prefix", default="", type=KEY)
@click.option("-l", "long", is_flag=True, help="Also show the size and modification time.")
@cluster_options_with_timeout(STEP_SECONDS)
def ls(request: Request, prefix: bytes, long: bool) -> None:
    """List the files whose keys start with PREFIX, in key order."""

    async def show(kv: "AsyncStore") -> None:
        async for info in kv.files.list(prefix, timeout=request.timeout):
            if request.as_json:
                fields = {"size": info.size, "modified": info.modified, "etag": info.etag}
                print_json(text_fields("key", info.key) | fields)
            elif long:
                when = datetime.fromtimestamp(info.modified).strftime("%Y-%m-%d %H:%M")
                sys.stdout.write(f"{info.size:>14}  {when}  {shown(info.key, 4 * KIB)}\n")
            else:
                sys.stdout.write(f"{shown(info.key, 4 * KIB)}\n")

    run_on_store(request, show)


@cli_command("shardkv files rm video/a.mp4")
@click.argument("keys", metavar="KEY...", nargs=-1, required=True, type=KEY)
@escaped_option
@cluster_options_with_timeout(STEP_SECONDS)
def rm(request: Request, keys: tuple[bytes, ...]) -> None:
    """Remove files. Their disk space is reclaimed after about 20 minutes."""

    async def remove(kv: "AsyncStore") -> None:
        for key in keys:
            await kv.files.delete(key, timeout=request.timeout)

    run_on_store(request, remove, write=True)
    print_result(request, {"deleted": True}, "")


assert CONCURRENCY * 12 * PIECE_BYTES <= 48 * MIB, (
    "concurrent uploads must fit in the client's in-flight limit"
)
