"""The files of a MapReduce job, which are all in one directory.

    mr-<map>-<reduce>.<attempt>   one map attempt's pairs for one reduce task, as JSON lines
    mr-reduced-<reduce>.<attempt> the output of one reduce attempt
    mr-out-<reduce>               the accepted attempt's output, renamed by the coordinator

A file with an attempt number has one writer, and is read only after the coordinator has accepted
that attempt. A crashed worker therefore leaves nothing that is read, and a late worker changes
nothing that was read. No reader ever sees a partial file or a mix of two attempts.
"""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

REDUCES: Final = 10
"""The number of reduce tasks in a job."""

_FNV_OFFSET: Final = 0x811C9DC5
_FNV_PRIME: Final = 0x01000193


class Pair(NamedTuple):
    """An intermediate key/value pair, emitted by Map and consumed by Reduce."""

    key: str
    value: str


def ihash(key: str) -> int:
    """Return the low 31 bits of the key's 32-bit FNV-1a hash, stable across processes."""
    digest = _FNV_OFFSET
    for byte in encode(key):
        digest = (digest ^ byte) * _FNV_PRIME & 0xFFFFFFFF
    return digest & 0x7FFFFFFF


def decode(data: bytes) -> str:
    """Decode UTF-8, preserving invalid bytes as lone surrogates, as Python does for file names."""
    return data.decode("utf-8", "surrogateescape")


def encode(text: str) -> bytes:
    """Encode text as bytes. This is the inverse of `decode`."""
    return text.encode("utf-8", "surrogateescape")


def read_input(path: Path) -> str:
    return decode(path.read_bytes())


def pairs_name(map_task: int, attempt: int, reduce_task: int) -> str:
    return f"mr-{map_task}-{reduce_task}.{attempt}"


def reduced_name(reduce_task: int, attempt: int) -> str:
    return f"mr-reduced-{reduce_task}.{attempt}"


def out_name(reduce_task: int) -> str:
    return f"mr-out-{reduce_task}"


def write_pairs(
    directory: Path, map_task: int, attempt: int, pairs: Iterable[Pair], reduces: int = REDUCES
) -> None:
    """Write one file per reduce task, even if it has no pairs."""
    lines: list[list[str]] = [[] for _ in range(reduces)]
    places: dict[str, list[str]] = {}  # hash each key only once
    for key, value in pairs:
        place = places.get(key)
        if place is None:
            place = places[key] = lines[ihash(key) % reduces]
        place.append(json.dumps((key, value)))
    for reduce_task, own in enumerate(lines):
        path = directory / pairs_name(map_task, attempt, reduce_task)
        path.write_text("".join(line + "\n" for line in own), encoding="ascii")


def read_pairs(directory: Path, reduce_task: int, attempts: Sequence[int]) -> list[Pair]:
    """Read all pairs for one reduce task. `attempts[i]` is the accepted attempt of map task i."""
    pairs: list[Pair] = []
    for map_task, attempt in enumerate(attempts):
        text = (directory / pairs_name(map_task, attempt, reduce_task)).read_text(encoding="ascii")
        pairs.extend(Pair(*json.loads(line)) for line in text.splitlines())
    return pairs


def write_output(path: Path, lines: Iterable[Pair]) -> None:
    """Write an output file with one `key value` line per pair."""
    path.write_bytes(b"".join(encode(f"{key} {value}\n") for key, value in lines))


def publish(directory: Path, reduce_task: int, attempt: int) -> None:
    """Atomically rename an attempt's output to the final output."""
    source, target = reduced_name(reduce_task, attempt), out_name(reduce_task)
    (directory / source).replace(directory / target)
