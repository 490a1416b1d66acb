"""Experiment trackers in all three integrations: failures, changes of leader, and the identity of runs."""

from __future__ import annotations

import importlib.util
import os
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch
from support.frameworks import trainers
from support.frameworks.wandb_runs import offline_wandb, sessions  # noqa: F401
from support.team.loops import ROWS, Learner
from support.team.members import crash, note
from torch.utils.data import DataLoader

from frogzmq import Team
from frogzmq.integrations import trackers

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.usefixtures("offline_wandb"),
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ["lightning", "tensorboard", "transformers", "wandb"])),
        reason="needs lightning, tensorboard, transformers and wandb",
    ),
]

STEPS = 6
ALL_STEPS = list(range(STEPS))
WARNING = "Training continues, but this tracker"


# Each script calls `hook(team)` in each step, then logs the step's number as train/mark to W&B and
# TensorBoard, and returns its team.
def with_transformers(hook=id, steps=STEPS, **options):
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Callback(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            hook(trainer.team)
            trainer.log({"mark": state.global_step - 1})

    torch.manual_seed(0)
    arguments = {"output_dir": "out", "max_steps": steps, "report_to": ["wandb", "tensorboard"]}
    arguments |= {"use_cpu": True, "save_strategy": "no", "lr_scheduler_type": "constant"}
    trainer = prepare_trainer(trainers.causal_lm(arguments, callbacks=[Callback()]), **options)
    trainer.train()
    return trainer.team


def with_lightning(hook=id, steps=STEPS, logger=None, watch=False, **options):
    import lightning.pytorch as pl

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return learner.loss(batch)

        def on_train_batch_end(self, *args):
            hook(strategy.team)
            self.loggers[0].experiment.config.update({"direct": 1})
            self.loggers[1].experiment.add_text("direct", "text")
            for tracker in self.loggers:
                tracker.log_metrics({"train/mark": self.global_step - 1}, self.global_step)
            self.loggers[1].experiment.flush()

        def configure_optimizers(self):
            return learner.optimizer

    learner, module, strategy = Learner(), Module(), TeamStrategy(**options)
    del learner.scheduler  # which Lightning does not get
    module.model = learner.model
    loggers = [logger or pl.loggers.WandbLogger(), pl.loggers.TensorBoardLogger("out")]
    if watch:
        logger.watch(module.model, log="all", log_freq=1)
    quiet = {"enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = pl.Trainer(strategy=strategy, accelerator="cpu", max_steps=steps, logger=loggers, **quiet)
    trainer.fit(module, DataLoader(ROWS, 6))
    return strategy.team


def with_accelerate(hook=id, steps=STEPS, **options):
    from frogzmq.integrations.accelerate import TeamAccelerator

    learner = Learner()
    options |= {"log_with": ["wandb", "tensorboard"], "project_dir": "out", "cpu": True}
    accelerator = TeamAccelerator(steps=steps, **options)
    accelerator.init_trackers("project", {"rate": 0.05})
    _, optimizer, loader = accelerator.prepare(learner.model, learner.optimizer, DataLoader(ROWS, 6))
    accelerator.prepare(learner.scheduler)
    for batch in loader:
        accelerator.backward(learner.loss(batch))
        optimizer.step()
        optimizer.zero_grad()
        hook(accelerator.team)
        accelerator.get_tracker("wandb", unwrap=True).config.update({"direct": 1})
        accelerator.get_tracker("tensorboard").writer.add_text("direct", "text")
        accelerator.log({"train/mark": accelerator.global_step - 1})
    accelerator.end_training()
    return accelerator.team


each_script = pytest.mark.parametrize("script", [with_transformers, with_lightning, with_accelerate])


def in_directory(directory, function, *args):
    os.chdir(directory)
    return function(*args)


@pytest.fixture
def alone(members, tmp_path):
    """Run a function as the only member, and return that member."""

    def run(*call):
        (member,) = members.start(partial(in_directory, tmp_path, *call))
        members.finish()
        assert member.error is None
        return member

    return run


def wandb_marks(key="train/mark"):
    import wandb

    wandb.teardown()
    return sessions(Path(), key)


def tensorboard_marks(directory):
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    paths = directory.rglob("events.out.*")
    events = [event for path in paths for event in LegacyEventFileLoader(str(path)).Load()]
    values = [value for event in events for value in event.summary.value]
    return sorted(value.simple_value for value in values if value.tag == "train/mark")


def lose_the_leader(script):
    """The second leader has a terminal but no login. W&B works there from step 4."""
    import wandb

    def hook(team):
        wandb.log({"direct": team.step})
        if team.step == 0:
            note(team.run_id)
            first.append(team.is_leader)
            if not team.is_leader:
                wandb.setup().settings.mode = "online"
        if team.step == 1 and first[0]:
            wandb.teardown()
            crash()
        if team.step == 4:
            wandb.setup().settings.mode = "offline"
            trackers.monotonic = lambda: 1e12

    first = []
    os.environ["TERM"] = "xterm"
    sys.stdin = os.fdopen(os.openpty()[1])
    sys.stderr.isatty = lambda: True
    script(hook)
    return wandb_marks()


@pytest.mark.table("trainers", in_ci=["with_transformers"])
@each_script
def test_a_new_leader_without_a_login_trains_on_and_later_continues_the_run(members, tmp_path, script):
    both = members.start(*[partial(in_directory, tmp_path, lose_the_leader, script)] * 2)
    members.finish()
    assert [member.error for member in both] == [None, None]
    (survivor,) = [member for member in both if member.value]
    (run_id,) = survivor.notes
    assert survivor.value == [(run_id, [0]), (run_id, [4, 5])]
    assert survivor.log.count(WARNING) == 1
    assert "set WANDB_API_KEY on every machine" in survivor.log
    assert tensorboard_marks(tmp_path)[-3:] == [3, 4, 5]


def train_repeatedly(script):
    import wandb

    def step_down(team):
        Team.is_leader = team.step not in (2, 3)

    first = script(steps=3, checkpoint="saved").run_id
    with patch.object(Team, "is_leader", True):
        second = script(step_down).run_id
    script(checkpoint="saved", resume="always")
    if script is not with_accelerate:  # whose end_training() finishes the run
        assert (wandb.run.id, wandb.run.settings.resume) == (first, "allow")
    with patch.dict(os.environ, WANDB_RUN_ID="chosen"):
        script(steps=1)
    wandb.finish()
    own = wandb.init().id
    script(steps=1)
    return first, second, own, wandb_marks()


@pytest.mark.table("trainers", in_ci=["with_lightning"])
@each_script
def test_each_training_is_one_run(alone, script):
    member = alone(train_repeatedly, script)
    first, second, own, marks = member.value
    assert len({first, second, own, "chosen"}) == 4
    assert marks == [
        (first, [0, 1, 2]),
        (second, [0, 1]),
        (second, [4, 5]),
        (first, [3, 4, 5]),
        ("chosen", [0]),
        (own, [0]),
    ]
    assert WARNING not in member.log


def use_the_logger_early():
    import wandb
    from lightning.pytorch.loggers import WandbLogger

    logger = WandbLogger()
    early = logger.experiment
    early.config["early"] = 1
    team = with_lightning(logger=logger, watch=True)
    note((team.run_id, dict(wandb.config).get("early")))
    early.log({"train/mark": STEPS})
    note(with_lightning(logger=logger, steps=2).run_id)
    wandb.teardown()


def test_a_lightning_logger_that_was_used_before_fit_moves_to_the_run_of_the_team(members, tmp_path):
    both = members.start(*[partial(in_directory, tmp_path, use_the_logger_early)] * 2)
    members.finish()
    assert [member.error for member in both] == [None, None]
    (first, _), second = both[0].notes
    assert (first, 1) in [member.notes[0] for member in both]
    marks = sessions(tmp_path, "train/mark")
    assert marks[0] == (first, [*ALL_STEPS, STEPS])
    assert second != first
    assert (second, [0, 1]) in marks


def test_a_disabled_lightning_logger_may_be_used_before_fit(alone, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "disabled")
    assert WARNING not in alone(use_the_logger_early).log


def train_twice_with_two_callbacks():
    from transformers.integrations import WandbCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Samples(WandbCallback):
        def on_log(self, *args, **kwargs):
            pass

    arguments = {"output_dir": "out", "max_steps": 2, "report_to": "wandb", "logging_steps": 1}
    trainer = prepare_trainer(trainers.causal_lm(arguments | {"use_cpu": True}, callbacks=[Samples()]))
    for _ in range(2):
        trainer.train()
        trainer.evaluate(trainer.train_dataset)
        note((trainer.team.run_id, [entry["step"] for entry in trainer.state.log_history]))
    return wandb_marks("train/global_step")


def test_each_call_of_train_has_a_run_with_its_log_history(alone):
    member = alone(train_twice_with_two_callbacks)
    assert member.value == member.notes
    assert len(dict(member.notes)) == 2


def fill_the_disk(script):
    from tensorboard.summary.writer.record_writer import RecordWriter

    def hook(team):
        trackers.monotonic = lambda: team.step * trackers.RETRY_INTERVAL_S
        RecordWriter.write = fail if team.step in (1, 2, 5) else write

    write, fail = RecordWriter.write, Mock(side_effect=OSError("No space left on device"))
    script(hook)
    return wandb_marks()


@pytest.mark.table("trainers", in_ci=["with_accelerate"])
@each_script
def test_tensorboard_recovers_from_a_full_disk(alone, tmp_path, script):
    member = alone(fill_the_disk, script)
    assert [values for _, values in member.value] == [ALL_STEPS]
    assert tensorboard_marks(tmp_path) == [0, 3, 4]
    assert member.log.count(WARNING) == 1


def fail_in_a_callback():
    with pytest.raises(ZeroDivisionError):
        with_transformers(lambda team: 1 / 0)


def test_other_callbacks_still_raise(alone):
    alone(fail_in_a_callback)


@pytest.mark.parametrize(
    ("fails_to_start", "error", "duration_s", "expected"),
    [
        (True, ValueError, 0, [0, 60, 120]),
        (False, OSError, 0, [0, 60, 120]),
        (False, ValueError, 5, [0, 120]),
        (False, ValueError, 0, [0, 30, 60, 90, 120]),
    ],
)
def test_when_a_failed_tracker_is_tried_again(monkeypatch, fails_to_start, error, duration_s, expected):
    def fail():
        attempts.append(clock.return_value)
        clock.return_value += duration_s
        raise error

    attempts, clock = [], Mock()
    monkeypatch.setattr(trackers, "monotonic", clock)
    team = SimpleNamespace(is_leader=True, step=0)
    guard = trackers.TrackerGuard(team, SimpleNamespace(), fail if fails_to_start else Mock())
    for now in range(0, 121, 30):
        clock.return_value = now
        guard.call(fail)
    assert attempts == expected


def test_a_tracker_that_has_not_started_contains_nothing():
    tracker = trackers.NullTracker()
    tracker.config["lr"] = 0.1
    assert next(iter(tracker.config), None) is None  # with only __getitem__, iteration would never end
