"""Runs a random team under random faults. A seed reproduces the run exactly."""

from __future__ import annotations

import random
from itertools import combinations

from support.simulation.world import World
from support.team.simulator.records import require
from support.team.simulator.scenario import TeamScenario
from support.team.simulator.team import SimTeam

from frogzmq.errors import DeadlineExceeded, RankLost
from frogzmq.fabric.wire.messages.heartbeats import StopRequest
from frogzmq.team.protocol import events

FAULT_WEIGHTS = {
    "kill": 6,
    "power": 2,
    "join": 7,
    "pause": 3,
    "partition": 3,
    "link": 2,
    "stall": 1,
    "stop": 0.5,
}
UNEQUAL_FAULT_WEIGHTS = FAULT_WEIGHTS | {"rate": 5, "workers": 2, "stop": 1.5}
LINKS_S = (0.1, 2.0, 6.0)
OUTAGES_S = (0.5, 3.0, 12.0, 25.0)
STALL_S = 70.0
LIMIT_S = 3000.0


def _inject(team: SimTeam, fault: str, rng: random.Random) -> None:
    hosts = team.scenario.hosts
    member = team.on_host(host := rng.choice(hosts))
    if fault == "partition":
        side = rng.sample(hosts, rng.randint(1, len(hosts) - 1))
        team.cut([(a, b) for a in side for b in hosts if b not in side], rng.choice(OUTAGES_S))
    elif fault == "link":
        team.cut([rng.choice(list(combinations(hosts, 2)))], rng.choice(OUTAGES_S) + 10)
    elif fault == "workers":  # only followers and joining members remain
        for working in [other for other in team.running() if other.machine.view is not None]:
            team.kill(working, with_machine=rng.random() < 0.3)
    elif member is None:
        team.start(host)
    elif fault == "rate":
        member.link_s = rng.choice(LINKS_S)
    elif fault in ("kill", "power"):
        team.kill(member, with_machine=fault == "power")
    elif fault == "pause":
        team.pause(member, rng.choice(OUTAGES_S))
    elif fault == "stall":
        team.stall(member, STALL_S)
    elif fault == "stop" and rng.random() < 0.5:
        member.calls_stop = True
    elif fault == "stop":
        member.run(lambda: member.notify(events.StopRequested(StopRequest.PAUSE, at_once=False)))


def run_with_faults(seed: str, *, unequal: bool = False) -> SimTeam:
    """Run a team until all members have exited, and check the invariants.

    With ``unequal``, the machines have slow and changing links, and the faults are far enough apart that the
    team chooses followers.

    Raises:
        InvariantViolation: If a check fails.
        DeadlineExceeded: If the team hangs.
    """
    rng = World(seed).rng("faults")
    scenario = TeamScenario.draw(rng)
    team = SimTeam(scenario.with_unequal_machines(rng) if unequal else scenario, seed)
    weights, gaps_s = FAULT_WEIGHTS, [0.05, 0.5, 3.0]
    if unequal:
        weights, gaps_s = UNEQUAL_FAULT_WEIGHTS, [0.5, 3.0, 15.0, 30.0]
    for host in team.scenario.hosts:
        team.start(host)
        team.world.advance(rng.choice([0.0, 0.5, 3.0]))
    for fault in rng.choices(list(weights), list(weights.values()), k=rng.randint(2, 12)):
        team.world.advance(rng.choice(gaps_s) * rng.uniform(0.5, 1.5))
        _inject(team, fault, rng)
    for host in team.scenario.hosts:
        if team.running() and team.on_host(host) is None:
            team.start(host)
    team.world.run(lambda: not team.running(), LIMIT_S)
    team.check_finished()
    # A member may time out only if it needs others, and the team finished while it was away.
    may_wait = team.scenario.majority or team.scenario.machines in ((2, 8), (3, 8))
    for member in team.members.values():
        allowed = (type(None), events.Finish, RankLost, DeadlineExceeded)
        require(isinstance(member.outcome, allowed), f"{member.host} failed: {member.outcome!r}")
        if isinstance(member.outcome, DeadlineExceeded):
            require(may_wait, f"{member.host} failed: {member.outcome!r}")
            # The deadline can pass just as the missing machine arrives, so the last notice counts too.
            notices = [line for line in member.log if "Waiting for" in line]
            text = " ".join([*notices[-1:], str(member.outcome)])
            require("more machines" in text or "more than half" in text, f"{member.host} failed: {text}")
    return team
