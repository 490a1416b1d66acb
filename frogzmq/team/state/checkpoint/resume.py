"""Finds the state and the position from which a member starts: a checkpoint, or its own initial state."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Protocol

from frogzmq.errors import ConfigError, IntegrityError
from frogzmq.fabric.config import path_for_user
from frogzmq.fabric.store.runs import StoredRun
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.team.protocol.events import LogFunction
from frogzmq.team.schedule import name_of
from frogzmq.team.state.checkpoint import Checkpoint
from frogzmq.team.state.checkpoint.stops import is_stop_lifted
from frogzmq.team.state.content import describe


class ReplicatedState(Protocol):
    """The state that a team keeps equal on all members. ``source`` is named in error messages."""

    def read(self) -> dict[str, Any]: ...

    def load(self, state: dict[str, Any], source: str) -> None: ...

    def resume(self, state: dict[str, Any], source: str) -> list[str]:
        """Load a checkpoint, and return warnings about the script's settings that it overrides."""


@dataclass(frozen=True)
class Start:
    """Where a member starts.

    Attributes:
        imported: Whether the state is an initial state that ``torch.distributed.checkpoint`` wrote.
        damage: The error to raise if all checkpoints are damaged and no other member has a state.
    """

    position: Position
    imported: bool = False
    damage: IntegrityError | None = None


def seal(position: Position, state: Any) -> Position:
    """Return ``position`` with a digest of ``state`` as its lineage."""
    return position.model_copy(update={"lineage": name_of(position.step, *describe(state)), "sealed": True})


def _initial_position(state: ReplicatedState, setup: Setup, initial: Position) -> Position:
    """Return a position whose lineage is a digest of the state, so that equal states need no transfer."""
    position = seal(initial, state.read())
    if position.step:  # a framework has loaded its own checkpoint, with which a new run begins
        origin = seal(initial, state.read()["model"]).lineage  # other parts may depend on the machine
        views = [(origin, position.step)]  # the steps that all members of this run have in common
        return position.model_copy(update={"origin": origin, "setup": setup, "resumed": True, "views": views})
    return position


def _check_data(position: Position, data: str, source: str) -> None:
    if position.data != data:
        raise ConfigError(
            f"Cannot resume from {source}: it was trained on {position.data}, but this run uses {data}. Use "
            'the same data, or start a new run with resume="never" or `frogzmq run --new`.'
        )


def _check_seed(position: Position, seed: int | None, source: str) -> None:
    record = position.record
    if record is not None and not record.allows_seed(seed):
        raise ConfigError(
            f"Cannot resume from {source}: its run has the seed {record.seed}, but this launch has {seed}, "
            f"which could split the data differently. Pass --seed {record.seed} to `frogzmq run` to continue "
            "that run, or --new to begin another."
        )


def find_start(
    state: ReplicatedState,
    setup: Setup,
    initial: Position,
    checkpoint: Checkpoint | None,
    interrupted: Position | None,
    log: LogFunction,
    *,
    seed: int | None = None,
    run: StoredRun | None = None,
) -> Start:
    """Load the checkpoint, if there is one.

    ``setup`` describes the script. ``initial`` is the position of its own state, and describes its data.
    ``interrupted`` is the position of an earlier loop of the same ``Team``, whose state is still in memory.
    ``seed`` is that of ``--team``. ``run`` is the one to load, or None to begin a new one.
    """
    data = initial.data
    if interrupted is not None and interrupted.step:
        _check_data(interrupted, data, "the interrupted loop")
        log(f"Continuing the interrupted loop from step {interrupted.step}.", routine=True)
        return Start(interrupted.model_copy(update={"members": 0}))
    if checkpoint is None:
        return Start(_initial_position(state, setup, initial))
    checkpoint.allow_infinities(state.read())
    try:
        content = checkpoint._load(run)
    except IntegrityError as error:
        return Start(_initial_position(state, setup, initial), damage=error)
    if content is None:
        return Start(_initial_position(state, setup, initial))
    source = f"the checkpoint in {path_for_user(checkpoint.folder)}"
    if not content.position.data:
        from frogzmq.team.state.checkpoint.dcp import restore_keys

        for warning in state.resume(restore_keys(content.value, state.read()), source):
            log(warning)
        return Start(_initial_position(state, setup, initial), imported=True)
    _check_seed(content.position, seed, source)
    _check_data(content.position, data, source)
    warnings = state.resume(content.value, source)
    position = content.position.model_copy(
        update={"resumed": True, "members": 0, "record": None, "latest_setup": None}
    )
    log(f"Loaded the checkpoint for step {position.step}.", routine=True)
    for warning in warnings:
        log(warning)
    if run is not None and is_stop_lifted(run.directory, position.step):
        position = position.model_copy(update={"stopped_with": None})
        log("This run was stopped early at that step, and now continues.", routine=True)
    return Start(position)
