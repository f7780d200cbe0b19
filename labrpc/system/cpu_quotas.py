"""Read the CPU quotas that apply to this process, from cgroup v1 or v2.

A quota can be set on the process's own cgroup or on any ancestor, and several nodes can run under
it, as with `shardkv up` in a container. To find out, each node holds an advisory read lock on the
directory of every cgroup that limits it, and tests whether another process holds one too. The
kernel releases the locks when the process exits.

A container cannot see the cgroups above its own. Since Linux 6.6, `cpu.stat.local` still reports
the throttling that they cause, but not their limit or who else runs under it.
"""

import fcntl
import os
from collections.abc import Collection
from math import inf
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

_OWN_CGROUPS: Final = Path("/proc/self/cgroup")
_CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
_THROTTLED_UNITS: Final = {"throttled_time": 1e-9, "throttled_usec": 1e-6}  # cgroup v1 and v2
_WHOLE_FILE_LOCK: Final = Struct("h62x")
"""Linux's `struct flock`: the lock type, followed by zeros, which select the whole file."""


class QuotaUsage(NamedTuple):
    """The effect of all quotas on this process.

    The kernel adds up the throttled time of all cores, including those that ran other processes. It
    is therefore only an upper bound on how long a thread was stopped.
    """

    throttled: float = 0.0  # cumulative seconds
    shared_throttled: float = 0.0  # the part that was caused by quotas shared with other nodes
    own_cores: float = inf  # the lowest quota that no other node shares


class CpuQuotas:
    """A reader of the quotas. Use one instance per process, because the locks are per process.

    Args:
        groups: The file that lists the process's cgroups.
        root: The directory under which cgroups are mounted.
    """

    def __init__(self, groups: Path = _OWN_CGROUPS, root: Path = _CGROUP_ROOT) -> None:
        self._groups = groups
        self._root = root
        self._locks: dict[Path, int] = {}  # the descriptor of each locked directory

    def read(self) -> QuotaUsage:
        """Return the current usage. The process's cgroup and the quotas may change at any time."""
        levels = self._levels()
        limits = {level: cores for level in levels if (cores := _quota_cores(level)) < inf}
        self._unlock_except(limits)
        shared = [level for level in limits if self._lock_and_test(level)]
        throttled = {level: _throttled_seconds(f"{level}/cpu.stat") for level in limits}
        local = max([_throttled_seconds(f"{level}/cpu.stat.local") for level in levels], default=0)
        return QuotaUsage(
            local or sum(throttled.values()),
            sum(throttled[level] for level in shared),
            min([cores for level, cores in limits.items() if level not in shared], default=inf),
        )

    def close(self) -> None:
        self._unlock_except(())

    def _levels(self) -> list[Path]:
        """Return the directories of the process's cgroup and its ancestors.

        In a container, the mount's root can be the process's own cgroup, and the rest do not exist.
        """
        entries = [line.split(":", 2) for line in _text_of(self._groups).splitlines()]
        found = [
            (self._root / "cpu", path) for _, names, path in entries if "cpu" in names.split(",")
        ]
        found += [(self._root, path) for _, names, path in entries if not names]
        if not found:
            return []
        mount, own = found[0][0], Path(found[0][1].lstrip("/"))
        return [mount / level for level in (own, *own.parents)]

    def _lock_and_test(self, directory: Path) -> bool:
        """Lock a cgroup's directory, and return whether another process has locked it too."""
        try:
            if directory not in self._locks:
                self._locks[directory] = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
            handle = self._locks[directory]
            fcntl.lockf(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
            conflict = fcntl.fcntl(handle, fcntl.F_GETLK, _WHOLE_FILE_LOCK.pack(fcntl.F_WRLCK))
        except OSError:  # The cgroup was just removed, or a sandbox does not support locks on it.
            return False
        return _WHOLE_FILE_LOCK.unpack(conflict) != (fcntl.F_UNLCK,)

    def _unlock_except(self, kept: Collection[Path]) -> None:
        for directory in [directory for directory in self._locks if directory not in kept]:
            os.close(self._locks.pop(directory))


def _quota_cores(directory: Path) -> float:
    """Return the quota of one cgroup in cores, or infinity if it has none."""
    quota, _, period = _text_of(f"{directory}/cpu.max").strip().partition(" ")
    if not quota:  # cgroup v1
        quota = _text_of(f"{directory}/cpu.cfs_quota_us").strip()
        period = _text_of(f"{directory}/cpu.cfs_period_us").strip()
    return int(quota) / int(period) if quota.isdigit() and period.isdigit() else inf


def _throttled_seconds(stat: str) -> float:
    for name, _, value in (line.partition(" ") for line in _text_of(stat).splitlines()):
        if name in _THROTTLED_UNITS:
            return int(value) * _THROTTLED_UNITS[name]
    return 0.0


def _text_of(path: str | Path) -> str:
    """Return the content of a kernel file, or "" if this system does not have it."""
    try:
        with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - pathlib doubles the cost
            return os.fsdecode(file.read())
    except OSError:
        return ""
