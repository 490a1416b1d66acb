"""Decides between a new run and a resume, for every front end. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from types import MappingProxyType
from typing import NamedTuple

from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.wire.runs import CheckpointRecord, RunChoice
from frogzmq.fabric.wire.team import Position, Setup

NO_SETTINGS: Mapping[str, str] = MappingProxyType({})


class Default(Enum):
    """What a front end does with the checkpoint of another launch."""

    RESUME = auto()  # `resume="always"`, or `resume_from_checkpoint`
    NEW = auto()  # `resume="never"`, or a Trainer's plain `train()`
    SAME_COMMAND = auto()  # `--team` resumes an unfinished run of the same command
    UNFINISHED = auto()  # `resume="unfinished"` also resumes a run whose command is unknown


class Action(Enum):
    CONTINUE = auto()  # from the checkpoint, if there is one
    BEGIN = auto()  # a new run, after setting aside the checkpoint, if there is one
    RESTORE = auto()  # continue from the checkpoint that was set aside


class Reason(Enum):
    SAME_LAUNCH = auto()
    OPTION = auto()  # `--new` or `--resume`
    DEFAULT = auto()
    SAME_COMMAND = auto()
    OTHER_COMMAND = auto()
    OTHER_SETTINGS = auto()
    UNKNOWN_COMMAND = auto()
    FINISHED = auto()


class Decision(NamedTuple):
    action: Action
    reason: Reason


class SavedRun(NamedTuple):
    """The newest checkpoint of a directory. ``began_in`` and ``settings`` are from its run's setup."""

    step: int
    record: CheckpointRecord
    began_in: str = ""
    settings: Mapping[str, str] = NO_SETTINGS

    @classmethod
    def at(cls, position: Position) -> SavedRun:
        setup = position.setup or Setup()
        return cls(position.step, position.record or CheckpointRecord(), setup.training_id, setup.settings)

    def is_from(self, launch: LaunchInfo) -> bool:
        """Return whether ``launch`` began or saved this same training run before it was restarted."""
        first_launch, _, first_number = self.began_in.partition("/")
        has_begun = launch.includes(first_launch) and first_number == str(launch.number)
        return has_begun or (launch.includes(self.record.launch) and self.record.number == launch.number)

    def has_command_of(self, launch: LaunchInfo) -> bool:
        return self.record.command == launch.command and self.record.allows_seed(launch.seed)

    def changed_settings(self, settings: Mapping[str, str]) -> list[str]:
        """Describe those of the script's settings with which this run did not begin."""
        return [
            f"{name} was {self.settings[name]}, and is now {value}"
            for name, value in settings.items()
            if self.settings.get(name, value) != value
        ]


def decide(
    launch: LaunchInfo,
    default: Default,
    current: SavedRun | None,
    previous: SavedRun | None = None,
    settings: Mapping[str, str] = NO_SETTINGS,
) -> Decision:
    """Decide what to do with the ``current`` checkpoint, and the ``previous`` one that was set aside.

    ``settings`` are those of the script that count as a part of its command.
    """
    if current is not None and current.is_from(launch):
        return Decision(Action.CONTINUE, Reason.SAME_LAUNCH)
    has_used_option = current is not None and launch.includes(current.record.launch)
    if launch.choice is RunChoice.NEW and not has_used_option:
        return Decision(Action.BEGIN, Reason.OPTION)
    if launch.choice is RunChoice.RESUME and not has_used_option:
        action = Action.RESTORE if current is None and previous is not None else Action.CONTINUE
        return Decision(action, Reason.OPTION)
    if default is Default.UNFINISHED and current is not None and not current.record.command:
        return Decision(Action.CONTINUE, Reason.UNKNOWN_COMMAND)
    if default in (Default.SAME_COMMAND, Default.UNFINISHED):
        return _decide_by_command(launch, current, previous, settings)
    return Decision(Action.CONTINUE if default is Default.RESUME else Action.BEGIN, Reason.DEFAULT)


def _decide_by_command(
    launch: LaunchInfo, current: SavedRun | None, previous: SavedRun | None, settings: Mapping[str, str]
) -> Decision:
    def matches(run: SavedRun) -> bool:
        return run.has_command_of(launch) and not run.changed_settings(settings)

    if current is not None and matches(current):  # it has replaced the previous run on purpose
        if current.record.is_finished:
            return Decision(Action.BEGIN, Reason.FINISHED)
        return Decision(Action.CONTINUE, Reason.SAME_COMMAND)
    if previous is not None and matches(previous) and not previous.record.is_finished:
        return Decision(Action.RESTORE, Reason.SAME_COMMAND)
    if current is None:
        return Decision(Action.BEGIN, Reason.DEFAULT)
    if current.record.is_finished:
        return Decision(Action.BEGIN, Reason.FINISHED)
    is_same_command = current.has_command_of(launch)
    return Decision(Action.BEGIN, Reason.OTHER_SETTINGS if is_same_command else Reason.OTHER_COMMAND)
