"""``prepare_trainer``: the Hugging Face Trainer and TRL's SFTTrainer as members of a team."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from support.frameworks.scripts import as_new_script
from support.frameworks.tiny_llama import (
    SGD,
    STEPS,
    assert_same_history,
    make_samples,
    make_tokenizer,
    make_trainer,
    outcome,
)
from support.peers.processes import ROOT
from support.team.members import note, wait_for_members

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not find_spec("trl"), reason="TRL is not installed"),
]

SMALL_MEMORY = {
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 6,
    "per_device_eval_batch_size": 2,
}
ADAMW = {"optim": "adamw_torch", "learning_rate": 3e-3}


def train_alone(directory, batches=None, patience=None, **arguments):
    """Run the stock trainer, on these global batches if they are given."""
    from transformers import EarlyStoppingCallback

    if batches is not None:
        arguments["gradient_accumulation_steps"] = 1
    trainer = make_trainer(directory, **arguments)
    if batches is not None:
        loader = torch.utils.data.DataLoader(
            trainer.train_dataset, batch_sampler=batches, collate_fn=trainer.data_collator
        )
        trainer.get_train_dataloader = lambda: loader
    if patience:
        trainer.add_callback(EarlyStoppingCallback(patience))
    trainer.train()
    return outcome(trainer)


def train_member(
    directory, delay_s=0.0, dies_at=None, waits=None, diloco=False, resume=None, patience=None, **arguments
):
    """Train as a member. ``waits`` maps a step to the number of members to wait for after it."""
    from transformers import EarlyStoppingCallback, ProgressCallback, TrainerCallback

    import frogzmq.integrations.transformers
    from frogzmq.diloco import DiLoCo

    class Observer(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step in (waits or {}):
                note("waiting")
                wait_for_members(trainer.team, waits[state.global_step])
            time.sleep(delay_s * len(trainer.team.indices))
            if dies_at is not None and state.global_step >= dies_at:
                if args.save_strategy != "no":
                    trainer._team_checkpoint.wait()
                os.kill(os.getpid(), signal.SIGKILL)

        def on_step_end(self, args, state, control, **_):
            team = trainer.team
            bar = next(each for each in trainer.callback_handler.callbacks if type(each) is ProgressCallback)
            step = {"step": state.global_step, "epoch": state.epoch, "bar": bar.training_bar.n}
            note(step | {"indices": team.global_indices, "own": len(team.indices), "size": team.size})

    whole_batches = arguments.pop("whole_batches", None)
    trainer = make_trainer(directory, **arguments)
    exchange = DiLoCo(trainer.model, every=2) if diloco else None
    trainer = frogzmq.integrations.transformers.prepare_trainer(
        trainer, exchange=exchange, whole_batches=whole_batches
    )
    trainer.add_callback(Observer)
    if patience:
        trainer.add_callback(EarlyStoppingCallback(patience))
    trainer.train(resume_from_checkpoint=resume)
    result = outcome(trainer)
    trainer.save_model()
    return result | {"learning_rate": trainer.optimizer.param_groups[0]["lr"]}


def steps_of(member):
    return {each["step"]: each for each in member.notes if each != "waiting"}


def succeeded(*members):
    assert [each.error for each in members] == [None] * len(members)
    return [each.value for each in members]


def run_with_kill_and_join(members, tmp_path, **arguments):
    """A third member joins after step 6, and then the leader is killed. Each has its own ``output_dir``."""
    member = partial(train_member, **arguments)
    (leader,) = members.start(partial(member, tmp_path / "a", 0.005, waits={1: 2, 6: 3}, dies_at=16))
    members.collect_until(lambda: leader.notes.count("waiting") == 1 or leader.has_exited)
    (slow,) = members.start(partial(member, tmp_path / "b", 0.02))
    members.collect_until(lambda: leader.notes.count("waiting") == 2 or leader.has_exited)
    (late,) = members.start(partial(member, tmp_path / "c"))
    members.finish()
    assert leader.process.returncode == -signal.SIGKILL
    succeeded(slow, late)
    assert steps_of(leader)[16]["size"] == 3
    return leader, slow, late


def global_batches(*members):
    steps = {step: each for member in members for step, each in steps_of(member).items()}
    return [steps[step]["indices"] for step in range(1, max(steps) + 1)]


def run_reference(members, tmp_path, **arguments):
    (reference,) = members.start(partial(train_alone, tmp_path / "reference", **arguments))
    members.finish()
    return succeeded(reference)[0]


def tensorboard_steps(directory):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    runs = {}
    for run in directory.glob("runs/*"):
        runs[run.name] = [each.step for each in EventAccumulator(str(run)).Reload().Scalars("train/loss")]
    return runs


def test_a_kill_and_a_join_give_the_weights_of_a_single_process(members, tmp_path):
    arguments = SGD | {"eval_strategy": "steps", "eval_steps": 4, "gradient_checkpointing": True}
    leader, slow, late = run_with_kill_and_join(members, tmp_path, report_to=["tensorboard"], **arguments)
    reference = run_reference(members, tmp_path, batches=global_batches(leader, slow), **arguments)

    assert torch.equal(slow.value["weights"], late.value["weights"])
    assert (late.value["weights"] - reference["weights"]).abs().max() < 1e-4
    assert_same_history(slow.value["history"], late.value["history"], tolerance=1e-12)
    assert_same_history(late.value["history"], reference["history"], ignored=("epoch", "total_flos"))

    assert min(steps_of(late)) > 5
    for step, seen in steps_of(late).items():
        assert (seen["bar"], seen["epoch"]) == (step, steps_of(slow)[step]["epoch"])
    assert late.value["step"] == STEPS
    together = [step for step, seen in steps_of(late).items() if seen["size"] == 2]
    assert sum(steps_of(late)[n]["own"] for n in together) > sum(steps_of(slow)[n]["own"] for n in together)

    first, second, third = (tensorboard_steps(tmp_path / name) for name in "abc")
    (run,) = first
    assert second.keys() == {run}
    assert not third
    assert first[run] + second[run] == list(range(3, STEPS + 1, 3))
    assert all((tmp_path / name / "model.safetensors").is_file() for name in "bc")


@pytest.mark.soak
@pytest.mark.parametrize("bf16", [False, True])
def test_lora_with_adamw_survives_a_kill_and_a_join(members, tmp_path, bf16):
    arguments = ADAMW | {"sft": True, "bf16": bf16, "learning_rate": 2e-2}
    leader, slow, late = run_with_kill_and_join(members, tmp_path, **arguments)
    reference = run_reference(members, tmp_path, batches=global_batches(leader, slow), **arguments)
    assert torch.equal(slow.value["weights"], late.value["weights"])
    assert_same_history(slow.value["history"], late.value["history"], tolerance=1e-12)
    assert late.value["loss"] == pytest.approx(reference["loss"], rel=0.01)
    assert late.value["loss"] < 0.97 * late.value["history"][0]["loss"]
    assert (tmp_path / "c" / "adapter_model.safetensors").is_file()


@pytest.mark.table("trainers", in_ci=["True"])
@pytest.mark.parametrize("sft", [False, True])
def test_without_failures_the_logs_are_those_of_the_unchanged_script(members, tmp_path, sft):
    arguments = SGD | {"sft": sft, "max_steps": -1, "num_train_epochs": 2.5, "eval_strategy": "epoch"}
    arguments |= {
        "dataloader_drop_last": sft,
        "eval_on_start": True,
        "include_num_input_tokens_seen": "non_padding",
    }
    team = members.start(
        partial(train_member, tmp_path, **arguments),
        partial(train_member, tmp_path, **arguments),
    )
    members.finish()
    reference = run_reference(members, tmp_path, **arguments)
    for result in succeeded(*team):
        assert (result["step"], result["epoch"]) == (reference["step"], reference["epoch"])
        assert (result["weights"] - reference["weights"]).abs().max() < 1e-4
        # These depend on the padding, or are means over micro-batches.
        ignored = ("total_flos", "entropy", "mean_token_accuracy")
        assert_same_history(result["history"], reference["history"], ignored)


def worsening_metric(prediction):
    """A metric that is best at some early step and then gets worse."""
    spread = float(prediction.predictions.std())
    return {"distance": abs(spread - 0.2)}


@pytest.mark.soak
def test_early_stopping_restores_a_best_model_that_a_late_member_never_saved(members, tmp_path):
    arguments = ADAMW | {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}
    arguments |= {"load_best_model_at_end": True, "metric_for_best_model": "distance", "save_total_limit": 1}
    arguments |= {
        "greater_is_better": False,
        "extras": {"compute_metrics": worsening_metric},
        "max_steps": 60,
    }
    arguments |= {"patience": 9}
    (first,) = members.start(partial(train_member, tmp_path / "a", 0.01, waits={14: 2}, **arguments))
    members.collect_until(lambda: "waiting" in first.notes or first.has_exited)
    (late,) = members.start(partial(train_member, tmp_path / "b", **arguments))
    members.finish()
    reference = run_reference(members, tmp_path, batches=global_batches(first) * 4, **arguments)
    best_step = min(
        (each["eval_distance"], each["step"]) for each in reference["history"] if "eval_distance" in each
    )[1]
    assert best_step < min(steps_of(late)) <= reference["step"] < 60
    for result in succeeded(first, late):
        assert result["step"] == reference["step"]
        assert result["best"] == pytest.approx(reference["best"], abs=1e-3)
        assert result["loss"] == pytest.approx(reference["loss"], rel=1e-3)
    assert torch.equal(first.value["weights"], late.value["weights"])


def test_a_run_resumes_after_all_members_were_killed_and_a_finished_one_does_not(members, tmp_path):
    arguments = SGD | {"save_strategy": "steps", "save_steps": 4, "save_total_limit": 1}
    arguments |= {"eval_strategy": "steps", "eval_steps": 12}
    members.start(*[partial(train_member, tmp_path / "a", dies_at=9, **arguments)] * 2)
    members.finish()
    splitting = partial(train_member, whole_batches=False)  # which allows different batch sizes
    resumed = members.start(
        partial(splitting, tmp_path / "a", resume=str(tmp_path / "a" / "checkpoint-8"), **arguments),
        partial(splitting, tmp_path / "new", resume=True, **arguments | SMALL_MEMORY),
    )
    members.finish()
    reference = run_reference(members, tmp_path, **arguments)
    assert min(steps_of(resumed[0])) == 9
    for result in succeeded(*resumed):
        assert (result["weights"] - reference["weights"]).abs().max() < 1e-4
        assert_same_history(result["history"], reference["history"], ["total_flos", "epoch", "eval_loss"])
        (*_, last), (*_, expected) = (
            [e for e in each["history"] if "eval_loss" in e] for each in (result, reference)
        )
        assert last["eval_loss"] == pytest.approx(expected["eval_loss"], rel=0.05)  # the batches differ
    assert "There is no run to resume in" in resumed[1].log

    (fresh,) = members.start(partial(train_member, tmp_path / "a", **arguments | {"max_steps": 2}))
    members.finish()
    assert list(steps_of(fresh)) == [1, 2]
    assert "because it has finished" in fresh.log


@pytest.mark.soak
def test_diloco_follows_the_schedule_and_resumes_after_all_members_were_killed(members, tmp_path):
    arguments = ADAMW | {"sft": True, "learning_rate": 2e-2, "max_steps": 60, "diloco": True}
    arguments |= {"eval_strategy": "steps", "eval_steps": 20, "save_strategy": "steps", "save_steps": 5}
    members.start(*[partial(train_member, tmp_path / name, 0.002, dies_at=25, **arguments) for name in "ab"])
    members.finish()
    resumed = members.start(
        *[partial(train_member, tmp_path / name, 0.002, resume=True, **arguments) for name in "ab"]
    )
    members.finish()
    first, second = succeeded(*resumed)
    assert min(min(steps_of(each)) for each in resumed) > 5
    assert torch.equal(first["weights"], second["weights"])
    assert first["loss"] < 3.3  # 3.47 without training
    for result in (first, second):
        assert (result["step"], result["epoch"]) == (60, 10)
        assert result["learning_rate"] < 0.3 * 2e-2
        evaluations = [each for each in result["history"] if "eval_loss" in each]
        assert (evaluations[-1]["step"], evaluations[-1]["eval_loss"]) == (60, pytest.approx(result["loss"]))


def train_twice(directory):
    from frogzmq.integrations.transformers import prepare_trainer

    results = []
    for prepare in (lambda trainer: trainer, prepare_trainer):
        trainer = prepare(make_trainer(directory, max_steps=3, **SGD))
        trainer.train()
        trainer.train()
        results.append(outcome(trainer)["weights"])
    return results


@pytest.mark.soak
def test_a_second_call_of_train_equals_that_of_a_single_process(members, tmp_path):
    (member,) = members.start(partial(train_twice, tmp_path))
    members.finish()
    expected, actual = succeeded(member)[0]
    assert (actual - expected).abs().max() < 1e-4


def mistakes(directory):
    from transformers import Trainer, TrainerCallback

    from frogzmq import ConfigError
    from frogzmq.diloco import DiLoCo
    from frogzmq.integrations.transformers import prepare_trainer

    class OwnLoop(Trainer):
        def _run_epoch(self, **_):
            pass

    class SkipsEpoch(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_epoch_stop = True

    def train_with_diloco(trainer, **options):
        prepare_trainer(trainer, exchange=DiLoCo(trainer.model, every=2)).train(**options)

    make = partial(make_trainer, directory)
    make(save_strategy="steps", max_steps=1).train()
    calls = [
        lambda: prepare_trainer(torch.nn.Linear(1, 1)),
        lambda: prepare_trainer(make(), node=2),
        lambda: prepare_trainer(prepare_trainer(make())),
        lambda: prepare_trainer(make(kind=OwnLoop)),
        lambda: prepare_trainer(make(auto_find_batch_size=True)),
        lambda: prepare_trainer(make(train_sampling_strategy="batch_rebalance"), whole_batches=False).train(),
        lambda: prepare_trainer(make(), whole_batches="auto"),
        lambda: prepare_trainer(make()).train(resume_from_checkpoint="elsewhere/checkpoint-1"),
        lambda: train_with_diloco(make(), resume_from_checkpoint=True),
        lambda: prepare_trainer(make(extras={"callbacks": [SkipsEpoch]})).train(),
    ]
    messages = []
    for call in calls:
        with pytest.raises(ConfigError) as error:
            call()
        messages.append(str(error.value))
    return messages


@pytest.mark.soak
def test_mistakes_are_explained(members, tmp_path):
    (member,) = members.start(partial(mistakes, tmp_path))
    members.finish()
    expected = [
        "needs a transformers.Trainer, but got a Linear",
        "There is no option node",
        "already been prepared",
        "OwnLoop has its own training loop",
        "auto_find_batch_size is not supported",
        "has a custom batch_sampler",
        "whole_batches='auto' is not allowed",
        "it has no trainer_state.json",
        "DiLoCo cannot resume from",
        "should_epoch_stop",
    ]
    for message, part in zip(succeeded(member)[0], expected, strict=True):
        assert part in message


LAUNCHED = """
import sys
import frogzmq.integrations.transformers
sys.path[:0] = {path!r}
from support.frameworks.tiny_llama import SGD, make_trainer
import support.team.members, torch.distributed as dist
from support.running.waiting import HOUR_S
from frogzmq.team.protocol import stalls

support.team.members._wait_for_others(1)
# On a busy machine, this short run could otherwise end without a member whose first batch is slow.
stalls.MIN_OVERDUE_S = stalls.UNCOMPARED_OVERDUE_S = HOUR_S
trainer = frogzmq.integrations.transformers.prepare_trainer(make_trainer("out", disable_tqdm=True, **SGD))
trainer.train()
# One string, because torchrun's ranks share their unbuffered output.
print(f"result {{trainer.team.size}} {{trainer.state.global_step}} {{dist.is_initialized()}}")
"""


@pytest.mark.soak
@pytest.mark.parametrize("launcher", [["frogzmq", "run"], ["torch.distributed.run", "--standalone"]])
def test_launchers_start_members_instead_of_a_process_group(peer, tmp_path, launcher):
    here = Path(__file__).parent
    (tmp_path / "train.py").write_text(LAUNCHED.format(path=[str(here.parent)]))
    env = os.environ | {"FROGZMQ_RUNTIME_DIR": str(peer.runtime_dir), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", *launcher, "--nproc-per-node", "2", "train.py"]
    done = subprocess.run(
        command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.stdout.count(f"result 2 {STEPS} False") == 2, done.stdout + done.stderr


def run_sweep_lines(directory):
    """Train in the directories of a trial run, a stock Trainer and two lines. Return the refusals."""
    from frogzmq import ConfigError
    from frogzmq.integrations.transformers import prepare_trainer

    def train(name, steps=2, resume=False):
        arguments = {"max_steps": steps, "save_strategy": "steps", "save_steps": 2}
        trainer = prepare_trainer(make_trainer(directory / name, **arguments))
        before = set((directory / name).rglob("*"))
        try:
            trainer.train(resume_from_checkpoint=resume)
        except ConfigError as error:
            assert set((directory / name).rglob("*")) == before
            return str(error)
        return ""

    train("trial")
    (directory / "stock" / "checkpoint-2").mkdir(parents=True)
    os.environ["FROGZMQ_SWEEP_LINE"] = "rates:1"
    errors = [train("trial"), train("stock", resume=True), train("new"), train("new"), train("new", 4, True)]
    os.environ["FROGZMQ_SWEEP_LINE"] = "rates:2"
    return [*errors, train("new")]


def test_a_line_of_a_sweep_needs_its_own_output_dir(members, tmp_path):
    (member,) = members.start(partial(run_sweep_lines, tmp_path))
    members.finish()
    succeeded(member)
    trial, stock, *own, other_line = member.value
    assert "checkpoints of an earlier run" in trial
    assert "checkpoints of an earlier run" in stock
    assert own == ["", "", ""]
    assert "Loaded the checkpoint for step 2" in member.log
    assert "belongs to line rates:1" in other_line


def resume_with_another_rate(directory, resume_from_checkpoint, options):
    """Return the step and the learning rate of a first script and a second one, which take one step each."""
    from transformers import TrainerCallback

    from frogzmq.integrations.transformers import prepare_trainer

    class StopAfterOneStep(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop = control.should_save = True

    results = []
    for rate, resume, team_options in ((0.1, None, {}), (0.2, resume_from_checkpoint, options)):
        trainer = make_trainer(
            directory, max_steps=6, learning_rate=rate, lr_scheduler_type="constant", save_strategy="steps"
        )
        trainer.add_callback(StopAfterOneStep())
        with as_new_script():
            prepare_trainer(trainer, **team_options).train(resume_from_checkpoint=resume)
        results.append((trainer.state.global_step, trainer.optimizer.param_groups[0]["lr"]))
    return results


@pytest.mark.table("trainers", in_ci=["resume_from_checkpoint", "always"])
@pytest.mark.parametrize(
    ("resume", "options", "expected", "message"),
    [
        pytest.param(None, {}, (1, 0.2), "because it has finished", id="default"),
        pytest.param(
            True, {}, (2, 0.1), 'pass resume="always" to prepare_trainer().', id="resume_from_checkpoint"
        ),
        pytest.param(None, {"resume": "always"}, (2, 0.2), "Applied the script's settings", id="always"),
        pytest.param(True, {"resume": "always"}, (2, 0.2), "Applied the script's settings", id="both"),
    ],
)
def test_only_resume_from_checkpoint_keeps_the_old_rate(
    members, tmp_path, resume, options, expected, message
):
    (member,) = members.start(partial(resume_with_another_rate, tmp_path, resume, options))
    members.finish()
    assert succeeded(member) == [[(1, 0.1), expected]]
    assert message in member.log


def run_example(directory):
    """Run the example on a tiny model, resume it with more steps, and restart it as a worker does."""
    import runpy

    make_trainer(directory).model.save_pretrained(directory / "model")
    make_tokenizer().save_pretrained(directory / "model")
    paragraphs = [" ".join(f"w{token:02}" for token in row["input_ids"]) for row in make_samples(40, 0)]
    (directory / "text.txt").write_text("\n\n".join(paragraphs))
    os.chdir(directory)
    sys.path.insert(0, str(ROOT / "examples"))
    # The third run stands for a job that was paused before it trained, so the checkpoint is not its own.
    for options in ("--steps 2", "--steps 4 --resume", "--steps 3", "--steps 3"):
        arguments = options.split()
        if options == "--steps 3":
            os.environ |= {"FROGZMQ_WORKER_JOB": str(directory), "FROGZMQ_RESTARTED": "1"}
            os.environ["FROGZMQ_LAUNCH"] = '{"id": "job"}'
        sys.argv = ["finetune_lora.py", "text.txt", "--model", "model", "--learning-rate", "2e-3", *arguments]
        with as_new_script():
            example = runpy.run_path(str(ROOT / "examples" / "finetune_lora.py"), run_name="__main__")
        assert example["trainer"].args.learning_rate == 2e-3


@pytest.mark.soak
def test_the_example_trains_prints_samples_and_resumes(members, tmp_path):
    (member,) = members.start(partial(run_example, tmp_path))
    members.finish()
    succeeded(member)
    assert (member.log.count("Before: w"), member.log.count("After: w")) == (4, 4)
    assert re.findall(r"Loaded the checkpoint for step (\d+)", member.log) == ["2", "3"]
    assert (tmp_path / "lora-run" / "checkpoint-3").is_dir()
    assert (tmp_path / "lora-run" / "adapter_model.safetensors").is_file()
