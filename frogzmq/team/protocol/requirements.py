"""What a view requires: a range of machines for a ``Team``, or a quorum of a process group's ranks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Protocol

from frogzmq.base.advice import option
from frogzmq.errors import RankLost
from frogzmq.fabric.wire.messages.heartbeats import GONE_PHASES, TeamPhase
from frogzmq.team.protocol.events import MemberInfo, names_of
from frogzmq.team.protocol.roster import ACTIVE_PHASES, Roster

MIN_WORKING_MACHINES = 2  # if a team has followers; one failure then loses no step


@dataclass(frozen=True)
class AnnouncedMachines:
    """The number of machines on which a launcher has started members, and what to do if some are missing."""

    count: int = 1
    advice: str = ""

    def shortage(self, roster: Roster) -> str:
        """Describe how many were found, or return "" if all were. One that has left again was found."""
        found = len({member.who.peer for member in [roster.me, *roster.others.values()]})
        if found >= self.count:
            return ""
        return f"The launcher announced {self.count} nodes, but this member has found {found}."


class Requirement(Protocol):
    """Decides which sets of members may take steps."""

    is_elastic: ClassVar[bool]  # whether members must be discovered, instead of being known in advance

    def shortage(self, roster: Roster, members: list[MemberInfo]) -> str:
        """Return why these members are too few to take a step, or an empty string."""

    def suffices(self, roster: Roster, members: list[MemberInfo]) -> bool:
        """Return whether these members may work while all others follow."""

    def check_not_left_behind(self, roster: Roster) -> None:
        """Raise ``RankLost`` if the others have finished without this member."""


@dataclass(frozen=True)
class MachineRange:
    """Requires the minimum of ``nnodes``, and optionally a majority of the members and followers."""

    majority: bool = False
    is_elastic: ClassVar[bool] = True

    def shortage(self, roster: Roster, members: list[MemberInfo]) -> str:
        # A stalled member counts as present, so that it cannot make the healthy ones time out.
        present = [*members, *roster.teammates(TeamPhase.STALLED)]
        machines = len({member.who.peer for member in present})
        minimum = roster.machine_range()[0]
        if machines < minimum:
            return (
                f"Waiting for more machines: {machines} of at least {minimum} have joined. Start the script "
                "on other paired machines (see `frogzmq invite` and `frogzmq join`)."
            )
        mine = roster.beat.progress
        withdrawn = roster.teammates(TeamPhase.LEFT, TeamPhase.STALLED)
        voters = mine.size + mine.followers
        voters -= sum(member.progress.last_view == mine.last_view for member in withdrawn)
        if self.majority and 2 * len(members) <= voters:
            cause = option('alone="wait"', "of --alone wait")
            return (
                f"Waiting for more than half of the {voters} members, because {cause}. "
                f"Present: {names_of(members)}."
            )
        return ""

    def suffices(self, roster: Roster, members: list[MemberInfo]) -> bool:
        machines = len({member.who.peer for member in members})
        if machines < max(MIN_WORKING_MACHINES, roster.machine_range()[0]):
            return False
        voters = max(member.progress.size + member.progress.followers for member in [roster.me, *members])
        return not self.majority or 2 * len(members) > voters

    def check_not_left_behind(self, roster: Roster) -> None:
        step = roster.beat.progress.step
        if roster.teammates(*ACTIVE_PHASES):
            return
        for member in roster.teammates(TeamPhase.LEFT):
            if member.status.done and member.progress.step > step:
                raise RankLost(
                    f"The team ended at step {member.progress.step} while this member was stalled, "
                    f"unreachable or far behind, at step {step}. Use the model or the checkpoint of {member}."
                )


@dataclass(frozen=True)
class FixedRanks:
    """Requires ``quorum`` of the ``size`` ranks of a process group, and all live ranks for the first step."""

    quorum: int
    size: int
    is_elastic: ClassVar[bool] = False

    def shortage(self, roster: Roster, members: list[MemberInfo]) -> str:
        quorum, size = self.quorum, self.size
        gone = [member for member in roster.others.values() if member.status.phase in GONE_PHASES]
        failed = [member for member in gone if roster.silent_for(member) > roster.timeouts.rank_return_s]
        if size - len(failed) < quorum:
            reasons = "; ".join(f"{member}: {member.status.text}" for member in failed)
            raise RankLost(f"DiLoCo needs a quorum of {quorum} of its {size} ranks, but lost {reasons}")
        enough = len(members) >= quorum and (roster.beat.progress.step or len(members) + len(gone) >= size)
        return "" if enough else f"Waiting for more of the {size} ranks. Present: {names_of(members)}."

    def suffices(self, roster: Roster, members: list[MemberInfo]) -> bool:
        return False

    def check_not_left_behind(self, roster: Roster) -> None:
        if not roster.status.done and any(other.status.done for other in roster.teammates(TeamPhase.LEFT)):
            raise RankLost(
                "DiLoCo: The other ranks finished while this rank was unreachable. Use the model from one of "
                "them."
            )
