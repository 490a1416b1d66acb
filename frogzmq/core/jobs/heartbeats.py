"""A peer's part in a team: it passes heartbeats on, and says when a member's process or machine is gone.

What members make of them is their own affair (``frogzmq.team.membership``). Nothing is repeated or
acknowledged here, as the next heartbeat says everything again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from frogzmq.core.connections.table import PeerTable
from frogzmq.core.effects import Effect, Send, TellProcess
from frogzmq.core.jobs.participants import JobDirectory, LocalParticipant
from frogzmq.types import ConnId, PeerId
from frogzmq.wire import limits, local
from frogzmq.wire.messages import GONE, Heartbeat, Identity, ParticipantState, TeamBeat, TeamPhase


class HeartbeatRelay:
    """``participants``: this machine's, as they change. ``measured``: this machine, with its uplink."""

    def __init__(
        self,
        directory: JobDirectory,
        peers: PeerTable,
        participants: Mapping[ConnId, LocalParticipant],
        measured: Callable[[], Identity],
    ) -> None:
        self._directory, self._peers, self._participants = directory, peers, participants
        self._measured = measured
        self._own: dict[ConnId, Heartbeat] = {}
        self._latest: dict[str, dict[str, tuple[local.TeamHeard, float]]] = {}
        """By team and member, the least recent first; only of teams that have a member here."""

    def runs(self, job: str) -> bool:
        """Whether a team of that name has a member anywhere."""
        return any(one.state == ParticipantState.MEMBER for _, one in self._directory.listed(job))

    def said(self, one: LocalParticipant, beat: Heartbeat, now: float, out: list[Effect]) -> None:
        self._own[one.conn] = beat
        self._spread(one.join.job, beat, now, out)

    def departed(self, one: LocalParticipant, clean: bool, why: str, now: float, out: list[Effect]) -> None:
        beat = self._own.pop(one.conn, None)
        if beat is not None:
            self._spread(one.join.job, _last_words(beat, clean, why), now, out)

    def heard(self, peer: PeerId, message: TeamBeat, now: float, out: list[Effect]) -> None:
        who = self._peers.who(peer)
        if who is not None and who.instance == message.instance and self._peers.is_up(peer):
            self._tell(message.job, who, message.beat, now, out)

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
        heard, members = local.TeamHeard(who=who, beat=beat), self._latest.setdefault(job, {})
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
