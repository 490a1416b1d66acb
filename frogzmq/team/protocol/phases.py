"""The transitions of a member's ``TeamPhase``, which tells the others whether to wait for it.

A member starts as JOINING. It never sets LEFT or LOST itself: its peer or another member reports those.
"""

from __future__ import annotations

from enum import Enum, auto

from frogzmq.fabric.wire.messages.heartbeats import TeamPhase

JOINING, SPARE, READY = TeamPhase.JOINING, TeamPhase.SPARE, TeamPhase.READY
TRAINING, FOLLOWING, STALLED = TeamPhase.TRAINING, TeamPhase.FOLLOWING, TeamPhase.STALLED


class Transition(Enum):
    """Why a member's phase changes."""

    STAND_BY = auto()  # The team is full, or some of its members are unreachable.
    START_CATCHING_UP = auto()  # Another member has a better state.
    MAKE_TEAM_WAIT = auto()  # Replaying results will not catch up with a team that keeps training.
    LET_TEAM_CONTINUE = auto()  # The results to replay are gone, so the member needs a whole state.
    BECOME_READY = auto()
    ENTER_VIEW = auto()
    LEAVE_VIEW = auto()
    FOLLOW = auto()
    STOP_FOLLOWING = auto()
    STALL = auto()
    RECOVER = auto()


NEXT_PHASE: dict[Transition, dict[TeamPhase, TeamPhase]] = {
    Transition.STAND_BY: {JOINING: SPARE, READY: SPARE, SPARE: SPARE},
    Transition.START_CATCHING_UP: {SPARE: JOINING, JOINING: JOINING, READY: READY},
    Transition.MAKE_TEAM_WAIT: {JOINING: READY, STALLED: READY, READY: READY, FOLLOWING: FOLLOWING},
    Transition.LET_TEAM_CONTINUE: {READY: JOINING, STALLED: JOINING, JOINING: JOINING, FOLLOWING: FOLLOWING},
    Transition.BECOME_READY: {JOINING: READY, SPARE: READY, READY: READY},
    Transition.ENTER_VIEW: {READY: TRAINING},
    Transition.LEAVE_VIEW: {TRAINING: READY},
    Transition.FOLLOW: dict.fromkeys([JOINING, SPARE, READY, STALLED], FOLLOWING),
    Transition.STOP_FOLLOWING: {FOLLOWING: JOINING},
    Transition.STALL: dict.fromkeys([JOINING, SPARE, READY, TRAINING, FOLLOWING], STALLED),
    Transition.RECOVER: {STALLED: JOINING},
}
"""For each transition, the phases in which it is valid, and the phase to which it leads from each of them."""


def next_phase(phase: TeamPhase, transition: Transition) -> TeamPhase:
    if phase not in NEXT_PHASE[transition]:
        raise RuntimeError(f"A team member cannot {transition.name} in the phase {phase.name}.")
    return NEXT_PHASE[transition][phase]
