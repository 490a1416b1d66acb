"""The states of a team member and their transitions. docs/development/teams.md has the diagram."""

from __future__ import annotations

from enum import Enum, auto

from frogzmq.team.protocol import events


class State(Enum):
    """What the member's training thread is doing. Only that thread changes the state.

    With DiLoCo, the thread that exchanges fragments has this role.
    """

    APPLYING = auto()  # The user's loop applies a result. This is also the initial state.
    COMPUTING = auto()  # The user's loop loads a batch and computes its gradient.
    EXCHANGING = auto()
    WAITING = auto()  # for heartbeats that allow a decision
    FORMING = auto()  # a process group for a new view
    FETCHING_RESULTS = auto()
    OBTAINING_STATE = auto()
    LOADING_STATE = auto()
    SEALING = auto()
    FINISHED = auto()


class Goal(Enum):
    """What the training thread has requested."""

    NEXT_STEP = auto()
    STEP_RESULT = auto()
    EVALUATION_RESULT = auto()


USER_STATES = (State.APPLYING, State.COMPUTING)

ACCEPTED_EVENTS: dict[State, tuple[type, ...]] = {
    State.COMPUTING: (events.ResultRequested,),
    State.APPLYING: (events.NextStepRequested, events.EvaluationRequested),
    State.EXCHANGING: (events.Exchanged, events.SamplesAdded, events.GroupFailed),
    State.WAITING: (events.WaitEnded,),
    State.FORMING: (events.GroupFormed, events.GroupFailed),
    State.FETCHING_RESULTS: (events.ResultsFetched,),
    State.OBTAINING_STATE: (events.StateObtained,),
    State.LOADING_STATE: (events.StateLoaded,),
    State.SEALING: (events.StateSealed,),
    State.FINISHED: (),
}
"""The requests and completions that are valid in each state. All other events are valid in every state."""

NEXT_STATE: dict[type, State] = {
    events.RunStep: State.COMPUTING,
    events.ReplayStep: State.COMPUTING,
    events.ApplyResult: State.APPLYING,
    events.NoResult: State.APPLYING,
    events.Exchange: State.EXCHANGING,
    events.Wait: State.WAITING,
    events.FormGroup: State.FORMING,
    events.FetchResults: State.FETCHING_RESULTS,
    events.FetchState: State.OBTAINING_STATE,
    events.CopyState: State.OBTAINING_STATE,
    events.LoadState: State.LOADING_STATE,
    events.SealState: State.SEALING,
    events.Finish: State.FINISHED,
}
"""The state that each task or reply leads to."""
