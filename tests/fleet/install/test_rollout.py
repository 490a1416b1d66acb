"""The order of a rollout's steps, with scripted agents in virtual time."""

import itertools
from types import SimpleNamespace

import pytest

from frogzmq.errors import PeerUnreachable
from frogzmq.fleet.install import rollout

BUSY, IDLE, LOST = ["job train.py"], [], PeerUnreachable("The connection was lost.")


@pytest.fixture
def roll_out(monkeypatch):
    """Return a function from each machine's obstacles, second by second, to the time of its switch."""
    sleeps = []
    monkeypatch.setattr(rollout, "time", SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append))
    switched_at = {}

    def participant(name, script):
        answers = itertools.chain(script, itertools.repeat(IDLE))

        def call(step):
            if step == "switch":
                switched_at[name] = sum(sleeps)
            answer = next(answers) if step == "obstacles" else ""
            if answer is LOST:
                raise answer
            return answer

        agent = SimpleNamespace(call=call, close=lambda: None)
        return rollout.Participant(name, "retry", print, agent, has_worker=True, must_switch=True)

    def run(now=False, **scripts):
        machines = list(itertools.starmap(participant, scripts.items()))
        rollout.roll_out(machines, 100, now=now)
        return switched_at, any(machine.error for machine in machines)

    return run


def test_an_idle_keeper_waits_for_a_job_that_starts_just_after_the_drain(roll_out):
    at = 21 + rollout.SETTLE_S
    assert roll_out(keeper=[], ws=[IDLE] * 2 + [BUSY] * 20) == ({"keeper": at, "ws": at}, False)


@pytest.mark.parametrize("script", [[BUSY, LOST], [BUSY] * 200])
def test_no_machine_switches_while_a_job_may_be_running(roll_out, script):
    assert roll_out(keeper=[], ws=script) == ({}, True)


def test_now_does_not_wait(roll_out):
    assert roll_out(now=True, ws=[BUSY] * 200) == ({"ws": 0}, False)
