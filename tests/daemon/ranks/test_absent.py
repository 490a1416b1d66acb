"""Which members of a forming group are given up because their process has ended."""

from __future__ import annotations

from frogzmq.daemon.ranks.server import MAX_EXITED_PROCESSES, EarlyExitTracker
from frogzmq.types import GroupId

A = GroupId(b"a" * 16)
B = GroupId(b"b" * 16)


def test_a_process_that_ends_gives_up_every_seat_it_was_awaited_for() -> None:
    absent = EarlyExitTracker()
    absent.on_connect(7)
    assert absent.expect_joins(A, [(1, 7), (2, 8)]) == []
    assert absent.expect_joins(B, [(0, 7)]) == []
    assert absent.on_exit(7, "killed") == [(A, 1), (B, 0)]
    assert absent.on_exit(7, "killed") == []


def test_a_seat_that_is_taken_is_not_given_up() -> None:
    absent = EarlyExitTracker()
    absent.expect_joins(A, [(1, 7)])
    absent.on_join(A, 1, 7)
    assert absent.on_exit(7, "killed") == []


def test_a_group_that_lists_a_process_that_has_ended_is_told_why() -> None:
    absent = EarlyExitTracker()
    absent.on_connect(7)
    absent.on_exit(7, "killed")
    assert absent.expect_joins(A, [(1, 7), (2, 8)]) == [(1, "killed")]


def test_a_process_that_was_never_seen_may_still_come() -> None:
    assert EarlyExitTracker().expect_joins(A, [(1, 7)]) == []


def test_a_number_that_comes_again_is_another_process() -> None:
    absent = EarlyExitTracker()
    absent.on_exit(7, "killed")
    absent.on_connect(7)
    assert absent.expect_joins(A, [(1, 7)]) == []


def test_what_is_remembered_is_bounded() -> None:
    absent = EarlyExitTracker()
    for pid in range(MAX_EXITED_PROCESSES + 10):
        absent.on_exit(pid, "killed")
    assert absent.expect_joins(A, [(1, 0)]) == []
    assert absent.expect_joins(A, [(1, MAX_EXITED_PROCESSES)]) == [(1, "killed")]
