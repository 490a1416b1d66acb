"""Detecting ranks whose process exits before they have joined a group that is forming."""

from __future__ import annotations

from frogzmq.base.types import GroupId
from frogzmq.fabric.daemon.ranks.server import MAX_EXITED_PROCESSES, EarlyExitTracker

A = GroupId(b"a" * 16)
B = GroupId(b"b" * 16)


def test_exit_fails_every_rank_that_the_process_was_expected_to_join_as() -> None:
    tracker = EarlyExitTracker()
    tracker.on_connect(7)
    assert tracker.expect_joins(A, [(1, 7), (2, 8)]) == []
    assert tracker.expect_joins(B, [(0, 7)]) == []
    assert tracker.on_exit(7, "killed") == [(A, 1), (B, 0)]
    assert tracker.on_exit(7, "killed") == []


def test_rank_that_has_joined_is_not_reported_as_an_early_exit() -> None:
    tracker = EarlyExitTracker()
    tracker.expect_joins(A, [(1, 7)])
    tracker.on_join(A, 1, 7)
    assert tracker.on_exit(7, "killed") == []


def test_group_that_lists_an_exited_process_gets_the_exit_reason() -> None:
    tracker = EarlyExitTracker()
    tracker.on_connect(7)
    tracker.on_exit(7, "killed")
    assert tracker.expect_joins(A, [(1, 7), (2, 8)]) == [(1, "killed")]


def test_process_that_has_never_connected_may_still_join() -> None:
    assert EarlyExitTracker().expect_joins(A, [(1, 7)]) == []


def test_reused_pid_counts_as_a_new_process() -> None:
    tracker = EarlyExitTracker()
    tracker.on_exit(7, "killed")
    tracker.on_connect(7)
    assert tracker.expect_joins(A, [(1, 7)]) == []


def test_history_of_exited_processes_is_bounded() -> None:
    tracker = EarlyExitTracker()
    for pid in range(MAX_EXITED_PROCESSES + 10):
        tracker.on_exit(pid, "killed")
    assert tracker.expect_joins(A, [(1, 0)]) == []
    assert tracker.expect_joins(A, [(1, MAX_EXITED_PROCESSES)]) == [(1, "killed")]
