"""A process that is forked while its other threads are in the middle of something."""

from __future__ import annotations

import ast
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import numpy as np
import pytest
from support.fleet import ROOT, Fleet

from frogzmq import forks
from frogzmq.client import Client, GroupHandle
from frogzmq.types import Descriptor, OpKind, ReduceOp
from frogzmq.wire.messages import GroupOptions, JoinGroup, Member

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))
STUCK_S = 20


def in_a_child(work: Callable[[], None]) -> int:
    """Fork, do it there, and return the child's status: a signal's number if it was stuck."""
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(STUCK_S)
        code = 1
        try:
            work()
            code = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)
    return os.waitpid(pid, 0)[1]


@contextmanager
def held_elsewhere(locks: list[threading.Lock]) -> Iterator[None]:
    """Another thread has them."""
    ready = threading.Event()
    over = threading.Event()

    def hold() -> None:
        taken = [each for each in locks if each.acquire(timeout=5.0)]
        ready.set()
        over.wait()
        for each in taken:
            each.release()

    thread = threading.Thread(target=hold)
    thread.start()
    ready.wait()
    try:
        yield
    finally:
        over.set()
        thread.join()


def alone(client: Client) -> GroupHandle:
    """A group of this process only."""
    members = [Member(rank=0, pid=os.getpid(), host="test", who=client.welcome.who)]
    return client.join(
        JoinGroup(
            gid=os.urandom(16).hex(),
            job="",
            name="default",
            rank=0,
            size=1,
            timeout_s=20.0,
            options=GroupOptions(),
            members=members,
        )
    )


def test_a_child_finds_every_lock_free(fleet: Fleet) -> None:
    peer = fleet.start()
    client = Client(peer.runtime_dir)
    group = alone(client)
    data = np.ones(16, np.uint8)

    def work() -> None:
        for call in (
            lambda: group.post(SUM, data, [data]),
            lambda: group.messages.send(0, 0, "uint8", data),
            lambda: group.messages.receive(0, 0, "uint8", [data]),
            client.peek,
        ):
            with pytest.raises(RuntimeError, match="cannot be used after fork"):
                call()
        group.leave(True, "done")
        client.close()
        mine = Client(peer.runtime_dir)
        alone(mine).post(SUM, data, [data]).wait()
        mine.close()

    try:
        locks = list(forks._locks)
        assert len(locks) > 10
        with held_elsewhere(locks):
            assert in_a_child(work) == 0
        group.post(SUM, data, [data]).wait()  # the parent did not notice
    finally:
        client.close()


def test_the_locks_of_a_training_process_come_from_one_place() -> None:
    for folder in ("backend", "client", "memory"):
        for path in (ROOT / "frogzmq" / folder).glob("*.py"):
            if path.name == "op_buffers.py":
                continue  # only peers have it
            for node in ast.walk(ast.parse(path.read_text())):
                assert not isinstance(node, ast.Attribute) or node.attr not in ("Lock", "RLock"), path
