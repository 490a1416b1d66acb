"""``Team.evaluate`` and ``Team.predict``."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from support.team.loops import (
    BATCH,
    GRADIENT_EXCHANGES,
    ROWS,
    Learner,
    Trainer,
    check_finished,
)
from support.team.members import crash, note
from support.team.scripted import current_member, hold
from torch import nn
from torch.utils.data import default_collate

import frogzmq

VALIDATION = ROWS[:37]


def evaluate(trainer, die=False):
    """Evaluate, check the result against the whole dataset's, and note it with the indices seen here."""
    seen = []

    def measure(batch):
        assert not trainer.model.training
        assert not torch.is_grad_enabled()
        if die:
            crash()
        seen.extend(batch[2].tolist())
        return {"loss": trainer.loss(batch), "index": batch[2].double().mean()}

    values = trainer.team.evaluate(VALIDATION, measure, batch_size=5)
    assert trainer.model.training
    expected = {"loss": trainer.loss(default_collate(VALIDATION)).item(), "index": 18}
    assert values == pytest.approx(expected, abs=1e-12)
    note({"step": trainer.team.step, "values": values, "seen": seen})
    return values


def evaluations(member, key="values"):
    return {each["step"]: each[key] for each in member.notes if isinstance(each, dict)}


def train(exchange="exact", die_at=None, skips=0, **options):
    """Evaluate after each epoch. This member skips the first ``skips`` iterations of step 3."""
    trainer = Trainer(exchange, **options)
    team = trainer.team
    for batch in team.batches(ROWS, BATCH, 2):
        if team.step == 3 and skips:
            skips -= 1
            continue
        trainer.train_on(batch)
        if team.is_epoch_end:
            evaluate(trainer, die=team.step == die_at)
    evaluate(trainer)
    return trainer.result()


@pytest.mark.parametrize("exchange", GRADIENT_EXCHANGES)
def test_members_share_the_samples_and_survive_a_failure(scripted, exchange):
    *survivors, killed = scripted.run(*(partial(train, exchange, die_at) for die_at in (None, None, 7)))
    check_finished(*survivors)
    assert killed.was_killed
    assert evaluations(survivors[0]) == evaluations(survivors[1])
    for step, team in ((3, scripted.all), (7, survivors)):
        parts = [evaluations(member, "seen")[step] for member in team]
        assert all(parts)
        assert sorted(index for part in parts for index in part) == list(range(len(VALIDATION)))


def test_with_diloco_each_member_evaluates_alone(scripted):
    team = scripted.run(*[partial(train, "diloco")] * 2)
    check_finished(*team)
    assert evaluations(team[0])[8] == evaluations(team[1])[8]


@pytest.mark.parametrize("skips", [1, 100], ids=["replays", "never replays"])
def test_a_member_may_skip_the_step_before_an_evaluation(scripted, skips):
    steady, skipping = scripted.run(train, partial(train, skips=skips))
    check_finished(steady, skipping)
    assert evaluations(skipping).items() <= evaluations(steady).items()
    assert (3 in evaluations(skipping)) == (skips == 1)


def train_with_plateau(joins):
    learner = Learner()
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(learner.optimizer, patience=0, threshold=0.1)
    team = frogzmq.Team(learner.model, learner.optimizer, plateau, learner.scheduler)
    if joins:
        learner.optimizer.register_load_state_dict_post_hook(lambda _: hold())
    for batch in team.batches(ROWS, BATCH, 100):
        team.backward(learner.loss(batch))
        learner.optimizer.step()
        learner.optimizer.zero_grad()
        if team.is_epoch_end:
            loss = team.evaluate(VALIDATION, learner.loss)
            plateau.step(loss)
            note((team.step, loss, learner.optimizer.param_groups[0]["lr"]))
            if team.epoch > 2 and learner.optimizer.param_groups[0]["lr"] < 1e-4:
                team.stop()
    return learner.state(), team.step


def test_a_replaying_member_gets_the_values_that_drive_a_scheduler_and_early_stopping(scripted):
    (first,) = scripted.start(partial(train_with_plateau, joins=False))
    scripted.run_to(3)
    joiner = scripted.join(partial(train_with_plateau, joins=True))  # it is held once it has the state
    scripted.run_to(9, first)
    joiner.release()
    scripted.catch_up(joiner)
    scripted.finish()
    assert (first.error, joiner.error) == (None, None)
    assert first.notes == joiner.notes
    assert first.value == joiner.value
    assert first.value[1] == first.notes[-1][0] + 1 < 400


def note_the_leader_of_the_last_step():
    learner = Learner()
    team = frogzmq.Team(learner.model, learner.optimizer, learner.scheduler)
    for batch in team.batches(ROWS, BATCH, steps=3):
        if team.step == 2 and team.is_leader:
            current_member().lose_next_result()
        team.backward(learner.loss(batch))
        learner.optimizer.step()
        learner.optimizer.zero_grad()
        if team.step == 2:
            note(team.is_leader)


def test_the_last_step_has_a_leader_if_another_member_ends_it_first(scripted):
    team = scripted.run(*[note_the_leader_of_the_last_step] * 2)
    assert sorted(member.notes for member in team) == [[False], [True]]


def evaluate_on_the_leader(exchange, step):
    trainer = Trainer(exchange)
    for batch in trainer.team.batches(ROWS, BATCH):
        trainer.train_on(batch)
        if trainer.team.step == step and trainer.team.is_leader:
            evaluate(trainer)
    return trainer.result()


@pytest.mark.parametrize("exchange", GRADIENT_EXCHANGES)
def test_evaluating_only_on_the_leader_is_explained(scripted, exchange):
    team = scripted.run(*[partial(evaluate_on_the_leader, exchange, 1)] * 2)
    errors = [member.error for member in team if member.error]
    assert errors
    assert all("Call team.evaluate() at the same steps on all members" in error for error in errors)


def test_evaluating_only_on_the_leader_after_the_last_step_does_not_hang(scripted):
    team = scripted.run(*[partial(evaluate_on_the_leader, "exact", 3)] * 2)
    check_finished(*team)


class Average:
    """A moving average that holds a module instead of being one."""

    def __init__(self):
        self.module = nn.Dropout()
        self.state_dict, self.load_state_dict = self.module.state_dict, self.module.load_state_dict


@pytest.mark.parametrize("method", ["evaluate", "predict"])
def test_all_modules_of_the_team_are_in_evaluation_mode_and_get_their_modes_back(method):
    model, holder = nn.Linear(1, 1), Average()
    average = nn.Sequential(model, nn.Dropout(), nn.Dropout().eval())
    team = frogzmq.Team(model, torch.optim.SGD(model.parameters()), average, holder)
    modules = [*average.modules(), holder.module]

    def function(batch):
        assert not any(module.training for module in modules)
        return batch

    getattr(team, method)(torch.ones(1), function)
    assert [module.training for module in modules] == [True, True, True, False, True]


def predict_after_each_epoch(*, dies=False, is_held=False, dtype=torch.float32):
    trainer = Trainer("exact")
    team = trainer.team
    if is_held:
        trainer.optimizer.register_load_state_dict_post_hook(lambda _: hold())

    def function(batch):
        if dies and team.epoch == 1:
            crash()
        seen.extend(batch[2].tolist())
        return {"output": trainer.model(batch[0]), "index": batch[2].to(dtype)}

    for batch in team.batches(ROWS, BATCH, 4):
        trainer.train_on(batch)
        if team.is_epoch_end:
            seen = []
            values = team.predict(VALIDATION, function, batch_size=5)
            assert values["index"].tolist() == list(range(len(VALIDATION)))
            torch.testing.assert_close(values["output"], trainer.model(default_collate(VALIDATION)[0]))
            values["index"].zero_()  # it must not reach a member that replays this step
            note({"step": team.step, "seen": seen})
    return trainer.result()


def test_predictions_are_divided_and_arrive_in_order_despite_a_failure(scripted):
    *survivors, killed = scripted.run(
        predict_after_each_epoch,
        partial(predict_after_each_epoch, dtype=torch.bfloat16),
        partial(predict_after_each_epoch, dies=True),
    )
    check_finished(*survivors)
    assert killed.was_killed
    for step, team in ((3, scripted.all), (7, survivors)):
        parts = [evaluations(member, "seen")[step] for member in team]
        assert all(parts)
        assert sorted(index for part in parts for index in part) == list(range(len(VALIDATION)))


def test_a_replaying_member_gets_the_predictions_without_computing_any(scripted):
    (first,) = scripted.start(predict_after_each_epoch)
    scripted.run_to(2)
    joiner = scripted.join(partial(predict_after_each_epoch, is_held=True))
    scripted.run_to(6, first)
    joiner.release()
    scripted.catch_up(joiner)
    scripted.finish()
    check_finished(first, joiner)
    assert evaluations(joiner, "seen")[3] == []


def lone_team():
    model = nn.Linear(1, 1)
    return frogzmq.Team(model, torch.optim.SGD(model.parameters()))


@pytest.mark.parametrize("function", [lambda x: x, lambda x: (x,), lambda x: (x > 3, x[:, None])])
def test_predictions_have_the_form_that_the_function_returns(function):
    data = torch.arange(7)
    predictions = lone_team().predict(data, function, batch_size=3)
    assert type(predictions) is type(function(data))
    torch.testing.assert_close(predictions, function(data))


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda x: x.sum(), r"For a batch of 3, it returned the shape \[\]"),
        (lambda x: {"label": x.tolist()}, "it returned list"),
        (lambda x: x.expand(len(x), -1), "rows differ in shape between batches"),
    ],
)
def test_predictions_without_one_equal_row_per_sample_are_refused(function, message):
    with pytest.raises(frogzmq.ConfigError, match=message):
        lone_team().predict(torch.arange(7), function, batch_size=3)


def test_different_calls_are_named(scripted):
    def call(method):
        trainer = Trainer("exact")
        for batch in trainer.team.batches(ROWS, BATCH):
            trainer.train_on(batch)
            getattr(trainer.team, method)(torch.ones(4), lambda x: x, batch_size=1)

    team = scripted.run(partial(call, "evaluate"), partial(call, "predict"))
    errors = [member.error for member in team if member.error]
    assert errors
    assert all("team.evaluate()" in error and "team.predict()" in error for error in errors)
