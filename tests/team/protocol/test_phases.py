"""A member's phase changes only by the transitions of one table."""

import re
from pathlib import Path

import pytest

from frogzmq import team
from frogzmq.fabric.wire.messages.heartbeats import GONE_PHASES, TeamPhase
from frogzmq.team.protocol.phases import NEXT_PHASE, Transition, next_phase
from frogzmq.team.protocol.roster import ACTIVE_PHASES

PAGE = Path(__file__).parents[3] / "docs/development/teams.md"
EDGES = {(old, new) for row in NEXT_PHASE.values() for old, new in row.items() if old != new}


def reachable_from(start):
    found = {start}
    while added := {new for old, new in EDGES if old in found} - found:
        found |= added
    return found


@pytest.mark.parametrize("phase", [phase for phase in TeamPhase if phase not in GONE_PHASES])
def test_a_member_can_reach_every_phase_but_never_declares_itself_gone(phase):
    assert reachable_from(phase) == set(TeamPhase) - set(GONE_PHASES)


def test_no_transition_makes_the_team_wait_for_a_follower():
    assert not {new for old, new in EDGES if old == TeamPhase.FOLLOWING} & set(ACTIVE_PHASES)


def test_an_invalid_transition_is_named():
    with pytest.raises(RuntimeError, match="cannot ENTER_VIEW in the phase SPARE"):
        next_phase(TeamPhase.SPARE, Transition.ENTER_VIEW)


def test_only_the_roster_sets_a_phase():
    sources = {path.name: path.read_text() for path in Path(team.__file__).parent.rglob("*.py")}
    assert [name for name, source in sources.items() if re.search(r"\bphase=", source)] == ["roster.py"]


def test_the_documented_transitions_exist():
    diagram = PAGE.read_text().partition("## Who waits for whom")[2].split("```")[1]
    drawn = re.findall(r"(\w+) --> (\w+): (\w+)", diagram)
    assert {name for _, _, name in drawn} == {transition.name for transition in Transition}
    for old, new, name in drawn:
        assert next_phase(TeamPhase[old.upper()], Transition[name]) == TeamPhase[new.upper()]
