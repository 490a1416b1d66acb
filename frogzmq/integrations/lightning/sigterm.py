"""Ends ``fit`` after SIGTERM, also while the member waits for others.

Lightning's handler only sets a flag that is read between steps, and a waiting member takes no step.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from frogzmq.errors import FrogError
from frogzmq.integrations.lightning.packages import lookup
from frogzmq.team.team import Team

GRACE_S = 2.0  # for the current step, after which the member leaves its team


def raise_if_terminated(trainer: Any) -> None:
    if trainer.received_sigterm:
        raise lookup(trainer, "utilities.exceptions.SIGTERMException") from None


@contextmanager
def ending_waits(trainer: Any, team: Team) -> Iterator[None]:
    """Wrap Lightning's handler. The team's own handler saves the checkpoint, and then calls this one."""
    previous, pid = signal.getsignal(signal.SIGTERM), os.getpid()
    if not callable(previous) or threading.current_thread() is not threading.main_thread():
        yield
        return

    def handle(signum: int, frame: FrameType | None) -> None:
        previous(signum, frame)
        if os.getpid() != pid:  # a forked child is not a member
            return
        if not team._running.has_joined:
            raise_if_terminated(trainer)
            return
        # Leaving makes the wait fail. An exception from here could interrupt a callback that writes a file.
        timer = threading.Timer(GRACE_S, team._running.member.withdraw, [True, "it received SIGTERM"])
        timer.daemon = True
        timer.start()

    signal.signal(signal.SIGTERM, handle)
    try:
        raise_if_terminated(trainer)
        yield
    except FrogError:
        raise_if_terminated(trainer)
        raise
    finally:
        signal.signal(signal.SIGTERM, previous)
