"""A team's log messages and a script's tqdm bar share one terminal."""

from __future__ import annotations

import io
from types import SimpleNamespace

import pyte
import pytest
import torch
from tqdm import tqdm

import frogzmq
from frogzmq.team.progress_bars import above_progress_bars


def test_a_message_gets_its_own_line_above_the_bar():
    output = io.StringIO()
    with tqdm(total=4, file=output, ncols=40):
        with above_progress_bars():
            output.write("A member joined.\r\n")
        screen = pyte.Screen(60, 3)
        pyte.Stream(screen).feed(output.getvalue())
    assert screen.display[0].rstrip() == "A member joined."
    assert "0/4" in screen.display[1]


@pytest.mark.parametrize(("options", "shown"), [({}, "4/4"), ({"total": 99}, "4/99")])
def test_the_bar_of_a_resumed_run_counts_the_remaining_steps(in_process, tmp_path, options, shown):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for epochs in (3, 5):
        output = io.StringIO()
        team = frogzmq.Team(model, optimizer, checkpoint=tmp_path, resume="always")
        batches = team.batches(torch.ones(8, 1), global_batch_size=4, epochs=epochs)
        for x in tqdm(batches, file=output, **options):
            team.backward(model(x).mean())
            optimizer.step()
            optimizer.zero_grad()
    assert f"| {shown} [" in output.getvalue().split("\r")[-1]
    assert len(batches) == 10


def test_a_notebooks_widget_gets_the_bars_total(in_process):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    team = frogzmq.Team(model, optimizer)
    bar = tqdm(team.batches(torch.ones(8, 1), global_batch_size=4, epochs=1), file=io.StringIO())
    widget = SimpleNamespace(max=None)
    bar.container = SimpleNamespace(children=[None, widget, None])
    for x in bar:
        team.backward(model(x).mean())
        optimizer.step()
        optimizer.zero_grad()
    assert widget.max == bar.total == 2
