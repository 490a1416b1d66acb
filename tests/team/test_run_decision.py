"""The decision between a new run and a resume, and which runs the members of a team may merge."""

from __future__ import annotations

from pathlib import Path

import pytest

from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.store.runs import StoredRun
from frogzmq.fabric.wire.messages.heartbeats import Experiment
from frogzmq.fabric.wire.runs import CheckpointRecord, RunChoice
from frogzmq.fabric.wire.team import Position, Setup
from frogzmq.team.protocol.setups import SetupRegistry
from frogzmq.team.state.checkpoint.decision import Request, Resume, decide

NEW, REFUSED = "new", "refused"


def saved(
    launch="earlier", *, command="same", lr="1", code="same", step=10, data="rows", began_in="", **fields
):
    fields = {"number": 1, "command": command, "commands": [command], "recipe": {"train.py": code}} | fields
    setup = Setup(settings={"lr": lr}, training_id=began_in)
    position = Position(step=step, data=data, setup=setup, record=CheckpointRecord(launch=launch, **fields))
    return StoredRun(Path("out"), [Path("out/step.json")], position)


def changed_files(recipe):
    return [name for name, code in recipe.items() if code != "same"]


def decision(runs, resume=Resume.DEFAULT, choice=RunChoice.DEFAULT, launch_id="now", compare=changed_files):
    setup = Setup(settings={"lr": "1"}, command="same")
    request = Request(LaunchInfo(id=launch_id, choice=choice), resume, setup, "rows", changed_files=compare)
    return decide(request, runs)


def outcome(runs, *arguments, **options):
    """Return the index of the run that continues, or else ``NEW`` or ``REFUSED``."""
    result = decision(runs, *arguments, **options)
    if result.refusal is not None:
        return REFUSED
    return NEW if result.run is None else runs.index(result.run)


CASES = {  # the runs, latest first; the outcome by default; the outcome of a requested resume
    "empty": ([], NEW, NEW),
    "unfinished": ([saved()], 0, 0),
    "finished": ([saved(is_finished=True)], NEW, 0),
    "another command": ([saved(command="other")], NEW, 0),
    "other settings": ([saved(lr="2")], NEW, 0),
    "edited": ([saved(code="old")], REFUSED, 0),
    "edited before the first step": ([saved(code="old", step=0)], NEW, 0),
    "edited, and finished": ([saved(code="old", is_finished=True)], NEW, 0),
    "edited, with other settings": ([saved(code="old", lr="2")], NEW, 0),
    "other settings in a file": ([saved(recipe={"config.json": "old"}, lr="2")], NEW, 0),
    "settings that follow from the data": ([saved(recipe={"text.txt": "old"}, lr="2")], REFUSED, 0),
    "another dataset": ([saved(data="other rows")], REFUSED, 0),
    "set aside": ([saved(command="other"), saved(lr="2"), saved()], 2, 2),
    "set aside, with other settings": ([saved(command="other"), saved(lr="2")], NEW, 1),
    "set aside, and finished": ([saved(command="other"), saved(is_finished=True)], NEW, 0),
    "a teammate's command": ([saved(command="other", commands=["other", "same"])], 0, 0),
}


@pytest.mark.parametrize(("runs", "by_default", "on_request"), CASES.values(), ids=CASES)
def test_the_rule_and_its_overrides(runs, by_default, on_request):
    assert outcome(runs) == outcome(runs, Resume.UNFINISHED) == by_default
    assert outcome(runs, Resume.ALWAYS) == outcome(runs, Resume.FRAMEWORK) == on_request
    assert outcome(runs, Resume.NEVER) == NEW
    for resume in Resume:
        assert outcome(runs, resume, RunChoice.RESUME) == on_request
        assert outcome(runs, resume, RunChoice.NEW) == NEW


def test_starting_over_replaces_only_the_commands_own_run():
    runs = [saved(command="other"), saved(lr="2"), saved(code="old")]
    assert decision(runs, choice=RunChoice.NEW).replaced == runs[2]
    assert decision(runs[:2], choice=RunChoice.NEW).replaced is None


def test_a_refusal_offers_to_resume_only_if_that_works():
    edit, dataset = (decision([run]).refusal for run in (saved(code="old"), saved(data="other rows")))
    assert "train.py has changed since step 10" in edit.reason
    assert "the dataset (from other rows to rows)" in dataset.reason
    assert (edit.can_resume, dataset.can_resume) == (True, False)


def test_code_that_cannot_be_compared_needs_an_explicit_choice():
    assert outcome([saved()], compare=None) == REFUSED
    assert outcome([saved()], Resume.UNFINISHED, compare=None) == 0
    assert outcome([saved(is_finished=True)], compare=None) == NEW


@pytest.mark.parametrize("choice", RunChoice)
@pytest.mark.parametrize("resume", Resume)
def test_a_restart_continues_what_its_launch_has_begun(choice, resume):
    ways = [{"launch": "now"}, {"launch": "now+0"}, {"began_in": "now/1"}, {"trainings": ["now/1"]}]
    for fields in ways:
        assert outcome([saved(code="old", is_finished=True, **fields)], resume, choice, compare=None) == 0


def test_another_training_of_the_launch_is_not_a_restart():
    assert outcome([saved("now", number=2, earlier_loops=1)]) == NEW


def test_processes_without_a_launcher_are_not_one_launch():
    assert outcome([saved("", code="old")], launch_id="") == REFUSED


class Members:
    def __init__(self):
        self.setups = SetupRegistry()

    def member(self, launch, *, is_new=False, run=None, weights=None, resumed=False):
        """Describe a member that has trained from ``weights``, in the ``run`` of an earlier setup if any."""
        script = Setup(run_id=f"run of {launch}", training_id=launch, is_new=is_new)
        run_setup = self.setups.add(run or script) if weights else ""
        return Experiment(self.setups.add(script), weights or "", run_setup, resumed or run is not None)

    def merge(self, first, second):
        conflicts = [self.setups.conflict(first, second), self.setups.conflict(second, first)]
        assert (conflicts[0] is None) == (conflicts[1] is None)
        return conflicts[0] is None


OLD = Setup(run_id="old", training_id="earlier/1")
OLD_WITH_NEW = Setup(run_id="also old", training_id="later/1", is_new=True)


def test_a_launch_merges_its_states_whatever_their_initial_weights():
    team = Members()
    fresh = team.member("now/1", weights="a")
    assert team.merge(fresh, team.member("now/1", weights="b", resumed=True))
    assert team.merge(fresh, team.member("now/1", weights="b", run=OLD))
    assert not team.merge(fresh, team.member("now/2", weights="b", resumed=True)), "another fold"
    assert not team.merge(fresh, team.member("by hand/1", weights="b", run=OLD))
    other_run = Setup(run_id="other", training_id="another/1")
    assert not team.merge(
        team.member("now/1", weights="a", run=other_run), team.member("now/1", weights="b", run=OLD)
    )


def test_a_run_that_began_with_new_refuses_an_earlier_one_with_the_same_weights():
    team = Members()
    earlier = team.member("b/1", weights="seeded", run=OLD)
    assert team.merge(team.member("a/1"), earlier)
    assert not team.merge(team.member("a/1", is_new=True), earlier)
    assert not team.merge(team.member("a/1", is_new=True, weights="seeded"), earlier)
    assert not team.merge(team.member("b/1", weights="seeded", run=OLD_WITH_NEW), earlier)
    assert not team.merge(
        team.member("a/1", is_new=True), team.member("b/1", weights="seeded", run=OLD_WITH_NEW)
    )


def test_machines_that_are_started_by_hand_join_a_new_run():
    team = Members()
    running = team.member("a/1", is_new=True, weights="a")
    assert team.merge(running, team.member("b/1"))
    assert team.merge(running, team.member("b/1", is_new=True, weights="b"))
    resumed = [team.member(launch, weights="a", run=OLD_WITH_NEW) for launch in ("a/1", "b/1")]
    assert team.merge(*resumed)
