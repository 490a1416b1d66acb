"""Linux's control groups, version 2."""

from __future__ import annotations

from pathlib import Path


def group_of(pid: int) -> Path:
    """Return the directory of a process's control group. Raises ``FileNotFoundError`` if it has none."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    roots = [mount_point for _, mount_point, kind, *_ in mounts if kind == "cgroup2"]
    memberships = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    names = [line.removeprefix("0::/") for line in memberships if line.startswith("0::/")]
    if not (roots and names):
        raise FileNotFoundError("cgroup2 is not mounted")
    return Path(roots[0], names[0])


def move(pid: int, group: Path) -> None:
    (group / "cgroup.procs").write_text(str(pid))


def cpu_seconds(group: Path) -> float:
    """Return the CPU time of all processes that are or were in a group, or in a group inside it."""
    fields = dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())
    return int(fields["usage_usec"]) / 1e6
