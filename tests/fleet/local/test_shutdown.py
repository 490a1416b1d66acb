"""How long ranks have to exit, and how a kill is reported, in virtual time."""

from signal import SIGINT, SIGTERM
from types import SimpleNamespace

import pytest
from support.workers.virtual_workers import Clock, World

from frogzmq.base.platform.signals import KILL
from frogzmq.fleet.local import processes


def signals_after(events, monkeypatch, *, is_team=False):
    """Return the signals that a rank gets if it never exits. Both they and the events are keyed by second."""
    clock, received = Clock(), {}
    monkeypatch.setattr(processes, "time", clock)
    ranks = SimpleNamespace(
        running=[SimpleNamespace(rank=3)], signal=lambda signum, **_: received.update({clock.now: signum})
    )
    shutdown = processes.Shutdown(ranks, lambda: is_team)
    for second in range(200):
        clock.now = second
        event = events.get(second)
        if event == "failure":
            shutdown.begin()
        elif event == "stop elsewhere":
            shutdown.request()
        elif event:
            shutdown.forward(event)
        shutdown.escalate()
    return received


@pytest.mark.parametrize(
    ("events", "expected", "reported_s"),
    [
        ({0: SIGTERM}, {0: SIGTERM, 30: KILL}, 30),
        ({0: SIGINT}, {0: SIGINT, 30: KILL}, 30),
        ({0: SIGINT, 5: SIGINT}, {0: SIGINT, 5: SIGINT, 7: KILL}, 7),
        ({0: SIGTERM, 5: SIGTERM}, {0: SIGTERM, 5: SIGTERM, 30: KILL}, 30),
        ({0: SIGTERM, 1: "failure"}, {0: SIGTERM, 30: KILL}, 30),
        ({0: "failure", 1: SIGTERM}, {1: SIGTERM, 31: KILL}, 30),
        ({0: "stop elsewhere"}, {2: SIGTERM, 32: KILL}, 32),
        ({0: "stop elsewhere", 1: SIGTERM}, {1: SIGTERM, 31: KILL}, 31),
        ({0: "failure", 3: "stop elsewhere"}, {2: SIGTERM, 33: KILL}, 30),
    ],
)
def test_a_requested_stop_waits_and_reports_the_kill(events, expected, reported_s, monkeypatch, capsys):
    assert signals_after(events, monkeypatch) == expected
    assert f"Killed rank 3, still running {reported_s} s after the stop." in capsys.readouterr().err


def test_a_failure_ends_the_ranks_promptly(monkeypatch):
    assert signals_after({0: "failure"}, monkeypatch) == {2: SIGTERM, 4: KILL}


def test_a_team_has_longer(monkeypatch):
    assert signals_after({0: SIGTERM}, monkeypatch, is_team=True) == {0: SIGTERM, 120: KILL}


def test_a_worker_repeats_the_kill_in_the_status_of_its_job(tmp_path, monkeypatch, capsys):
    signals_after({0: SIGTERM}, monkeypatch)
    with World(tmp_path, workers=1) as world:
        [machine] = world.workers
        spec = world.launch(machine, world.spec([machine], elastic=False))
        machine.settle()
        machine.processes.print(capsys.readouterr().err.encode())
        machine.processes.exit(130)
        machine.settle()
        assert machine.status(spec).detail.endswith(". Killed rank 3, still running 30 s after the stop.")
