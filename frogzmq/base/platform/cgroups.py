"""Linux's control groups (cgroups), with which containers, systemd and Slurm limit CPU time and memory."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import PORTABLE

CGROUP_ROOT = Path("/sys/fs/cgroup")
_UNLIMITED = 1 << 62


def control_groups_of(pid: int) -> list[str]:
    """Return the lines of the process's cgroup file, which name its systemd unit. Only Linux has any."""
    try:
        return [] if PORTABLE else os.fsdecode(Path(f"/proc/{pid}/cgroup").read_bytes()).splitlines()
    except OSError:
        return []


def _directories(controller: str) -> Iterator[tuple[int, Path]]:
    """Yield the cgroup version and the directory of this process's cgroup, and of each of its ancestors.

    Some may not exist: a container can see the host's path of its cgroup, which is mounted as the root.
    """
    for line in control_groups_of(os.getpid()):
        _, controllers, path = line.split(":", 2)
        if not controllers:
            version, root = 2, CGROUP_ROOT
        elif controller in controllers.split(","):
            version, root = 1, CGROUP_ROOT / controller
        else:
            continue
        group = Path(path.lstrip("/"))
        for directory in (group, *group.parents):
            yield version, root / directory


def cpu_quota() -> float:
    """Return the lowest quota, in CPUs, of this process's cgroup and its ancestors, or infinity."""
    quotas = [math.inf]
    for version, directory in _directories("cpu"):
        names = ["cpu.max"] if version == 2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        with suppress(OSError, ValueError):  # Without a limit, the quota is "max" or -1.
            text = " ".join((directory / name).read_text("ascii") for name in names)
            quota, period = map(int, text.split())
            if quota > 0:
                quotas.append(quota / period)
    return min(quotas)


def available_memory() -> int:
    """Return the bytes that the tightest memory limit leaves, or a huge number if there is no limit."""
    limits = [_UNLIMITED]
    for version, directory in _directories("memory"):
        with suppress(OSError, ValueError):
            limits.append(_available_in_group(version, directory))
    return min(limits)


def _available_in_group(version: int, directory: Path) -> int:
    # Like MemAvailable, this counts the page cache as available. A download can fill a limit with it.
    counters = {}
    with suppress(FileNotFoundError):  # a sandbox may provide only the limit and the usage
        lines = (directory / "memory.stat").read_text("ascii").splitlines()
        counters = {name: int(value) for name, value in map(str.split, lines)}
    if version == 2:
        limit = min(_read_limit(directory / "memory.max"), _read_limit(directory / "memory.high"))
        usage_file, prefix = "memory.current", ""
    else:  # This counter includes the limits of ancestors that a container cannot see.
        limit = counters.get("hierarchical_memory_limit") or _read_limit(directory / "memory.limit_in_bytes")
        usage_file, prefix = "memory.usage_in_bytes", "total_"
    cached = counters.get(f"{prefix}active_file", 0) + counters.get(f"{prefix}inactive_file", 0)
    return max(0, limit - int((directory / usage_file).read_text("ascii")) + cached)


def _read_limit(path: Path) -> int:
    try:
        return int(path.read_text("ascii"))
    except (OSError, ValueError):  # It contains "max" if there is no limit.
        return _UNLIMITED
