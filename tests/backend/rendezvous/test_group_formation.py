"""Group formation with ranks that are late, crash, time out, or have used the same store before."""

from __future__ import annotations

import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool
from support.running.ports import free_port
from support.running.waiting import HOUR_S, wait_until
from torch.distributed import Store

from frogzmq.backend import create
from frogzmq.backend.rendezvous import init_method, new_group
from frogzmq.fabric.client.client import Client

pytestmark = [pytest.mark.integration, pytest.mark.torch]


def count_ranks(group: Any = None) -> float:
    one = torch.ones(1)
    dist.all_reduce(one, group=group)
    return one.item()


def capture_error(call: Callable[[], Any]) -> tuple[str, str]:
    """Return the class name and text of the error that ``call`` raises."""
    try:
        call()
    except (RuntimeError, KeyboardInterrupt) as error:
        return type(error).__name__, str(error)
    return "", ""


def count_writes(url: str, key: str) -> int:
    """Return how often the default group's first generation wrote ``key``. A file store only appends."""
    path = Path(url.removeprefix("file://"))
    return path.read_bytes().count(f"frogzmq world/0/{key}".encode()) if path.exists() else 0


@contextmanager
def shortened(**seconds: float) -> Iterator[None]:
    """Temporarily shorten timing constants in this rank. They are restored because the process is reused."""
    modules: list[Any] = [new_group, init_method, create]
    unknown = [name for name in seconds if not any(hasattr(module, name) for module in modules)]
    if unknown:
        raise AttributeError(f"Unknown timing constants: {unknown}")
    before = [
        (module, name, getattr(module, name))
        for module in modules
        for name in seconds
        if hasattr(module, name)
    ]
    for module, name, _ in before:
        setattr(module, name, seconds[name])
    try:
        yield
    finally:
        for module, name, value in before:
            setattr(module, name, value)


def initialize(url: str, rank: int, size: int, timeout_s: float = HOUR_S) -> None:
    dist.init_process_group(
        "frogzmq", init_method=url, rank=rank, world_size=size, timeout=timedelta(seconds=timeout_s)
    )


# -------------------------------------------------------------------- use_local_synchronization
def create_local_groups(rank: int, size: int) -> list[float]:
    groups = [0, 2], [0, 1, 2], [0, 2], [1, 2], [0, 1, 2]
    return [count_ranks(dist.new_group(m, use_local_synchronization=True)) for m in groups if rank in m]


def test_ranks_that_created_different_numbers_of_groups_can_form_a_group(pool: Pool) -> None:
    assert pool.run(create_local_groups, [0, 1, 0]) == [[2, 3, 2, 3], [3, 2, 3], [2, 3, 2, 2, 3]]


def create_groups_in_opposite_orders(rank: int, size: int) -> tuple[str, str]:
    def create_both() -> None:
        for members in ([0, 1], [0, 1, 2]) if rank == 0 else ([0, 1, 2], [0, 1]):
            if rank in members:
                dist.new_group(members, use_local_synchronization=True)

    with shortened(FIRST_CHECK_S=0.5, CHECK_INTERVAL_S=1.0):
        return capture_error(create_both)


def test_order_mismatch_does_not_suggest_local_synchronization_if_already_used(pool: Pool) -> None:
    for rank, (kind, text) in enumerate(pool.run(create_groups_in_opposite_orders, [0, 0, 0])[:2]):
        assert kind == "Mismatch", text
        assert f"Rank {rank} is waiting in group of ranks" in text
        assert "use_local_synchronization" not in text


# -------------------------------------------------------------------- a store that outlives processes
def in_child(call: Callable[[], object]) -> int:
    """Run ``call`` in a forked child. Return its exit code, or the negated signal that killed it."""
    child = os.fork()
    if child == 0:
        try:
            call()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def attempt(rank: int, size: int, store: Store, number: int) -> None:
    """Attempt 0 crashes in the default group, attempt 1 crashes around ``new_group``, attempt 2 succeeds."""
    dist.init_process_group("frogzmq", store=store, rank=rank, world_size=size, timeout=timedelta(hours=1))
    assert count_ranks() == size
    if number == 0 and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    group = dist.new_group([0, 2])
    if number == 1 and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    assert count_ranks() == size
    if rank != 1:
        assert count_ranks(group) == 2
    dist.destroy_process_group()


def run_with_restarts(rank: int, size: int, kind: str, directory: str) -> list[int]:
    """Act as a launcher: restart the worker after each crash, reusing the same store."""

    def store() -> Store:
        if kind == "file":
            return dist.FileStore(f"{directory}/store", size)
        return dist.TCPStore("127.0.0.1", port, size, False)

    port = 0
    if kind == "tcp":
        port_file = Path(directory) / "port"
        if rank == 0:
            server = dist.TCPStore("127.0.0.1", 0, size, True, wait_for_workers=False)
            port_file.with_suffix(".new").write_text(str(server.port))
            port_file.with_suffix(".new").rename(port_file)
        wait_until(port_file.exists)
        port = int(port_file.read_text())
    codes = []
    for number in range(3):
        codes.append(in_child(lambda number=number: attempt(rank, size, store(), number)))
        (Path(directory) / f"ended {number} {rank}").touch()
        # As real launchers do, wait for all workers to exit before restarting.
        wait_until(lambda number=number: len(list(Path(directory).glob(f"ended {number} *"))) == size)
    return codes


@pytest.mark.parametrize("kind", ["file", "tcp"])
def test_crashed_job_restarts_with_the_same_store(pool: Pool, tmp_path: Path, kind: str) -> None:
    codes = pool.run(run_with_restarts, [0, 1, 0], kind, str(tmp_path), init=False)
    assert codes == [[1, 1, 0], [-signal.SIGKILL, -signal.SIGKILL, 0], [1, 1, 0]]


# -------------------------------------------------------------------- retrying after a timeout
def retry_after_timeout(rank: int, size: int, url: str, directory: str) -> tuple[str, float, float]:
    """Rank 0 times out twice. On its third attempt, all ranks are present."""
    first = ""
    timed_out = Path(directory) / "timed out"
    if rank == 0:
        wait_until(lambda: count_writes(url, "2"), "rank 2 to claim its rank")
        kind, first = capture_error(lambda: initialize(url, rank, size, 1.0))
        assert kind == "DeadlineExceeded"
        kind, _ = capture_error(lambda: initialize(url, rank, size, 1.0))
        assert kind == "DeadlineExceeded"
        timed_out.touch()
    if rank == 1:
        wait_until(timed_out.exists)
    initialize(url, rank, size)
    return first, count_ranks(), count_ranks(dist.new_group([0, 1, 2]))


def test_rank_that_timed_out_joins_the_group_on_retry(pool: Pool, tmp_path: Path) -> None:
    results = pool.run(retry_after_timeout, [0, 1, 0], f"file://{tmp_path}/store", str(tmp_path), init=False)
    assert "missing rank 1" in results[0][0]
    assert [sums for _, *sums in results] == [[3, 3]] * 3


# -------------------------------------------------------------------- a duplicate rank
def claim_duplicate_rank(rank: int, size: int, url: str, directory: str) -> int:
    """An extra process claims rank 1. It is refused while the group runs, and accepted afterward."""
    running = Path(directory) / "running"
    refused = Path(directory) / "refused"

    def run_duplicate() -> None:
        wait_until(running.exists)
        kind, text = capture_error(lambda: initialize(url, 1, size))
        assert kind == "DuplicateIdentity", text
        assert "Rank 1 of group '0' belongs to process" in text
        refused.touch()
        initialize(url, 1, size)
        assert count_ranks() == size

    child = 0
    if rank == 0:
        child = os.fork()
        if child == 0:
            os._exit(in_child(run_duplicate))
    initialize(url, rank, size)
    count_ranks()
    running.touch()
    wait_until(refused.exists)
    count_ranks()
    dist.destroy_process_group()
    if rank == 0:
        initialize(url, 0, size)
        assert count_ranks() == size
        dist.destroy_process_group()
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return 0


def test_duplicate_rank_is_refused_until_the_group_is_destroyed(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(claim_duplicate_rank, [0, 0], f"file://{tmp_path}/store", str(tmp_path), init=False) == [
        0,
        0,
    ]


# -------------------------------------------------------------------- a wrong WORLD_SIZE
def wrong_world_size(rank: int, size: int, url: str) -> tuple[str, str]:
    """Rank 1 is given a world size that is one too small."""
    return capture_error(lambda: initialize(url, rank, size - (rank == 1)))


@pytest.mark.parametrize("scheme", ["file", "tcp"])
def test_world_size_mismatch_fails_all_ranks(pool: Pool, tmp_path: Path, scheme: str) -> None:
    port = free_port()
    url = f"file://{tmp_path}/store" if scheme == "file" else f"tcp://127.0.0.1:{port}"
    for kind, text in pool.run(wrong_world_size, [0, 0, 0], url, init=False):
        assert kind == "Mismatch", text
        assert "disagree about the world size: it is " in text
        assert "Set the same WORLD_SIZE or world_size argument on all ranks." in text


# -------------------------------------------------------------------- a late rank
@contextmanager
def stderr_to(path: Path) -> Iterator[None]:
    """Redirect the file descriptor, so that the output of torch's C++ code is included."""
    original = os.dup(2)
    with path.open("ab") as file:
        os.dup2(file.fileno(), 2)
    try:
        yield
    finally:
        os.dup2(original, 2)
        os.close(original)


def wait_for_late_ranks(rank: int, size: int, url: str, logs: list[Path]) -> None:
    """Rank 0 is late for a TCP store, and rank 1 for a new group, each until the other has warned."""
    with stderr_to(logs[rank]):
        if rank == 0 and url.startswith("tcp"):
            wait_until(lambda: "Waiting for rank 0" in logs[1].read_text())
        with shortened(FIRST_WARNING_S=HOUR_S), mock.patch.object(init_method, "FIRST_WARNING_S", 1.0):
            initialize(url, rank, size)
        if rank == 1:
            wait_until(lambda: "is waiting for rank 1" in logs[0].read_text())
        with shortened(FIRST_WARNING_S=HOUR_S if rank else 1.0):
            count_ranks(dist.new_group())  # Keeps the store's host from exiting before all ranks have joined.


@pytest.mark.parametrize("scheme", ["file", "tcp"])
def test_waiting_rank_prints_only_frogzmq_warnings(pool: Pool, tmp_path: Path, scheme: str) -> None:
    port = free_port()
    url = f"file://{tmp_path}/store" if scheme == "file" else f"tcp://127.0.0.1:{port}"
    logs = [tmp_path / f"stderr{rank}" for rank in range(2)]
    for log in logs:
        log.touch()
    pool.run(wait_for_late_ranks, [0, 0], url, logs, init=False)
    first, second = (log.read_text() for log in logs)
    # Without DNS, older releases of torch warn about every connection to their store.
    lines, others = (
        [line for line in text.splitlines() if "hostname of the client socket" not in line]
        for text in (first, second)
    )
    assert 1 <= len(lines) <= 3, first
    assert all("Group '1' is waiting for rank 1 (1 of 2 ranks have joined)" in line for line in lines), first
    assert bool(others) == (scheme == "tcp"), second
    assert all(f"Waiting for rank 0 or the launcher at 127.0.0.1:{port}" in line for line in others), second


# -------------------------------------------------------------------- Ctrl-C
def interrupted(rank: int, size: int, url: str, directory: str) -> tuple[str, str]:
    """Rank 0 is interrupted while it waits for rank 2, which never joins."""
    if rank == 2:
        wait_until((Path(directory) / "done").exists)
        return "", ""

    def interrupt() -> None:
        wait_until(lambda: count_writes(url, "0/beat") and count_writes(url, "1/beat"), "both ranks to wait")
        os.kill(os.getpid(), signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    if rank == 0:
        threading.Thread(target=interrupt).start()
    kind, text = capture_error(lambda: initialize(url, rank, size))
    if rank == 1:
        (Path(directory) / "done").touch()
    return kind, text


def test_interrupt_ends_the_wait_and_fails_the_other_ranks(pool: Pool, tmp_path: Path) -> None:
    first, second, _ = pool.run(interrupted, [0, 1, 0], f"file://{tmp_path}/store", str(tmp_path), init=False)
    assert first[0] == "KeyboardInterrupt"
    assert second[0] == "RankLost"
    assert "rank 0 (process" in second[1]
    assert "interrupted" in second[1]


# -------------------------------------------------------------------- a crashed rank
def crash_after_claim(url: str) -> None:
    """Crash after the waiting ranks have seen this rank's claim. They check once per heartbeat."""

    def fewest_heartbeats(since: list[int]) -> int:
        return min(count_writes(url, f"{rank}/beat") - since[rank] for rank in range(3))

    def crash() -> None:
        wait_until(lambda: fewest_heartbeats([0, 0, 0]))
        before = [count_writes(url, f"{rank}/beat") for rank in range(3)]
        wait_until(lambda: fewest_heartbeats(before) >= 2)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=crash, daemon=True).start()


def crash_before_join(url: str) -> None:
    """Crash after the group has formed in the store, but before joining it at the peer.

    The other ranks notice this in their first operation.
    """
    Client.join = lambda *args: os.kill(os.getpid(), signal.SIGKILL)  # type: ignore[method-assign,assignment,return-value]


def crash_on_another_kernel(url: str) -> None:
    """Crash as if on another kernel, so that the other ranks cannot check whether the process is alive."""
    new_group.processes.kernel_id = lambda: "another"
    crash_after_claim(url)


def form_with_crash(rank: int, size: int, url: str, crash: str) -> tuple[str, str] | int:
    """The last rank crashes. If it does so after its claim, a missing extra rank keeps the others waiting.

    Returns the pid of the crashed process on the last rank, and the error on the others.
    """
    if rank == size - 1:
        child = os.fork()
        if child == 0:
            globals()[crash](url)
            initialize(url, rank, size + (crash != "crash_before_join"))
            os._exit(0)
        os.waitpid(child, 0)
        return child

    def form_and_use() -> None:
        initialize(url, rank, size + (crash != "crash_before_join"))
        count_ranks()

    # On the same kernel, the ranks must notice the exit itself instead of the missing heartbeats.
    with shortened(HEARTBEAT_TIMEOUT_S=4.0 if crash == "crash_on_another_kernel" else HOUR_S):
        return capture_error(form_and_use)


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 0, 1]], ids=str)
@pytest.mark.parametrize("crash", [crash_after_claim, crash_before_join, crash_on_another_kernel])
def test_crash_during_group_formation_is_reported(
    pool: Pool, tmp_path: Path, crash: Callable[[str], None], placement: list[int]
) -> None:
    url = f"file://{tmp_path}/store"
    *errors, pid = pool.run(form_with_crash, placement, url, crash.__name__, init=False)
    for kind, text in errors:
        assert kind == "RankLost", text
        assert "rank 2 " in text.lower()  # It may start a sentence.
        assert f"process {pid}" in text


def new_group_after_departure(rank: int, size: int, clean: bool) -> tuple[str, str]:
    """The last rank leaves. The others create a group without it, and then one that includes it."""
    if rank == size - 1:
        if clean:
            dist.destroy_process_group()
        else:
            dist.group.WORLD._group.client.abandon()  # type: ignore[union-attr]
        return "", ""
    assert count_ranks(dist.new_group(list(range(size - 1)))) == size - 1
    with shortened(CHECK_INTERVAL_S=1.0):
        return capture_error(dist.new_group)


@pytest.mark.parametrize("clean", [True, False])
def test_new_group_with_a_departed_rank_fails(pool: Pool, clean: bool) -> None:
    for kind, text in pool.run(new_group_after_departure, [0, 1, 1], clean, timeout_s=HOUR_S)[:2]:
        assert kind == "RankLost"
        assert "Rank 2 can no longer join group '2': rank 2 (process" in text


def crash_after_job_rendezvous(rank: int, size: int, url: str) -> tuple[str, str]:
    """One process crashes after the job's rendezvous, but before the group's."""
    if rank == size - 1:
        child = os.fork()
        if child == 0:
            next(iter(init_method.rendezvous_by_name(url)))
            os.kill(os.getpid(), signal.SIGKILL)
        os.waitpid(child, 0)
        return "", ""
    return capture_error(
        lambda: dist.init_process_group("frogzmq", init_method=url, timeout=timedelta(hours=1))
    )


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 0, 1]], ids=str)
def test_crash_before_any_claim_is_detected_through_the_job(paired_pool: Pool, placement: list[int]) -> None:
    url = f"frogzmq://forming{len(set(placement))}?size=3"
    for kind, text in paired_pool.run(crash_after_job_rendezvous, placement, url, init=False)[:2]:
        assert kind == "RankLost", text
        assert "exited unexpectedly" in text
