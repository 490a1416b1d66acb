"""How the output of exited ranks is collected, with both readers and in virtual time."""

from __future__ import annotations

import importlib
import os
from contextlib import closing

import pytest
from support.workers.virtual_workers import Clock

from frogzmq.base import platform
from frogzmq.base.platform import terminal
from frogzmq.fleet.local import output, processes

TIMEOUT_S = 3600.0


@pytest.fixture(params=sorted({platform.NAME, "portable"}))
def ranks(request, monkeypatch):
    reader = importlib.import_module(f"frogzmq.base.platform.{request.param}.terminal").OutputReader
    monkeypatch.setattr(terminal, "create_output_reader", reader)
    with closing(processes.RankProcesses(prefix_width=1)) as ranks:
        yield ranks


def print_slowly(monkeypatch, after_write):
    """Let each write take the whole timeout, and return the list that receives the text."""
    clock, printed = Clock(), []

    def write(target, text):
        printed.append(text)
        clock.now += TIMEOUT_S
        after_write()

    monkeypatch.setattr(processes, "time", clock)
    monkeypatch.setattr(output, "_write", write)
    return printed


def test_slow_printing_does_not_lose_the_last_output(ranks, monkeypatch):
    with ranks.output.connect("", {}) as files:
        rank = open(os.dup(files.stdout), "wb", buffering=0)  # noqa: SIM115  it outlives the block

    def finish():
        if not rank.closed:
            rank.write(b"last\n")
            rank.close()

    printed = print_slowly(monkeypatch, finish)
    rank.write(b"first\n")
    ranks.drain(TIMEOUT_S)
    assert "".join(printed) == "first\nlast\n"
    assert not ranks.output.is_open


def test_a_child_that_never_stops_writing_does_not_block_the_launcher(ranks, monkeypatch):
    with ranks.output.connect("", {}) as files, open(files.stdout, "wb", 0, closefd=False) as child:
        print_slowly(monkeypatch, lambda: child.write(b"more\n"))
        child.write(b"first\n")
        ranks.drain(TIMEOUT_S)
        assert ranks.output.is_open
        monkeypatch.undo()
