"""Ordinary Accelerate loops with ``TeamAccelerator``, compared with stock Accelerate in a single process."""

from __future__ import annotations

import importlib.util
import itertools
import os
import re
import signal
import subprocess
import sys
import time
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from support.peers.processes import ROOT
from support.team.loops import Flags
from support.team.members import note
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import frogzmq
from frogzmq.diloco import DiLoCo
from frogzmq.errors import ConfigError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.torch,
    pytest.mark.ecosystem,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, ["accelerate", "transformers", "tensorboard"])),
        reason="needs accelerate, transformers and tensorboard",
    ),
]

SAMPLES = 60
BATCH = 3
ACCUMULATION = 4
STEPS_PER_EPOCH = SAMPLES // (BATCH * ACCUMULATION)
EPOCHS = 8
JOIN_STEP = 3 * STEPS_PER_EPOCH + 2
# Sequences of very different lengths, in which each token determines the next one.
ROWS = [(index + torch.arange(3 + index * 7 % 10)) % 16 for index in range(SAMPLES + 12)]
HELD_OUT = ROWS[SAMPLES:]


def collate(rows):
    labels = nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=-100)
    return {"input_ids": labels.clamp(min=0), "labels": labels}


def create_model():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    dropout = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0.0)
    sizes = {"vocab_size": 16, "n_positions": 16, "n_embd": 16, "n_layer": 1, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0, use_cache=False))
    model.gradient_checkpointing_enable()
    return model


def prepare(accelerator, model, train_loader, adam):
    optimizer = (
        torch.optim.AdamW(model.parameters(), lr=0.003)
        if adam
        else torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5)
    )
    per_step = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    per_epoch = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    eval_loader = DataLoader(HELD_OUT, batch_size=4, collate_fn=collate)
    names = ["model", "optimizer", "train_loader", "eval_loader", "per_step", "per_epoch"]
    prepared = accelerator.prepare(model, optimizer, train_loader, eval_loader, per_step, per_epoch)
    return SimpleNamespace(**dict(zip(names, prepared, strict=True)))


def train_on(accelerator, script, batch):
    with accelerator.accumulate(script.model):
        loss = script.model(**batch).loss
        accelerator.backward(loss)
        if accelerator.sync_gradients:
            accelerator.clip_grad_norm_(script.model.parameters(), 0.5)
        script.optimizer.step()
        script.per_step.step()
        script.optimizer.zero_grad()
    return loss


def evaluate(accelerator, script):
    script.model.eval()
    losses = []
    for batch in script.eval_loader:
        with torch.no_grad():
            losses.append(accelerator.gather_for_metrics(script.model(**batch).loss.repeat(4)))
    script.model.train()
    return torch.cat(losses).mean().item()


def summarize(accelerator, script):
    return {
        "weights": nn.utils.parameters_to_vector(script.model.parameters()).tolist(),
        "eval_loss": evaluate(accelerator, script),
        "lr": script.optimizer.param_groups[0]["lr"],
    }


def single_process(epochs, adam=False, **options):
    """Train with stock Accelerate. ``epochs`` lists the global batches of each epoch."""
    from accelerate import Accelerator

    accelerator = Accelerator(**options)
    script = prepare(accelerator, create_model(), None, adam)
    losses, eval_losses = [], []
    for batches in epochs:
        collated = (collate([ROWS[each] for each in indices]) for indices in batches)
        losses += [train_on(accelerator, script, batch).item() for batch in collated]
        script.per_epoch.step()
        eval_losses.append(evaluate(accelerator, script))
    return summarize(accelerator, script) | {"losses": losses, "eval_losses": eval_losses}


class EarlyStopping:
    """Stops after ``limit`` evaluations. The count is right only if a joining member gets the history."""

    def __init__(self, flags, limit):
        self.flags = flags
        self.limit = limit
        self.history = []

    def should_stop(self, loss):
        self.history.append(round(loss, 3))
        return len(self.history) >= self.limit

    def state_dict(self):
        return {"history": list(self.history)}

    def load_state_dict(self, state):
        self.history = list(state["history"])
        if self.history:
            self.flags.set("loaded")


def lose_leader_once(accelerator, flags):
    """Kill the leader when all members have begun this step, so that they have the result of the last one."""
    step = accelerator.global_step
    flags.set(f"began{step}-{accelerator.team.rank}")
    if accelerator.is_main_process and not flags.is_set("killed"):
        for rank in range(accelerator.team.size):
            flags.wait(f"began{step}-{rank}")
        flags.set("killed")
        os.kill(os.getpid(), signal.SIGKILL)


def wait_for_join(accelerator, flags, size):
    """Let a member load the state in ``JOIN_STEP``, and then train slowly until it has joined."""
    if accelerator.global_step == JOIN_STEP and not flags.is_set("loaded"):
        note("waiting")
        flags.wait("loaded")
    if accelerator.global_step > JOIN_STEP and accelerator.is_main_process and not flags.is_set("joined"):
        if accelerator.team.size < size:
            time.sleep(0.5)
        else:
            flags.set("joined")


def train(flags, *, delay_s=0.0, adam=False, limit=EPOCHS, disturb=None, loop_epochs=100, **options):
    """The loop of Accelerate's examples. Early stopping ends it after ``limit`` epochs."""
    from frogzmq.integrations.accelerate import TeamAccelerator

    model = create_model()
    if "epochs" in options:
        options["exchange"] = DiLoCo(model, every=2)
    accelerator = TeamAccelerator(
        gradient_accumulation_steps=ACCUMULATION,
        whole_batches=False,
        log_with="tensorboard",
        project_dir=flags.directory / "logs",
        **options,
    )
    loader = DataLoader(ROWS[:SAMPLES], batch_size=BATCH, shuffle=True, collate_fn=collate)
    script = prepare(accelerator, model, loader, adam)
    stopping = EarlyStopping(flags, limit)
    accelerator.register_for_checkpointing(stopping, script.per_step)
    accelerator.init_trackers("run")
    accelerator.log({"initial_loss": evaluate(accelerator, script)}, step=0)
    own_step = 0
    for epoch in range(loop_epochs):
        total_loss = 0
        for batch in script.train_loader:
            if disturb:
                disturb(accelerator, flags)
            time.sleep(delay_s * len(batch["labels"]))
            loss = train_on(accelerator, script, batch)
            total_loss += loss.detach()
            if accelerator.sync_gradients:
                own_step += 1
                team = accelerator.team
                note((accelerator.global_step, epoch, team.global_indices, len(team.indices), team.size))
                accelerator.log({"loss": loss.item()}, step=own_step)
        script.per_epoch.step()
        eval_loss = evaluate(accelerator, script)
        accelerator.log({"eval_loss": eval_loss, "train_loss": total_loss.item() / len(loader)}, step=epoch)
        accelerator.print(f"Finished epoch {epoch}.")
        if stopping.should_stop(eval_loss):
            accelerator.set_trigger()
        if accelerator.check_trigger():
            break
    accelerator.wait_for_everyone()
    accelerator.end_training()
    accelerator.save_model(accelerator.unwrap_model(model), flags.directory / f"model{os.getpid()}")
    return summarize(accelerator, script) | {"step": accelerator.global_step, "history": stopping.history}


def steps_of(member):
    return [each for each in member.notes if each != "waiting"]


def global_batches(members):
    """Return the global batches of each epoch. The members must agree on each step's number and epoch."""
    steps = {}
    for member in members:
        for step, epoch, indices, *_ in steps_of(member):
            assert steps.setdefault(step, (epoch, indices)) == (epoch, indices)
    assert sorted(steps) == list(range(1, len(steps) + 1))
    ordered = [steps[step] for step in sorted(steps)]
    return [[indices for epoch, indices in ordered if epoch == each] for each in range(ordered[-1][0] + 1)]


def read_scalars(directory):
    from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

    scalars = {}
    for path in sorted(directory.glob("events*")):
        for event in LegacyEventFileLoader(str(path)).Load():
            for value in event.summary.value:
                scalars.setdefault(value.tag, []).append((event.step, value.simple_value))
    return {name: sorted(points) for name, points in scalars.items()}


def run_alone(members, function):
    (member,) = members.start(function, others=0)
    members.finish(member)
    assert member.error is None
    return member.value


def lose_leader_and_wait(accelerator, flags):
    if accelerator.global_step == 7:
        lose_leader_once(accelerator, flags)
    wait_for_join(accelerator, flags, 3)


def test_a_kill_and_a_late_join_give_the_result_of_a_single_process(members, tmp_path):
    script = partial(train, Flags(tmp_path), disturb=lose_leader_and_wait)
    first = members.start(*(partial(script, delay_s=delay_s) for delay_s in (0.0, 0.01, 0.1)))
    members.collect_until(lambda: any("waiting" in member.notes for member in first))
    (late,) = members.start(script, others=2)
    members.finish()
    team = [*first, late]
    survivors = [member for member in team if member.value]
    assert len(survivors) == 3
    epochs = global_batches(team)
    assert len(epochs) == EPOCHS
    assert all(
        sorted(index for batch in epoch for index in batch) == list(range(SAMPLES)) for epoch in epochs
    )
    assert {len(batch) for batch in epochs[2]} == {BATCH * ACCUMULATION}
    expected = run_alone(members, partial(single_process, epochs))
    for member in survivors:
        assert member.value["weights"] == pytest.approx(expected["weights"], abs=1e-4)
        assert member.value["lr"] == pytest.approx(expected["lr"])
        assert member.value["step"] == len(expected["losses"])
        assert member.value["history"] == pytest.approx(expected["eval_losses"], abs=1e-3)
    assert steps_of(late)[0][0] > JOIN_STEP
    assert steps_of(late)[-1][4] == 3
    assert "The team has already taken" in late.log
    shares = [(own * size, len(indices)) for each in team for _, _, indices, own, size in steps_of(each)]
    assert any(scaled > total for scaled, total in shares)  # some member had more than an equal share

    printed = re.findall(r"Finished epoch (\d+)", "".join(member.log for member in team))
    assert sorted(map(int, printed)) == list(range(EPOCHS))
    assert len(list(tmp_path.glob("model*/model.safetensors"))) == 1
    assert [path.name for path in (tmp_path / "logs").iterdir()] == ["run"]
    scalars = read_scalars(tmp_path / "logs" / "run")
    losses = iter(expected["losses"])
    epoch_losses = [sum(next(losses) for _ in epoch) / len(epoch) for epoch in epochs]
    assert len(scalars["initial_loss"]) == 1
    for name, values, start in [
        ("loss", expected["losses"], 1),
        ("eval_loss", expected["eval_losses"], 0),
        ("train_loss", epoch_losses, 0),
    ]:
        assert scalars[name] == [(step, pytest.approx(x, abs=1e-4)) for step, x in enumerate(values, start)]


def hand_over(accelerator, flags):
    wait_for_join(accelerator, flags, 2)
    if accelerator.team.size == 2:
        lose_leader_once(accelerator, flags)


def take_over_and_die(script, directory):
    checkpoint = frogzmq.Checkpoint(directory, steps=1)

    def disturb(accelerator, flags):
        if accelerator.team.size == 2:
            flags.set(f"began{accelerator.global_step}-1")
        if accelerator.is_main_process and accelerator.global_step > (EPOCHS - 1) * STEPS_PER_EPOCH:
            checkpoint.wait()
            os.kill(os.getpid(), signal.SIGKILL)

    return script(checkpoint=checkpoint, disturb=disturb)


@pytest.mark.table("trainers")
def test_adamw_in_bfloat16_survives_a_late_leader_and_the_loss_of_all_members(members, tmp_path):
    flags = Flags(tmp_path)
    script = partial(train, flags, adam=True, mixed_precision="bf16")
    checkpoint = tmp_path / "checkpoint"
    (first,) = members.start(partial(script, disturb=hand_over))
    members.collect_until(lambda: "waiting" in first.notes)
    (late,) = members.start(partial(take_over_and_die, script, checkpoint))
    members.finish()
    assert first.process.returncode == late.process.returncode == -signal.SIGKILL
    logged = read_scalars(tmp_path / "logs" / "run")["loss"]
    assert [step for step, _ in logged] == list(range(1, steps_of(late)[-1][0] + 1))

    (resumed,) = members.start(partial(script, checkpoint=checkpoint))
    members.finish()
    start = steps_of(resumed)[0][0]
    assert start > JOIN_STEP
    for member in first, late:  # the steps after the checkpoint were repeated
        member.notes = [step for step in steps_of(member) if step[0] < start]
    epochs = global_batches([first, late, resumed])
    expected = run_alone(members, partial(single_process, epochs, adam=True, mixed_precision="bf16"))
    assert resumed.value["eval_loss"] == pytest.approx(expected["eval_loss"], rel=0.01)
    assert resumed.value["lr"] == pytest.approx(expected["lr"])
    assert len(resumed.value["history"]) == EPOCHS

    finished = run_alone(members, partial(script, checkpoint=checkpoint, resume="always"))
    assert not steps_of(members.all[-1])
    assert finished["weights"] == resumed.value["weights"]


@pytest.mark.soak
def test_diloco_learns_and_its_schedule_follows_the_teams_step(members, tmp_path):
    epochs = 12
    script = partial(train, Flags(tmp_path), adam=True, epochs=epochs, loop_epochs=epochs, limit=100)
    team = members.start(partial(script, delay_s=0.005), partial(script, delay_s=0.01))
    members.finish()
    assert team[0].value["weights"] == team[1].value["weights"]
    assert team[0].value["eval_loss"] < 2.4  # it starts at ln(16) = 2.77
    for member in team:
        steps = steps_of(member)
        assert 0 < len(steps) < epochs * STEPS_PER_EPOCH
        assert {len(step[2]) for step in steps} == {BATCH * ACCUMULATION}
        assert member.value["lr"] == pytest.approx(0.003 * 0.9**epochs * 0.99 ** steps[-1][0], rel=0.05)


def create_regression(**options):
    from frogzmq.integrations.accelerate import TeamAccelerator

    torch.manual_seed(0)
    accelerator = TeamAccelerator(**options)
    model = nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    loader = DataLoader(TensorDataset(torch.randn(35, 2)), batch_size=8, shuffle=True, drop_last=True)
    return accelerator, *accelerator.prepare(model, optimizer, loader)


def fit(accelerator, model, optimizer, x):
    optimizer.zero_grad()
    accelerator.backward(model(x).square().mean())
    optimizer.step()


def train_until_trigger(directory, role):
    """Like Accelerate's early stopping example, this breaks only the inner loop."""
    accelerator, model, optimizer, loader = create_regression(
        project_dir=directory, checkpoint=directory / role
    )
    next(iter(loader))
    try:
        for epoch in range(5):
            for (x,) in loader:
                fit(accelerator, model, optimizer, x)
                if accelerator.sync_gradients:
                    note((accelerator.global_step, epoch))
                if (role, accelerator.global_step) == ("crash", 2):
                    raise ValueError("a bug")
                if (role, accelerator.global_step) == ("trigger", 6):
                    accelerator.set_trigger()
                if accelerator.check_trigger():
                    break
    finally:
        accelerator.end_training()
    state = [each.tolist() for each in model.state_dict().values()]
    if accelerator.save_state(directory / "state"):
        nn.init.zeros_(model[0].weight)
        accelerator.load_state(directory / "state")
        assert [each.tolist() for each in model.state_dict().values()] == state
    return state, accelerator.global_step, accelerator.is_main_process


@pytest.mark.soak
def test_a_trigger_on_one_member_stops_all_but_an_exception_does_not(members, tmp_path):
    roles = ["crash", "trigger", "other"]
    crash, trigger, other = members.start(*(partial(train_until_trigger, tmp_path, role) for role in roles))
    members.finish()
    assert crash.error == "ValueError: a bug"
    assert trigger.value[:2] == other.value[:2]
    assert trigger.value[1] == 6
    assert trigger.value[2] != other.value[2]
    assert trigger.notes[:2] == [(1, 0), (2, 0)]
    assert trigger.notes[-1] == (6, 1)
    assert (tmp_path / "state" / "model.safetensors").exists()


def exits_between_epochs(exit_code):
    """Train for three epochs. With an ``exit_code``, exit after the first, as Hydra does after a crash."""
    accelerator, model, optimizer, loader = create_regression()
    for _ in range(3):
        for (x,) in loader:
            fit(accelerator, model, optimizer, x)
            note((len(x), accelerator.team.size))
        if exit_code:
            sys.exit(exit_code)
    accelerator.end_training()


def test_a_member_that_exits_with_an_error_between_epochs_leaves_the_other_training(members):
    failed, other = members.start(partial(exits_between_epochs, 1), partial(exits_between_epochs, None))
    members.finish()
    assert other.error is None
    assert (failed.notes[-1][1], other.notes[-1][1]) == (2, 1)
    assert sum(samples for samples, _ in failed.notes + other.notes) == 3 * 32


def sample_orders(seeds):
    from accelerate.utils import set_seed

    from frogzmq.integrations.accelerate import TeamAccelerator

    orders = []
    for seed in seeds:
        set_seed(seed)
        accelerator, model = TeamAccelerator(), nn.Linear(1, 1)
        loader = DataLoader(torch.arange(32.0).unsqueeze(1), batch_size=8, shuffle=True)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        orders.append([])
        for x in loader:
            orders[-1] += x.flatten().tolist()
            fit(accelerator, model, optimizer, x)
        accelerator.end_training()
    return orders


def test_set_seed_decides_the_order_of_samples(members):
    first, other, repeated = run_alone(members, partial(sample_orders, [1, 2, 1]))
    assert first == repeated != other
    assert sorted(first) == sorted(other) == list(range(32))


def skips_batches(directory):
    accelerator, model, optimizer, loader = create_regression(checkpoint=directory)
    used = 0
    for _ in range(2):
        for index, (x,) in enumerate(loader):
            if index in (0, 2):
                continue
            used += len(x)
            fit(accelerator, model, optimizer, x)
        with torch.no_grad():
            assert sum(len(x) for (x,) in loader) == 32
    return used, accelerator.global_step


def pauses(directory):
    accelerator, model, optimizer, loader = create_regression(checkpoint=directory)
    for _ in itertools.count():
        for (x,) in loader:
            fit(accelerator, model, optimizer, x)
            if accelerator.global_step == 9:
                note("in epoch 2")
            time.sleep(0.3 * (accelerator.global_step >= 9))


def continues(directory, loop_epochs, **options):
    accelerator, model, optimizer, loader = create_regression(
        checkpoint=directory, resume="always", **options
    )
    for epoch in range(loop_epochs):
        for (x,) in loader:
            fit(accelerator, model, optimizer, x)
            if accelerator.sync_gradients:
                note((accelerator.global_step, epoch))
    accelerator.end_training()


@pytest.mark.soak
def test_a_run_that_ends_at_exit_stays_finished_until_epochs_is_passed(members, tmp_path):
    directory = tmp_path / "checkpoint"
    assert run_alone(members, partial(skips_batches, directory)) == (32, 8)
    run_alone(members, partial(continues, directory, 3))
    assert not members.all[-1].notes
    run_alone(members, partial(continues, directory, 3, epochs=3))
    assert members.all[-1].notes == [(step, 2) for step in range(9, 13)]


@pytest.mark.soak
def test_a_script_that_stops_in_a_skipped_epoch_does_not_end_the_run(members, tmp_path):
    directory = tmp_path / "checkpoint"
    (paused,) = members.start(partial(pauses, directory))
    members.collect_until(lambda: paused.notes)
    command = [sys.executable, "-m", "frogzmq", "stop", "team train.py"]
    subprocess.run(command, env=os.environ | {"FROGZMQ_RUNTIME_DIR": str(members.runtime)}, check=True)
    members.finish()
    assert paused.process.returncode == 0
    assert paused.notes == ["in epoch 2"]
    (short,) = members.start(partial(continues, directory, 1))
    members.finish()
    assert "stopped training after epoch 0, but the team is already in epoch" in short.error
    run_alone(members, partial(continues, directory, 80))
    assert members.all[-1].notes[0][1] >= 2


def counts_its_steps(directory, crash_step=None, **options):
    """Like Transformers' ``no_trainer`` examples, this has its own counter and breaks only the inner loop."""
    checkpoint = frogzmq.Checkpoint(directory, steps=1)
    accelerator, model, optimizer, loader = create_regression(
        checkpoint=checkpoint, resume="always", **options
    )
    completed_steps = 0
    for _ in range(4):
        for (x,) in loader:
            if accelerator.global_step == crash_step:
                raise KeyboardInterrupt
            fit(accelerator, model, optimizer, x)
            completed_steps += accelerator.sync_gradients
            if completed_steps >= options.get("steps", 99):
                break
    accelerator.end_training()
    return accelerator.global_step, completed_steps


@pytest.mark.soak
def test_steps_limits_a_run_whose_own_counter_is_behind(members, tmp_path):
    script = partial(counts_its_steps, tmp_path / "resumed")
    members.finish(*members.start(partial(script, crash_step=2, steps=10)))
    assert run_alone(members, partial(script, steps=10)) == (10, 8)
    assert "The team has already taken 2 steps" in members.all[-1].log
    assert run_alone(members, partial(script, steps=10)) == (10, 0)
    assert "The run has already ended at step 10" in members.all[-1].log

    assert run_alone(members, partial(counts_its_steps, tmp_path / "whole", steps=6)) == (6, 6)

    run_alone(members, partial(continues, tmp_path / "unlimited", 1))
    assert run_alone(members, partial(counts_its_steps, tmp_path / "unlimited", steps=7)) == (7, 3)


def plain_backward(accelerator, model, optimizer, loader):
    for (x,) in loader:
        model(x).mean().backward()
        optimizer.step()


def manual_accumulation(accelerator, model, optimizer, loader):
    for (x,) in loader:
        accelerator.backward(model(x).mean())


def short_epochs(accelerator, model, optimizer, loader):
    for _ in range(2):
        for (x,) in loader:
            fit(accelerator, model, optimizer, x)
            break


def training_accuracy(accelerator, model, optimizer, loader):
    for (x,) in loader:
        accelerator.gather_for_metrics(model(x) > 0)


def evaluation_on_the_training_loader(accelerator, model, optimizer, loader):
    model.eval()
    list(loader)


def unprepared_scheduler(accelerator, model, optimizer, loader):
    _scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    list(loader)


def late_registration(accelerator, model, optimizer, loader):
    next(iter(loader))
    accelerator.register_for_checkpointing(nn.Linear(1, 1))


def two_epochs(accelerator, model, optimizer, loader):
    for (x,) in itertools.chain(loader, loader):
        fit(accelerator, model, optimizer, x)


def second_optimizer(accelerator, model, optimizer, loader):
    accelerator.prepare(torch.optim.SGD(model.parameters()))


MISTAKES = [
    (plain_backward, {}, "instead of loss.backward"),
    (manual_accumulation, {}, "neither optimizer.step"),
    (manual_accumulation, {"gradient_accumulation_steps": 2}, "outside accumulate"),
    (short_epochs, {}, "left epoch 0 early"),
    (training_accuracy, {}, "cannot combine values from training batches"),
    (evaluation_on_the_training_loader, {}, "in evaluation mode"),
    (unprepared_scheduler, {}, "StepLR was not prepared"),
    (late_registration, {}, "the team already exists"),
    (two_epochs, {"epochs": 1}, "began epoch 2"),
    (second_optimizer, {}, "only one optimizer"),
    (lambda accelerator, *_: accelerator.load_state("saved"), {}, "Pass checkpoint="),
    (lambda accelerator, *prepared: accelerator.skip_first_batches(prepared[2], 1), {}, "Pass checkpoint="),
    (None, {"fsdp_plugin": object()}, "fsdp_plugin is not supported"),
    (None, {"steps": 0}, "steps=0 is not allowed"),
    (None, {"exchange": "diloco"}, "Pass epochs=N"),
]


def run_loop(loop, **options):
    accelerator, *prepared = create_regression(**options)
    try:
        loop(accelerator, *prepared)
    finally:
        accelerator.end_training()


def make_mistakes():
    for index, (loop, options, message) in enumerate(MISTAKES):
        if "exchange" in options:
            options["exchange"] = DiLoCo(nn.Linear(1, 1), every=1)
        with pytest.raises(ConfigError, match=message):
            run_loop(loop, job=f"mistake{index}", **options)


@pytest.mark.soak
def test_loops_that_cannot_be_right_are_refused(members):
    run_alone(members, make_mistakes)


@pytest.mark.soak
def test_the_example_runs_under_torchrun(peer, tmp_path):
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    script = [ROOT / "examples" / "finetune_accelerate.py", "--epochs=3"]
    env = {"FROGZMQ_RUNTIME_DIR": str(peer.runtime_dir), "OMP_NUM_THREADS": "1"}
    result = subprocess.run(
        [*launcher, "--nproc-per-node=2", *script],
        cwd=tmp_path,
        env=os.environ | env,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert float(re.findall(r"epoch 2: .* accuracy (\S+)", result.stdout)[-1]) > 0.85
    assert (tmp_path / "digits-model" / "model.safetensors").exists()


def use_helpers():
    accelerator, model, optimizer, loader = create_regression(epochs=1)
    assert len(loader.dataset) == 35
    report = accelerator.on_main_process(lambda: "reported")
    for (x,) in loader:
        loss = torch.tensor(0.5)
        assert accelerator.reduce(loss, "mean") == loss
        with pytest.raises(ConfigError, match=r"reduce\(\) cannot combine"):
            accelerator.reduce(torch.tensor(len(x)))
        fit(accelerator, model, optimizer, x)
    accelerator.end_training()
    return report()


def test_only_the_leader_runs_on_main_process_and_only_losses_can_be_reduced(members):
    started = members.start(use_helpers, use_helpers)
    members.finish()
    assert [member.error for member in started] == [None, None]
    assert {member.value for member in started} == {"reported", None}
