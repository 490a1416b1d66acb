"""Tests of how launchers are notified when a job is closed, and how they wait when it is full."""

from __future__ import annotations

import pytest
from support.simulation.job_cluster import JobCluster

from frogzmq.fabric.core.jobs.rendezvous import CLOSE_TIMEOUT_S
from frogzmq.fabric.wire.messages.jobs import JobFailed, JobFormed

CHAIN = [("A", "B"), ("B", "C"), ("C", "D")]


def running_job(count: int, min_size: int, max_size: int) -> JobCluster:
    """Return a job that is running on ``count`` machines."""
    jobs = JobCluster(count, CHAIN[: count - 1])
    for name in "ABCD"[:count]:
        jobs.join(name, min_size=min_size, max_size=max_size)
    jobs.world.run(lambda: jobs.in_one_round("ABCD"[:count]), limit_s=15)
    return jobs


def test_running_participants_are_notified_immediately_when_the_job_is_closed() -> None:
    jobs = running_job(3, 3, 3)
    jobs.close("B")
    jobs.world.advance(0.5)
    assert jobs.close_notice("B") is None  # B closed the job itself, so it needs no notice.
    for name in "AC":
        notice = jobs.close_notice(name)
        assert notice is not None
        assert not notice.spare


def test_waiting_participants_are_notified_immediately_when_the_job_is_closed() -> None:
    jobs = JobCluster(4, CHAIN)
    for name in "ABC":
        jobs.join(name, min_size=4, max_size=4)
    jobs.world.advance(6)
    jobs.close("C")
    jobs.leave("C")
    jobs.world.advance(0.5)
    assert jobs.close_notice("A")
    assert jobs.close_notice("B")


def test_participant_that_timed_out_can_close_the_job_for_the_others() -> None:
    """torchrun does this: after a rendezvous timeout, it shuts the rendezvous down."""
    jobs = JobCluster(3, CHAIN[:2])
    jobs.join("A", min_size=3, max_size=3, timeout_s=5.0)
    jobs.join("B", min_size=3, max_size=3)
    jobs.world.advance(6)
    assert isinstance(jobs.messages["A", 1][-1], JobFailed)
    jobs.close("A")
    jobs.world.advance(0.5)
    assert jobs.close_notice("B")


def test_participant_that_restarts_while_the_job_is_closing_is_notified() -> None:
    jobs = running_job(2, 1, 2)
    jobs.close("A")
    jobs.leave("A")
    jobs.leave("B")
    jobs.join("B", min_size=1, max_size=2)  # The close has not reached B yet.
    jobs.world.advance(0.5)
    assert jobs.close_notice("B")
    jobs.world.advance(10)
    assert len([m for m in jobs.messages["B", 1] if isinstance(m, JobFormed)]) == 1, (
        "B must not start a new round of a closed job"
    )


def test_late_participant_is_rejected_while_processes_of_the_closed_job_remain() -> None:
    jobs = running_job(3, 2, 3)
    jobs.close("A")
    jobs.leave("A")
    jobs.world.advance(1)
    jobs.join("A", 2, min_size=2, max_size=3)
    jobs.world.advance(CLOSE_TIMEOUT_S / 2)
    assert jobs.close_notice("A", 2) is None
    jobs.world.advance(CLOSE_TIMEOUT_S)
    notice = jobs.close_notice("A", 2)
    assert notice is not None
    assert "was closed, but process 101 on" in notice.text


def test_job_name_can_be_reused_once_all_participants_have_left() -> None:
    """The same command is run repeatedly, and the machines finish at different times."""
    jobs = running_job(3, 3, 3)
    for conn in range(1, 4):
        jobs.close("A", conn)
        jobs.leave("A", conn)
        jobs.join("A", conn + 1, min_size=3, max_size=3)
        jobs.world.advance(1.5)
        for name in "BC":
            jobs.leave(name, conn)
            jobs.join(name, conn + 1, min_size=3, max_size=3)
            jobs.world.advance(0.5)
        jobs.world.run(lambda conn=conn: jobs.formed("A", conn + 1) is not None, limit_s=10)  # type: ignore[misc]
        rounds = {formed.round for name in "ABC" if (formed := jobs.formed(name, conn + 1))}
        assert len(rounds) == 1


@pytest.mark.parametrize("closed", [False, True])
def test_spare_participant_of_a_full_job_waits_without_a_timeout(closed: bool) -> None:
    jobs = running_job(2, 1, 2)
    jobs.join("A", 2, min_size=1, max_size=2, timeout_s=20.0, standby=True)
    jobs.world.advance(300)
    assert not any(isinstance(m, JobFailed) for m in jobs.messages["A", 2])
    if closed:
        jobs.close("B")
        jobs.world.advance(0.5)
        notice = jobs.close_notice("A", 2)
        assert notice is not None
        assert notice.spare
        return
    jobs.leave("B")
    jobs.world.advance(1)
    jobs.leave("A")  # torchrun leaves and rejoins when its workers fail.
    jobs.join("A", min_size=1, max_size=2)
    jobs.world.run(lambda: jobs.formed("A", 2) is not None, limit_s=10)
    formed = jobs.formed("A", 2)
    assert formed is not None
    assert len(formed.participants) == 2


def test_timeout_of_a_spare_participant_resumes_when_a_slot_is_free() -> None:
    jobs = running_job(2, 1, 2)
    jobs.join("A", 2, min_size=1, max_size=2, timeout_s=20.0, standby=True)
    jobs.world.advance(60)
    jobs.leave("B")  # A continues alone and never checks for waiting participants.
    jobs.world.advance(15)
    assert not any(isinstance(m, JobFailed) for m in jobs.messages["A", 2])
    jobs.world.advance(20)
    assert any(isinstance(m, JobFailed) for m in jobs.messages["A", 2])


def test_participant_that_joined_while_the_previous_job_closed_is_a_spare_of_the_new_job() -> None:
    jobs = JobCluster(3, [("A", "B"), ("A", "C")])
    jobs.join("A", min_size=1, max_size=1)
    jobs.world.advance(5)
    jobs.close("A")
    jobs.world.advance(0.5)
    for name in "BC":
        jobs.join(name, min_size=1, max_size=1, standby=True)
        jobs.world.advance(0.5)
    jobs.leave("A")
    jobs.world.run(lambda: jobs.in_one_round("B"), limit_s=15)
    jobs.world.advance(60)
    jobs.close("B")
    jobs.world.advance(0.5)
    notice = jobs.close_notice("C")
    assert notice is not None
    assert notice.spare


def test_job_that_fails_soon_after_a_restart_is_closed_for_all_participants() -> None:
    jobs = running_job(3, 3, 3)
    for name in "ABC":
        jobs.close(name)
        jobs.leave(name, clean=True)
        jobs.join(name, 2, min_size=3, max_size=3)  # The other machines' old processes have not exited yet.
    jobs.world.run(lambda: all(jobs.formed(name, 2) for name in "ABC"), limit_s=20)
    jobs.close("A", 2)
    jobs.leave("A", 2)
    jobs.world.advance(0.5)
    assert jobs.close_notice("B", 2)
    assert jobs.close_notice("C", 2)
