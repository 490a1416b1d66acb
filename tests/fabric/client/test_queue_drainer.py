"""``QueueDrainer`` starts queued operations in one thread at a time, and never loses a wakeup."""

from __future__ import annotations

import threading

import pytest
from support.running.waiting import DEADLINE_S

from frogzmq.fabric.client.drainer import QueueDrainer


def test_wakeup_during_a_failed_attempt_causes_a_retry() -> None:
    """A block is granted after the draining thread has requested it, but before that thread returns."""
    drainer = QueueDrainer()
    waiting = ["op"]
    blocks = list[str]()

    def head() -> str | None:
        return waiting[0] if waiting else None

    def start(op: str) -> bool:
        if not blocks:  # Simulate a request whose reply reaches the receiving thread before this returns.
            blocks.append("block")
            receiver = threading.Thread(target=lambda: drainer.run(head, start))
            receiver.start()
            receiver.join(DEADLINE_S)
            assert not receiver.is_alive(), "the receiving thread must not block on the draining thread"
            return False
        waiting.remove(op)
        return True

    drainer.run(head, start)
    assert not waiting


def test_failed_attempt_is_not_retried_without_a_wakeup() -> None:
    drainer = QueueDrainer()
    attempts = list[int]()

    def start(op: str) -> bool:
        attempts.append(1)
        return False

    drainer.run(lambda: "op", start)
    assert len(attempts) == 1
    assert not drainer.lock.locked()


def test_exception_releases_the_lock() -> None:
    drainer = QueueDrainer()

    def start(op: str) -> bool:
        raise ValueError("no block")

    with pytest.raises(ValueError, match="no block"):
        drainer.run(lambda: "op", start)
    assert not drainer.lock.locked()
