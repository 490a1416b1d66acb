"""Fork safety: a process forks while its other threads hold locks."""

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
from support.peers.processes import ROOT, Fleet

from frogzmq.base.platform import forks
from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.client.group import GroupHandle
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

SUM = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (4,))
CHILD_TIMEOUT_S = 20


def run_in_child(work: Callable[[], None]) -> int:
    """Run ``work`` in a forked child and return its wait status. A child that hangs dies of SIGALRM."""
    pid = os.fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(CHILD_TIMEOUT_S)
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
def held_by_another_thread(locks: list[threading.Lock]) -> Iterator[None]:
    """Hold ``locks`` in another thread for the duration of the context."""
    ready = threading.Event()
    release = threading.Event()

    def hold() -> None:
        acquired = [lock for lock in locks if lock.acquire(timeout=5.0)]
        ready.set()
        release.wait()
        for lock in acquired:
            lock.release()

    thread = threading.Thread(target=hold)
    thread.start()
    ready.wait()
    try:
        yield
    finally:
        release.set()
        thread.join()


def join_single_rank_group(client: Client) -> GroupHandle:
    """Join a group whose only rank is this process."""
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


@pytest.mark.integration
def test_forked_child_does_not_inherit_held_locks(fleet: Fleet) -> None:
    peer = fleet.start()
    client = Client(peer.runtime_dir)
    group = join_single_rank_group(client)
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
        child_client = Client(peer.runtime_dir)
        join_single_rank_group(child_client).post(SUM, data, [data]).wait()
        child_client.close()

    try:
        locks = list(forks._locks)
        assert len(locks) > 10
        with held_by_another_thread(locks):
            assert run_in_child(work) == 0
        group.post(SUM, data, [data]).wait()  # The parent is unaffected.
    finally:
        client.close()


def test_code_that_runs_in_ranks_creates_only_fork_safe_locks() -> None:
    for package in ("backend", "fabric/client", "fabric/memory"):
        paths = list((ROOT / "frogzmq" / package).glob("*.py"))
        assert len(paths) > 2, f"{package} has moved"
        for path in paths:
            if path.name == "op_buffers.py":
                continue  # used only by the peer
            for node in ast.walk(ast.parse(path.read_text())):
                assert not isinstance(node, ast.Attribute) or node.attr not in ("Lock", "RLock"), path
