"""A simulated team: its machines, the links between them, faults, and the checks across members."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from support.simulation.network import LinkModel, SimNetwork
from support.simulation.world import World
from support.team.simulator.member import SimMember
from support.team.simulator.processing import BusyMember, ProcessingCost
from support.team.simulator.records import History, Snapshot, check_samples, require
from support.team.simulator.scenario import TeamScenario

from frogzmq.fabric.wire.messages.heartbeats import Heartbeat, TeamPhase
from frogzmq.fabric.wire.team import Position
from frogzmq.team.protocol import events
from frogzmq.team.protocol.events import MemberInfo, View
from frogzmq.team.schedule import name_of

RETRANSMIT_INTERVAL_S = 0.5
# How long after a partition has healed its effects may last: until heartbeats have been exchanged, and a
# member that stood by because of a broken link has been taken back.
HEALING_S = 3.0


class SimTeam:
    """The members of one job, at most one on each machine. Without a ``cost``, heartbeats take no time.

    Attributes:
        members: All processes that were ever started, by ID.
        forks: How often a step was taken from a state that already had a successor.
    """

    def __init__(self, scenario: TeamScenario, seed: str = "0", cost: ProcessingCost | None = None) -> None:
        self.scenario = scenario
        self._cost = cost
        self.world = World(seed)
        self.network = SimNetwork(self.world, LinkModel(delay_s=0.005, jitter_s=0.03))
        self.members: dict[str, SimMember] = {}
        self.checkpoints: dict[str, Snapshot] = {}
        self.forks = 0
        self._rng = self.world.rng("team")
        self._initial_states: dict[str, History] = {}
        self._states: dict[str, History] = {}  # by lineage
        self._successors: dict[History, list[History]] = {}
        self._authors: dict[History, tuple[float, list[SimMember]]] = {}  # when and by whom it was taken
        self._separated_until: dict[frozenset[str], float] = {}  # by pair of hosts

    def running(self) -> list[SimMember]:
        return [member for member in self.members.values() if member.alive]

    def on_host(self, host: str) -> SimMember | None:
        return next((member for member in self.running() if member.host == host), None)

    # ------------------------------------------------------------------------------------------ faults
    def start(self, host: str) -> SimMember:
        """Start a member, from the machine's checkpoint if it has one."""
        number = len(self.members) + 1
        if host in self.checkpoints:
            saved = self.checkpoints[host]
            start = Snapshot(saved.position.model_copy(update={"resumed": True, "members": 0}), saved.history)
            self._separate(host, self.world.now)  # the others could not get this state while it was on disk
        else:
            lineage = name_of("initial", 0 if self.scenario.seeded_alike else number)
            history = self._initial_states.setdefault(lineage, History(None, 0, [], [], lineage))
            start = Snapshot(Position(lineage=lineage, sealed=True), history)
        if self._cost is None:
            member = SimMember(self, host, number, start)
        else:
            member = BusyMember(self, host, number, start, self._cost)
        self.members[member.id] = member
        return member

    def kill(self, member: SimMember, *, with_machine: bool = False) -> None:
        """Kill a process. Its peer reports that, unless the machine loses power."""
        member.alive = False
        if not with_machine:
            self.on_exit(member, clean=False)

    def pause(self, member: SimMember, seconds: float) -> None:
        if not member.is_paused:
            member.pause()
            self._separate(member.host, self.world.now + seconds)
            self.world.after(seconds, member.unpause)

    def stall(self, member: SimMember, seconds: float) -> None:
        """Make the member's next batch take this long to load."""
        member.stall_s = seconds

    def cut(self, links: list[tuple[str, str]], seconds: float) -> None:
        """Drop all traffic on these links for some time."""
        for link in links:
            self.network.partition(*link)
            until = self._separated_until[frozenset(link)] = max(
                self._separated_until.get(frozenset(link), 0.0), self.world.now + seconds
            )
            self.world.after(until - self.world.now + 1e-6, partial(self._heal, link))

    def _heal(self, link: tuple[str, str]) -> None:
        self.network.heal(*link)

    def _separate(self, host: str, until: float) -> None:
        for other in self.scenario.hosts:
            pair = frozenset((host, other))
            self._separated_until[pair] = max(self._separated_until.get(pair, 0.0), until)

    # --------------------------------------------------------------------------------------- the network
    def broadcast(self, sender: SimMember, beat: Heartbeat) -> None:
        for receiver in self.running():
            if receiver is not sender:
                action = partial(receiver.receive_heartbeat, MemberInfo(sender.who, beat))
                self._transmit(sender, receiver, action)

    def _transmit(self, sender: SimMember, receiver: SimMember, action: Callable[[], None]) -> None:
        self.network.send(sender.host, receiver.host, 0, lambda _: receiver.run(action), lossy=False)

    def send(self, sender: SimMember, receiver_id: str, key: tuple[str, int], value: Any) -> None:
        """Send a contribution, and retransmit it for as long as the sender's peer would."""
        receiver = self.members[receiver_id]
        delivered = False

        def deliver() -> None:
            nonlocal delivered
            if not delivered:
                delivered = True
                receiver.inbox.setdefault(key, {})[sender.id] = value

        def transmit() -> None:
            view = receiver.machine.roster.status.view
            if not delivered and sender.alive and receiver.alive and view == key[0]:
                self._transmit(sender, receiver, deliver)
                self.world.after(RETRANSMIT_INTERVAL_S, transmit)

        # Large tensors take a while, so a failure can leave only some members with all contributions.
        self.world.after(self._rng.uniform(0.0, 0.15), transmit)

    def can_talk(self, one: SimMember, other: SimMember) -> bool:
        return other.alive and not other.is_paused and not self.network.is_partitioned(one.host, other.host)

    def on_exit(self, member: SimMember, clean: bool) -> None:
        member.alive = False
        if member.last_beat is not None:
            phase = TeamPhase.LEFT if clean else TeamPhase.LOST
            self.broadcast(member, member.last_beat.with_parts(replace(member.last_beat.status, phase=phase)))

    # ---------------------------------------------------------------------------------------- invariants
    def record_step(self, view: View, position: Position, step: History) -> History:
        """Return the state after a step, and check that the step discards no other without a cause."""
        if position.lineage in self._states:
            known = self._states[position.lineage]
            same = (known.parent, known.counted, known.skipped) == (step.parent, step.counted, step.skipped)
            require(same, "Two members computed different results for one step.")
            return known
        assert step.parent is not None
        siblings = self._successors.setdefault(step.parent, [])
        if siblings:
            self.forks += 1
        members = [self.members[member.beat.id] for member in view.members]
        for sibling in siblings:
            self._check_fork(sibling, members, position.step)
        self._authors[step] = self.world.now, members
        siblings.append(step)
        self._states[position.lineage] = step
        return step

    def _check_fork(self, sibling: History, members: list[SimMember], step: int) -> None:
        """Check that ``members``, which repeat a step, could not reach anyone who has its first result."""
        agreed_at = min(member.view_formed_at for member in members)
        taken_at, authors = self._authors[sibling]
        # If the step was taken after the members had agreed, they could have known only of its authors.
        for holder in self.running() if taken_at < agreed_at else authors:
            # A member that is catching up may have fetched the result after the agreement.
            if holder.alive and sibling in holder.history and holder.fetched_at <= agreed_at:
                pairs = [frozenset((holder.host, member.host)) for member in members]
                separated_until = max(self._separated_until.get(pair, -math.inf) for pair in pairs)
                require(
                    max(separated_until, holder.stalled_until) + HEALING_S >= agreed_at,
                    f"Step {step} was repeated, although {holder.host} had its result and was reachable.",
                )

    def check_state(self, snapshot: Snapshot) -> None:
        known = self._states.setdefault(snapshot.position.lineage, snapshot.history)
        require(known is snapshot.history, "Two members have the same lineage, but different states.")

    def check_finished(self) -> None:
        """Check the members that have finished. Those that finished together must agree."""
        finished = {
            member.id: member for member in self.members.values() if isinstance(member.outcome, events.Finish)
        }
        for member in finished.values():
            assert isinstance(member.outcome, events.Finish)
            check_samples(Snapshot(member.machine.position, member.history), self.scenario.samples)
            for other in member.outcome.members:
                same = self.members[other.beat.id].history is member.history
                require(
                    same or other.beat.id not in finished,
                    f"{member.host} and {other} ended with different states.",
                )
