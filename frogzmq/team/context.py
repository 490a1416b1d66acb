"""Everything that makes a team depend on time or on the machine, in one object that tests can replace."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from frogzmq.algorithms.speed import SpeedSource, measured_speed
from frogzmq.team.launch.process import ScriptProcess, this_process
from frogzmq.team.protocol.timeouts import Timeouts
from frogzmq.team.session import TeamSession


@dataclass(frozen=True)
class TeamContext:
    """A member's timeouts, the source of its speed, and its way to reach the other members.

    Attributes:
        create_session: Takes the name of a job, and returns a session that has not been opened.
        clock: Times the steps and their exchanges.
        process: What the training runs of the member's script share.
    """

    timeouts: Timeouts = field(default_factory=Timeouts)
    speed: SpeedSource = measured_speed
    create_session: Callable[[str], TeamSession] = TeamSession
    clock: Callable[[], float] = time.perf_counter
    process: ScriptProcess = field(default_factory=this_process)


# Scripts and the trainer integrations create the ``Team``, so the context cannot be one of its arguments.
_current: ContextVar[TeamContext] = ContextVar("frogzmq team context")


def current_context() -> TeamContext:
    return _current.get(TeamContext())


@contextmanager
def use_context(context: TeamContext) -> Iterator[None]:
    """Apply ``context`` to the training loops that this thread creates during the block."""
    token = _current.set(context)
    try:
        yield
    finally:
        _current.reset(token)
