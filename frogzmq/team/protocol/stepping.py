"""How a member's steps relate to its script: they run in its loop, or beside it as with DiLoCo."""

from __future__ import annotations

from frogzmq.fabric.wire.messages.heartbeats import StopRequest
from frogzmq.team.protocol.states import USER_STATES, State


class Stepping:
    """By default, the training thread takes the steps, and runs the script in between."""

    saves_memory = True  # see ``Donor``

    def runs_script(self, state: State) -> bool:
        """Return whether the thread that takes the steps runs the user's code in this state."""
        return state in USER_STATES

    def is_occupied(self, state: State, is_busy: bool) -> bool:
        """Return whether the user's code keeps the member from taking a step."""
        return is_busy or state in USER_STATES

    def is_draining(self, request: StopRequest) -> bool:
        """Return whether a stop request makes the member finish its work without requiring a quorum."""
        return False


class BackgroundStepping(Stepping):
    """A dedicated thread takes the steps. The script reports its inner steps with ``BusyChanged``."""

    # DiLoCo runs on slow links, and its results are much smaller than its state, so donors keep more.
    saves_memory = False

    def runs_script(self, state: State) -> bool:
        return False

    def is_occupied(self, state: State, is_busy: bool) -> bool:
        return False

    def is_draining(self, request: StopRequest) -> bool:
        return bool(request)
