"""The Trainer and Lightning in a Slurm job, whose variables and signals are imitated."""

from __future__ import annotations

import os
import signal
from functools import partial
from importlib.util import find_spec

import pytest
import torch
from support.frameworks.tiny_llama import make_trainer, outcome
from support.team.loops import Flags
from support.team.members import note, wait_for_members

from frogzmq.fabric.store.runs import list_runs

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not (find_spec("transformers") and find_spec("lightning")), reason="Needs the frameworks"
    ),
]

STEPS = 6
JOB = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "1", "SLURM_JOB_NAME": "train"}


def task(index, array="68"):
    return {"SLURM_JOB_ID": f"7{index}", "SLURM_ARRAY_JOB_ID": array, "SLURM_ARRAY_TASK_ID": str(index)}


def train(directory, env, at_step_3=None, is_member=True, save_strategy="steps", **options):
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class Observer(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            note(state.global_step)
            if state.global_step == 3 and at_step_3:
                at_step_3(trainer)

    os.environ.update(env, XDG_STATE_HOME=str(directory))
    trainer = make_trainer(directory / "out", max_steps=STEPS, save_strategy=save_strategy, save_steps=1)
    if is_member:
        prepare_trainer(trainer, **options)
    trainer.add_callback(Observer)
    trainer.train()
    return outcome(trainer)["weights"]


def terminate(_):
    os.kill(os.getpid(), signal.SIGTERM)


def run(members, function, *arguments, **options):
    (member,) = members.start(partial(function, *arguments, **options))
    members.finish(member)
    assert member.error is None
    return member


def test_a_requeued_trainer_resumes_and_another_job_starts_a_new_run(members, tmp_path):
    stock = run(members, train, tmp_path / "stock", {}, is_member=False)
    assert run(members, train, tmp_path, JOB, terminate).notes == [1, 2, 3]
    requeued = run(members, train, tmp_path, JOB | {"SLURM_RESTART_COUNT": "1"})
    assert requeued.notes == [4, 5, 6]
    torch.testing.assert_close(requeued.value, stock.value)
    assert len(list_runs(tmp_path / "out/_team")) == 1
    assert run(members, train, tmp_path, JOB | {"SLURM_JOB_ID": "8"}).notes[0] == 1


@pytest.mark.table("trainers")
def test_a_task_that_starts_after_the_end_loads_the_final_state(members, tmp_path):
    first, late = (run(members, train, tmp_path, task(n), save_strategy="no", job="digits") for n in (0, 1))
    assert late.notes == []
    assert torch.equal(late.value, first.value)
    assert len(list_runs(tmp_path / "out/_team")) == 1


def wait_for_replacement(directory, trainer):
    Flags(directory).wait("replaced")
    wait_for_members(trainer.team, 2)


def test_a_restarted_first_member_leaves_the_running_teams_checkpoint(members, tmp_path):
    (first,) = members.start(partial(train, tmp_path, {}, terminate), others=1)
    members.collect_until(lambda: list(tmp_path.glob("out/_team/_run*")))
    (second,) = members.start(partial(train, tmp_path, {}, partial(wait_for_replacement, tmp_path)), others=1)
    members.finish(first)
    (replacement,) = members.start(partial(train, tmp_path, {}), others=1)
    members.collect_until(lambda: "trains on" in replacement.log)
    Flags(tmp_path).set("replaced")
    members.finish()
    assert torch.equal(replacement.value, second.value)
    assert len(list_runs(tmp_path / "out/_team")) == 1


def fit(directory, requeues_at=None, is_member=True):
    """At ``requeues_at``, get Slurm's warning signal. The mock of ``scontrol requeue`` sends SIGTERM."""
    from lightning.pytorch import Trainer, seed_everything
    from lightning.pytorch.demos.boring_classes import BoringModel, RandomDataset
    from lightning.pytorch.trainer.connectors import signal_connector

    from frogzmq.integrations.lightning import TeamStrategy

    class Module(BoringModel):
        def on_train_batch_end(self, *_):
            note(self.global_step)
            if self.global_step == requeues_at:
                os.kill(os.getpid(), signal.SIGUSR1)

    os.environ.update(JOB if is_member else {})
    signal_connector.call = lambda command: note(command) or terminate(None) or 0
    seed_everything(0)
    module, data = Module(), torch.utils.data.DataLoader(RandomDataset(32, 64), 8)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    strategy = TeamStrategy(whole_batches=True) if is_member else "auto"
    options = {"strategy": strategy, "accelerator": "cpu", "max_steps": STEPS, "limit_val_batches": 0}
    Trainer(default_root_dir=directory, **options, **quiet).fit(module, data)
    return module.layer.weight.detach()


@pytest.mark.table("trainers")
def test_lightnings_automatic_requeue_resumes_the_team(members, tmp_path):
    stock = run(members, fit, tmp_path, is_member=False)
    first = run(members, fit, tmp_path, requeues_at=3)
    assert first.notes[:4] == [1, 2, 3, ["scontrol", "requeue", "7"]]
    assert first.value is None
    assert not list(tmp_path.glob("hpc_ckpt*"))
    (tmp_path / "hpc_ckpt_1.ckpt").write_text("from a run without a team")
    requeued = run(members, fit, tmp_path)
    assert requeued.notes[0] in (4, 5)
    torch.testing.assert_close(requeued.value, stock.value)
