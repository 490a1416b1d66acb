"""What launchers are promised beyond a round: a job that is closed, and one that is full."""

from __future__ import annotations

import pytest
from support.gathering import Gathered

from frogzmq.core.jobs.rendezvous import CLOSE_TIMEOUT_S
from frogzmq.wire.local import JobFailed, JobFormed

LINE = [("A", "B"), ("B", "C"), ("C", "D")]


def running(count: int, low: int, high: int) -> Gathered:
    """A job that has begun on so many machines."""
    jobs = Gathered(count, LINE[: count - 1])
    for name in "ABCD"[:count]:
        jobs.join(name, low=low, high=high)
    jobs.world.run(lambda: jobs.together("ABCD"[:count]), limit_s=15)
    return jobs


def test_who_runs_a_closed_job_hears_of_it_at_once() -> None:
    jobs = running(3, 3, 3)
    jobs.close("B")
    jobs.world.advance(0.5)
    assert jobs.over("B") is None  # it knows
    for name in "AC":
        over = jobs.over(name)
        assert over is not None
        assert not over.spare


def test_who_waits_for_a_job_that_is_closed_hears_of_it_at_once() -> None:
    jobs = Gathered(4, LINE)
    for name in "ABC":
        jobs.join(name, low=4, high=4)
    jobs.world.advance(6)
    jobs.close("C")
    jobs.leave("C")
    jobs.world.advance(0.5)
    assert jobs.over("A")
    assert jobs.over("B")


def test_who_had_waited_long_enough_closes_the_job_for_the_others() -> None:
    """As torchrun does: it gives up, and then shuts down."""
    jobs = Gathered(3, LINE[:2])
    jobs.join("A", low=3, high=3, timeout_s=5.0)
    jobs.join("B", low=3, high=3)
    jobs.world.advance(6)
    assert isinstance(jobs.told["A", 1][-1], JobFailed)
    jobs.close("A")
    jobs.world.advance(0.5)
    assert jobs.over("B")


def test_who_starts_anew_while_the_job_is_being_closed_hears_of_it() -> None:
    jobs = running(2, 1, 2)
    jobs.close("A")
    jobs.leave("A")
    jobs.leave("B")
    jobs.join("B", low=1, high=2)  # before it has heard
    jobs.world.advance(0.5)
    assert jobs.over("B")
    jobs.world.advance(10)
    assert len([m for m in jobs.told["B", 1] if isinstance(m, JobFormed)]) == 1, (
        "it began a round of a closed job"
    )


def test_who_comes_later_is_turned_away_while_others_are_still_there() -> None:
    jobs = running(3, 2, 3)
    jobs.close("A")
    jobs.leave("A")
    jobs.world.advance(1)
    jobs.join("A", 2, low=2, high=3)
    jobs.world.advance(CLOSE_TIMEOUT_S / 2)
    assert jobs.over("A", 2) is None
    jobs.world.advance(CLOSE_TIMEOUT_S)
    over = jobs.over("A", 2)
    assert over is not None
    assert "was closed, but process 101 on" in over.text


def test_the_name_is_free_when_all_have_gone() -> None:
    """The same command again and again, on machines of which one ends later than the others."""
    jobs = running(3, 3, 3)
    for conn in range(1, 4):
        jobs.close("A", conn)
        jobs.leave("A", conn)
        jobs.join("A", conn + 1, low=3, high=3)
        jobs.world.advance(1.5)
        for name in "BC":
            jobs.leave(name, conn)
            jobs.join(name, conn + 1, low=3, high=3)
            jobs.world.advance(0.5)
        jobs.world.run(lambda conn=conn: jobs.formed("A", conn + 1) is not None, limit_s=10)  # type: ignore[misc]
        rounds = {formed.round for name in "ABC" if (formed := jobs.formed(name, conn + 1))}
        assert len(rounds) == 1


@pytest.mark.parametrize("closed", [False, True])
def test_who_finds_the_job_full_waits_for_a_place_however_long_that_takes(closed: bool) -> None:
    jobs = running(2, 1, 2)
    jobs.join("A", 2, low=1, high=2, timeout_s=20.0, stays=True)
    jobs.world.advance(300)
    assert not any(isinstance(m, JobFailed) for m in jobs.told["A", 2])
    if closed:
        jobs.close("B")
        jobs.world.advance(0.5)
        over = jobs.over("A", 2)
        assert over is not None
        assert over.spare
        return
    jobs.leave("B")
    jobs.world.advance(1)
    jobs.leave("A")  # as torchrun does when its workers fail
    jobs.join("A", low=1, high=2)
    jobs.world.run(lambda: jobs.formed("A", 2) is not None, limit_s=10)
    formed = jobs.formed("A", 2)
    assert formed is not None
    assert len(formed.seats) == 2


def test_a_spare_processs_time_runs_again_when_there_is_room() -> None:
    jobs = running(2, 1, 2)
    jobs.join("A", 2, low=1, high=2, timeout_s=20.0, stays=True)
    jobs.world.advance(60)
    jobs.leave("B")  # A goes on alone, and does not ask who waits
    jobs.world.advance(15)
    assert not any(isinstance(m, JobFailed) for m in jobs.told["A", 2])
    jobs.world.advance(20)
    assert any(isinstance(m, JobFailed) for m in jobs.told["A", 2])


def test_who_came_while_an_earlier_job_was_ending_stands_by_for_the_new_one_like_any_other() -> None:
    jobs = Gathered(3, [("A", "B"), ("A", "C")])
    jobs.join("A", low=1, high=1)
    jobs.world.advance(5)
    jobs.close("A")
    jobs.world.advance(0.5)
    for name in "BC":
        jobs.join(name, low=1, high=1, stays=True)
        jobs.world.advance(0.5)
    jobs.leave("A")
    jobs.world.run(lambda: jobs.together("B"), limit_s=15)
    jobs.world.advance(60)
    jobs.close("B")
    jobs.world.advance(0.5)
    over = jobs.over("C")
    assert over is not None
    assert over.spare


def test_a_job_that_fails_soon_after_its_restart_is_over_for_all() -> None:
    jobs = running(3, 3, 3)
    for name in "ABC":
        jobs.close(name)
        jobs.leave(name, clean=True)
        jobs.join(name, 2, low=3, high=3)  # the others have not ended yet
    jobs.world.run(lambda: all(jobs.formed(name, 2) for name in "ABC"), limit_s=20)
    jobs.close("A", 2)
    jobs.leave("A", 2)
    jobs.world.advance(0.5)
    assert jobs.over("B", 2)
    assert jobs.over("C", 2)
