"""What a member knows about the others: their latest heartbeats, and which of them have failed."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from frogzmq.base.text import plural
from frogzmq.fabric.wire.limits import TEAM_DONORS, TEAM_LOSSES, TEAM_MEMBERS
from frogzmq.fabric.wire.messages.heartbeats import (
    GONE_PHASES,
    Envelope,
    Heartbeat,
    HeartbeatPart,
    Status,
    TeamPhase,
)
from frogzmq.team.protocol.events import Effect, Log, MemberInfo, SendHeartbeat
from frogzmq.team.protocol.pacing import ListeningClock, Pacer
from frogzmq.team.protocol.phases import Transition, next_phase
from frogzmq.team.protocol.setups import Conflict, SetupRegistry
from frogzmq.team.protocol.timeouts import Timeouts

OUTSIDER_REPORT_DELAY_S = 5.0  # a member that stays outside the team for this long is reported
AGE_MARGIN_S = 1.0  # a member that is older by more than this certainly started first
ACTIVE_PHASES = (TeamPhase.READY, TeamPhase.TRAINING)
PRESENT_PHASES = tuple(phase for phase in TeamPhase if phase not in GONE_PHASES)


def seniority(member: MemberInfo) -> tuple[bool, int, float, str, int, str]:
    """Sort key that puts first the member that has trained longest, or else the one that started first."""
    beat, since = member.beat, member.status.since
    return since < 0, since, beat.startup.started_at, member.who.peer, beat.pid, beat.id


def describe_rollback(subject: str, steps: int) -> str:
    return (
        f"{subject} diverged from the team and rolled back {plural(steps, 'step')} to adopt the "
        "more advanced state. The affected samples will be rescheduled."
    )


class Roster:
    """This member's heartbeat (``me``) and the latest heartbeat of every other process in the job.

    A *teammate* is a process whose setup and run are known to match this member's.
    """

    def __init__(self, me: MemberInfo, setups: SetupRegistry, timeouts: Timeouts, now: float) -> None:
        self.me = me
        self.timeouts = timeouts
        self.setups = setups
        self.others: dict[str, MemberInfo] = {}
        self.pacer = Pacer(timeouts.heartbeat_interval_s)
        self.clock = ListeningClock(now)
        self._last_seen: dict[str, float] = {}  # on ``clock``
        self._outsiders: dict[tuple[str, str], float] = {}  # when to report each (member, reason)
        self._created_at = now
        self._sent: Heartbeat | None = None
        self._serial = 0

    @property
    def beat(self) -> Heartbeat:
        return self.me.beat

    @property
    def status(self) -> Status:
        return self.me.beat.status

    def update(self, *parts: HeartbeatPart) -> None:
        """Replace parts of this member's next heartbeat."""
        self.me = MemberInfo(self.me.who, self.beat.with_parts(*parts))

    def change_phase(self, transition: Transition, **fields: Any) -> None:
        """Make a transition, and set the fields of the status that change with it."""
        self.update(replace(self.status, phase=next_phase(self.status.phase, transition), **fields))

    # ---------------------------------------------------------------------------------------- queries
    def present(self) -> list[MemberInfo]:
        """Return the other processes that have not left or failed."""
        return [member for member in self.others.values() if member.status.phase not in GONE_PHASES]

    def is_identified(self, member: MemberInfo) -> bool:
        """Return whether the member's setups have arrived."""
        return not self.setups.missing(member.beat.experiment)

    def conflict(self, member: MemberInfo) -> Conflict | None:
        mine = self.beat.experiment
        return self.setups.conflict(mine, member.beat.experiment) if self.is_identified(member) else None

    def is_teammate(self, member: MemberInfo) -> bool:
        mine, theirs = self.beat.experiment, member.beat.experiment
        if (theirs.setup, theirs.origin, theirs.run_setup) == (mine.setup, mine.origin, mine.run_setup):
            return True  # the usual case, which every step checks
        return self.is_identified(member) and self.setups.conflict(mine, theirs) is None

    def teammates(self, *phases: TeamPhase) -> list[MemberInfo]:
        others = self.others.values()
        return [other for other in others if other.status.phase in phases and self.is_teammate(other)]

    def machine_range(self) -> tuple[int, int]:
        """Return this member's ``nnodes``, or that of a teammate if it has none."""
        ranges = (member.beat.startup.machines for member in [self.me, *self.teammates(*PRESENT_PHASES)])
        return next(filter(None, ranges), (1, TEAM_MEMBERS))

    def silent_for(self, member: MemberInfo) -> float:
        return self.clock.elapsed_s - self._last_seen[member.beat.id]

    # -------------------------------------------------------------------------------------- receiving
    def receive(self, member: MemberInfo, now: float, out: list[Effect]) -> bool:
        """Record a heartbeat. Return False if it is outdated or this member's own."""
        beat = member.beat
        if beat.id == self.beat.id:
            self.clock.on_echo(self._created_at + beat.envelope.age_s)
            return False
        previous = self.others.get(beat.id)
        if previous is not None and beat.order <= previous.beat.order:
            return False
        self.others[beat.id] = member
        self._last_seen[beat.id] = self.clock.elapsed_s
        if len(self.others) > TEAM_MEMBERS:
            oldest = min(self._last_seen, key=self._last_seen.__getitem__)
            del self.others[oldest], self._last_seen[oldest]
        self._receive_setups(beat, now)
        if previous is None:
            self.pacer.on_new_member()
        else:
            self._log_changes(previous, member, out)
        is_older = beat.envelope.age_s > now - self._created_at + AGE_MARGIN_S
        if is_older and beat.startup.started_at >= self.beat.startup.started_at:  # one of the clocks is wrong
            self.update(replace(self.beat.startup, started_at=beat.startup.started_at + AGE_MARGIN_S))
        if beat.status.phase == TeamPhase.LOST:
            lost = [*self.beat.connections.lost, (beat.id, beat.envelope.serial)]
            self.update(replace(self.beat.connections, lost=lost[-TEAM_LOSSES:]))
        # The first member to notice a failure is believed, until a newer heartbeat of the failed one arrives.
        for member_id, serial in beat.connections.lost:
            other = self.others.get(member_id)
            if other is not None and other.beat.envelope.serial <= serial:
                self._declare_lost(other, f"{member.who.name} lost the connection to it", now, out)
        return True

    def _receive_setups(self, beat: Heartbeat, now: float) -> None:
        for encoded in beat.envelope.setups:
            self.setups.add_encoded(encoded)
        if beat.envelope.setups:
            self.setups.retain(member.beat.experiment for member in [self.me, *self.others.values()])
        mine = self.beat.experiment
        if {mine.setup, mine.run_setup}.intersection(beat.experiment.missing_setups):
            self.pacer.on_setups_requested(now)

    def _log_changes(self, previous: MemberInfo, member: MemberInfo, out: list[Effect]) -> None:
        status, step = member.status, self.beat.progress.step
        if status.phase in GONE_PHASES and previous.status.phase not in GONE_PHASES and not status.done:
            if self.conflict(member) is not None:
                out.append(Log(f"{member} exited without joining this team: {status.text}"))
            else:  # both are warnings, because a member also leaves if its script raises an exception
                verb = "left" if status.phase == TeamPhase.LEFT else "was lost"
                out.append(Log(f"{member} {verb} at step {step}: {status.text}"))
        if status.phase == TeamPhase.STALLED and previous.status.phase != TeamPhase.STALLED:
            out.append(Log(f"Continuing without {member} at step {step}: {status.text}"))
        if (dropped := member.progress.dropped - previous.progress.dropped) > 0:
            out.append(Log(describe_rollback(str(member), dropped)))

    def _declare_lost(self, member: MemberInfo, reason: str, now: float, out: list[Effect]) -> None:
        beat = member.beat.with_parts(replace(member.status, phase=TeamPhase.LOST, text=reason))
        self.receive(MemberInfo(member.who, beat), now, out)

    # ----------------------------------------------------------------------------------------- timers
    def tick(self, now: float, out: list[Effect]) -> None:
        """Detect silent members, and update the fields of the heartbeat that depend on the others."""
        self.clock.tick(now, self.pacer.interval_s)
        timeout_s = self.timeouts.heartbeat_timeout_s
        for member in self.present():
            if self.silent_for(member) > timeout_s:
                reason = f"no heartbeat for {timeout_s:g} s; it is suspended or the network is down"
                self._declare_lost(member, reason, now, out)
        self._report_outsiders(now, out)
        present = self.present()
        self.pacer.team_size = 1 + len(present)
        # A member whose setups are still on their way is reachable.
        reaches = [member.beat.id for member in present if self.conflict(member) is None]
        unknown = {digest for member in present for digest in self.setups.missing(member.beat.experiment)}
        missing_setups = sorted(unknown)[:TEAM_DONORS]
        if missing_setups != self.beat.experiment.missing_setups:
            if missing_setups:
                self.pacer.request()
            self.update(replace(self.beat.experiment, missing_setups=missing_setups))
        if reaches != self.beat.connections.reaches:
            self.update(replace(self.beat.connections, reaches=reaches))

    def _report_outsiders(self, now: float, out: list[Effect]) -> None:
        """Log, once for each reason, why a connected process of the same job does not train with this one."""
        previous, self._outsiders = self._outsiders, {}
        for member in self.present():
            conflict = self.conflict(member)
            if conflict is not None:
                cause = "its state is from another run" if conflict.other_run else "its settings differ"
                reason = f"{cause} ({conflict})."
            elif member.status.phase == TeamPhase.SPARE:
                reason = f'it is on standby and reports "{member.status.text}"'
            else:
                continue
            report_at = previous.get((member.beat.id, reason), now + OUTSIDER_REPORT_DELAY_S)
            if now >= report_at:
                out.append(Log(f"{member} runs the same job but is not in this team: {reason}"))
            self._outsiders[member.beat.id, reason] = math.inf if now >= report_at else report_at

    # ---------------------------------------------------------------------------------------- sending
    def send_if_due(self, now: float, out: list[Effect], *, waiting: bool) -> None:
        if self.pacer.is_due(now):
            self._send(now, out, waiting)

    def send_if_changed(self, now: float, out: list[Effect], *, waiting: bool) -> None:
        """Send any change now, or with a later tick if the last heartbeat was too recent."""
        if self.beat != self._sent:
            self.pacer.request()
            self.send_if_due(now, out, waiting=waiting)

    def send_before_exit(self, now: float, out: list[Effect]) -> None:
        if self.beat != self._sent:
            self._send(now, out, waiting=False)

    def _send(self, now: float, out: list[Effect], waiting: bool) -> None:
        beat = self._sent = self.beat
        self._serial += 1
        setups = []
        if self.pacer.are_setups_due(now):
            digests = {beat.experiment.setup, beat.experiment.run_setup} - {""}
            setups = [self.setups.encoded(digest) for digest in sorted(digests)]
        self.pacer.on_sent(now)
        envelope = Envelope(self._serial, now - self._created_at, waiting, setups)
        out.append(SendHeartbeat(beat.with_parts(envelope)))
