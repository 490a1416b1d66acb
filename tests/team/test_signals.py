"""Ctrl-C and SIGTERM write a checkpoint before they take effect."""

from __future__ import annotations

import os
import signal
import time
from functools import partial

import pytest
from support.team.loops import (
    BATCH,
    EXCHANGES,
    FOREVER,
    ROWS,
    SAMPLES,
    Flags,
    Trainer,
    check_equals_single_process,
    check_finished,
    global_batches,
    single_process_state,
    steps_of,
)
from support.team.members import note
from torch.utils.data import default_collate

import frogzmq
from frogzmq.team import signals

pytestmark = pytest.mark.integration

SIGNAL_AT = 5
IN_ORDER = [list(range(start, start + BATCH)) for start in range(0, SAMPLES, BATCH)] * 2


def train(checkpoint, signum=None, point="", workers=0):
    """Send ``signum`` to this process and its workers, as a terminal or a launcher does, at one point."""
    os.setpgid(0, 0)
    trainer = Trainer(norm=True, checkpoint=checkpoint)
    team = trainer.team

    def reach(name, *_):
        if name == point and team.step == SIGNAL_AT:
            os.killpg(0, signum)
            time.sleep(0.5 * workers)  # for the notice that the worker has died

    def collate(samples):
        reach("loading")
        return default_collate(samples)

    trainer.model[0].weight.register_hook(partial(reach, "backward"))
    for batch in team.batches(ROWS, BATCH, 2, shuffle=False, collate_fn=collate, num_workers=workers):
        loss = trainer.loss(batch)
        reach("forward")
        team.backward(loss)
        reach("before update")
        trainer.optimizer.step()
        reach("in update")
        trainer.scheduler.step()
        trainer.optimizer.zero_grad()
    return trainer.result()


def check_ended_by(member, signum):
    if signum == signal.SIGINT:
        assert member.error.startswith("KeyboardInterrupt")
    else:
        assert (member.error, member.process.wait()) == (None, -signum)


@pytest.mark.parametrize(
    ("signum", "point", "workers", "saved_step"),
    [
        (signal.SIGINT, "loading", 0, SIGNAL_AT),
        (signal.SIGTERM, "forward", 0, SIGNAL_AT),
        (signal.SIGINT, "backward", 0, SIGNAL_AT),
        (signal.SIGTERM, "before update", 0, SIGNAL_AT + 1),
        (signal.SIGINT, "in update", 1, SIGNAL_AT + 1),
        (signal.SIGTERM, "in update", 1, SIGNAL_AT + 1),
        (signal.SIGTERM, "forward", 1, SIGNAL_AT),
    ],
)
def test_the_checkpoint_resumes_exactly(members, tmp_path, signum, point, workers, saved_step):
    (interrupted,) = members.start(partial(train, tmp_path / "run", signum, point, workers))
    members.finish()
    check_ended_by(interrupted, signum)
    (resumed,) = members.start(partial(train, tmp_path / "run"))
    members.finish()
    assert f"Loaded the checkpoint for step {saved_step}." in resumed.log
    assert check_finished(resumed).state == pytest.approx(
        single_process_state(IN_ORDER, norm=True), abs=1e-12
    )


def train_slowly(exchange, checkpoint, extra_steps=None):
    trainer = Trainer(exchange, checkpoint=checkpoint)
    for count, batch in enumerate(trainer.team.batches(ROWS, BATCH, FOREVER), 1):
        trainer.train_on(batch)
        if count == extra_steps:
            trainer.team.stop()
        time.sleep(0.01)
    return trainer.result()


@pytest.mark.parametrize("exchange", EXCHANGES)
def test_the_last_member_to_get_a_signal_saves_the_latest_state(members, tmp_path, exchange):
    scripts = [partial(train_slowly, exchange, tmp_path / name) for name in "ab"]
    first, last = members.start(*scripts)
    members.collect_until(lambda: len(first.notes) > 5)
    os.kill(first.pid, signal.SIGINT)
    members.finish(first)
    members.collect_until(lambda: sum(step.size == 1 for step in steps_of(last)) > 3)
    os.kill(last.pid, signal.SIGTERM)
    members.finish()
    check_ended_by(first, signal.SIGINT)
    check_ended_by(last, signal.SIGTERM)
    resumed = members.start(*(partial(script, extra_steps=3) for script in scripts))
    members.finish()
    result = check_finished(*resumed)
    if exchange == "diloco":  # the checkpoint has the state of the last exchange
        assert min(step.number for step in steps_of(*resumed)) > 0
    else:
        assert global_batches(*resumed)[0].number == global_batches(last)[-1].number + 1
    if exchange == "exact":
        check_equals_single_process(result, global_batches(first, last, *resumed))


def block(flags, checkpoint, where, deferral_s=60.0):
    signals.DEFERRAL_S = deferral_s
    trainer = Trainer(checkpoint=checkpoint)
    for batch in trainer.team.batches(ROWS, BATCH):
        if trainer.team.step == 2:
            note("at step 2")
        if trainer.team.step == 2 and where == "before backward":
            flags.wait("never")
        trainer.train_on(batch)
        if trainer.team.step == 2 and where == "after backward":
            note("blocked")
            flags.wait("never")


def test_a_member_that_waits_for_another_saves_at_once(members, tmp_path):
    script = partial(block, Flags(tmp_path))
    waiting, _ = members.start(
        partial(script, tmp_path / "run", ""), partial(script, None, "before backward")
    )
    members.collect_until(lambda: "at step 2" in waiting.notes)
    os.kill(waiting.pid, signal.SIGTERM)
    members.finish(waiting)
    check_ended_by(waiting, signal.SIGTERM)
    assert frogzmq.Checkpoint(tmp_path / "run").load().position.step == 2


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_a_step_that_never_ends_does_not_block_the_signal(members, tmp_path, signum):
    """A second Ctrl-C ends the wait for the step, and so does the time limit."""
    deferral_s = 600.0 if signum == signal.SIGINT else 0.5
    (member,) = members.start(partial(block, Flags(tmp_path), tmp_path / "run", "after backward", deferral_s))
    members.collect_until(lambda: "blocked" in member.notes)
    os.kill(member.pid, signum)
    if signum == signal.SIGINT:
        members.collect_until(lambda: "Press Ctrl-C again" in member.log)
        time.sleep(signals.REPEAT_S)
        os.kill(member.pid, signum)
    members.finish()
    check_ended_by(member, signum)
    assert "Exiting without a checkpoint" in member.log


def interrupt_and_continue(point):
    """Without a checkpoint, press Ctrl-C and run the loop again."""
    trainer = Trainer(norm=True)
    team = trainer.team

    def loop(point):
        for batch in team.batches(ROWS, BATCH, 2, shuffle=False):
            loss = trainer.loss(batch)
            if (team.step, point) == (SIGNAL_AT, "forward"):
                signal.raise_signal(signal.SIGINT)
            team.backward(loss)
            if (team.step, point) == (SIGNAL_AT, "before update"):
                signal.raise_signal(signal.SIGINT)
            trainer.update()

    with pytest.raises(KeyboardInterrupt):
        loop(point)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    loop("")
    return trainer.result()


@pytest.mark.parametrize("point", ["forward", "before update"])
def test_an_interrupted_loop_continues_exactly(members, point):
    (member,) = members.start(partial(interrupt_and_continue, point))
    members.finish()
    assert check_finished(member).state == pytest.approx(single_process_state(IN_ORDER, norm=True), abs=1e-12)
