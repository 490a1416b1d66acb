"""A peer's part in a team: it passes heartbeats on, and says when a member's process or machine is gone.

What members make of them is their own affair (``frogzmq.team.membership``). Nothing is repeated or
acknowledged here, as the next heartbeat says everything again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import Effect, Send, TellProcess, Warn
from frogzmq.core.jobs.directory import JobDirectory
from frogzmq.core.jobs.participants import LocalParticipant, denial_text
from frogzmq.types import ConnId, PeerId
from frogzmq.wire import limits, local
from frogzmq.wire.messages import GONE, Heartbeat, Identity, JobRow, ParticipantState, TeamBeat, TeamPhase

CHECK_INTERVAL_S = 2.0  # how often a team's job records are compared with the heartbeats that arrive
SILENT_CHECKS = 4  # consecutive checks without a heartbeat after which a machine is reported


class HeartbeatRelay:
    """``participants``: this machine's, as they change. ``measured``: this machine, with its uplink."""

    def __init__(
        self,
        directory: JobDirectory,
        peers: PeerTable,
        participants: Mapping[ConnId, LocalParticipant],
        measured: Callable[[], Identity],
    ) -> None:
        self._directory = directory
        self._peers = peers
        self._participants = participants
        self._measured = measured
        self._own: dict[ConnId, Heartbeat] = {}
        self._latest: dict[str, dict[str, tuple[local.TeamHeard, float]]] = {}
        """By team and member, the least recent first; only of teams that have a member here."""
        self.deadline = math.inf
        self._silent: dict[tuple[ConnId, PeerId], tuple[int, str]] = {}
        """By local member and other machine: checks without a heartbeat, and the reason that was reported."""

    def runs(self, job: str) -> bool:
        """Whether a team of that name has a member anywhere."""
        return any(one.state == ParticipantState.MEMBER for _, one in self._directory.listed(job))

    def said(self, one: LocalParticipant, beat: Heartbeat, now: float, out: list[Effect]) -> None:
        self._own[one.conn] = beat
        self.deadline = min(self.deadline, now + CHECK_INTERVAL_S)
        self._spread(one.join.job, beat, now, out)

    def departed(self, one: LocalParticipant, clean: bool, why: str, now: float, out: list[Effect]) -> None:
        beat = self._own.pop(one.conn, None)
        if beat is not None:
            self._spread(one.join.job, _last_words(beat, clean, why), now, out)

    def heard(self, peer: PeerId, message: TeamBeat, now: float, out: list[Effect]) -> None:
        who = self._peers.who(peer)
        if who is None or who.instance != message.instance or not self._peers.is_up(peer):
            return
        excluded = self._directory.excluded(message.job)
        if peer not in excluded and self._directory.me.peer not in excluded:
            self._tell(message.job, who, message.beat, now, out)

    def report_outsiders(self, now: float, out: list[Effect]) -> None:
        """Tell local members about machines that run their job but whose heartbeats do not reach them."""
        members = [self._participants[conn] for conn in self._own if conn in self._participants]
        self.deadline = now + CHECK_INTERVAL_S if members else math.inf
        before, self._silent = self._silent, {}
        warnings: dict[str, None] = {}  # once for all local members of a team
        for one in members:
            for row in self._unheard(one.join.job, now):
                checks, reported = before.get((one.conn, row.who.peer), (0, ""))
                reason = self._reason(row) if checks + 1 >= SILENT_CHECKS else ""
                self._silent[one.conn, row.who.peer] = checks + 1, reason
                if reason != reported:
                    text = f"{row.who.name} runs the same job but is not in this team: {reason}."
                    out.append(TellProcess(one.conn, local.JobNote(text=text)))
                    warnings[f"{one.join.job}: {text}"] = None
        out.extend(map(Warn, warnings))

    def _unheard(self, job: str, now: float) -> list[JobRow]:
        recent = {
            heard.who.peer
            for heard, at in self._latest.get(job, {}).values()
            if now - at <= CHECK_INTERVAL_S and heard.beat.phase not in GONE
        }
        return [
            row
            for peer, row in self._directory.known(job).items()
            if peer != self._directory.me.peer
            and peer not in recent
            and any(one.state == ParticipantState.MEMBER for one in row.parties)
        ]

    def _reason(self, row: JobRow) -> str:
        me = self._directory.me
        excluded = self._directory.excluded(row.job)
        for who in (row.who, me):
            if who.peer in excluded:
                return denial_text(who, excluded[who.peer])
        advice = f"`frogzmq doctor {row.who.name}` checks the connection"
        if not self._peers.is_up(row.who.peer):
            return f"{me.name} has no connection to it; {advice}"
        return f"no heartbeat arrives from it. Its process may still be starting, or be stopped; {advice}"

    def peer_down(self, peer: PeerId, why: str, now: float, out: list[Effect]) -> None:
        for job, members in list(self._latest.items()):
            for heard, _ in list(members.values()):
                if heard.who.peer == peer and heard.beat.phase not in GONE:
                    self._tell(job, heard.who, _last_words(heard.beat, False, why), now, out)

    def _spread(self, job: str, beat: Heartbeat, now: float, out: list[Effect]) -> None:
        me = self._measured()
        message = TeamBeat(job=job, instance=me.instance, beat=beat)
        rows = self._directory.of(job).items()
        out.extend(Send(peer, message) for peer, row in rows if row.parties and self._peers.is_up(peer))
        self._tell(job, me, beat, now, out)

    def _tell(self, job: str, who: Identity, beat: Heartbeat, now: float, out: list[Effect]) -> None:
        here = [one for one in self._participants.values() if one.join.member and one.join.job == job]
        if not here:
            self._latest.pop(job, None)
            return
        heard = local.TeamHeard(who=who, beat=beat)
        members = self._latest.setdefault(job, {})
        members.pop(beat.id, None)
        members[beat.id] = heard, now
        if len(members) > limits.TEAM_MEMBERS:
            del members[next(iter(members))]
        out.extend(TellProcess(one.conn, heard) for one in here)

    def snapshot(self, now: float) -> list[dict[str, object]]:
        shown = {"pid", "phase", "step", "share", "speed", "text"}
        return [
            {"job": job, "machine": heard.who.name, "heard_s_ago": now - at}
            | heard.beat.model_dump(mode="json", include=shown)
            for job, members in self._latest.items()
            for heard, at in members.values()
        ]


def _last_words(beat: Heartbeat, clean: bool, why: str) -> Heartbeat:
    phase = TeamPhase.LEFT if clean else TeamPhase.LOST
    return beat.model_copy(update={"phase": phase, "text": limits.clip(why, limits.NAME_CHARS)})
