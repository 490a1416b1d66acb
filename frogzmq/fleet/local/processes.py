"""Starts the rank processes, forwards signals to them, and stops them."""

from __future__ import annotations

import functools
import math
import re
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from types import FrameType
from typing import NamedTuple

from frogzmq.base.platform import children, processes, signals
from frogzmq.base.text import format_ranks
from frogzmq.fabric.config import WORKER_JOB_VARIABLE, environment
from frogzmq.fleet.local import failure_cause
from frogzmq.fleet.local.output import RankFiles, RankOutput, print_status

POLL_INTERVAL_S = 0.1
MIN_DRAIN_READS = 32  # enough to empty a pseudo-terminal, which holds 68 KiB and returns 4 KiB at a time


class RankProcess:
    """A rank's process. It has its own group of processes, so that signals also reach its children.

    If a Team's member is a child of the process, a terminating signal goes to that member first, and to the
    group once the member has exited. Its parent might otherwise kill it before it has saved a checkpoint.
    """

    def __init__(self, rank: int, command: Sequence[str], files: RankFiles) -> None:
        self.rank = rank
        self.group = children.start_group(command, files.env, stdout=files.stdout, stderr=files.stderr)
        self.process = self.group.process
        self._tail = files.tail
        self.stopped_by_launcher = False
        self.exited_at = math.inf
        self.child_members: set[int] = set()
        self._postponed_signal: int | None = None
        self._members_deadline = math.inf

    def exit_code(self) -> int | None:
        """Return the exit code, the negated signal number if it was killed, or None if it is still running.

        The first call that sees a failure also kills the processes that the rank had started.
        """
        code = self.process.poll()
        if code in signals.STOPPED_EXIT_CODES and self._members_deadline == math.inf:
            self._signal_child_members(signal.SIGTERM)  # Slurm and systemd signal all processes at once
        if self._postponed_signal is not None:
            if self._live_child_members() and time.monotonic() < self._members_deadline:
                return None
            self.group.send_signal(self._postponed_signal)
            self._postponed_signal = None
        if code is not None and self.exited_at == math.inf:
            self.exited_at = time.monotonic()
            if code:
                self.group.send_signal(signals.KILL)  # immediately, before the group's id can be reused
            self.group.close()
        return code

    def _live_child_members(self) -> list[int]:
        return [pid for pid in self.child_members if pid in self.group and processes.is_alive(pid)]

    def _signal_child_members(self, signum: int) -> bool:
        """Signal the members among the children, and return whether there were any."""
        members = self._live_child_members()
        for pid in members:
            signals.send(pid, signum)
            self._postponed_signal = signum
        self._members_deadline = min(self._members_deadline, time.monotonic() + CHECKPOINT_GRACE_S)
        return bool(members)

    def has_leftovers(self) -> bool:
        """Return whether a process that the exited rank had started, such as a DataLoader worker, remains."""
        return any(pid in self.group and processes.is_alive(pid) for pid in processes.all_pids())

    def signal(self, signum: int, *, by_launcher: bool = False) -> None:
        """Signal the rank and its children, unless it has exited. See ``RankProcesses.signal``."""
        if self.exit_code() is not None:
            return
        self.stopped_by_launcher |= by_launcher
        if signum not in TERMINATING_SIGNALS or not self._signal_child_members(signum):
            self.group.send_signal(signum)

    def describe(self) -> str:
        """Describe how the process ended, as a fragment such as ``exited with code 1``."""
        code = self.process.returncode
        if not code:
            return "still running" if code is None else "done"
        text = signals.describe_exit(code)
        if self.stopped_by_launcher:
            return f"{text} (stopped by the launcher)"
        return f"{text} (the machine probably ran out of memory)" if code == -signals.KILL else text

    def explain_failure(self) -> str:
        """Return the exception or the signal that has ended the process, once its output has been read."""
        ending = signals.describe_exit(self.process.returncode).removeprefix("killed by ")
        lines = map(failure_cause.plain_line, self._tail)
        return failure_cause.explain_exit(lines, self.rank, ending.removeprefix("exited with code "))

    def describe_as_predicate(self) -> str:
        """Describe a failure so that it can follow the process's name, as in ``was killed by SIGTERM``."""
        return f"was {self.describe()}" if (self.process.returncode or 0) < 0 else self.describe()


class Ending(NamedTuple):
    """How a launcher's processes have ended."""

    exit_code: int
    detail: str = ""  # which one has failed
    error: str = ""  # its exception or signal


class RankProcesses:
    """All rank processes on this machine. Their output is forwarded with the rank as a prefix."""

    def __init__(self, prefix_width: int, *, for_worker: bool = False) -> None:
        self.all: list[RankProcess] = []
        self.output = RankOutput(for_worker=for_worker)
        self._prefix_width = prefix_width

    def start(self, rank: int, command: Sequence[str], env: Mapping[str, str]) -> None:
        with self.output.connect(f"[{rank:>{self._prefix_width}}] ", env) as files:
            self.all.append(RankProcess(rank, command, files))

    @property
    def running(self) -> list[RankProcess]:
        return [rank_process for rank_process in self.all if rank_process.exit_code() is None]

    def note_members(self, pids: Set[int]) -> bool:
        """Note the members of teams among the ranks and their children. Return whether there are any."""
        has_members = False
        for rank_process in self.all:
            members = {pid for pid in pids if pid in rank_process.group}
            has_members |= bool(members)
            if rank_process.process.pid not in members:
                rank_process.child_members |= members
        return has_members

    def drain(self, timeout_s: float) -> None:
        """Print the remaining output of the exited ranks.

        The timeout is needed because a rank's child process may keep a pipe open. What the ranks themselves
        wrote takes only a few reads, which are made even if slow printing has used up the time.
        """
        deadline = time.monotonic() + timeout_s
        reads = 0
        while self.output.is_open and (reads < MIN_DRAIN_READS or time.monotonic() < deadline):
            self.output.forward(timeout_s / MIN_DRAIN_READS)
            reads += 1

    def signal(self, signum: int, *, by_launcher: bool = False) -> None:
        """Signal all running ranks.

        ``by_launcher`` means that the launcher itself is stopping them, instead of forwarding a signal.
        """
        for rank_process in self.all:
            rank_process.signal(signum, by_launcher=by_launcher)

    def close(self) -> None:
        self.signal(signals.KILL, by_launcher=True)
        for rank_process in self.all:
            rank_process.process.wait()
            rank_process.group.close()
        self.output.close()


# after a failure, ranks get this long to report their own error before SIGTERM
EXIT_GRACE_S = 2.0
TERMINATE_GRACE_S = 2.0  # between SIGTERM and SIGKILL
STOP_GRACE_S = 30.0  # between the signal of a requested stop and SIGKILL, as under torchrun
# A Team's members get this long to finish their step and write a checkpoint, before SIGKILL.
CHECKPOINT_GRACE_S = 120.0
KILL_REPORT = re.compile(r"Killed ranks? [\w ,]+ the stop\.")  # a worker quotes it in the job's status
TERMINATING_SIGNALS = (*signals.STOP_REQUESTS, *signals.HANGUP)
_FORWARDED_SIGNALS = (*TERMINATING_SIGNALS, *signals.USER_DEFINED)


@contextmanager
def handle_signals(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Install ``handler`` for the forwarded signals, except ignored ones such as SIGHUP under nohup."""
    handled = [signum for signum in _FORWARDED_SIGNALS if signal.getsignal(signum) != signal.SIG_IGN]
    previous_handlers = {signum: signal.signal(signum, handler) for signum in handled}
    signals.accept_from_other_processes()
    try:
        yield
    finally:
        for signum, previous in previous_handlers.items():
            signal.signal(signum, previous)


class Shutdown:
    """Escalates to SIGTERM and SIGKILL if the ranks do not exit by themselves after a signal or a failure.

    Args:
        is_team: Returns whether the ranks are members of a Team, which need time for a checkpoint.

    Attributes:
        was_signaled: Whether a terminating signal has been forwarded.
    """

    def __init__(self, ranks: RankProcesses, is_team: Callable[[], bool]) -> None:
        self._ranks = ranks
        self._is_team = functools.cache(is_team)
        self._terminate_at = math.inf
        self._kill_at = math.inf
        self._grace_s = TERMINATE_GRACE_S  # between the ranks' signal and SIGKILL
        self._requested_at = math.inf
        self.was_signaled = False

    def forward(self, signum: int) -> None:
        """Send the ranks a signal that the launcher has received."""
        if signum in TERMINATING_SIGNALS:
            self.request()  # first, because members leave their team before their checkpoint is complete
            self._terminate_at = math.inf  # after Ctrl-C, SIGTERM could cut off a checkpoint
            if not self.was_signaled:  # another machine may have asked earlier
                self._kill_at = time.monotonic() + self._grace_s
            if self.was_signaled and signum == signal.SIGINT:
                self.hurry()
            elif not self.was_signaled and WORKER_JOB_VARIABLE not in environment():
                action = "the team's members to save a checkpoint and" if self._is_team() else "the ranks to"
                print_status(
                    f"Waiting up to {self._grace_s:g} s for {action} exit. Press Ctrl-C to end them now."
                )
            self.was_signaled = True
        self._ranks.signal(signum)

    def begin(self) -> None:
        """Set the deadlines. Only the first call has an effect."""
        if self._kill_at == math.inf:
            self._grace_s = CHECKPOINT_GRACE_S if self._is_team() else TERMINATE_GRACE_S
            self._terminate_at = time.monotonic() + EXIT_GRACE_S
            self._kill_at = self._terminate_at + self._grace_s

    def request(self) -> None:
        """Allow the time of a requested stop, even if a failure that it has caused was noticed first."""
        if self._requested_at == math.inf:
            self.begin()
            self._grace_s = CHECKPOINT_GRACE_S if self._is_team() else STOP_GRACE_S
            self._requested_at = time.monotonic()
            self._kill_at = self._requested_at + self._grace_s

    def hurry(self) -> None:
        """Stop waiting for checkpoints, after a second Ctrl-C."""
        self._kill_at = min(self._kill_at, time.monotonic() + EXIT_GRACE_S)

    def escalate(self) -> None:
        """Send the signal whose deadline has passed, if any."""
        now = time.monotonic()
        if now >= self._terminate_at:
            self._ranks.signal(signal.SIGTERM, by_launcher=True)
            self._terminate_at = math.inf
            self._kill_at = now + self._grace_s
        elif now >= self._kill_at:
            ranks = [process.rank for process in self._ranks.running]
            self._ranks.signal(signals.KILL, by_launcher=True)
            self._kill_at = math.inf
            if ranks and self._requested_at < math.inf:
                waited_s = now - self._requested_at
                print_status(f"Killed {format_ranks(ranks)}, still running {waited_s:.0f} s after the stop.")
