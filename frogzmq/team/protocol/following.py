"""Decides how long a member follows its team, and from whom it fetches meanwhile.

A *follower* is a joining member for which no step waits. It replays the team's results, or fetches a newer
state if it has fallen behind. ``payoff.py`` chooses the followers, and each decides by itself when to return.
"""

from __future__ import annotations

from frogzmq.base.advice import option
from frogzmq.fabric.wire.limits import NAME_CHARS, clip
from frogzmq.fabric.wire.messages.heartbeats import TeamPhase
from frogzmq.team.protocol.events import Choice, Effect, Log, MemberInfo, View, names_of
from frogzmq.team.protocol.payoff import MEASURED_STEPS, WARM_UP_STEPS
from frogzmq.team.protocol.phases import Transition
from frogzmq.team.protocol.requirements import Requirement
from frogzmq.team.protocol.roster import ACTIVE_PHASES, Roster

# A follower works now and then, because only that shows whether its link has become faster. These trials may
# delay the team by this fraction of its time.
TRIAL_TIME_FRACTION = 0.02
# After a sudden slowdown, such as congestion, that fraction starts at 1, and each trial divides it by this.
TRIAL_BACKOFF = 4
TRIAL_STEPS = WARM_UP_STEPS + MEASURED_STEPS + 1  # including the one that waits for it to catch up
# A follower returns if a step without it takes more than this fraction of a step with it.
RETURN_STEP_FRACTION = 0.9
# It then works for at least this many steps. The number doubles each time, so that it does not alternate.
FIRST_HOLD_STEPS = 16
MAX_HOLD_STEPS = 1024


class Follower:
    """This member's role as a follower. Its decisions change its heartbeat in ``roster``."""

    def __init__(self, roster: Roster, requirement: Requirement, is_enabled: bool) -> None:
        self._roster = roster
        self._requirement = requirement
        self._is_enabled = is_enabled
        self._choice: Choice | None = None
        self._trial_at = 0.0
        self._trial_fraction = TRIAL_TIME_FRACTION
        self._relay_id = ""
        self._hold_steps = FIRST_HOLD_STEPS
        self._held_until_step = 0

    @property
    def is_following(self) -> bool:
        return self._roster.status.phase == TeamPhase.FOLLOWING

    @property
    def may_follow(self) -> bool:
        return self._is_enabled and self._roster.beat.progress.step >= self._held_until_step

    def apply(self, choice: Choice, now: float, out: list[Effect]) -> None:
        """Log the team's choice, and start following if it includes this member."""
        roster = self._roster
        step = roster.beat.progress.step
        followers = [member for link in choice.followers for member in link]
        role = "a follower" if len(followers) == 1 else "followers"
        shorter_s = choice.step_s - choice.saving_s
        out.append(
            Log(
                f"From step {step}, the team continues with {names_of(followers)} as {role}, for which no "
                f"step waits. That should shorten a step from {choice.step_s:.1f} s to {shorter_s:.1f} s. "
                f"{choice.reason} To prevent this, pass {option('follow=False')} with the team's options."
            )
        )
        for link in choice.followers:
            if any(member.beat.id == roster.beat.id for member in link):
                self._choice = choice
                self._schedule_trial(choice, now)
                self._relay_id = link[0].beat.id
                text = clip(choice.reason, NAME_CHARS)
                roster.change_phase(Transition.FOLLOW, since=-1, followed_at=step, text=text)

    def _schedule_trial(self, choice: Choice, now: float) -> None:
        if choice.was_faster:
            self._trial_fraction = 1.0
        else:
            self._trial_fraction = max(self._trial_fraction / TRIAL_BACKOFF, TRIAL_TIME_FRACTION)
        self._trial_at = now + TRIAL_STEPS * choice.saving_s / self._trial_fraction

    def donors(self) -> list[MemberInfo]:
        """Return the members to fetch from. Only a site's first follower fetches over the site's link."""
        active = self._roster.teammates(*ACTIVE_PHASES)
        followers = self._roster.teammates(TeamPhase.FOLLOWING)
        return [member for member in followers if member.beat.id == self._relay_id] or active

    def review(self, working: list[MemberInfo], now: float, out: list[Effect]) -> None:
        """Stop following if there is a reason. ``working`` is the best clique of active teammates."""
        roster = self._roster
        if not roster.status.done:
            self._requirement.check_not_left_behind(roster)
            if need := self._need(working):
                out.append(Log(need))
            elif benefit := self._benefit(working, now):
                out.append(Log(benefit, routine=True))
            else:
                return
        roster.change_phase(Transition.STOP_FOLLOWING, text="")

    def on_view(self, view: View, out: list[Effect]) -> None:
        """Log if this member has followed, and now trains without any of the members that worked."""
        roster = self._roster
        if roster.status.followed_at < 0 or any(member.status.since >= 0 for member in view.members):
            return
        reached = max(member.progress.step for member in [roster.me, *roster.teammates(*TeamPhase)])
        out.append(
            Log(
                f"This follower continues from its own step {roster.beat.progress.step}. The members that it "
                f"followed are gone or unreachable, and were last seen at step {reached}."
            )
        )

    def _need(self, working: list[MemberInfo]) -> str:
        """Return why the team needs this member, or an empty string."""
        roster = self._roster
        mine = roster.beat.progress
        if all(member.status.since < 0 for member in working):  # new members wait to start with this one
            return "This follower has lost all working members."
        # The heartbeats of members that train lag by some steps.
        if all(other.progress.step < mine.step and other.status.view != mine.last_view for other in working):
            return "This follower works again, because it has a more advanced state than the others."
        if self._requirement.suffices(roster, working) or any(member.status.done for member in working):
            return ""
        return f"This follower works again, because the team needs more members than {names_of(working)}."

    def _benefit(self, working: list[MemberInfo], now: float) -> str:
        """Return why working may pay again, or an empty string."""
        assert self._choice is not None
        if any(member.status.done for member in working):
            return ""
        later = [member for member in working if member.progress.step > self._roster.status.followed_at]
        step_s = max((member.beat.performance.step_s for member in later), default=0.0)
        if step_s > RETURN_STEP_FRACTION * self._choice.step_s:
            self._held_until_step = max(member.progress.step for member in later) + self._hold_steps
            self._hold_steps = min(2 * self._hold_steps, MAX_HOLD_STEPS)
            return (
                f"This follower works again, because a step takes {step_s:.1f} s without it, and took "
                f"{self._choice.step_s:.1f} s with it."
            )
        if now >= self._trial_at:
            self._hold_steps = FIRST_HOLD_STEPS
            return "This follower works again, to measure whether that now makes the team faster."
        return ""
