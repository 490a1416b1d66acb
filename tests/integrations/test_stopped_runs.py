"""A run that a callback has stopped continues if the user asks for that, and not otherwise."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from importlib.util import find_spec

import pytest
import torch
from support.frameworks.scripts import as_new_script
from support.frameworks.tiny_llama import make_trainer, outcome
from support.team.loops import Flags
from support.team.members import note, wait_for_members

from frogzmq.fabric.client.launches import LaunchInfo
from frogzmq.fabric.config import LAUNCH_VARIABLE, RESTARTED_VARIABLE, WORKER_JOB_VARIABLE

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not all(map(find_spec, ["transformers", "lightning"])), reason="Needs the frameworks"),
]

STEPS = 8
REST = list(range(3, STEPS + 1))
ARGUMENTS = {"max_steps": STEPS, "save_strategy": "steps", "save_steps": 1, "learning_rate": 3e-3}


def time_limit(trainer):
    trainer.control.should_training_stop |= trainer.state.global_step == 2


def train(directory, resumes, hook=time_limit, is_member=True, env=(), patience=None, before=id, **options):
    """Call ``train()`` with each of ``resumes``, ``before`` before each step, and ``hook`` after it."""
    from transformers import EarlyStoppingCallback, TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Observer(TrainerCallback):
        def on_step_begin(self, *_, **__):
            before(trainer)

        def on_step_end(self, args, state, control, **_):
            note(state.global_step)
            hook(trainer)

    os.environ.update(env, XDG_STATE_HOME=str(directory))
    if patience:
        evaluation = {"eval_strategy": "steps", "eval_steps": 1, "load_best_model_at_end": True}
        trainer = make_trainer(
            directory, restore_callback_states_from_checkpoint=True, **ARGUMENTS, **evaluation
        )
        trainer.add_callback(EarlyStoppingCallback(patience, early_stopping_threshold=9.0))
    else:
        trainer = make_trainer(directory, **ARGUMENTS)
    if is_member:
        prepare_trainer(trainer, **options)
    trainer.add_callback(Observer)
    for resume in resumes:
        trainer.train(resume_from_checkpoint=resume)
    return outcome(trainer)["weights"]


def run(members, function, *arguments, **options):
    (member,) = members.start(partial(function, *arguments, **options))
    members.finish()
    assert member.error is None
    return member


def wait_for_joiner(flags, trainer):
    if not flags.is_set("resumed"):
        flags.set("resumed")
        wait_for_members(trainer.team, 2)


def test_a_time_limit_on_one_member_resumes_as_the_stock_trainer_does(members, tmp_path):
    """The member that joins has not asked to resume, and loads the checkpoint of the stop."""
    stock = run(members, train, tmp_path / "stock", [None, True], is_member=False)
    member, flags = partial(train, tmp_path / "out"), Flags(tmp_path)
    stopped = members.start(partial(member, [None]), partial(member, [None], id))
    members.finish()
    assert stopped[0].notes == stopped[1].notes != stock.notes
    resumed = members.start(partial(member, [True], id, before=partial(wait_for_joiner, flags)))
    flags.wait("resumed")
    resumed.append(run(members, member, [None]))
    assert stopped[0].notes + resumed[0].notes == stock.notes
    for member in resumed:
        torch.testing.assert_close(member.value, stock.value)


@pytest.mark.table("trainers")
def test_a_second_train_continues_after_early_stopping(members, tmp_path):
    script = partial(train, resumes=[None, True], hook=id, patience=2)
    stock = run(members, script, tmp_path / "stock", is_member=False)
    team = members.start(*[partial(script, tmp_path / "out")] * 2)
    members.finish()
    for member in team:
        assert member.notes == stock.notes == [1, 2, 3, 4]
        torch.testing.assert_close(member.value, stock.value)


def train_with_a_best_step(directory, rates):
    """Run a script for each rate, of which the first is interrupted. Step 2 has the best score."""
    from transformers import Trainer, TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Scored(Trainer):
        def evaluate(self, *_, **__):
            step = self.state.global_step
            return {"eval_loss": abs(step - 2) + self.args.learning_rate}

    class Interrupt(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == 5:
                raise KeyboardInterrupt

    evaluation = {"eval_strategy": "steps", "eval_steps": 1, "load_best_model_at_end": True}
    for number, rate in enumerate(rates):
        trainer = make_trainer(directory, kind=Scored, **ARGUMENTS | evaluation | {"learning_rate": rate})
        if number == 0 and len(rates) > 1:
            trainer.add_callback(Interrupt)
        with suppress(KeyboardInterrupt), as_new_script():
            prepare_trainer(trainer).train()
    return outcome(trainer)["weights"], trainer.state.best_model_checkpoint


def test_a_resumed_run_ignores_the_best_checkpoint_of_another(members, tmp_path):
    expected, path = run(members, train_with_a_best_step, tmp_path / "alone", [3e-3]).value
    assert path.endswith("checkpoint-2")
    resumed = run(members, train_with_a_best_step, tmp_path / "out", [3e-3, 0.1, 3e-3])
    assert "Restored the run" in resumed.log
    torch.testing.assert_close(resumed.value, (expected, None))


def stop_team(trainer):
    trainer.team.stop()


@pytest.mark.parametrize(("hook", "steps"), [(time_limit, [1, 2, *REST]), (stop_team, [1])])
def test_only_the_teams_own_stop_is_final(members, tmp_path, hook, steps):
    assert run(members, train, tmp_path, [None, True], hook, checkpoint=tmp_path / "own").notes == steps


@pytest.mark.table("trainers")
def test_a_late_task_does_not_continue_but_another_array_does(members, tmp_path):
    for array, index, steps in [("68", "0", [1, 2]), ("68", "1", []), ("69", "0", REST)]:
        env = {"SLURM_JOB_ID": array + index, "SLURM_ARRAY_JOB_ID": array, "SLURM_ARRAY_TASK_ID": index}
        assert run(members, train, tmp_path, [True], env=env, job="digits").notes == steps


def test_a_workers_restart_does_not_continue(members, tmp_path):
    launch = LaunchInfo(id="job", journal=str(tmp_path / "journal"))
    env = {WORKER_JOB_VARIABLE: str(tmp_path), LAUNCH_VARIABLE: launch.model_dump_json()}
    assert run(members, train, tmp_path, [True], env=env).notes == [1, 2]
    (tmp_path / "journal").unlink()  # as at each start of the job
    assert run(members, train, tmp_path, [True], env=env | {RESTARTED_VARIABLE: "1"}).notes == []


def fit(directory, is_member):
    """Start three times, with a clock on which each step takes an hour."""
    from lightning.pytorch import Trainer, seed_everything
    from lightning.pytorch.callbacks import Timer
    from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset

    from frogzmq.integrations.lightning import TeamStrategy

    Timer.time_elapsed = lambda timer, *_: max(timer._offset, 3600 * trainer.global_step)
    options = {"logger": False, "enable_checkpointing": False, "accelerator": "cpu", "limit_val_batches": 0}
    saved = None
    for hours in (2, 2, 4):
        seed_everything(0)
        module, data = BoringModel(), torch.utils.data.DataLoader(RandomDataset(32, 16), 8)
        team_options = {"whole_batches": True, "checkpoint": directory / "team", "resume": "always"}
        strategy = TeamStrategy(**team_options) if is_member else "auto"
        trainer = Trainer(strategy=strategy, max_time={"hours": hours}, **options)
        trainer.fit(module, data, ckpt_path=saved)
        note(trainer.global_step)
        if not is_member:
            saved = directory / "stock.ckpt"
            trainer.save_checkpoint(saved)
    return module.layer.weight.detach()


@pytest.mark.table("trainers")
def test_lightning_continues_once_max_time_is_raised(members, tmp_path):
    stock, member = (run(members, fit, tmp_path, is_member) for is_member in (False, True))
    assert member.notes == stock.notes == [2, 2, 4]
    torch.testing.assert_close(member.value, stock.value)
