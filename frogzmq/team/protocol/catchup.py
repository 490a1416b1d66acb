"""Tracks how a member catches up: its donors, and the results or the state that it has yet to apply."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from frogzmq.fabric.wire.messages.heartbeats import Download, TeamPhase
from frogzmq.team.protocol.agreement import CatchUp
from frogzmq.team.protocol.events import MemberInfo, Payload, Transfer
from frogzmq.team.protocol.phases import Transition
from frogzmq.team.protocol.roster import ACTIVE_PHASES, Roster
from frogzmq.team.schedule import name_of

# The team waits for a joining member unless each fetch has fewer than this fraction of the previous results.
GAINING_FACTOR = 0.75
REPLAY_ATTEMPTS = 3  # if the loop skips this many placeholder batches in a row, the member fetches the state


class Backlog:
    """What a member has received but not yet applied.

    Attributes:
        results: The results to replay, oldest first.
        state: A state to load before the next step.
        skipped_replays: How often the loop has skipped the replay of the oldest result.
    """

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self.results: deque[Payload] = deque()
        self.state: Payload | None = None
        self.skipped_replays = 0
        self.transfer: Transfer | None = None
        self._transfers_started = 0
        self._last_fetch_size: int | None = None

    @property
    def can_replay(self) -> bool:
        return self.skipped_replays < REPLAY_ATTEMPTS

    def skip_replay(self) -> None:
        self.skipped_replays += 1
        if not self.can_replay:
            self.results.clear()

    def pop_result(self) -> Payload:
        self.skipped_replays = 0
        return self.results.popleft()

    def add_results(self, results: Sequence[Payload], donors: frozenset[str]) -> None:
        self._set_connected(donors)
        if results and self._last_fetch_size and len(results) >= GAINING_FACTOR * self._last_fetch_size:
            self._roster.change_phase(Transition.MAKE_TEAM_WAIT)
        self._last_fetch_size = len(results) or self._last_fetch_size
        self.results.extend(results)

    def set_state(self, state: Payload | None, donors: frozenset[str]) -> None:
        self.state = state
        self._set_connected(donors)
        self._last_fetch_size = None

    def _set_connected(self, donors: frozenset[str]) -> None:
        """Record the donors that still answer. The next heartbeat makes the others release their offers."""
        old = self._roster.beat.download
        self._roster.update(Download(old.id, [donor for donor in old.donors if donor in donors]))

    def start_transfer(self, decision: CatchUp) -> Transfer:
        """Return the transfer to use. The current one is preferred, because its donors keep their results."""
        if self.transfer is None or decision.ahead.isdisjoint(self._roster.beat.download.donors):
            self._transfers_started += 1
            self.transfer = Transfer(name_of(self._roster.beat.id, self._transfers_started), decision.donors)
            self._roster.update(Download(self.transfer.id, [donor.beat.id for donor in decision.donors]))
        return self.transfer

    def end_transfer(self) -> None:
        self.transfer = None
        self._roster.update(Download())

    def can_fetch(self, transfer: Transfer | None, donor: MemberInfo) -> bool:
        """Return whether ``transfer`` is still the current one, and ``donor`` is still available."""
        members = self._roster.teammates(*ACTIVE_PHASES, TeamPhase.FOLLOWING)
        available = {(beat.id, who.instance) for who, beat in members}
        return transfer is self.transfer and (donor.beat.id, donor.who.instance) in available

    def requests(self) -> dict[str, MemberInfo]:
        """Return the teammates that want to fetch from this member, by transfer ID."""
        members = self._roster.teammates(TeamPhase.JOINING, TeamPhase.FOLLOWING, TeamPhase.READY)
        my_id = self._roster.beat.id
        return {other.beat.download.id: other for other in members if my_id in other.beat.download.donors}
