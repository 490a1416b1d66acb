"""Saves a checkpoint when a member gets Ctrl-C or SIGTERM, and then lets the signal take its usual effect."""

from __future__ import annotations

import os
import signal
import threading
import time
from types import FrameType
from typing import Any

from frogzmq.base.platform import signals
from frogzmq.team.member import TeamMember

DEFERRAL_S = 20.0  # how long a signal waits for the current step to be applied
# Without a checkpoint, Ctrl-C waits only this long, so that a notebook can continue the loop exactly.
SHORT_DEFERRAL_S = 2.0
LEAVE_TIMEOUT_S = 2.0
CONTAINER_INIT_PID = 1  # the kernel discards the signals for which this process has no handler
REPEAT_S = 1.0  # an earlier second Ctrl-C is the same one, forwarded by a launcher


class SignalGuard:
    """Wraps the handlers of SIGINT and SIGTERM while a training loop runs in the main thread.

    Between ``backward()`` and the next batch, the state is partly updated and cannot be saved. A signal that
    arrives then is deferred until ``deliver_deferred``.

    Attributes:
        interrupted: Whether a signal was passed on to the script. The loop resets this in every step.
    """

    def __init__(self, member: TeamMember) -> None:
        self._member = member
        self._pid = os.getpid()
        self._previous: dict[int, Any] = {}
        self._deferred: int | None = None
        self._deferred_at = 0.0
        self._deferral_s = DEFERRAL_S if member.has_checkpoint else SHORT_DEFERRAL_S
        self._child_handlers: dict[int, Any] = {}  # the handler of SIGCHLD, while it is suspended
        self._timer: threading.Timer | None = None
        self._is_saving = False
        self.interrupted = False

    def install(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        for signum in signals.STOP_REQUESTS:
            previous = signal.getsignal(signum)
            # A Python handler does not run while C code blocks, so SIGTERM is wrapped only if necessary.
            is_needed = self._member.has_checkpoint or self._member.under_worker or callable(previous)
            is_needed |= self._pid == CONTAINER_INIT_PID
            if is_needed and previous not in (signal.SIG_IGN, None):
                self._previous[signum] = signal.signal(signum, self._handle)

    def uninstall(self) -> None:
        """Restore the previous handlers, and pass on a signal that is still deferred."""
        if os.getpid() != self._pid or threading.current_thread() is not threading.main_thread():
            return
        for signum, previous in self._previous.items():
            if signal.getsignal(signum) == self._handle:
                signal.signal(signum, previous)
        if self._deferred is not None:
            self._deliver(self._deferred, None)

    def deliver_deferred(self) -> None:
        """Save, and pass on a deferred signal. Call this in the main thread once the state is stable."""
        if self._deferred is not None and self._save():
            self._deliver(self._deferred, None)

    def _save(self) -> bool:
        self._is_saving = True
        try:
            return self._member.save_now()
        finally:
            self._is_saving = False

    def _handle(self, signum: int, frame: FrameType | None) -> None:
        if os.getpid() != self._pid:
            self._deliver(signum, frame)
            return
        self._suspend_child_handler()
        if self._is_saving:
            return
        if self._deferred is not None:
            waited_s = time.monotonic() - self._deferred_at
            if waited_s >= (REPEAT_S if signum == signal.SIGINT else self._deferral_s):
                self._log("Exiting without a checkpoint, because the step has not ended.")
                self._deliver(signum, frame)
        elif self._save():
            self._deliver(signum, frame)
        else:
            self._defer(signum)

    def _suspend_child_handler(self) -> None:
        # SIGTERM often kills the DataLoader's workers too, and torch's handler would then abort the save.
        for signum in signals.CHILD_EXITED:
            if signum not in self._child_handlers and callable(signal.getsignal(signum)):
                self._child_handlers[signum] = signal.signal(signum, lambda *_: None)

    def _log(self, text: str, *, routine: bool = False) -> None:
        if self._member.has_checkpoint:
            self._member.log(text, routine=routine)

    def _defer(self, signum: int) -> None:
        self._deferred = signum
        self._deferred_at = time.monotonic()
        self._timer = threading.Timer(self._deferral_s, signals.raise_in_main_thread, [signum])
        self._timer.daemon = True
        self._timer.start()
        self._log(
            "Finishing the current step to save a checkpoint. Press Ctrl-C again to exit without one.",
            routine=True,
        )

    def _deliver(self, signum: int, frame: FrameType | None) -> None:
        self._deferred = None
        if self._timer is not None:
            self._timer.cancel()
        self.interrupted = True
        previous = self._previous[signum]
        if callable(previous):
            while self._child_handlers:
                signal.signal(*self._child_handlers.popitem())
            previous(signum, frame)
            return
        if os.getpid() == self._pid:
            # The default action ends the process. Another thread leaves the team first, because this one may
            # have been interrupted while it held a lock.
            reason = f"it received {signal.Signals(signum).name}"
            is_clean = self._member.under_worker  # a worker pauses a job with SIGTERM, which is no failure
            self._member.report_leaving()
            leaving = threading.Thread(target=self._member.withdraw, args=[is_clean, reason], daemon=True)
            leaving.start()
            if is_clean:
                leaving.join(LEAVE_TIMEOUT_S)
            self._member.wait_for_checkpoint()
        signal.signal(signum, signal.SIG_DFL)
        signal.raise_signal(signum)
        if os.getpid() == CONTAINER_INIT_PID:
            os._exit(signals.exit_status(-signum))
