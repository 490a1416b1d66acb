"""The other members learn why a member is gone, or where to look if the cause is unknown."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import suppress
from functools import partial

import pytest
import torch
from support.cli.commands import frogzmq
from support.peers.processes import Fleet
from support.team.loops import BATCH, ROWS, Trainer, check_finished


def run_out_of_memory():
    raise torch.OutOfMemoryError("CUDA out of memory.")


def train(ending=None, wrap=iter):
    """``ending`` is called in step 1, and followed by ``break``."""
    trainer = Trainer()
    with suppress(torch.OutOfMemoryError, SystemExit):
        for batch in wrap(trainer.team.batches(ROWS, BATCH)):
            if ending and trainer.team.step == 1:
                ending()
                break
            trainer.train_on(batch)
    return None if ending else trainer.result()


def like_a_progress_bar(batches):
    for batch in batches:  # noqa: UP028
        yield batch


def like_a_framework():
    trainer = Trainer()
    batches = trainer.team.batches(ROWS, BATCH)
    with suppress(torch.OutOfMemoryError):
        try:
            trainer.train_on(next(batches))
            next(batches)
            run_out_of_memory()
        finally:
            trainer.team.leave()


def break_in_a_second_attempt():
    try:
        run_out_of_memory()
    except torch.OutOfMemoryError:
        train(lambda: None)


def call_exit():
    sys.exit(0)


CRASHED = "it crashed with "
UNKNOWN = "its training loop ended early, either on purpose or with an error .see its output"
CASES = {
    "exception": (partial(train, run_out_of_memory), UNKNOWN),
    "wrapped": (partial(train, run_out_of_memory, like_a_progress_bar), UNKNOWN),
    "framework": (like_a_framework, f"{CRASHED}OutOfMemoryError: “CUDA out of memory.”"),
    "break": (partial(train, lambda: None), UNKNOWN),
    "wrapped break": (partial(train, lambda: None, like_a_progress_bar), UNKNOWN),
    "second attempt": (break_in_a_second_attempt, UNKNOWN),
    "exit": (partial(train, call_exit), UNKNOWN),
}


@pytest.mark.parametrize("case", CASES)
def test_the_survivor_logs_why_a_member_is_gone(scripted, caplog, case):
    caplog.set_level("WARNING", "frogzmq")  # each of them may be a crash
    script, text = CASES[case]
    survivor, other = scripted.run(train, script)
    check_finished(survivor)
    assert re.search(rf"{re.escape(str(other))} left at step [01]: {text}", survivor.log)


KEEPS_ITS_ITERATOR = """
import torch, frogzmq
model = torch.nn.Linear(1, 1)
batches = frogzmq.Team(model, torch.optim.SGD(model.parameters())).batches(torch.ones(8, 1), 2)
for x in batches:
    raise torch.OutOfMemoryError("CUDA out of memory.")
"""


@pytest.mark.integration
def test_the_event_log_names_an_uncaught_exception(tmp_path):
    with Fleet(tmp_path) as fleet:
        peer = fleet.start()
        env = os.environ | {"FROGZMQ_RUNTIME_DIR": os.fspath(peer.runtime_dir)}
        assert (
            subprocess.run([sys.executable, "-c", KEEPS_ITS_ITERATOR], env=env, check=False).returncode == 1
        )
        peer.wait_for(lambda state: not any(row["parties"] for row in state["jobs"]))
        assert "at step 0: it crashed with OutOfMemoryError\n" in frogzmq(peer.runtime_dir, "events")
