"""``add`` and ``compare_set`` of a job's store are linearizable, also while a machine dies."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.fleet import ROOT, Fleet
from support.linear import Done, linearizable
from support.torchrun import free_port

WORKER = """
import json, os, random, sys, time
from frogzmq.client import Client
from frogzmq.errors import FrogError
from frogzmq.wire.messages import StoreCall, StoreOp
from frogzmq.wire.local import JobJoin

out, number = sys.argv[1], int(sys.argv[2])
client, rng = Client(), random.Random(number)
formed = client.jobs.join(
    JobJoin(job="lin", slots=1, place=-1, low=8, high=8, last_call_s=0.0, timeout_s=60.0))
history, refused, seen, end = [], [], {}, time.monotonic() + 100
calls_left = 40  # after the death has been noticed
while not os.path.exists(f"{out}/stop") and time.monotonic() < end and client.connection.lost is None:
    if len(history) == 40:  # eight times this many make a history that is long enough on any machine
        open(f"{out}/ready.{number}", "w").close()
    if calls_left and os.path.exists(f"{out}/noticed"):
        calls_left -= 1
        if not calls_left:
            open(f"{out}/enough.{number}", "w").close()
    key = f"k{rng.randrange(20)}"
    op = rng.choice(["add", "add", "compare_set", "get"]) if key in seen else "add"
    amount, expected = rng.randrange(1, 1_000_000), seen.get(key, 0)
    if op == "add":
        call = StoreCall(op=op, key=key, amount=amount, wait_s=5.0)
    else:
        value, old = str(amount).encode(), str(expected).encode()
        call = StoreCall(op=op, key=key, value=value, expected=old, wait_s=5.0)
    called, got = time.monotonic(), None
    try:
        outcome = client.jobs.store(formed.round, call)
        got = seen[key] = outcome.number if op == "add" else int(outcome.value)
    except FrogError as error:
        if "may have been done" not in str(error) and client.connection.lost is None:
            open(f"{out}/refused.{number}", "w").close()
            refused.append([key, called, str(error)])
            time.sleep(0.01)
            continue
    history.append([key, op, called, time.monotonic(), amount, expected, got])
with open(f"{out}/history.{number}", "w") as file:
    json.dump([history, refused], file)
"""


@pytest.mark.slow
def test_eight_processes_on_three_machines_one_of_which_dies(tmp_path: Path) -> None:
    port = free_port()
    with Fleet(tmp_path) as fleet:
        for number in range(3):
            knows = f'peers = ["tcp://127.0.0.1:{port}"]' if number else f"port = {port}"
            fleet.start(name="abc"[number], config=f'secrecy = "off"\n{knows}')
        workers = []
        for number in range(8):
            folder = os.fspath(fleet.peers[number % 3].runtime_dir)
            env = os.environ | {"FROGZMQ_RUNTIME_DIR": folder, "PYTHONPATH": os.fspath(ROOT)}
            command = [sys.executable, "-c", WORKER, os.fspath(tmp_path), str(number)]
            workers.append(subprocess.Popen(command, env=env))
        _wait(lambda: len(list(tmp_path.glob("ready.*"))) == 8)
        time.sleep(1.0)
        fleet.peers[2].process.kill()
        _wait(lambda: {int(path.suffix[1:]) % 3 for path in tmp_path.glob("refused.*")} == {0, 1})
        noticed_at = time.monotonic()  # the same clock in all processes
        (tmp_path / "noticed").touch()
        _wait(lambda: len(list(tmp_path.glob("enough.*"))) == 6)  # who live on the other two
        (tmp_path / "stop").touch()
        assert [worker.wait(30) for worker in workers] == [0] * 8
    found = [json.loads((tmp_path / f"history.{number}").read_text()) for number in range(8)]
    rows = [row for history, _ in found for row in history]
    refused = {key for _, rows in found for key, _, text in rows if "machine c, which has this key" in text}
    keys = {row[0] for row in rows}
    assert len(rows) > 300
    assert refused
    assert refused < keys
    for key in keys:
        assert linearizable([Done(*row[1:]) for row in rows if row[0] == key]), key
        went_on = any(row[0] == key and row[2] > noticed_at and row[6] is not None for row in rows)
        assert went_on == (key not in refused), key


def _wait(condition: object) -> None:
    until = time.monotonic() + 60
    while not condition():  # type: ignore[operator]
        assert time.monotonic() < until
        time.sleep(0.02)


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(1, 3), st.floats(0, 1), st.floats(0, 1)), max_size=8), st.data())
def test_the_checker_believes_what_one_copy_did(
    calls: list[tuple[int, float, float]], data: st.DataObject
) -> None:
    value = 0
    history = []
    for at, (amount, before, after) in enumerate(calls):
        value += amount
        lost = data.draw(st.booleans())
        got = None if lost else value
        history.append(Done("add", at - 3 * before, at + 3 * after, amount, got=got))
    assert linearizable(history)


def test_the_checker_finds_what_one_copy_cannot_do() -> None:
    twice = [Done("add", 0, 1, 1, got=1), Done("add", 0, 1, 1, got=1)]
    assert not linearizable(twice)
    stale = [Done("add", 0, 1, 1, got=1), Done("get", 2, 3, got=0)]
    assert not linearizable(stale)
    both = [Done("compare_set", 0, 2, 5, 0, got=5), Done("compare_set", 1, 3, 6, 0, got=6)]
    assert not linearizable(both)
    lost = [
        Done("add", 0, 1, 1),
        Done("get", 2, 3, got=0),
        Done("get", 4, 5, got=1),
        Done("get", 6, 7, got=1),
    ]
    assert linearizable(lost)
    assert not linearizable([*lost, Done("get", 8, 9, got=0)])
