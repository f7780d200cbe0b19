"""`shardkv rescue`: copy the readable keys of a damaged directory to a new embedded store."""

import json
import logging
import sys
from collections.abc import Iterator
from pathlib import Path

import click

from raft.types import GroupId
from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit
from shardkv.cli.request import BoundedInt, PathType, json_option
from shardkv.common.limits import INTEGER_MAX, KEY_BYTES_MAX
from shardkv.rescue.report import LOST_KEYS_FILE, LostKey, LostRange, Report, read_lost_keys
from shardkv.util.text import counted, quoted, shown, text_fields


@cli_command(
    "shardkv rescue ./store --to ./rescued",
    "shardkv rescue data/n2 --to ./rescued --group 1",
)
@click.argument("directory", metavar="DIR", type=PathType())
@click.option(
    "--to",
    "target",
    required=True,
    type=PathType(),
    metavar="NEW",
    help="Directory of the new store. It must be missing or empty.",
)
@click.option(
    "--group",
    "gid",
    type=BoundedInt(1, INTEGER_MAX),
    metavar="GID",
    help="Rescue only the shards of this group. [default: all groups in DIR]",
)
@click.option(
    "--keep-uncertain",
    is_flag=True,
    help="Also copy readable values that may be outdated or deleted. They are still listed.",
)
@json_option
def rescue(
    directory: Path, target: Path, gid: int | None, keep_uncertain: bool, as_json: bool
) -> int:
    """Copy every readable key in DIR, with its version and TTL, to a new embedded store.

    DIR is an embedded or shared store that cannot be opened, or the directory of a stopped node.
    It is only read. Indexes are built again. Each key that could not be rescued is listed with the
    reason.

    Exits with status 0 if nothing was lost, and 6 if NEW was created but may lack some data or
    an index is not ready. With any other status, NEW was not created.
    """
    from shardkv.rescue import run

    # Its warnings would name the scratch copy's files. The report has what they mean for the keys.
    logging.getLogger("raft.disk.leveldb").setLevel(logging.ERROR)
    group = None if gid is None else GroupId(gid)
    report = run.rescue(directory, target, group, keeps_uncertain=keep_uncertain)
    if as_json:
        _print_json(report, target)
    else:
        sys.stdout.writelines(f"{line}\n" for line in _lines(report, target))
    return Exit.DONE if report.is_complete else Exit.PARTIAL


def _print_json(report: Report, target: Path) -> None:
    fields = {
        "store": str(target.absolute()),
        "complete": report.is_complete,
        "keys": report.keys,
        "ranges": [_range_fields(each) for each in report.ranges],
        "losses": report.losses,
        "warnings": report.warnings,
    }
    sys.stdout.write(json.dumps(fields).removesuffix("}") + ', "lost_keys": [')
    for number, lost in enumerate(read_lost_keys(target)):  # They may not fit in memory.
        sys.stdout.write((", " if number else "") + lost.encode())
    sys.stdout.write("]}\n")


def _range_fields(lost: LostRange) -> dict[str, object]:
    end = {"end": None} if lost.end is None else text_fields("end", lost.end)
    start = text_fields("start", lost.start)
    return {"shard": lost.shard, **start, **end, "only_ttls": lost.is_only_ttls}


def _lines(report: Report, target: Path) -> Iterator[str]:
    yield from map(_describe_key, read_lost_keys(target))
    yield from map(_describe_range, report.ranges)
    yield from (f"loss: {text}" for text in report.losses)
    yield from (f"warning: {text}" for text in report.warnings)
    summary = f"rescued {counted(report.keys, 'key')} to {quoted(target)}"
    if report.is_complete:
        yield f"{summary}; nothing was unreadable"
    else:
        yield (
            f"{summary}; the rescue is partial. Keys listed above and in "
            f"{quoted(target / LOST_KEYS_FILE)}: {report.lost_keys:,}"
        )


def _describe_key(lost: LostKey) -> str:
    """Return three fields, separated by tabs. An escaped key contains none."""
    outcome = "uncertain" if lost.is_copied else "lost"
    can_keep = lost.has_older_value and not lost.is_copied
    advice = "; --keep-uncertain copies its last readable value" if can_keep else ""
    return f"{outcome}\t{shown(lost.key, KEY_BYTES_MAX)}\t{lost.reason.value}{advice}"


def _describe_range(lost: LostRange) -> str:
    start = f"'{shown(lost.start, KEY_BYTES_MAX)}'" if lost.start else "its first key"
    end = "its last key" if lost.end is None else f"before '{shown(lost.end, KEY_BYTES_MAX)}'"
    what = "TTLs may be lost" if lost.is_only_ttls else "keys that cannot be listed may be lost"
    return f"range: shard {lost.shard}, from {start} to {end}: {what}"
