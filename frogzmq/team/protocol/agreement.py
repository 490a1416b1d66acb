"""Decides who trains together and whose state counts, from heartbeats alone.

Members take steps together in a *view*. When the membership changes, they leave the view and become *ready*.
A member that is behind catches up first. Once all ready members have the same lineage, each proposes the
digest of their heartbeats as the next view, and starts it when all propose the same one (as in Totem, Amir et
al. 1995). They agree on the end of the run in the same way. There is no coordinator that could fail. A view
that some member does not start is harmless: its process group never forms, and that member's next heartbeat
shows that the view is broken.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import TypeAlias

from frogzmq.errors import Mismatch
from frogzmq.fabric.wire.limits import NAME_CHARS, TEAM_DONORS, clip
from frogzmq.fabric.wire.messages.heartbeats import GONE_PHASES, Heartbeat, StopRequest, TeamPhase
from frogzmq.team.protocol.connectivity import Connectivity, clique_score
from frogzmq.team.protocol.events import Finish, MemberInfo, View, names_of
from frogzmq.team.protocol.phases import Transition
from frogzmq.team.protocol.requirements import AnnouncedMachines, Requirement
from frogzmq.team.protocol.roster import ACTIVE_PHASES, PRESENT_PHASES, Roster, seniority
from frogzmq.team.protocol.samples import LIKELY_CAUSES
from frogzmq.team.protocol.setups import Conflict
from frogzmq.team.schedule import name_of

# After the last step, the members wait this long for a follower, but at most half of their timeout.
FOLLOWER_WAIT_S = 300.0
FOLLOWER_STOP_WAIT_S = 60.0  # after `frogzmq stop`, whose launchers end the processes soon
# They wait for an overdue member, which is still computing its first batch, for this fraction of the time
# that they have trained, within the same limit.
OVERDUE_WAIT_FRACTION = 0.25
MIN_OVERDUE_WAIT_S = 5.0


@dataclass(frozen=True)
class CatchUp:
    """Fetch from ``donors``. Those whose IDs are in ``ahead`` are known to have a better state."""

    donors: list[MemberInfo]
    ahead: set[str]


@dataclass(frozen=True)
class KeepWaiting:
    reason: str
    routine: bool = True  # False if the wait points to a failure


Decision: TypeAlias = View | CatchUp | KeepWaiting | Finish


def _progress(member: MemberInfo) -> tuple[int, int]:
    return member.progress.step, member.progress.evaluations


def _view_row(member: MemberInfo) -> tuple[object, ...]:
    """Return what the members of a view must agree on about this one."""
    status, measured = member.status, member.beat.performance
    work = status.held, status.overdue, status.takes_over
    return member.who.instance, member.beat.id, status.attempt, work, measured.speed, measured.uplink


def _mismatch(member: MemberInfo, conflict: Conflict, resumed: bool) -> Mismatch:
    if not conflict.other_run:
        causes = f" {LIKELY_CAUSES}" if conflict.other_samples else ""
        return Mismatch(
            f"This process does not match the team of {member}: {conflict}.{causes} Start all members with "
            "the same script, data and arguments. If this is another experiment, name it with "
            "`frogzmq run --job NAME` or the option job=NAME. It also needs its own checkpoint directory."
        )
    state = "This machine's checkpoint" if resumed else "This process's training state"
    return Mismatch(
        f"{state} is from a different run than the team of {member}. When the two runs began, {conflict}. "
        "No files were changed. To join the team, use a different checkpoint directory. To resume the other "
        "run, stop the team first, or use a different name with `frogzmq run --job NAME` or the option "
        "job=NAME."
    )


class Agreement:
    """Makes one member's decisions about views. They change its heartbeat in ``roster``."""

    def __init__(
        self, roster: Roster, requirement: Requirement, announced: AnnouncedMachines, now: float
    ) -> None:
        self._announced = announced
        self._roster = roster
        self._requirement = requirement
        self._timeouts = timeouts = roster.timeouts
        self._connectivity = Connectivity(timeouts.broken_link_s)
        self._discovery_ends_at = now + (timeouts.discovery_s if requirement.is_elastic else 0.0)
        self._announced_by = now + min(timeouts.announced_nodes_s, roster.beat.startup.timeout_s / 2)
        self._outscored_at = math.inf
        self._started_at = now
        self._done_at = math.inf
        self.has_trained = False  # whether this process has been in a view

    def tick(self, now: float) -> None:
        roster = self._roster
        members = [roster.me, *roster.teammates(*PRESENT_PHASES)]
        self._connectivity.update(members, roster.clock.elapsed_s, roster.pacer.delay_s)
        score = clique_score(self._clique()) if self._connectivity.broken_links else ""
        if score != roster.beat.connections.clique_score:
            roster.update(replace(roster.beat.connections, clique_score=score))

    def _clique(self) -> list[MemberInfo]:
        """Return this member and the active teammates with which it should form a view."""
        return self._connectivity.best_clique(self._roster.me, self._roster.teammates(*ACTIVE_PHASES))

    def working_members(self) -> list[MemberInfo]:
        """Return the active teammates that this member reaches, and that reach each other."""
        return self._clique()[1:]

    # ----------------------------------------------------------------------------------- during a view
    def view_problem(self, view: View) -> str:
        """Return why the current step cannot complete in ``view``, or an empty string if it can."""
        me = self._roster.me
        for agreed in view.members:
            member = me if agreed.beat.id == me.beat.id else self._roster.others.get(agreed.beat.id)
            if (
                member is None
                or member.status.phase == TeamPhase.LOST
                or member.who.instance != agreed.who.instance
            ):
                return f"{agreed} was lost"
            contributed = member.progress.last_view == view.id and member.progress.step > me.progress.step
            if not contributed and (member.status.view != view.id or member.status.phase == TeamPhase.LEFT):
                return f"{agreed} is no longer taking part in this step"
        return ""

    def others_want_to_join(self, view: View) -> bool:
        """Return whether a member is waiting to be included, or another partition has become reachable."""
        return any(member.status.view != view.id for member in self._clique())

    def is_behind(self) -> bool:
        """Return whether an active teammate has more results than this member."""
        mine = _progress(self._roster.me)
        return any(_progress(member) > mine for member in self._roster.teammates(*ACTIVE_PHASES))

    # ----------------------------------------------------------------------------------- between views
    def follow(self, donors: list[MemberInfo]) -> CatchUp | None:
        """Return what a follower fetches next, or None if it is up to date."""
        mine = _progress(self._roster.me)
        ahead = [member for member in donors if _progress(member) > mine]
        return self._catch_up(ahead)

    def decide(self, now: float, *, needs_quorum: bool, can_donate: bool) -> Decision:
        """Decide what to do next.

        Args:
            needs_quorum: If false, any set of members may form a view.
            can_donate: Whether this member can send its state. If not, it waits neither for members that
                are catching up nor for a quorum, because they may need that state first.

        Raises:
            Mismatch: If this process does not belong to the team.
            RankLost: If the team has finished without this member, or has lost required ranks.
        """
        roster = self._roster
        roster.update(replace(roster.status, view="", text=""))
        active = roster.teammates(*ACTIVE_PHASES)
        self._done_at = min(self._done_at, now) if roster.status.done else math.inf
        if not self.has_trained:
            self._check_admission()
            if self._is_discovering(active, now):
                return KeepWaiting("Looking for other members.")
            is_running = any(member.status.since >= 0 for member in active)
            shortage = self._announced.shortage(roster)
            if shortage and now < self._announced_by and not is_running:
                return KeepWaiting(f"Waiting for the other nodes. {shortage}")
        else:
            self._requirement.check_not_left_behind(roster)
        clique = sorted(self._clique(), key=seniority)
        disconnected = self._unreached(active) or self._outscored(clique, active, now)
        excluded = disconnected or self._no_slot(active)
        has_best_state = all(member.progress.step < roster.beat.progress.step for member in active)
        if excluded and not has_best_state:  # otherwise the others must fetch this member's state first
            roster.change_phase(Transition.STAND_BY, since=-1, text=clip(excluded, NAME_CHARS))
            return KeepWaiting(excluded, routine=not disconnected)
        catch_up = self._catch_up(active)
        if catch_up is not None:
            roster.change_phase(Transition.START_CATCHING_UP)
            return catch_up
        roster.change_phase(Transition.BECOME_READY)
        if not can_donate:
            lineage = roster.beat.progress.lineage
            clique = [
                member
                for member in clique
                if member.progress.lineage == lineage or not member.beat.download.id
            ]
        if roster.status.done:
            return self._end_together(clique, now)
        return self._propose(clique, needs_quorum and can_donate)

    def _is_discovering(self, active: list[MemberInfo], now: float) -> bool:
        if not all(map(self._roster.is_identified, self._roster.present())):
            return True
        found_whole_team = 0 < max((member.progress.size for member in active), default=0) <= len(active)
        if found_whole_team:
            self._discovery_ends_at = now
        return now < self._discovery_ends_at

    def _check_admission(self) -> None:
        """Admit processes in order of seniority, and raise if this one conflicts with an admitted one."""
        roster = self._roster
        # A process that is about to exit may be the previous experiment of the same script.
        others = [
            other for other in roster.present() if roster.is_identified(other) and not other.status.done
        ]
        if not any(map(roster.conflict, others)):  # the usual case, which needs no comparison of all pairs
            return
        admitted: list[MemberInfo] = []
        for member in sorted([roster.me, *others], key=seniority):
            if member is roster.me:
                break
            theirs = member.beat.experiment
            if not any(roster.setups.conflict(theirs, senior.beat.experiment) for senior in admitted):
                admitted.append(member)
        for senior in admitted:
            if conflict := roster.conflict(senior):
                raise _mismatch(senior, conflict, roster.beat.experiment.resumed)

    def _unreached(self, active: list[MemberInfo]) -> str:
        """Keep a joining member from interrupting a team whose members it cannot all reach."""
        me = self._roster.me
        best = max(active, key=lambda member: member.progress.step, default=None)
        has_been_member = me.status.since >= 0 or me.status.followed_at >= 0
        if best is None or has_been_member or me.beat.download.id:
            return ""
        if not best.status.view or best.status.view != best.progress.last_view:
            return ""
        reached = [member for member in [*active, me] if member.progress.last_view == best.progress.last_view]
        if len(reached) >= best.progress.size:
            return ""
        return (
            f"Cannot reach all {best.progress.size} members, only {names_of(reached)}. "
            "Check the connections with `frogzmq peers` and `frogzmq doctor`."
        )

    def _outscored(self, clique: list[MemberInfo], active: list[MemberInfo], now: float) -> str:
        score = clique_score(clique)
        better = [
            other for other in active if other.beat.connections.clique_score > score and not other.status.done
        ]
        self._outscored_at = min(self._outscored_at, now) if better else math.inf
        if now - self._outscored_at < self._timeouts.outscored_s + self._roster.pacer.delay_s:
            return ""
        return (
            f"Cannot reach all members that train with {better[0]}, so they continue without this one. "
            "Check the connections with `frogzmq peers` and `frogzmq doctor`."
        )

    def _no_slot(self, active: list[MemberInfo]) -> str:
        me = self._roster.me
        maximum = self._roster.machine_range()[1]
        members = sorted([me, *active], key=seniority)
        admitted = list(dict.fromkeys(member.who.peer for member in members))[:maximum]
        if me.who.peer in admitted or any(member.status.done for member in members):
            return ""
        return f"Waiting for a free slot. The team already has its maximum of {maximum} machines."

    def _catch_up(self, active: list[MemberInfo]) -> CatchUp | None:
        me = self._roster.me
        members = [me, *active]
        if me.status.done and not all(member.status.done for member in active) and not self.is_behind():
            return None  # the final state that most members end with will count
        finished = Counter(member.progress.lineage for member in members if member.status.done)

        def state_priority(member: MemberInfo) -> tuple[tuple[int, int], int, int, tuple[bool, float], str]:
            """Prefer the more advanced state, then the larger partition's, then the first starter's."""
            startup, progress = member.beat.startup, member.progress
            precedence = (startup.imported, -startup.started_at) if progress.step == 0 else (False, 0.0)
            return _progress(member), finished[progress.lineage], progress.size, precedence, progress.lineage

        best = max(members, key=state_priority).beat
        if best.progress.lineage == me.progress.lineage:
            return None

        def has_best_state(beat: Heartbeat) -> bool:  # the heartbeats of training members lag by some steps
            return beat.progress.lineage == best.progress.lineage or (
                beat.status.phase == TeamPhase.TRAINING and beat.status.view == best.status.view
            )

        donors = [member for member in active if has_best_state(member.beat)]
        ahead = {member.beat.id for member in donors if state_priority(member) > state_priority(me)}
        donors.sort(key=lambda donor: -donor.beat.performance.uplink)
        donors.sort(key=lambda donor: (donor.beat.id != best.id, donor.who.peer != me.who.peer))
        return CatchUp(donors[:TEAM_DONORS], ahead)

    def _propose(self, members: list[MemberInfo], needs_quorum: bool) -> View | KeepWaiting:
        roster = self._roster
        mine, lineage = roster.beat, roster.beat.progress.lineage
        late = [member for member in members if member.progress.lineage != lineage]
        if needs_quorum and all(member.status.since < 0 for member in members):  # all members start together
            late += roster.teammates(TeamPhase.JOINING, TeamPhase.FOLLOWING)
            # Members that leave standby at the same moment would otherwise each start a team.
            spares = roster.teammates(TeamPhase.SPARE)
            late += [member for member in spares if seniority(member) < seniority(members[0])]
        if late:
            return KeepWaiting(f"Waiting for {names_of(late)} to reach step {mine.progress.step}.")
        inactive = roster.teammates(TeamPhase.JOINING, TeamPhase.SPARE, TeamPhase.FOLLOWING)
        if ahead := [member for member in inactive if member.progress.step > mine.progress.step]:
            return KeepWaiting(
                f"Waiting for the more advanced state of {names_of(ahead)}. If this persists, check the "
                "connections to the other members with `frogzmq doctor`.",
                routine=False,
            )
        shortage = self._requirement.shortage(roster, members) if needs_quorum else ""
        if shortage:
            return KeepWaiting(shortage, routine=not self.has_trained)
        view_id = name_of(lineage, [_view_row(member) for member in members])
        roster.update(replace(roster.status, view=view_id))
        late = [member for member in members if member.beat.id != mine.id and member.status.view != view_id]
        if late:
            return KeepWaiting(
                f"Waiting for {names_of(late)} to finish the current step and connect to all other members."
            )
        roster.change_phase(Transition.ENTER_VIEW)
        return View(view_id, members, [member.beat.id for member in members].index(mine.id))

    def _end_together(self, members: list[MemberInfo], now: float) -> KeepWaiting | Finish:
        """Wait until the others have the final state, or until the deadlines of the slow ones have passed."""
        roster = self._roster
        mine = roster.beat.progress
        late = [other for other in roster.teammates(*ACTIVE_PHASES) if other.progress.lineage != mine.lineage]
        late += roster.teammates(TeamPhase.JOINING, TeamPhase.SPARE, TeamPhase.FOLLOWING)
        late += [member for member in roster.teammates(TeamPhase.STALLED) if member.status.overdue]
        if awaited := [member for member in late if now - self._done_at < self._final_wait_s(member)]:
            return KeepWaiting(f"Waiting for {names_of(awaited)} to reach step {mine.step}.")
        finishing = [member for member in members if member.progress.lineage == mine.lineage]
        # A member that still waits for another one may yet get a more advanced state from it.
        proposal = name_of(mine.lineage, "end")
        roster.update(replace(roster.status, view=proposal))
        others = [member for member in finishing if member.beat.id != roster.beat.id]
        if awaited := [member for member in others if member.status.view != proposal]:
            return KeepWaiting(f"Waiting for {names_of(awaited)} to finish together with all other members.")
        return Finish(self._elect_leader(finishing), late)

    def _final_wait_s(self, member: MemberInfo) -> float:
        is_paused = self._roster.status.stop == StopRequest.PAUSE
        limit_s = FOLLOWER_STOP_WAIT_S if is_paused else FOLLOWER_WAIT_S
        limit_s = min(limit_s, self._roster.beat.startup.timeout_s / 2)
        if member.status.phase == TeamPhase.STALLED:
            trained_s = self._done_at - self._started_at
            return min(limit_s, max(MIN_OVERDUE_WAIT_S, OVERDUE_WAIT_FRACTION * trained_s))
        return limit_s if member.status.followed_at >= 0 else math.inf

    def _elect_leader(self, members: list[MemberInfo]) -> list[MemberInfo]:
        """Return all members with the final state. The most senior leads, unless one has claimed the role."""
        roster = self._roster
        mine = roster.beat.progress
        gone = [other for other in roster.teammates(*GONE_PHASES) if other.progress.lineage == mine.lineage]
        exited = [other for other in gone if other.status.phase == TeamPhase.LEFT or other.status.leader]
        finished = sorted([*members, *exited], key=lambda other: (not other.status.leader, seniority(other)))
        roster.update(replace(roster.status, leader=finished[0].beat.id == roster.beat.id))
        return finished
