"""``Team.stop`` and ``frogzmq stop``."""

from __future__ import annotations

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from support.cli.commands import frogzmq
from support.team.loops import (
    BATCH,
    EXCHANGES,
    FOREVER,
    ROWS,
    SAMPLES,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    steps_of,
)

from frogzmq import Checkpoint

STOP_AT = 5


def train(exchange, checkpoint, stops="", epochs=3, steps=None):
    """``stops`` is "before" or "after" the backward pass, or empty."""
    trainer = Trainer(exchange, checkpoint=checkpoint, resume="always")
    team = trainer.team
    for batch in team.batches(ROWS, BATCH, epochs, steps=steps):
        if stops == "before" and team.step >= STOP_AT:
            team.stop()
        trainer.train_on(batch)
        if stops == "after" and team.step >= STOP_AT:
            team.stop()
    return trainer.result()


def run(scripted, tmp_path, *scripts):
    """Run one member for each script, with a checkpoint directory of its own."""
    team = scripted.run(*(partial(each, checkpoint=tmp_path / str(n)) for n, each in enumerate(scripts)))
    return team


@pytest.mark.parametrize(
    ("exchange", "stops"),
    [
        ("exact", ["after", "after"]),
        ("exact", ["before", ""]),
        ("exact", ["", "after", ""]),
        ("quantized", ["", "after"]),
    ],
)
def test_any_member_ends_the_run_after_the_current_step(scripted, tmp_path, exchange, stops):
    team = run(scripted, tmp_path, *(partial(train, exchange, stops=each) for each in stops))
    result = check_finished(*team)
    assert result.step == STOP_AT + 1
    check_equals_single_process(result, global_batches(*team), exchange)
    (restarted,) = run(scripted, tmp_path, partial(train, exchange))
    assert (check_finished(restarted).state, restarted.notes) == (result.state, [])
    assert "This run was ended by team.stop()." in restarted.log


@pytest.mark.parametrize(
    ("raised", "end"), [({"epochs": 4, "steps": 10}, 10), ({"epochs": 3, "steps": 11}, 11)]
)
def test_a_stopped_run_stays_finished_until_a_limit_is_raised(scripted, tmp_path, raised, end):
    script = partial(train, "exact", epochs=3, steps=10)
    first = run(scripted, tmp_path, partial(script, stops="after"), script)
    for _ in range(2):
        again = run(scripted, tmp_path, script, script)
        assert check_finished(*again)[:2] == check_finished(*first)[:2]
    continued = run(scripted, tmp_path, *[partial(script, **raised)] * 2)
    result = check_finished(*continued)
    assert result.step == end
    check_equals_single_process(result, global_batches(*first, *continued))


def test_diloco_stops_stays_finished_and_continues(scripted, tmp_path):
    script = partial(train, "diloco", epochs=FOREVER)
    first = run(scripted, tmp_path, partial(script, stops="after"), script)
    result = check_finished(*first)
    assert result.step == len(steps_of(*first))
    again = run(scripted, tmp_path, script, script)
    assert (check_finished(*again)[:2], steps_of(*again)) == (result[:2], [])
    continued = run(scripted, tmp_path, *[partial(script, epochs=FOREVER + 1, stops="after")] * 2)
    assert check_finished(*continued).step == result.step + len(steps_of(*continued)) > result.step


def train_until_stopped(exchange, checkpoint, extra_steps=None):
    trainer = Trainer(exchange, checkpoint=checkpoint)
    for count, batch in enumerate(trainer.team.batches(ROWS, BATCH, FOREVER), 1):
        trainer.train_on(batch)
        if count == extra_steps:
            trainer.team.stop()
    assert trainer.team.is_paused == (extra_steps is None)
    return trainer.result()


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_a_request_to_stop_saves_a_checkpoint_from_which_the_run_resumes(scripted, tmp_path, exchange):
    scripts = [partial(train_until_stopped, exchange, tmp_path / name) for name in "ab"]
    first = scripted.start(*scripts)
    scripted.run_to(3)
    scripted.request_stop()
    scripted.finish()
    stopped = check_finished(*first)
    assert exchange == "diloco" or stopped.step == 4
    assert all("it saved a checkpoint" in member.sessions[0].departure[1] for member in first)
    resumed = scripted.run(*(partial(script, extra_steps=3) for script in scripts))
    result = check_finished(*resumed)
    assert result.step > stopped.step
    steps = steps_of(*first, *resumed) if exchange == "diloco" else global_batches(*first, *resumed)
    samples = [step.epoch * SAMPLES + index for step in steps for index in step.counted]
    assert len(set(samples)) == len(samples) == result.step * BATCH
    if exchange == "exact":
        check_equals_single_process(result, steps)


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_a_stop_whose_checkpoint_cannot_be_written_fails(scripted, tmp_path, monkeypatch, exchange):
    def fail(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    (member,) = scripted.start(partial(train_until_stopped, exchange, tmp_path))
    scripted.run_to(3)
    monkeypatch.setattr(os, "fsync", fail)
    scripted.request_stop()
    scripted.finish()
    assert member.error.startswith("ConfigError: The team was stopped, but this member has not saved")
    assert "No space left on device" in member.error


@pytest.mark.end_to_end
def test_frogzmq_stop_reports_the_checkpoint_of_each_member(members, tmp_path):
    team = members.start(*(partial(train_until_stopped, "exact", tmp_path / name) for name in "ab"))
    members.collect_until(lambda: all(len(member.notes) > 2 for member in team))
    with ThreadPoolExecutor(1) as thread:  # the members' notes must be collected meanwhile
        output = thread.submit(frogzmq, members.runtime, "stop", "train.py")
        members.finish()
    stopped = check_finished(*team)
    assert output.result().count(f"has left: it saved a checkpoint for step {stopped.step}\n") == 2
    assert [Checkpoint(tmp_path / name).load().position.step for name in "ab"] == [stopped.step] * 2
