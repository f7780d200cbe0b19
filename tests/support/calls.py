"""A profiler that counts calls to the product's functions."""

from pathlib import Path
from types import CodeType, FrameType

ROOT = Path(__file__).parents[2]
PRODUCT = tuple(f"{ROOT}/{package}/" for package in ("raft", "labrpc", "shardctrler", "shardkv"))
SIMULATED = f"{ROOT}/labrpc/sim/"


class Calls:
    """Pass this to `sys.setprofile`. Resuming a generator or coroutine also counts as a call."""

    def __init__(self) -> None:
        self.count = 0

    def __call__(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            self.count += _is_counted(frame.f_code)


def _is_counted(code: CodeType) -> bool:
    file = code.co_filename
    return file.startswith(PRODUCT) and not file.startswith(SIMULATED)
