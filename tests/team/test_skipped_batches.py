"""A loop that skips a batch with ``continue``."""

from __future__ import annotations

import math
import signal
from functools import partial

import pytest
import torch
from support.team.loops import (
    BATCH,
    GRADIENT_EXCHANGES,
    ROWS,
    SAMPLES,
    Stream,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)
from support.team.members import note
from support.team.scripted import hold

import frogzmq

UNWANTED = 17
ALL_SKIP_AT = 6


def skip_unwanted(exchange, dataset="map", joins=False):
    """Skip each batch that has the unwanted sample, and one whole step."""
    trainer = Trainer(exchange)
    team = trainer.team
    if joins:
        trainer.optimizer.register_load_state_dict_post_hook(lambda _: hold())
    for batch in team.batches(Stream() if dataset == "stream" else ROWS, BATCH, 3, shuffle=False):
        if UNWANTED in batch[2] or team.step == ALL_SKIP_AT:
            note({"step": team.step, "skipped": batch[2].tolist()})
            continue
        trainer.train_on(batch)
    return trainer.result()


def skips_of(*members):
    return [each for member in members for each in member.notes if isinstance(each, dict)]


@pytest.mark.parametrize(
    ("exchange", "dataset"), [("exact", "map"), ("exact", "stream"), ("quantized", "map")]
)
def test_skipped_samples_are_consumed_once_and_never_replayed(scripted, exchange, dataset):
    team = scripted.run(*[partial(skip_unwanted, exchange, dataset)] * 2)
    result = check_finished(*team)
    steps = global_batches(*team)
    assert [step.number for step in steps] == [n for n in range(12) if n != ALL_SKIP_AT]
    check_equals_single_process(result, steps, exchange)
    for member in team:  # each ran the optimizer in every step, even in those that it had skipped
        assert [step[:2] + step[3:5] for step in steps_of(member)] == [s[:2] + s[3:5] for s in steps]
        assert not any(set(step.loaded) & set(step.skipped) for step in steps_of(member))
    skipped = [index for skip in skips_of(*team) for index in skip["skipped"]]
    assert sorted(skipped + [i for step in steps for i in step.counted]) == sorted([*range(SAMPLES)] * 3)
    assert all("skipped the samples with the dataset indices" in member.log for member in team)


@pytest.mark.parametrize("dataset", ["map", "stream"])
def test_a_joining_member_replays_steps_with_skipped_batches(scripted, dataset):
    script = partial(skip_unwanted, "exact", dataset)
    first, second = scripted.start(script, script)
    scripted.run_to(3)
    joiner = scripted.join(partial(script, joins=True))  # it is held once it has the state
    scripted.run_to(10, first, second)
    joiner.release()
    scripted.catch_up(joiner)
    scripted.finish()
    check_equals_single_process(check_finished(first, second, joiner), global_batches(first))
    replayed = [step for step in steps_of(joiner) if step.number < 10]
    assert [step.number for step in replayed] == [3, 4, 5, 7, 8, 9]
    assert all(set(step.loaded) <= set(step.counted) for step in replayed)


def skip_steps(exchange, numbers):
    trainer = Trainer(exchange)
    for batch in trainer.team.batches(ROWS, BATCH, 2):
        if trainer.team.step not in numbers:
            trainer.train_on(batch)
    return trainer.result()


@pytest.mark.parametrize("exchange", GRADIENT_EXCHANGES)
def test_a_member_that_also_skips_its_replays_fetches_the_state(scripted, exchange):
    steady, skipping = scripted.run(
        partial(skip_steps, exchange, []), partial(skip_steps, exchange, [1, 2, 7])
    )
    steps = global_batches(steady)
    check_equals_single_process(check_finished(steady, skipping), steps, exchange)
    assert sorted(i for step in steps for i in step.counted + step.skipped) == sorted([*range(SAMPLES)] * 2)
    assert "rolled back" not in steady.log + skipping.log


def skip_short_batches():
    trainer = Trainer("exact")
    for batch in trainer.team.batches(ROWS, BATCH, 4):
        if len(batch[0]) == BATCH:
            trainer.train_on(batch)
    return trainer.result()


def skip_short_micro_batches():
    trainer = Trainer("exact")
    for step in trainer.team.batches(ROWS, BATCH, 4, micro_batch_size=BATCH):
        for batch in step:
            if len(batch[0]) == BATCH:
                trainer.team.backward(trainer.loss(batch))
        trainer.optimizer.step()


@pytest.mark.parametrize("script", [skip_short_batches, skip_short_micro_batches])
def test_a_loop_that_skips_every_share_for_its_size_is_refused(scripted, script):
    for member in scripted.run(script, script):
        assert "remove any check of the batch's size" in member.error


def skip_with_a_weight_of_0():
    trainer = Trainer("exact")
    for batch in trainer.team.batches(ROWS, BATCH, 4):
        if trainer.team.step < 14:
            trainer.team.backward(trainer.loss(batch), weight=0)
            trainer.optimizer.step()
        else:
            trainer.train_on(batch)
    return trainer.result()


def skip_after_one_step():
    trainer = Trainer("exact")
    for batch in trainer.team.batches(ROWS, BATCH, 4):
        if not 0 < trainer.team.step < 14:
            trainer.train_on(batch)
    return trainer.result()


@pytest.mark.parametrize("script", [skip_with_a_weight_of_0, skip_after_one_step])
def test_a_loop_that_accepts_shares_may_skip_many_steps(scripted, script):
    team = scripted.run(script, script)
    check_equals_single_process(check_finished(*team), global_batches(*team))


def test_diloco_consumes_skipped_batches(scripted):
    team = scripted.run(*[partial(skip_unwanted, "diloco")] * 2)
    assert check_finished(*team).step == 12
    skipped = [index for skip in skips_of(*team) for index in skip["skipped"]]
    trained = [index for step in steps_of(*team) for index in step.counted]
    assert sorted(skipped + trained) == sorted([*range(SAMPLES)] * 3)


def skip_non_finite_losses(exchange, checkpoint=None):
    """With ``checkpoint``, press Ctrl-C in the iteration that follows the first skipped one."""
    trainer = Trainer(exchange, norm=True, checkpoint=checkpoint)
    has_skipped = False
    for batch in trainer.team.batches(ROWS, BATCH, 2, shuffle=False):
        if has_skipped and checkpoint:
            signal.raise_signal(signal.SIGINT)
        batch[0][batch[2] == UNWANTED] = math.nan
        loss = trainer.loss(batch)
        if not loss.isfinite():
            has_skipped = True
            continue
        trainer.team.backward(loss)
        trainer.update()
    return trainer.result()


@pytest.mark.parametrize(("exchange", "size"), [("exact", 1), ("exact", 2), ("quantized", 2), ("diloco", 2)])
def test_a_skipped_forward_pass_leaves_no_nan_in_batch_norm_buffers(scripted, exchange, size):
    team = scripted.run(*[partial(skip_non_finite_losses, exchange)] * size)
    assert torch.tensor(check_finished(*team).state).isfinite().all()


@pytest.mark.integration
def test_a_checkpoint_before_the_replay_has_no_nan_in_its_buffers(members, tmp_path):
    folders = [tmp_path / "a", tmp_path / "b"]
    team = members.start(*(partial(skip_non_finite_losses, "exact", folder) for folder in folders))
    members.finish()
    assert any(member.error for member in team)
    for folder in folders:
        model = frogzmq.Checkpoint(folder).load().value["model"]
        assert all(tensor.isfinite().all() for tensor in model.values())
