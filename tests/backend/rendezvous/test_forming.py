"""Groups that form while something goes wrong: ranks that are late, die, give up, or were at it before."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.pool import Pool
from torch.distributed import Store

from frogzmq.backend import create
from frogzmq.backend.rendezvous import init_method, new_group
from frogzmq.client import Client

pytestmark = pytest.mark.torch
AT_ONCE_S = 10.0
"""What a busy machine may take for something that needs no waiting; the groups' timeouts are far longer."""


def total(group: Any = None) -> float:
    one = torch.ones(1)
    dist.all_reduce(one, group=group)
    return one.item()


def outcome(call: Callable[[], Any]) -> tuple[str, str, float]:
    """Class and text of what a call raises, and how long it took."""
    begin = time.monotonic()
    try:
        call()
    except (RuntimeError, KeyboardInterrupt) as error:
        return type(error).__name__, str(error), time.monotonic() - begin
    return "", "", time.monotonic() - begin


@contextmanager
def sooner(**seconds: float) -> Iterator[None]:
    """Shorter times in this rank, which other tests use later."""
    rooms: list[Any] = [new_group, init_method, create]
    before = [(room, name, getattr(room, name)) for room in rooms for name in seconds if hasattr(room, name)]
    for room, name, _ in before:
        setattr(room, name, seconds[name])
    try:
        yield
    finally:
        for room, name, value in before:
            setattr(room, name, value)


def initialise(url: str, rank: int, size: int, timeout_s: float = 100.0) -> None:
    dist.init_process_group(
        "frogzmq", init_method=url, rank=rank, world_size=size, timeout=timedelta(seconds=timeout_s)
    )


# -------------------------------------------------------------------- groups that only their members make
def by_their_members(rank: int, size: int) -> list[float]:
    every = [0, 2], [0, 1, 2], [0, 2], [1, 2], [0, 1, 2]
    return [total(dist.new_group(m, use_local_synchronization=True)) for m in every if rank in m]


def test_ranks_that_made_other_numbers_of_groups_before_make_one_together(pool: Pool) -> None:
    assert pool.run(by_their_members, [0, 1, 0]) == [[2, 3, 2, 3], [3, 2, 3], [2, 3, 2, 2, 3]]


def crosswise(rank: int, size: int) -> tuple[str, str, float]:
    def both() -> None:
        for members in ([0, 1], [0, 1, 2]) if rank == 0 else ([0, 1, 2], [0, 1]):
            if rank in members:
                dist.new_group(members, use_local_synchronization=True)

    with sooner(FIRST_ASK_S=0.5, ASK_S=1.0):
        return outcome(both)


def test_who_makes_such_groups_crosswise_is_not_advised_what_it_does(pool: Pool) -> None:
    for rank, (kind, text, took) in enumerate(pool.run(crosswise, [0, 0, 0])[:2]):
        assert kind == "Mismatch", text
        assert f"rank {rank} waits in group of ranks" in text
        assert "use_local_synchronization" not in text
        assert took < 30


# -------------------------------------------------------------------- a store that outlives processes
def in_child(call: Callable[[], object]) -> int:
    """Run ``call`` in a forked child; its exit code, or minus the signal that ended it."""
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
    """Start 0 ends with a crash in the world, start 1 with one while a group forms; the next is done."""
    dist.init_process_group(
        "frogzmq", store=store, rank=rank, world_size=size, timeout=timedelta(seconds=100)
    )
    assert total() == size
    if number == 0 and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    group = dist.new_group([0, 2])
    if number == 1 and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    assert total() == size
    if rank != 1:
        assert total(group) == 2
    dist.destroy_process_group()


def restarts(rank: int, size: int, kind: str, place: str) -> list[int]:
    """A launcher's part: its process is started again after each crash, with the store that there was."""

    def store() -> Store:
        if kind == "file":
            return dist.FileStore(f"{place}/store", size)
        return dist.TCPStore("127.0.0.1", port, size, False)

    port = 0
    if kind == "tcp":
        served = Path(place) / "port"
        if rank == 0:
            kept = dist.TCPStore("127.0.0.1", 0, size, True, wait_for_workers=False)
            served.with_suffix(".new").write_text(str(kept.port))
            served.with_suffix(".new").rename(served)
        while not served.exists():
            time.sleep(0.01)
        port = int(served.read_text())
    codes = []
    for number in range(3):
        codes.append(in_child(lambda number=number: attempt(rank, size, store(), number)))
        (Path(place) / f"ended {number} {rank}").touch()
        while (
            len(list(Path(place).glob(f"ended {number} *"))) < size
        ):  # launchers agree before they start anew
            time.sleep(0.01)
    return codes


@pytest.mark.parametrize("kind", ["file", "tcp"])
def test_a_job_that_crashed_starts_again_with_the_store_that_it_had(
    pool: Pool, tmp_path: Path, kind: str
) -> None:
    codes = pool.run(restarts, [0, 1, 0], kind, str(tmp_path), init=False)
    assert codes == [[1, 1, 0], [-signal.SIGKILL, -signal.SIGKILL, 0], [1, 1, 0]]


# -------------------------------------------------------------------- another try
def again(rank: int, size: int, url: str) -> tuple[str, float, float]:
    """Rank 0 gives up twice; then everybody is there."""
    first = ""
    if rank == 0:
        kind, first, _ = outcome(lambda: initialise(url, rank, size, 1.0))
        assert kind == "DeadlineExceeded"
        kind, _, _ = outcome(lambda: initialise(url, rank, size, 1.0))
        assert kind == "DeadlineExceeded"
    if rank == 1:
        time.sleep(2.5)
    initialise(url, rank, size)
    return first, total(), total(dist.new_group([0, 1, 2]))


def test_who_gave_up_meets_the_others_at_the_next_try(pool: Pool, tmp_path: Path) -> None:
    said = pool.run(again, [0, 1, 0], f"file://{tmp_path}/store", init=False)
    assert "missing rank 1" in said[0][0]
    assert [sums for _, *sums in said] == [[3, 3]] * 3


# -------------------------------------------------------------------- a rank that is taken
def claimed(rank: int, size: int, url: str, folder: str) -> int:
    """While the group runs, one more process wants to be rank 1; then it is, as the group is over."""
    running = Path(folder) / "running"
    over = Path(folder) / "over"

    def claims() -> None:
        while not running.exists():
            time.sleep(0.01)
        kind, text, took = outcome(lambda: initialise(url, 1, size))
        assert kind == "DuplicateIdentity", text
        assert "rank 1 of group '0' belongs to process" in text
        assert took < 5
        over.touch()
        initialise(url, 1, size)
        assert total() == size

    child = 0
    if rank == 0:
        child = os.fork()
        if child == 0:
            os._exit(in_child(claims))
    initialise(url, rank, size)
    total()
    running.touch()
    while not over.exists():
        time.sleep(0.01)
    total()
    dist.destroy_process_group()
    if rank == 0:
        initialise(url, 0, size)
        assert total() == size
        dist.destroy_process_group()
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return 0


def test_a_rank_of_a_running_group_is_refused_and_free_when_that_is_over(pool: Pool, tmp_path: Path) -> None:
    assert pool.run(claimed, [0, 0], f"file://{tmp_path}/store", str(tmp_path), init=False) == [0, 0]


# -------------------------------------------------------------------- a wrong WORLD_SIZE
def miscounted(rank: int, size: int, url: str) -> tuple[str, str, float]:
    """Rank 1 was told of one rank less."""
    return outcome(lambda: initialise(url, rank, size - (rank == 1)))


@pytest.mark.parametrize("scheme", ["file", "tcp"])
def test_different_world_sizes_are_named_to_all_at_once(pool: Pool, tmp_path: Path, scheme: str) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    url = f"file://{tmp_path}/store" if scheme == "file" else f"tcp://127.0.0.1:{port}"
    for kind, text, took in pool.run(miscounted, [0, 0, 0], url, init=False):
        assert kind == "Mismatch", text
        assert "the world size is " in text
        assert "give all ranks the same one (WORLD_SIZE, or the world_size argument)" in text
        assert took < AT_ONCE_S


# -------------------------------------------------------------------- a rank that is late
def late(rank: int, size: int, url: str) -> str:
    """What a rank that waits for the last one writes on the screen."""
    with sooner(REPORT_S=1.0), open("/proc/self/fd/2", errors="replace") as log:
        log.seek(0, os.SEEK_END)
        if rank == 0 and url.startswith("tcp"):
            time.sleep(2.0)  # nobody listens there until then
        initialise(url, rank, size)
        if rank == 1:
            time.sleep(2.5)
        total(dist.new_group())  # so that nobody leaves, and takes the store along, before all are there
        return log.read()


@pytest.mark.parametrize("scheme", ["file", "tcp"])
def test_waiting_is_quiet_but_for_our_own_line(pool: Pool, tmp_path: Path, scheme: str) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    url = f"file://{tmp_path}/store" if scheme == "file" else f"tcp://127.0.0.1:{port}"
    first, second = pool.run(late, [0, 0], url, init=False)
    lines = first.splitlines()
    assert 1 <= len(lines) <= 3, first
    assert all("group '1': waiting for rank 1 (1 of 2 are here)" in line for line in lines), first
    others = second.splitlines()
    assert len(others) == (scheme == "tcp"), second
    assert all(f"waiting for rank 0 or the launcher at 127.0.0.1:{port}" in line for line in others), second


# -------------------------------------------------------------------- Ctrl-C
def interrupted(rank: int, size: int, url: str, folder: str) -> tuple[str, str, float]:
    """Rank 0 is interrupted while it waits for rank 2, which never comes."""
    if rank == 2:
        while not (Path(folder) / "done").exists():
            time.sleep(0.05)
        return "", "", 0.0
    pressed: list[float] = []

    def press() -> None:
        pressed.append(time.monotonic())
        os.kill(os.getpid(), signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    if rank == 0:
        threading.Timer(2.0, press).start()
    kind, text, _ = outcome(lambda: initialise(url, rank, size))
    took = time.monotonic() - pressed[0] if pressed else 0.0
    if rank == 1:
        (Path(folder) / "done").touch()
    return kind, text, took


def test_an_interrupt_ends_the_wait_and_the_others_hear_of_it(pool: Pool, tmp_path: Path) -> None:
    first, second, _ = pool.run(interrupted, [0, 1, 0], f"file://{tmp_path}/store", str(tmp_path), init=False)
    assert first[0] == "KeyboardInterrupt"
    assert first[2] < 1.0
    assert second[0] == "RankLost"
    assert "rank 0 (process" in second[1]
    assert "interrupted" in second[1]


# -------------------------------------------------------------------- a rank that dies
def dies_seated() -> None:
    """Once it has been seen by those who wait."""
    threading.Timer(2.0, lambda: os.kill(os.getpid(), signal.SIGKILL)).start()


def dies_before_it_joins() -> None:
    """The store says that the group is formed; its peer was only told to expect it. So the first op fails."""
    Client.join = lambda *args: os.kill(os.getpid(), signal.SIGKILL)  # type: ignore[method-assign,assignment,return-value]


def dies_seated_elsewhere() -> None:
    """Nobody else sees its process."""
    new_group._kernel_id = lambda: "another"
    dies_seated()


def forming(rank: int, size: int, url: str, how: str, folder: str) -> tuple[str, str, float, int]:
    """The last rank is a process that dies; where it is only seated, one more rank never comes."""
    child = 0
    if rank == size - 1:
        child = os.fork()
        if child == 0:
            globals()[how]()
            initialise(url, rank, size + (how != "dies_before_it_joins"))
            os._exit(0)
        os.waitpid(child, 0)
        (Path(folder) / "new").write_text(f"{time.monotonic()} {child}")
        (Path(folder) / "new").rename(Path(folder) / "dead")
        return "", "", 0.0, child

    def begin() -> None:
        initialise(url, rank, size + (how != "dies_before_it_joins"))
        total()

    with sooner(SILENT_S=4.0):
        kind, text, _ = outcome(begin)
    while not (note := Path(folder) / "dead").exists():
        time.sleep(0.01)
    dead = note.read_text().split()
    return kind, text, time.monotonic() - float(dead[0]), int(dead[1])


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 0, 1]], ids=str)
@pytest.mark.parametrize("how", [dies_seated, dies_before_it_joins, dies_seated_elsewhere])
def test_a_death_while_a_group_forms_is_told_at_once(
    pool: Pool, tmp_path: Path, how: Callable[[], None], placement: list[int]
) -> None:
    url = f"file://{tmp_path}/store"
    said = pool.run(forming, placement, url, how.__name__, str(tmp_path), init=False)
    for kind, text, took, pid in said[:2]:
        assert kind == "RankLost", text
        assert "rank 2 " in text
        assert f"process {pid}" in text
        assert took < AT_ONCE_S


def without_one(rank: int, size: int, clean: bool) -> tuple[str, str, float]:
    """The last rank leaves the world; the others go on without it, and then ask for it."""
    if rank == size - 1:
        if clean:
            dist.destroy_process_group()
        else:
            dist.group.WORLD._group.client.abandon()  # type: ignore[union-attr]
        return "", "", 0.0
    assert total(dist.new_group(list(range(size - 1)))) == size - 1
    with sooner(ASK_S=1.0):
        return outcome(dist.new_group)


@pytest.mark.parametrize("clean", [True, False])
def test_a_new_group_with_who_has_left_the_world_fails_at_once(pool: Pool, clean: bool) -> None:
    for kind, text, took in pool.run(without_one, [0, 1, 1], clean, timeout_s=100)[:2]:
        assert kind == "RankLost"
        assert "rank 2 of group '2' will not come: rank 2 (process" in text
        assert took < AT_ONCE_S


def by_name(rank: int, size: int, url: str) -> tuple[str, str, float]:
    """One process dies between the job's begin and the group's."""
    if rank == size - 1:
        child = os.fork()
        if child == 0:
            next(iter(init_method.rendezvous_by_name(url)))
            os.kill(os.getpid(), signal.SIGKILL)
        os.waitpid(child, 0)
        return "", "", 0.0
    return outcome(
        lambda: dist.init_process_group("frogzmq", init_method=url, timeout=timedelta(seconds=100))
    )


@pytest.mark.parametrize("placement", [[0, 0, 0], [0, 0, 1]], ids=str)
def test_a_death_before_anybody_published_itself_is_known_from_the_job(
    pool: Pool, placement: list[int]
) -> None:
    pool.run(by_their_members, [0, 1, 0])  # the machines know each other
    url = f"frogzmq://forming{len(set(placement))}?size=3"
    for kind, text, took in pool.run(by_name, placement, url, init=False)[:2]:
        assert kind == "RankLost", text
        assert "ended without saying goodbye" in text
        assert took < AT_ONCE_S + 5
