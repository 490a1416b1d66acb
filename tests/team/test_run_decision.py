"""The decision between a new run and a resume, and which runs the members of a team may merge."""

from __future__ import annotations

import pytest

from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.wire.messages.heartbeats import Experiment
from frogzmq.fabric.wire.runs import CheckpointRecord, RunChoice
from frogzmq.fabric.wire.team import Setup
from frogzmq.team.protocol.setups import SetupRegistry
from frogzmq.team.state.checkpoint.choice import DirectoryChoice
from frogzmq.team.state.checkpoint.decision import Action, Default, SavedRun, decide

BEGIN, CONTINUE, RESTORE = Action.BEGIN, Action.CONTINUE, Action.RESTORE


def saved(launch="earlier", number=1, command="same", began_in="", **fields):
    return SavedRun(10, CheckpointRecord(launch=launch, number=number, command=command, **fields), began_in)


def actions(current, previous=None, choice=RunChoice.DEFAULT, launch_id="now"):
    """Return the actions of `checkpoint=`, of a plain `train()` and of `--team`."""
    launch = LaunchInfo(id=launch_id, choice=choice, command="same")
    defaults = (Default.RESUME, Default.NEW, Default.SAME_COMMAND)
    return [decide(launch, default, current, previous).action for default in defaults]


@pytest.mark.parametrize(
    ("current", "previous", "expected"),
    [
        (saved(), None, [CONTINUE, BEGIN, CONTINUE]),
        (saved(is_finished=True), None, [CONTINUE, BEGIN, BEGIN]),
        (saved(command="other"), None, [CONTINUE, BEGIN, BEGIN]),
        (saved(command="other"), saved(), [CONTINUE, BEGIN, RESTORE]),
        (None, saved(), [CONTINUE, BEGIN, RESTORE]),
        (saved(command="other"), saved(is_finished=True), [CONTINUE, BEGIN, BEGIN]),
        (saved(is_finished=True), saved(), [CONTINUE, BEGIN, BEGIN]),
    ],
    ids=[
        "unfinished",
        "finished",
        "edited",
        "undone",
        "crashed",
        "undone but finished",
        "replaced on purpose",
    ],
)
def test_each_front_end_has_its_default(current, previous, expected):
    assert actions(current, previous) == expected


def test_the_options_override_every_default():
    assert actions(saved(), choice=RunChoice.NEW) == [BEGIN] * 3
    assert actions(saved(command="other", is_finished=True), choice=RunChoice.RESUME) == [CONTINUE] * 3
    assert actions(None, saved(command="other"), RunChoice.RESUME) == [RESTORE] * 3


@pytest.mark.parametrize("choice", RunChoice)
@pytest.mark.parametrize("own", [saved("now"), saved("now+0"), saved("now", number=2, began_in="now/1")])
def test_a_restart_continues_what_its_launch_has_begun(own, choice):
    assert actions(own, choice=choice) == [CONTINUE] * 3


@pytest.mark.parametrize("choice", RunChoice)
def test_another_training_of_the_launch_gets_the_default(choice):
    assert actions(saved("now", number=2), choice=choice)[:2] == [CONTINUE, BEGIN]


def test_processes_without_a_launcher_are_not_one_launch():
    assert actions(saved(""), launch_id="")[1] is BEGIN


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


def test_resume_warns_if_there_is_nothing_to_resume(tmp_path):
    def warnings(**options):
        launch = LaunchInfo(id="now", **options)
        return DirectoryChoice(tmp_path / "mistyped", launch, Default.RESUME, Setup(), set()).warnings()

    [message] = warnings(choice=RunChoice.RESUME)
    assert "There is no checkpoint in" in message.text
    assert warnings() == []
