"""Members in separate processes, which are really killed and suspended, and whose speeds are measured."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest
from support.peers.processes import PeerProcess
from support.team.members import Members
from support.team.teams import Script, check_diloco_training, check_training, start_processes, steps_of

import frogzmq
from frogzmq.cli.monitor.feed import read_state_once

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("workers", [pytest.param(0, marks=pytest.mark.end_to_end), 1])
def test_one_member_is_killed_in_backward_and_another_joins(members: Members, workers: int) -> None:
    script = Script(awaits=(9, 3), loader={"num_workers": workers})
    a, b, killed = start_processes(members, script, script, replace(script, kill_at=2))
    members.collect_until(lambda: 8 in steps_of(a))
    (new,) = start_processes(members, replace(script, seed=7))
    members.finish()
    check_training(a, b, new)
    assert killed.process.returncode == -signal.SIGKILL
    assert steps_of(new)[max(steps_of(new))]["members"] == 3
    assert f"(pid {killed.pid}) was lost at step" in a.log
    assert "it crashed or was killed, possibly because the machine ran out of memory" in a.log
    assert f"(pid {new.pid}) joined at step" in a.log


@pytest.mark.end_to_end
def test_the_team_resumes_after_all_members_were_killed(members: Members, tmp_path: Path) -> None:
    old, new = (Script(team={"checkpoint": frogzmq.Checkpoint(tmp_path / name, steps=4)}) for name in "ab")
    _, last = start_processes(members, replace(old, kill_at=9), replace(new, kill_at=19))
    members.finish()
    team = start_processes(members, old, new)
    members.finish()
    assert {min(steps_of(member)) for member in team} == {16}
    check_training(*team, before=steps_of(last))


def test_diloco_continues_after_a_member_is_killed(members: Members) -> None:
    script = Script(
        epochs=24, norm=True, diloco={"every": 6, "fragments": 3, "bits": 4}, loader={"num_workers": 1}
    )
    a, b, killed = start_processes(members, script, script, replace(script, kill_at=3))
    members.finish()
    assert killed.process.returncode == -signal.SIGKILL
    check_diloco_training([a, b], killed, script)


def test_faster_member_gets_a_larger_batch_and_peek_shows_it(members: Members, peer: PeerProcess) -> None:
    """The slow member sleeps, because the subject is the measurement. Both then wait for a third member."""
    fast, slow = start_processes(members, *(Script(sample_s=each, awaits=(6, 3)) for each in (0.0, 0.1)))
    members.collect_until(lambda: 5 in steps_of(fast) and 5 in steps_of(slow))
    assert steps_of(fast)[5]["batch_size"] > steps_of(slow)[5]["batch_size"]
    peer.wait_for(lambda now: sum(row["share"] > 0 and row["step"] == 6 for row in now["teams"]) == 2, 60)
    jobs = read_state_once(peer.runtime_dir).overview()["jobs"]
    assert sum(process["share"] > 0 for job in jobs for process in job["processes"]) == 2


def test_the_log_and_peek_show_the_measured_speedup(members: Members, peer: PeerProcess) -> None:
    first, _ = start_processes(members, *[Script(epochs=10_000, sample_s=0.02)] * 2)
    members.collect_until(lambda: "times as fast as its fastest member" in first.log)
    peer.wait_for(lambda now: sum(row["speedup"] > 0 for row in now["teams"]) == 2, 60)


@pytest.mark.soak
def test_suspended_member_is_dropped_and_rejoins(members: Members) -> None:
    a, b = start_processes(members, Script(awaits=(12, 2)), Script(sample_s=0.01))
    members.collect_until(lambda: 1 in steps_of(a))
    os.kill(b.pid, signal.SIGSTOP)
    members.collect_until(lambda: 11 in steps_of(a))
    os.kill(b.pid, signal.SIGCONT)
    members.finish()
    check_training(a, b)
    assert "no heartbeat for 10 s" in a.log
