"""Pauses scripted members at random, as a busy machine would, to find tests that depend on the schedule."""

import random
import threading
import time
from collections import Counter

from support.team.scripted import current_member

from frogzmq.team.driver import MachineDriver

FIRST_EVENTS = 12  # a thread pauses more often at first, while the members discover each other
PAUSE_S = (0.02, 0.15)


def stall_members(machines, monkeypatch):
    """Pause the members on ``machines``, such as "bc", before some of the events that they handle."""
    dispatch = MachineDriver.dispatch
    draws = random.Random()
    events = Counter()

    def dispatch_after_a_pause(driver, event):
        member, thread = current_member(), threading.current_thread()
        if member is not None and member.machine in machines:
            events[thread] += 1
            if draws.random() < (0.5 if events[thread] <= FIRST_EVENTS else 0.02):
                time.sleep(draws.uniform(*PAUSE_S))
        return dispatch(driver, event)

    monkeypatch.setattr(MachineDriver, "dispatch", dispatch_after_a_pause)
