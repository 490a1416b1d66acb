"""Who trains together, and whose state counts. Heartbeats and time go in, decisions come out; no I/O.

Members step together in a *view*. When somebody comes or goes they leave it and are *ready*. Who is behind
the others then catches up first. Once all ready members have one lineage, each proposes the digest of their
heartbeats as the next view, and begins it when all propose the same (as Totem's members do, Amir et al.
1995). There is no leader to lose. A view that not everybody begins does no harm: its group never forms, and
the next heartbeat tells that it is broken.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass
from typing import Any, NamedTuple

from frogzmq.errors import Mismatch, RankLost
from frogzmq.team.schedule import name_of
from frogzmq.wire.limits import NAME_CHARS, TEAM_DONORS, TEAM_LOSSES, TEAM_MEMBERS, clip
from frogzmq.wire.messages import GONE_PHASES, Heartbeat, Identity, TeamPhase

BEAT_S = 0.5
SILENT_S = 10.0  # then the others go on; sooner than for a fixed job, as a mistake costs only a catching up
RETURN_S = 5.0  # a rank that is needed has so much longer to come back: as long as in any fixed job
LISTEN_S = 2.0  # how long a process listens for others before it begins a team
ASLEEP_S = 2.0  # woken so much later than asked, this process itself stood still
OUTSIDER_S = 5.0  # a member that stays outside the team for this long is reported
ACTIVE = (TeamPhase.READY, TeamPhase.TRAINING)


class Mate(NamedTuple):
    """A member as it was last heard."""

    who: Identity
    beat: Heartbeat

    def __str__(self) -> str:
        return f"{self.who.name} (pid {self.beat.pid})"


@dataclass(frozen=True)
class TeamView:
    """Decision: train with these, in the order of their ranks."""

    id: str
    mates: list[Mate]


@dataclass(frozen=True)
class CatchUp:
    """Decision: fetch from ``donors``. Those in ``ahead`` are known to have what counts."""

    donors: list[Mate]
    ahead: set[str]


@dataclass(frozen=True)
class KeepWaiting:
    """Decision: nothing yet."""

    why: str


class AllDone:
    """Decision: everybody has the last state."""


def _seniority(mate: Mate) -> tuple[bool, int, str, int, str]:
    return mate.beat.since < 0, mate.beat.since, mate.who.peer, mate.beat.pid, mate.beat.id


def _names(mates: list[Mate]) -> str:
    return ", ".join(map(str, mates))


class TeamMembership:
    """One member's knowledge. Whoever drives it sends ``me.beat`` on, and prints and empties ``news``.

    ``machines``: least and most. ``majority``: go on only with more than half of the last step's members.
    ``ranks``: where members are a fixed job's and no others can come, how many must stay and how many begin.
    """

    def __init__(
        self,
        me: Mate,
        machines: tuple[int, int],
        majority: bool,
        now: float,
        ranks: tuple[int, int] | None = None,
    ) -> None:
        self.me = me
        self._machines = machines
        self._majority = majority
        self._ranks = ranks
        self.others: dict[str, Mate] = {}
        self.news: list[str] = []
        self._heard_at: dict[str, float] = {}
        self._outsiders: dict[tuple[str, str], float] = {}  # by member and reason: when to report it
        self._listen_until = now + (0.0 if ranks else LISTEN_S)
        self._ticked_at = now

    def update(self, **changes: Any) -> None:
        self.me = Mate(self.me.who, self.me.beat.model_copy(update=changes))

    def leave_view(self, **changes: Any) -> None:
        self.update(phase=TeamPhase.READY, view="", attempt=self.me.beat.attempt + 1, **changes)

    # ------------------------------------------------------------------------ what is heard
    def heard(self, mate: Mate, now: float) -> None:
        beat = mate.beat
        before = self.others.get(mate.beat.id)
        if before is not None:
            if (beat.serial, beat.phase in GONE_PHASES) <= (
                before.beat.serial,
                before.beat.phase in GONE_PHASES,
            ):
                return
            if beat.phase in GONE_PHASES and before.beat.phase not in GONE_PHASES and not beat.done:
                how = "left" if beat.phase == TeamPhase.LEFT else "was lost"
                self.news.append(f"{mate} {how} at step {self.me.beat.step}: {beat.text}")
            if beat.dropped > before.beat.dropped:
                self.news.append(dropped_text(str(mate), beat.dropped - before.beat.dropped))
        self.others[beat.id] = mate
        self._heard_at[beat.id] = now
        if beat.phase == TeamPhase.LOST:
            self.update(lost=[*self.me.beat.lost, (beat.id, beat.serial)][-TEAM_LOSSES:])
        for member, serial in beat.lost:  # the first to notice is believed, until the member speaks again
            other = self.others.get(member)
            if other is not None and other.beat.serial <= serial:
                self._lose(other, f"{mate.who.name} lost the connection to it", now)
        if len(self.others) > TEAM_MEMBERS:
            oldest = min(self._heard_at, key=self._heard_at.__getitem__)
            del self.others[oldest], self._heard_at[oldest]

    def tick(self, now: float) -> None:
        """To be called with every heartbeat of this member."""
        if now - self._ticked_at > ASLEEP_S:  # who could not hear blames nobody
            self._heard_at = dict.fromkeys(self._heard_at, now)
        self._ticked_at = now
        for mate in self._living():
            if now - self._heard_at[mate.beat.id] > SILENT_S:
                self._lose(
                    mate, f"no heartbeat for {SILENT_S:g} s; it is suspended or the network is down", now
                )
        self._report_outsiders(now)

    def _report_outsiders(self, now: float) -> None:
        """Log, once for each reason, why a connected member of the same job does not train with this one."""
        before, self._outsiders = self._outsiders, {}
        for mate in self._living():
            if mate.beat.setup != self.me.beat.setup:
                reason = f"it trains {mate.beat.setup}, but this process trains {self.me.beat.setup}."
            elif mate.beat.phase == TeamPhase.SPARE:
                reason = f'it is on standby and reports "{mate.beat.text}"'
            else:
                continue
            report_at = before.get((mate.beat.id, reason), now + OUTSIDER_S)
            if now >= report_at:
                self.news.append(f"{mate} runs the same job but is not in this team: {reason}")
            self._outsiders[mate.beat.id, reason] = math.inf if now >= report_at else report_at

    def _lose(self, mate: Mate, why: str, now: float) -> None:
        self.heard(Mate(mate.who, mate.beat.model_copy(update={"phase": TeamPhase.LOST, "text": why})), now)

    def _living(self) -> list[Mate]:
        return [mate for mate in self.others.values() if mate.beat.phase not in GONE_PHASES]

    def mates(self, *phases: TeamPhase) -> list[Mate]:
        """The others that train the same, and are in one of these phases."""
        setup = self.me.beat.setup
        return [
            mate for mate in self.others.values() if mate.beat.phase in phases and mate.beat.setup == setup
        ]

    # --------------------------------------------------------------------- while in a view
    def broken(self, view: TeamView) -> str:
        """Why this member's step cannot end in ``view``; empty: it can."""
        for then in view.mates:
            mate = self.me if then.beat.id == self.me.beat.id else self.others.get(then.beat.id)
            if mate is None or mate.beat.phase == TeamPhase.LOST or mate.who.instance != then.who.instance:
                return f"{then} was lost"
            gave = mate.beat.last_view == view.id and mate.beat.step > self.me.beat.step
            if not gave and (mate.beat.view != view.id or mate.beat.phase == TeamPhase.LEFT):
                return f"{then} is no longer taking part in this step"
        return ""

    def wanted(self, view: TeamView) -> bool:
        """Whether somebody waits to be taken in, or another part of the team is within reach."""
        return any(mate.beat.view != view.id for mate in self.mates(*ACTIVE))

    # --------------------------------------------------------------------- between two views
    def decide(self, now: float) -> TeamView | CatchUp | KeepWaiting | AllDone:
        """What to do now; this member's heartbeat changes with it. ``Mismatch``: it is in the wrong team."""
        self._check_setup()
        self.update(view="", text="")
        active = self.mates(*ACTIVE)
        if now < self._listen_until and not 0 < max((m.beat.size for m in active), default=0) <= len(active):
            return KeepWaiting("Looking for other members.")
        self._listen_until = now
        outside = self._unreached(active) or self._no_place(active)
        if outside:
            self.update(phase=TeamPhase.SPARE, since=-1, text=clip(outside, NAME_CHARS))
            return KeepWaiting(outside)
        behind = self._behind(active)
        if behind is not None:
            if self.me.beat.phase == TeamPhase.SPARE:
                self.update(phase=TeamPhase.JOINING)
            return behind
        self.update(phase=TeamPhase.READY)
        return self._gather(sorted([self.me, *active], key=_seniority))

    def _check_setup(self) -> None:
        mine = self.me.beat
        senior = min([self.me, *self._living()], key=_seniority)
        if senior.beat.setup != mine.setup and mine.since < 0:
            raise Mismatch(
                f"This process does not match the team. {senior} trains {senior.beat.setup}, but this "
                f"process trains {mine.setup}. Start all members with the same script, data and arguments, "
                "or give this training run its own name with --job."
            )

    def _unreached(self, active: list[Mate]) -> str:
        """A newcomer that hears only some members would stop them all, as no view could be agreed on."""
        mine = self.me.beat
        best = max((mate.beat for mate in active), key=lambda b: b.step, default=None)
        if best is None or mine.since >= 0 or mine.fetch or not best.view or best.view != best.last_view:
            return ""
        heard = [mate for mate in [*active, self.me] if mate.beat.last_view == best.last_view]
        if len(heard) >= best.size:
            return ""
        return (
            f"Cannot reach all {best.size} members, only {_names(heard)}. "
            "Check the connections with `frogzmq peers` and `frogzmq doctor`."
        )

    def _no_place(self, active: list[Mate]) -> str:
        everybody = sorted([self.me, *active], key=_seniority)
        seated = list(dict.fromkeys(mate.who.peer for mate in everybody))[: self._machines[1]]
        further = all(mate.beat.step < self.me.beat.step for mate in active)  # that is handed over first
        if self.me.who.peer in seated or further or any(mate.beat.done for mate in everybody):
            return ""
        return f"Waiting for a free slot. The team already has its maximum of {self._machines[1]} machines."

    def _behind(self, active: list[Mate]) -> CatchUp | None:
        mine = self.me.beat
        everybody = [self.me, *active]
        if mine.done and not all(mate.beat.done for mate in active):
            return None  # the bytes that most end with will count
        ended = Counter(mate.beat.lineage for mate in everybody if mate.beat.done)

        def standing(mate: Mate) -> tuple[int, int, int, str]:
            """The state that has come further counts; of two that are level, the larger part's."""
            return mate.beat.step, ended[mate.beat.lineage], mate.beat.size, mate.beat.lineage

        best = max(everybody, key=standing).beat
        if best.lineage == mine.lineage:
            return None

        def goes_with_best(beat: Heartbeat) -> bool:  # heartbeats of those who train are some steps old
            return beat.lineage == best.lineage or (
                beat.phase == TeamPhase.TRAINING and beat.view == best.view
            )

        donors = [mate for mate in active if goes_with_best(mate.beat)]
        ahead = {mate.beat.id for mate in donors if standing(mate) > standing(self.me)}
        donors.sort(key=lambda m: (m.beat.id != best.id, m.who.peer != self.me.who.peer, -m.beat.uplink))
        return CatchUp(donors[:TEAM_DONORS], ahead)

    def _gather(self, mates: list[Mate]) -> TeamView | KeepWaiting | AllDone:
        mine = self.me.beat
        late = [mate for mate in mates if mate.beat.lineage != mine.lineage]
        if mine.done or all(mate.beat.since < 0 for mate in mates):  # all begin and end together
            late += self.mates(TeamPhase.JOINING) + (self.mates(TeamPhase.SPARE) if mine.done else [])
        if late:
            return KeepWaiting(f"Waiting for {_names(late)} to reach step {mine.step}.")
        if mine.done:
            return AllDone()
        too_few = self._ranks_lack(mates, *self._ranks) if self._ranks else self._too_few(mates)
        if too_few:
            return KeepWaiting(too_few)
        rows = [(who.instance, b.id, b.attempt, b.held, b.speed, b.uplink) for who, b in mates]
        view = name_of(mine.lineage, rows)
        self.update(view=view)
        late = [mate for mate in mates if mate.beat.id != mine.id and mate.beat.view != view]
        if late:
            return KeepWaiting(
                f"Waiting for {_names(late)} to finish the current step and connect to all other members."
            )
        self.update(phase=TeamPhase.TRAINING)
        return TeamView(view, mates)

    def _ranks_lack(self, mates: list[Mate], needed: int, size: int) -> str:
        gone = [mate for mate in self.others.values() if mate.beat.phase in GONE_PHASES]
        if any(mate.beat.done and mate.beat.phase == TeamPhase.LEFT for mate in gone):
            raise RankLost(
                "DiLoCo: The other ranks finished while this rank was unreachable. Use the model from one "
                "of them."
            )
        for_good = [mate for mate in gone if self._ticked_at - self._heard_at[mate.beat.id] > RETURN_S]
        if size - len(for_good) < needed:
            whys = "; ".join(f"{mate}: {mate.beat.text}" for mate in for_good)
            raise RankLost(f"DiLoCo needs a quorum of {needed} of its {size} ranks, but lost {whys}")
        enough = len(mates) >= needed and (self.me.beat.step or len(mates) + len(gone) >= size)
        return "" if enough else f"Waiting for more of the {size} ranks. Present: {_names(mates)}."

    def _too_few(self, mates: list[Mate]) -> str:
        machines = len({mate.who.peer for mate in mates})
        if machines < self._machines[0]:
            return (
                f"Waiting for more machines: {machines} of at least {self._machines[0]} have joined. Start "
                "the script on other paired machines (see `frogzmq invite` and `frogzmq join`)."
            )
        mine = self.me.beat
        were = mine.size - sum(mate.beat.last_view == mine.last_view for mate in self.mates(TeamPhase.LEFT))
        if self._majority and 2 * len(mates) <= were:
            return (
                f'Waiting for more than half of the {were} members, because alone="wait". '
                f"Present: {_names(mates)}."
            )
        return ""


def dropped_text(who: str, steps: int) -> str:
    return (
        f"{who} diverged from the team and rolled back {steps} step{'s' * (steps != 1)} to adopt the more "
        "advanced state. The affected samples will be rescheduled."
    )
