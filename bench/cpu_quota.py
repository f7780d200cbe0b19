"""Limit each node to an equal share of a core, using the CPU controller of cgroup v1 or v2."""

import contextlib
import os
import secrets
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

PERIOD_US: Final = 20_000
"""Shorter than the kernel's default of 100 ms, so that a throttled leader misses no heartbeat."""
CGROUPS: Final = Path("/sys/fs/cgroup")
MEMBERSHIP: Final = Path("/proc/self/cgroup")


class QuotaUnavailable(Exception):
    """This process cannot create a cgroup with a CPU limit. The message is meant for the user."""


@dataclass(slots=True)
class CpuQuota:
    """Cgroups that have the same CPU limit and hold one process each."""

    cores: float
    _parent: Path
    _is_v2: bool
    _groups: list[Path] = field(default_factory=list)
    _unused: list[Path] = field(default_factory=list)

    def limit(self, pid: int) -> None:
        """Move a process, with all its threads, into a cgroup of its own."""
        with _explained(self._parent):
            (self._unused.pop() / "cgroup.procs").write_text(str(pid))

    def lift(self) -> None:
        """Let the processes run without a limit until `restore` is called."""
        self._set("max" if self._is_v2 else "-1")

    def restore(self) -> None:
        self._set(str(round(self.cores * PERIOD_US)))

    def _set(self, quota: str) -> None:
        with _explained(self._parent):
            for group in self._groups:
                if self._is_v2:
                    (group / "cpu.max").write_text(f"{quota} {PERIOD_US}")
                else:
                    (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
                    (group / "cpu.cfs_quota_us").write_text(quota)


@contextlib.contextmanager
def cpu_quota(cores: float, processes: int) -> Iterator[CpuQuota]:
    """Create a cgroup for each of `processes`, and remove them all when the block ends.

    The kernel removes only empty cgroups, so the limited processes must exit within the block.

    Raises:
        QuotaUnavailable: There is no CPU controller, or it is not writable.
    """
    parent, is_v2 = _parent_cgroup()
    quota = CpuQuota(cores, parent, is_v2)
    with contextlib.ExitStack() as stack:
        with _explained(parent):
            for _ in range(processes):
                group = parent / f"shardkv-bench-{os.getpid()}-{secrets.token_hex(4)}"
                group.mkdir()
                stack.callback(group.rmdir)
                quota._groups.append(group)
                quota._unused.append(group)
        quota.restore()
        yield quota


def _parent_cgroup() -> tuple[Path, bool]:
    """Return the cgroup under which to create ours, and whether it belongs to cgroup v2."""
    with _explained(CGROUPS):
        entries = [line.split(":", 2) for line in MEMBERSHIP.read_text().splitlines()]
        for _, controllers, path in entries:
            if "cpu" in controllers.split(","):
                own = CGROUPS / "cpu" / path.lstrip("/")
                return (
                    own if own.exists() else CGROUPS / "cpu",
                    False,
                )  # A container sees a subtree.
        # In v2, only the root cgroup can both hold processes and pass controllers to its children.
        for _, _, path in (entry for entry in entries if not entry[1]):
            relative = Path(path.lstrip("/"))
            for ancestor in (relative, *relative.parents):
                enabled = CGROUPS / ancestor / "cgroup.subtree_control"
                if enabled.exists() and "cpu" in enabled.read_text().split():
                    return CGROUPS / ancestor, True
    raise QuotaUnavailable(f"the CPU controller is not enabled under {CGROUPS}")


@contextlib.contextmanager
def _explained(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise QuotaUnavailable(
            f"cannot set a CPU quota under {directory} ({error.strerror}); "
            "it needs writable cgroups, which usually means running as root"
        ) from error
