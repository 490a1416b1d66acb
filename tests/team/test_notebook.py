"""Interrupting a training loop in a real Jupyter kernel, and running the cell again."""

from __future__ import annotations

import ast
import json
import os
import time
from functools import partial

import pytest
from jupyter_client.kernelspec import KernelSpecManager
from jupyter_client.manager import KernelManager
from support.peers.processes import ROOT
from support.running.waiting import DEADLINE_S
from support.team.loops import (
    BATCH,
    FOREVER,
    ROWS,
    SAMPLES,
    Trainer,
    single_process_state,
    steps_of,
)

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

IMPORTS = """
import time
import json
import frogzmq
from frogzmq.team.context import use_context
from support.team.loops import *
from support.team.members import SHORT_DISCOVERY
from tqdm import tqdm
from support.running.waiting import wait_until
"""
NEW_MODEL = "trainer = Trainer({exchange!r}, job='train.py', checkpoint={checkpoint!r}); team = trainer.team"
NEW_TEAM = """
team = frogzmq.Team(
    trainer.model, trainer.optimizer, scheduler=trainer.scheduler, job='train.py', checkpoint={checkpoint!r},
    resume='unfinished',
)
"""
# The cell asks for the interrupt if the condition `before` or `after` the backward pass holds.
LOOP = """
steps = []
with use_context(SHORT_DISCOVERY):
    bar = {wrapper}(team.batches(ROWS, BATCH, {epochs}, shuffle=False))
for batch in bar:
    if {before}:
        print("interrupt me", flush=True)
        time.sleep(600)
    team.backward(trainer.loss(batch))
    if {after}:
        print("interrupt me", flush=True)
        wait_until(lambda: team._loop._signals._deferred)
    trainer.update()
    steps.append(team.step)
    if {stop}:
        team.stop()
    time.sleep(0.01)
"""
IN_ORDER = [list(range(start, start + BATCH)) for start in range(0, SAMPLES, BATCH)] * 2


class Notebook:
    def __init__(self, manager):
        self.manager = manager
        self.client = manager.client()

    def run(self, code, **expressions):
        """Run a cell, interrupt it if it asks for that, and return the kernel's reply."""

        def on_output(message):
            text = message["content"].get("text", "")
            print(text, *message["content"].get("traceback", ()), sep="\n", end="")
            if "interrupt me" in text:
                self.manager.interrupt_kernel()

        reply = self.client.execute_interactive(
            code, output_hook=on_output, timeout=DEADLINE_S, user_expressions=expressions, stop_on_error=False
        )
        return reply["content"]

    def execute(self, code):
        assert self.run(code)["status"] == "ok"

    def value(self, expression):
        reply = self.run("", value=f"json.dumps({expression})")
        return json.loads(ast.literal_eval(reply["user_expressions"]["value"]["data"]["text/plain"]))

    def loop(self, wrapper="", epochs=2, **conditions):
        """Run the training loop, and return the name of the exception that ended it, if any."""
        conditions = {"before": False, "after": False, "stop": False} | conditions
        return self.run(LOOP.format(wrapper=wrapper, epochs=epochs, **conditions)).get("ename")


@pytest.fixture(scope="module")
def notebook(peer, tmp_path_factory):
    directory = tmp_path_factory.mktemp("jupyter")
    env = os.environ | {
        "FROGZMQ_RUNTIME_DIR": os.fspath(peer.runtime_dir),
        "IPYTHONDIR": os.fspath(directory),
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}",
    }
    # Without directories to search, the kernel is that of this interpreter.
    manager = KernelManager(
        kernel_spec_manager=KernelSpecManager(kernel_dirs=[]),
        connection_file=os.fspath(directory / "kernel.json"),
        transport="ipc",
        ip=os.fspath(directory / "kernel"),
    )
    manager.start_kernel(env=env)
    notebook = Notebook(manager)
    try:
        notebook.client.start_channels()
        notebook.client.wait_for_ready(DEADLINE_S)
        notebook.execute(IMPORTS)
        yield notebook
    finally:
        notebook.client.stop_channels()
        manager.shutdown_kernel(now=True)


@pytest.mark.parametrize(
    ("wrapper", "point", "has_checkpoint", "is_new_team"),
    [
        ("", "before", False, False),
        ("tqdm", "after", False, False),
        ("tqdm", "before", True, False),
        ("", "after", True, True),
        ("tqdm", "before", True, True),
    ],
)
def test_the_cell_continues_exactly(notebook, tmp_path, wrapper, point, has_checkpoint, is_new_team):
    checkpoint = os.fspath(tmp_path / "run") if has_checkpoint else None
    notebook.execute(NEW_MODEL.format(exchange="exact", checkpoint=checkpoint))
    assert notebook.loop(wrapper, **{point: "team.step == 3"}) == "KeyboardInterrupt"
    if is_new_team:
        notebook.execute(NEW_TEAM.format(checkpoint=checkpoint))
    assert notebook.loop(wrapper) is None
    assert notebook.value("steps") == list(range(3 + (point == "after"), 8))
    assert notebook.value("trainer.state()") == pytest.approx(single_process_state(IN_ORDER), abs=1e-12)
    assert not wrapper or notebook.value("[bar.n, bar.total]") == [len(notebook.value("steps"))] * 2


def test_a_new_team_without_a_checkpoint_starts_a_new_run_from_the_current_weights(notebook):
    notebook.execute(NEW_MODEL.format(exchange="exact", checkpoint=None))
    assert notebook.loop("tqdm", before="team.step == 3") == "KeyboardInterrupt"
    notebook.execute(NEW_TEAM.format(checkpoint=None))
    assert notebook.loop("tqdm") is None
    expected = single_process_state(IN_ORDER[:3] + IN_ORDER)
    assert notebook.value("trainer.state()") == pytest.approx(expected, abs=1e-12)


def keep_training(exchange):
    trainer = Trainer(exchange)
    for batch in trainer.team.batches(ROWS, BATCH, FOREVER, shuffle=False):
        trainer.train_on(batch)
        time.sleep(0.02)
    return trainer.result()


@pytest.mark.parametrize(
    ("exchange", "again"),
    [("exact", ""), ("exact", NEW_TEAM), ("exact", NEW_MODEL), ("diloco", "")],
    ids=["same team", "new team", "new model", "diloco"],
)
def test_another_member_keeps_training_and_the_cell_rejoins(notebook, members, exchange, again):
    (other,) = members.start(partial(keep_training, exchange))
    members.collect_until(lambda: other.notes)
    notebook.execute(NEW_MODEL.format(exchange=exchange, checkpoint=None))
    together = "len(steps) > 3 and len(team.local_batch_sizes) == 2"
    assert notebook.loop("tqdm", FOREVER, before=together) == "KeyboardInterrupt"
    last_step = notebook.value("steps[-1]")
    members.collect_until(lambda: [s for s in steps_of(other) if s.number > last_step + 5 and s.size == 1])
    notebook.execute(again.format(exchange=exchange, checkpoint=None))
    assert notebook.loop("tqdm", FOREVER, stop=together) is None
    members.finish()
    assert other.value.state == notebook.value("trainer.state()")
    assert other.value.is_leader
    assert not notebook.value("team.is_leader")
