"""Decides, without I/O, whether to restart a crashed member of a team: ``handle(event, now) -> effects``.

A restart is only useful if the new process can get the team's state. The members that are alive at the
restart are its *survivors*, and the process is ended if they are all gone before it has joined one. Survivors
are always older than the process, so restarted processes cannot keep each other running.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import TypeAlias

from frogzmq.fabric.client.snapshot import LocalMember

# Before a crashed process of an elastic job is restarted.
RESTART_DELAY_S = 2.0  # a bug that crashes all members has usually done so by then
JOIN_QUERY_INTERVAL_S = 0.25  # much less than the 2 s after which a member starts to train alone
IDLE_QUERY_INTERVAL_S = 5.0

MemberKey: TypeAlias = tuple[str, int]  # the peer ID of a member's machine, and its pid


# --------------------------------------------------------------------------------------------- events
@dataclass(frozen=True)
class Teams:
    """What the peer knows: the live members of each job, and the local members in order of arrival."""

    alive: Mapping[str, Set[MemberKey]] = field(default_factory=dict)
    local: Sequence[LocalMember] = ()


@dataclass(frozen=True)
class Observed:
    """The peer has answered. ``pids`` has the known pids of each local rank's process and its children."""

    teams: Teams
    pids: Mapping[int, Set[int]]


@dataclass(frozen=True)
class Exited:
    """A process has exited, and its children are gone. ``text`` names it and says how it ended."""

    rank: int
    code: int
    text: str
    was_refused: bool = False


@dataclass(frozen=True)
class Signaled:
    """The launcher has received a terminating signal."""


# -------------------------------------------------------------------------------------------- effects
@dataclass(frozen=True)
class Restart:
    rank: int


@dataclass(frozen=True)
class Kill:
    rank: int


@dataclass(frozen=True)
class Announce:
    text: str


Effect: TypeAlias = Restart | Kill | Announce


class State(enum.Enum):
    """The state of a local rank. Each comment lists the states that can follow."""

    RUNNING = enum.auto()  # CRASHED, ENDED
    CRASHED = enum.auto()  # REJOINING, ENDED
    REJOINING = enum.auto()  # RUNNING, CRASHED, UNCONFIRMED, ENDED
    UNCONFIRMED = enum.auto()  # ENDED. It has exited with code 0, but it is not known to have rejoined.
    ENDED = enum.auto()


@dataclass
class _Rank:
    state: State = State.RUNNING
    restarts: int = 0
    code: int = 0  # that of the latest crash, until the restarted process has rejoined
    cause: str = ""
    decide_at: float = 0.0
    member: LocalMember | None = None  # what is known about its current process
    job: str = ""
    crash_step: int = 0
    survivors: Set[MemberKey] = frozenset()


class RestartPolicy:
    """Restarts each of ``nproc`` local ranks up to ``max_restarts`` times.

    ``default_job`` is assumed to be the team of a process that crashes before any local one has joined.
    """

    def __init__(self, nproc: int, max_restarts: int, default_job: str) -> None:
        self._ranks = [_Rank() for _ in range(nproc)]
        self._max_restarts = max_restarts
        self._job = default_job
        self._may_restart = max_restarts > 0

    @property
    def is_over(self) -> bool:
        return all(rank.state is State.ENDED for rank in self._ranks)

    @property
    def exit_code(self) -> int:
        """The ``Popen.returncode`` of the first rank that has failed, or 0."""
        return next((rank.code for rank in self._ranks if rank.code), 0)

    @property
    def query_interval_s(self) -> float:
        """How often ``Observed`` is needed."""
        live = [rank for rank in self._ranks if rank.state is not State.ENDED]
        if any(rank.state is not State.RUNNING for rank in live):
            return JOIN_QUERY_INTERVAL_S
        is_unknown = any(rank.member is None for rank in live)
        return IDLE_QUERY_INTERVAL_S if is_unknown else float("inf")

    def handle(self, event: Observed | Exited | Signaled, now: float) -> list[Effect]:
        if isinstance(event, Exited):
            return self._on_exited(self._ranks[event.rank], event, now)
        if isinstance(event, Observed):
            return self._on_observed(event, now)
        self._may_restart = False
        for rank in self._ranks:
            if rank.state is State.CRASHED:
                rank.state = State.ENDED
        return []

    def _on_exited(self, rank: _Rank, event: Exited, now: float) -> list[Effect]:
        if rank.state is State.ENDED:  # after Kill
            return []
        if not event.code:
            rank.state = State.UNCONFIRMED if rank.state is State.REJOINING else State.ENDED
            return []
        rank.code, rank.cause, rank.decide_at = event.code, event.text, now + RESTART_DELAY_S
        if event.was_refused and self._may_restart:
            rank.state = State.ENDED
            return [_refusal(rank, "it has a problem with its arguments or data")]
        has_restarts_left = rank.restarts < self._max_restarts
        rank.state = State.CRASHED if self._may_restart and has_restarts_left else State.ENDED
        if self._may_restart and not has_restarts_left:
            return [_refusal(rank, f"it has reached the limit of --max-restarts {self._max_restarts}")]
        return []

    def _on_observed(self, event: Observed, now: float) -> list[Effect]:
        for member in event.teams.local:
            for index, rank in enumerate(self._ranks):
                if member.pid in event.pids[index]:
                    rank.member, self._job = member, member.job
        effects: list[Effect] = []
        for index, rank in enumerate(self._ranks):
            if rank.state is State.CRASHED and now >= rank.decide_at:
                effects += self._decide(index, rank, event.teams)
            elif rank.state in (State.REJOINING, State.UNCONFIRMED):
                effects += self._check_rejoined(index, rank, event.teams)
        return effects

    def _decide(self, index: int, rank: _Rank, teams: Teams) -> list[Effect]:
        is_stopping = any(other.member and other.member.is_stopping for other in self._ranks)
        member = rank.member
        rank.job = member.job if member else self._job
        rank.crash_step = member.step if member else rank.crash_step
        rank.survivors = teams.alive.get(rank.job, frozenset())
        rank.state = State.ENDED
        if is_stopping:
            return [_refusal(rank, "the team is stopping")]
        if member and member.is_done:
            return [_refusal(rank, "it had finished training")]
        if not rank.survivors:
            return [_refusal(rank, "the rest of its team has finished or is gone")]
        rank.state, rank.member = State.REJOINING, None
        rank.restarts += 1
        count = f"restart {rank.restarts} of {self._max_restarts}"
        return [Announce(f"{rank.cause}. Restarting it ({count})."), Restart(index)]

    def _check_rejoined(self, index: int, rank: _Rank, teams: Teams) -> list[Effect]:
        member, has_exited = rank.member, rank.state is State.UNCONFIRMED
        # A survivor may itself have been restarted, and have only an old checkpoint.
        if member and member.partners & rank.survivors and member.step >= rank.crash_step:
            rank.state = State.ENDED if has_exited else State.RUNNING
            rank.code = 0
            return []
        if not has_exited and rank.survivors & teams.alive.get(rank.job, frozenset()):
            return []
        rank.state = State.ENDED
        if has_exited:
            return [Announce(f"{rank.cause}, and its replacement exited without rejoining the team.")]
        text = f"{rank.cause}. Ending its replacement, because the team has ended before it could rejoin."
        return [Announce(text), Kill(index)]


def _refusal(rank: _Rank, reason: str) -> Announce:
    return Announce(f"{rank.cause}. It is not restarted, because {reason}.")
