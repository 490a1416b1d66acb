"""Divides a machine's cores among the members that compute on them.

torch's threads spin while they wait for each other, so two processes that each use all cores are several
times slower than one.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable

import torch

from frogzmq.backend import thread_setting
from frogzmq.base.platform import processes
from frogzmq.fabric.client.script import digest_words
from frogzmq.fabric.config import DEFAULT_THREADS_VARIABLE, environment
from frogzmq.team.protocol.events import MemberInfo


def _has_launcher_default() -> bool:
    """Return whether ``OMP_NUM_THREADS`` comes from ``frogzmq run`` or torchrun, and not from the user."""
    env = environment()
    threads = env.get("OMP_NUM_THREADS")
    if DEFAULT_THREADS_VARIABLE in env:
        return threads == env[DEFAULT_THREADS_VARIABLE]
    if threads != "1" or "TORCHELASTIC_RUN_ID" not in env:
        return False
    parent = processes.environment_of(os.getppid())  # as it was started, and empty if that is unknown
    return bool(parent) and "OMP_NUM_THREADS" not in parent and "FROGZMQ_STORE" not in env


def _threads_to_divide() -> int:
    """Return how many threads a lone member would use, or 0 if a variable has the user's choice."""
    env = environment()
    if env.get("MKL_NUM_THREADS"):
        return 0
    if not env.get("OMP_NUM_THREADS"):
        return torch.get_num_threads()
    return processes.usable_cpu_count() if _has_launcher_default() else 0


class CoreShare:
    """Sets the number of threads of one member, unless the user has chosen it.

    Attributes:
        cores: Equal for the members that compute on the same cores. Empty with an accelerator.
    """

    def __init__(self, *, is_on_cpu: bool) -> None:
        machine = processes.kernel_id() or socket.gethostname()
        self.cores = digest_words([machine, *map(str, sorted(processes.usable_cpus()))]) if is_on_cpu else ""
        self._initial = torch.get_num_threads()
        self._total = _threads_to_divide() if is_on_cpu else 0

    def divide(self, others: Iterable[MemberInfo]) -> None:
        """Take an equal share of the cores, while these other members compute."""
        if self._total:
            sharing = 1 + sum(member.beat.startup.cores == self.cores for member in others)
            thread_setting.set_default(max(self._total // sharing, 1))

    def close(self) -> None:
        if self._total:
            thread_setting.set_default(self._initial)
