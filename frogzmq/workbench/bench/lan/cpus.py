"""Divides the host's CPUs between the two machines, and reads their CPU time from the kernel."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import processes

MAX_DEFAULT_CORES = 8  # as many as a peer's thread pool uses


def physical_cores() -> dict[int, str]:
    """Map each usable CPU to a name of its physical core. Hyper-threads of one core have the same name."""
    cores = {}
    for cpu in sorted(os.sched_getaffinity(0)):
        path = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list")
        cores[cpu] = path.read_text() if path.exists() else str(cpu)
    return cores


def default_cores_per_machine(cores: Mapping[int, str], usable_count: int) -> int:
    return max(1, min(len(set(cores.values())) // 2, usable_count // 2, MAX_DEFAULT_CORES))


def divide_cpus(cores: Mapping[int, str], per_machine: int) -> tuple[list[int], list[int]]:
    """Return the CPUs of each machine. They are on different physical cores if there are enough."""
    first_of_core = {core: cpu for cpu, core in reversed(list(cores.items()))}
    ordered = sorted(cores, key=lambda cpu: (first_of_core[cores[cpu]] != cpu, cpu))
    return ordered[:per_machine], ordered[per_machine : 2 * per_machine]


def busy_s() -> float:
    """Return the busy time of this machine's CPUs, which includes the peer and the network stack."""
    names = {f"cpu{cpu}" for cpu in os.sched_getaffinity(0)}
    ticks = 0
    for name, *counters in map(str.split, Path("/proc/stat").read_text().splitlines()):
        if name in names:
            user, nice, system, _, _, irq, softirq = map(int, counters[:7])
            ticks += user + nice + system + irq + softirq
    return ticks / processes.TICKS_PER_S


def other_threads_s() -> dict[tuple[str, int], float]:
    """Map (description, ID) to CPU time for each thread of this machine, except this rank's main thread."""
    times = {}
    for pid in filter(processes.shares_network_namespace, processes.all_pids()):
        for task in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(OSError):  # The thread has exited.
                thread = int(task.name)
                description = _describe(pid, thread, (task / "comm").read_text().strip())
                if thread != os.getpid():
                    times[description, thread] = int((task / "schedstat").read_text().split()[0]) / 1e9
    return times


def _describe(pid: int, thread: int, name: str) -> str:
    if pid == os.getpid():
        return f"rank: {name}"
    if thread == pid:
        return "peer: event loop"
    return "peer: ZeroMQ I/O" if name.startswith("ZMQ") else "peer: worker"
