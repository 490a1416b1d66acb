"""When the launcher restarts a member of a team, and when it ends the replacement."""

from __future__ import annotations

import pytest

from frogzmq.fabric.client.snapshot import LocalMember
from frogzmq.fleet.local.restarts import (
    RESTART_DELAY_S,
    Announce,
    Exited,
    Kill,
    Observed,
    Restart,
    RestartPolicy,
    Signaled,
    Teams,
)

JOB = "team train.py"
B, C = ("b", 1), ("c", 1)  # members on other machines


class Machine:
    """A policy in virtual time. Each process of rank N has a new pid, beginning with 100 * (N + 1)."""

    def __init__(self, nproc=1, max_restarts=3):
        self.policy = RestartPolicy(nproc, max_restarts, JOB)
        self.pids = {rank: 100 * (rank + 1) for rank in range(nproc)}
        self.local = []
        self.log = ""
        self.now = 0.0

    def handle(self, event):
        effects = self.policy.handle(event, self.now)
        for effect in effects:
            if isinstance(effect, Restart):
                self.pids[effect.rank] += 1
            elif isinstance(effect, Announce):
                self.log += effect.text + "\n"
        return [effect for effect in effects if not isinstance(effect, Announce)]

    def member(self, rank=0, job=JOB, partners=(), **fields):
        self.local.append(LocalMember(job=job, pid=self.pids[rank], partners=frozenset(partners), **fields))

    def observe(self, *alive, job=JOB, after_s=RESTART_DELAY_S):
        self.now += after_s
        pids = {rank: {pid} for rank, pid in self.pids.items()}
        return self.handle(Observed(Teams({job: set(alive)}, self.local), pids))

    def exit(self, code, rank=0):
        assert self.handle(Exited(rank, code, f"Process {self.pids[rank]} exited with code {code}")) == []

    @property
    def result(self):
        return self.policy.exit_code if self.policy.is_over else None


def restarted(*survivors):
    machine = Machine()
    machine.member(step=10)
    machine.exit(7)
    assert machine.observe(*survivors) == [Restart(0)]
    return machine


def test_a_member_that_has_rejoined_can_finish_alone():
    machine = restarted(B)
    assert machine.log == "Process 100 exited with code 7. Restarting it (restart 1 of 3).\n"
    machine.member(step=12, partners=[B])
    assert machine.observe() == []
    assert machine.policy.query_interval_s == float("inf")
    machine.exit(0)
    assert machine.result == 0


def test_the_limit_counts_for_each_process():
    machine = Machine(nproc=2, max_restarts=2)
    for rank in (0, 0, 1, 1):
        machine.exit(1, rank)
        assert machine.observe(B) == [Restart(rank)]
    machine.exit(5, 0)
    assert machine.observe(B) == []
    assert "Process 102 exited with code 5. It is not restarted, because it has reached" in machine.log
    machine.member(1, partners=[B])
    machine.exit(0, 1)
    machine.observe()
    assert machine.result == 5


@pytest.mark.parametrize(("code", "max_restarts"), [(0, 3), (7, 0)])
def test_an_exit_can_be_final_without_asking_the_peer(code, max_restarts):
    machine = Machine(max_restarts=max_restarts)
    machine.exit(code)
    assert (machine.result, machine.log) == (code, "")


@pytest.mark.parametrize("order", ["before", "after"])
def test_no_restart_follows_a_signal(order):
    machine = Machine()
    if order == "after":
        machine.exit(7)
    machine.handle(Signaled())
    if order == "before":
        machine.exit(7)
    assert machine.observe(B) == []
    assert machine.result == 7


@pytest.mark.parametrize(
    ("rank", "fields", "reason"),
    [
        (0, {"is_stopping": True}, "the team is stopping"),
        (1, {"is_stopping": True}, "the team is stopping"),
        (0, {"is_done": True}, "it had finished training"),
    ],
)
def test_no_restart_follows_the_end_of_training(rank, fields, reason):
    machine = Machine(nproc=2)
    machine.member(rank, **fields)
    machine.exit(7)
    assert machine.observe(B) == []
    assert reason in machine.log


def test_only_the_latest_team_of_a_script_counts():
    machine = Machine()
    machine.member(job="team warm-up", is_done=True, is_stopping=True)
    machine.member(job="team mine")
    machine.exit(7)
    assert machine.observe(B, job="team mine") == [Restart(0)]
    machine.exit(7)  # before it has joined
    assert machine.observe(B, job="team mine") == [Restart(0)]
    machine.exit(7)
    assert machine.observe(B, job=JOB) == []
    assert "the rest of its team has finished or is gone" in machine.log


def test_members_that_crash_together_are_not_restarted():
    machine = Machine()
    machine.exit(7)
    assert machine.observe(B, after_s=RESTART_DELAY_S / 2) == []
    assert machine.observe() == []
    assert machine.result == 7


def test_a_replacement_is_ended_if_only_other_replacements_remain():
    machine = restarted(B, C)
    machine.member()
    assert machine.observe(C, ("b", 2)) == []
    machine.member(step=10, partners=[("b", 2)])
    assert machine.observe(("b", 2)) == [Kill(0)]
    machine.exit(-9)
    assert machine.result == 7


def test_joining_a_survivor_that_has_an_old_checkpoint_does_not_count():
    machine = restarted(B)
    machine.member(step=5, partners=[B])
    assert machine.observe() == [Kill(0)]


@pytest.mark.parametrize(("partners", "code"), [([], 7), ([B], 0)])
def test_a_replacement_succeeds_only_if_it_had_rejoined(partners, code):
    machine = restarted(B)
    machine.exit(0)
    assert machine.result is None
    machine.member(step=40, is_done=True, is_present=False, partners=partners)
    assert machine.observe(B) == []
    assert machine.result == code


def test_a_refused_member_is_not_restarted():
    machine = Machine()
    machine.handle(Exited(0, 2, "Process 100 exited with code 2", was_refused=True))
    assert machine.observe(B) == []
    assert machine.result == 2
    assert "It is not restarted" in machine.log
