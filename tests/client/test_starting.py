"""One thread starts what waits; news that arrives meanwhile is never lost."""

from __future__ import annotations

import threading

import pytest

from frogzmq.client.connection import QueueDrainer


def test_what_comes_free_while_a_thread_gives_up_is_used() -> None:
    """A block is granted between the question for it and the end of the thread's turn."""
    starter = QueueDrainer()
    waiting = ["op"]
    blocks = list[str]()

    def head() -> str | None:
        return waiting[0] if waiting else None

    def start(op: str) -> bool:
        if not blocks:  # asked for; the receiving thread is told of it before this one returns
            blocks.append("block")
            other = threading.Thread(target=lambda: starter.run(head, start))
            other.start()
            other.join(20)
            assert not other.is_alive(), "who receives must not wait for who starts"
            return False
        waiting.remove(op)
        return True

    starter.run(head, start)
    assert not waiting


def test_without_news_a_thread_that_is_stuck_ends_its_turn() -> None:
    starter = QueueDrainer()
    tries = list[int]()

    def start(op: str) -> bool:
        tries.append(1)
        return False

    starter.run(lambda: "op", start)
    assert len(tries) == 1
    assert not starter.lock.locked()


def test_an_error_leaves_the_turn_free() -> None:
    starter = QueueDrainer()

    def start(op: str) -> bool:
        raise ValueError("no block")

    with pytest.raises(ValueError, match="no block"):
        starter.run(lambda: "op", start)
    assert not starter.lock.locked()
