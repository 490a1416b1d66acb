"""The ``add`` and ``compare_set`` operations of a job's store are linearizable, even if a machine fails."""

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
from support.peers.processes import ROOT, Fleet
from support.ranks.linear import Operation, linearizable
from support.running.ports import free_port
from support.running.waiting import DEADLINE_S, wait_until

WORKER = """
import json, os, random, sys, time
from frogzmq.fabric.client.client import Client
from frogzmq.errors import FrogError
from frogzmq.fabric.wire.messages.key_value import KeyValueCall, KeyValueOp
from frogzmq.fabric.wire.messages.jobs import JobJoin

out, number = sys.argv[1], int(sys.argv[2])
client, rng = Client(), random.Random(number)
formed = client.jobs.join(
    JobJoin(job="lin", num_ranks=1, node_rank=-1, min_size=8, max_size=8, last_call_s=0.0, timeout_s=60.0))
history, refused, last_values, deadline = [], [], {}, time.monotonic() + 100
calls_left = 40  # to make after the failure has been detected
while not os.path.exists(f"{out}/stop") and time.monotonic() < deadline and client.connection.lost is None:
    if len(history) == 40:  # With eight workers, this gives a long enough history even on a slow machine.
        open(f"{out}/ready.{number}", "w").close()
    if calls_left and os.path.exists(f"{out}/detected"):
        calls_left -= 1
        if not calls_left:
            open(f"{out}/finished.{number}", "w").close()
    key = f"k{rng.randrange(20)}"
    op = rng.choice(["add", "add", "compare_set", "get"]) if key in last_values else "add"
    amount, expected = rng.randrange(1, 1_000_000), last_values.get(key, 0)
    if op == "add":
        call = KeyValueCall(op=op, key=key, amount=amount, wait_s=5.0)
    else:
        value, old = str(amount).encode(), str(expected).encode()
        call = KeyValueCall(op=op, key=key, value=value, expected=old, wait_s=5.0)
    called, result = time.monotonic(), None
    try:
        outcome = client.jobs.store(formed.round, call)
        result = last_values[key] = outcome.number if op == "add" else int(outcome.value)
    except FrogError as error:
        if "may have been applied" not in str(error) and client.connection.lost is None:
            open(f"{out}/refused.{number}", "w").close()
            refused.append([key, called, str(error)])
            time.sleep(0.01)
            continue
    history.append([key, op, called, time.monotonic(), amount, expected, result])
with open(f"{out}/history.{number}", "w") as file:
    json.dump([history, refused], file)
"""


@pytest.mark.integration
@pytest.mark.slow
def test_store_stays_linearizable_when_one_of_three_machines_fails(tmp_path: Path) -> None:
    port = free_port()
    with Fleet(tmp_path) as fleet:
        for number in range(3):
            network_config = f'peers = ["tcp://127.0.0.1:{port}"]' if number else f"port = {port}"
            fleet.start(name="abc"[number], config=f'encryption = "off"\n{network_config}')
        workers = []
        for number in range(8):
            runtime_dir = os.fspath(fleet.peers[number % 3].runtime_dir)
            env = os.environ | {"FROGZMQ_RUNTIME_DIR": runtime_dir, "PYTHONPATH": os.fspath(ROOT)}
            command = [sys.executable, "-c", WORKER, os.fspath(tmp_path), str(number)]
            workers.append(subprocess.Popen(command, env=env))
        wait_until(lambda: len(list(tmp_path.glob("ready.*"))) == 8)
        time.sleep(1.0)
        fleet.peers[2].process.kill()
        wait_until(lambda: {int(path.suffix[1:]) % 3 for path in tmp_path.glob("refused.*")} == {0, 1})
        detected_at = time.monotonic()  # All processes share this clock.
        (tmp_path / "detected").touch()
        # the workers on the surviving machines
        wait_until(lambda: len(list(tmp_path.glob("finished.*"))) == 6)
        (tmp_path / "stop").touch()
        assert [worker.wait(DEADLINE_S) for worker in workers] == [0] * 8
    reports = [json.loads((tmp_path / f"history.{number}").read_text()) for number in range(8)]
    rows = [row for history, _ in reports for row in history]
    refused = {key for _, rows in reports for key, _, text in rows if "machine c, which owns the key" in text}
    keys = {row[0] for row in rows}
    assert len(rows) > 300
    assert refused
    assert refused < keys
    for key in keys:
        assert linearizable([Operation(*row[1:]) for row in rows if row[0] == key]), key
        stayed_available = any(row[0] == key and row[2] > detected_at and row[6] is not None for row in rows)
        assert stayed_available == (key not in refused), key


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(1, 3), st.floats(0, 1), st.floats(0, 1)), max_size=8), st.data())
def test_checker_accepts_histories_of_a_sequential_counter(
    calls: list[tuple[int, float, float]], data: st.DataObject
) -> None:
    value = 0
    history = []
    for at, (amount, before, after) in enumerate(calls):
        value += amount
        reply_lost = data.draw(st.booleans())
        result = None if reply_lost else value
        history.append(Operation("add", at - 3 * before, at + 3 * after, amount, result=result))
    assert linearizable(history)


def test_checker_rejects_nonlinearizable_histories() -> None:
    lost_update = [Operation("add", 0, 1, 1, result=1), Operation("add", 0, 1, 1, result=1)]
    assert not linearizable(lost_update)
    stale_read = [Operation("add", 0, 1, 1, result=1), Operation("get", 2, 3, result=0)]
    assert not linearizable(stale_read)
    two_winners = [
        Operation("compare_set", 0, 2, 5, 0, result=5),
        Operation("compare_set", 1, 3, 6, 0, result=6),
    ]
    assert not linearizable(two_winners)
    delayed_write = [
        Operation("add", 0, 1, 1),
        Operation("get", 2, 3, result=0),
        Operation("get", 4, 5, result=1),
        Operation("get", 6, 7, result=1),
    ]
    assert linearizable(delayed_write)
    assert not linearizable([*delayed_write, Operation("get", 8, 9, result=0)])
