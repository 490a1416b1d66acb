"""Ranks that meet through a store, played in threads: one step at a time, in any order, any of them killed.

Every call of the store is a step. Who takes the next one is drawn by a seeded generator, so a failure can be
played again; the clock moves when nobody can go on.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from torch._C._distributed_c10d import HashStore

from frogzmq import errors
from frogzmq.backend.rendezvous import new_group
from frogzmq.backend.rendezvous.new_group import RankRendezvous, ThisProcess

KERNELS = ["here", "there"]


class Killed(BaseException):
    """The process ends between two steps, without another word."""


class Process(ThisProcess):
    """One process of the play: a thread that goes on when it is let."""

    def __init__(self, play: Play, number: int, kernel: str) -> None:
        self._play = play
        self.pid = number
        self.token = f"token {number}"
        self.host = f"host-{kernel}"
        self.kernel = kernel
        self.start_ticks = number
        self.born = play.now
        self.turn = threading.Semaphore(0)
        self.done = threading.Semaphore(0)
        self.wakes = 0.0
        self.killed = False
        self.over = False
        self.result: Any = None

    @property
    def started_at(self) -> float:
        return self.born

    def is_alive(self, life: Any) -> bool | None:
        if life["kernel"] != self.kernel:
            return None
        return not self._play.processes[life["pid"]].over

    def uptime(self) -> float:
        return self._play.now

    clock = uptime

    def sleep(self, seconds: float) -> None:
        self.wakes = self._play.now + seconds
        self.step()

    def step(self) -> None:
        """Let the others go on; return when it is this one's turn."""
        if self.killed:
            raise Killed
        self.done.release()
        self.turn.acquire()
        if self.killed:
            raise Killed

    def start(self, work: Callable[[], Any]) -> None:
        def run() -> None:
            self.turn.acquire()
            try:
                self.result = work() if not self.killed else None
            except Killed:
                pass
            except errors.FrogError as error:
                self.result = error
            self.over = True
            self.done.release()

        threading.Thread(target=run, daemon=True).start()


class Steps:
    """The store as one process calls it."""

    def __init__(self, store: HashStore, process: Process) -> None:
        self._store = store
        self._process = process

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any) -> Any:
            self._process.step()
            return getattr(self._store, name)(*args)

        return call


class Offer:
    """A group that a process has told its peer to join."""

    def __init__(self, offers: list[Offer], session: str, records: dict[int, Any]) -> None:
        self.session = session
        self.pids = [records[rank]["member"]["pid"] for rank in sorted(records)]
        self.valid = True
        offers.append(self)

    def leave(self, clean: bool, reason: str) -> None:
        assert self.valid
        self.valid = False


class Play:
    """Processes that share a store, and the order in which they take their steps."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.store = HashStore()
        self.began = self.now = 100.0
        self.processes: list[Process] = []

    def enter(
        self, rank: int, size: int, timeout_s: float = 300.0, tries: int = 1, kernel: str = ""
    ) -> Process:
        """A process comes that wants to be ``rank``."""
        process = Process(self, len(self.processes), kernel or self.random.choice(KERNELS))
        self.processes.append(process)

        def work() -> Any:
            for left in reversed(range(tries)):
                # one for each process
                new_group._last_rendezvous_at = process.born if left == tries - 1 else self.now
                record = {"member": {"pid": process.pid, "host": process.host}}
                store: Any = Steps(self.store, process)
                offers: list[Offer] = []
                all_here = partial(Offer, offers)
                try:
                    RankRendezvous(store, "g", rank, size, record, process, all_here).run(timeout_s)
                    assert [offer.valid for offer in offers] == [False] * (len(offers) - 1) + [True]
                    return offers[-1]
                except errors.FrogError:
                    if not left:
                        raise
            return None

        process.start(work)
        return process

    @property
    def idle(self) -> bool:
        """Whether nobody is left who could take a step."""
        return all(process.over for process in self.processes)

    def go_on(self, until: Callable[[], bool], steps: int = 100_000) -> None:
        """Let processes take steps in any order until something is true."""
        for _ in range(steps):
            if until():
                return
            living = [p for p in self.processes if not p.over]
            ready = [p for p in living if p.wakes <= self.now]
            if not ready:
                self.now = min(p.wakes for p in living)
                continue
            process = self.random.choice(ready)
            process.turn.release()
            process.done.acquire()
        raise AssertionError([(p.pid, p.over, p.result) for p in self.processes])

    def kill(self, process: Process) -> None:
        process.killed = True
        if not process.over:
            process.turn.release()
            while not process.over:
                process.done.acquire()


def members(process: Process) -> tuple[str, list[int]]:
    assert isinstance(process.result, Offer), process.result
    return process.result.session, process.result.pids


def seconds(play: Play, moment: float) -> Callable[[], bool]:
    return lambda: play.now >= play.began + moment


@pytest.mark.parametrize("start", range(0, 80, 20))
def test_a_job_that_starts_anew_is_one_group_whatever_is_left_and_who_comes_first(start: int) -> None:
    for seed in range(start, start + 20):
        play = Play(seed)
        size = play.random.choice([1, 2, 3, 4])
        for _ in range(play.random.randrange(1, 4)):  # earlier starts, all killed at some moment
            other = play.random.choice([size, size, 1, 2, 3, 4])  # it may have been of another size
            old = [play.enter(rank, other) for rank in range(other) if play.random.random() < 0.8]
            steps = iter(range(play.random.randrange(40 * size)))
            play.go_on(lambda steps=steps, old=old: next(steps, None) is None or all(p.over for p in old))
            play.random.shuffle(old)
            for process in old:
                play.kill(process)
            play.now += play.random.choice([0.01, 1.0, 30.0])
        new: dict[int, Process] = {}
        for rank in play.random.sample(range(size), size):
            new[rank] = play.enter(rank, size)
            late = play.now + play.random.choice([0.0, 0.0, 0.3, 2.0, 40.0])
            play.go_on(lambda late=late, play=play: play.now >= late or play.idle)
        play.go_on(lambda play=play: play.idle)
        found = [members(new[rank]) for rank in range(size)]
        assert found == [(found[0][0], [new[rank].pid for rank in range(size)])] * size, f"seed {seed}"


def test_no_two_groups_mix_whoever_dies_or_lives_on_at_any_moment() -> None:
    """Starts that overlap: ranks may be refused or told of a death; a group has its members and no others."""
    formed = 0
    for seed in range(40):
        play = Play(seed)
        size = play.random.choice([2, 3])
        for _ in range(3):
            for rank in play.random.sample(range(size), size):
                play.enter(rank, size, timeout_s=15.0, tries=2)
                steps = iter(range(play.random.randrange(60)))
                play.go_on(lambda steps=steps, play=play: next(steps, None) is None or play.idle)
            if play.random.random() < 0.7:
                play.kill(play.random.choice(play.processes))
        play.go_on(lambda play=play: play.idle)
        groups: dict[str, set[tuple[int, ...]]] = {}
        for process in play.processes:
            if isinstance(process.result, Offer):
                session, pids = members(process)
                assert process.pid in pids
                groups.setdefault(session, set()).add(tuple(pids))
        assert all(len(tables) == 1 for tables in groups.values()), f"seed {seed}: {groups}"
        taken = [pid for tables in groups.values() for pids in tables for pid in pids]
        assert len(taken) == len(set(taken)), f"seed {seed}: {groups}"
        formed += len(groups)
    assert formed > 10


@pytest.mark.parametrize("seed", range(12))
def test_a_death_while_the_group_forms_is_told_to_all_who_wait(seed: int) -> None:
    play = Play(seed)
    first, second, dies = (play.enter(rank, 4) for rank in range(3))  # rank 3 is late
    play.go_on(seconds(play, play.random.uniform(1.5, 9)))
    play.kill(dies)
    killed = play.now
    play.go_on(lambda: first.over and second.over)
    assert play.now - killed < (2.5 if dies.kernel in (first.kernel, second.kernel) else 17)
    for process in (first, second):
        assert isinstance(process.result, errors.RankLost), process.result
        assert f"rank 2 (process {dies.pid} on host {dies.host}) died while group 'g' formed" in str(
            process.result
        )


@pytest.mark.parametrize("seed", range(12))
def test_of_two_living_processes_that_claim_a_rank_the_second_is_refused(seed: int) -> None:
    play = Play(seed)
    first = play.enter(1, 3)
    play.go_on(seconds(play, play.random.uniform(0.1, 9)))
    second = play.enter(1, 3)
    came = play.now
    play.go_on(lambda: second.over)
    assert play.now - came < 5
    assert isinstance(second.result, errors.DuplicateIdentity)
    assert f"belongs to process {first.pid} on host {first.host}; process {second.pid}" in str(second.result)
    others = [play.enter(0, 3), play.enter(2, 3)]
    play.go_on(lambda: play.idle)
    assert [members(process)[1][1] for process in (first, *others)] == [first.pid] * 3


@pytest.mark.parametrize("seed", range(12))
def test_who_gave_up_meets_the_others_at_the_next_try(seed: int) -> None:
    play = Play(seed)
    hasty = play.enter(0, 3, timeout_s=7.0, tries=4)
    patient = play.enter(1, 3)
    play.go_on(seconds(play, 17.0))
    late = play.enter(2, 3)
    play.go_on(lambda: play.idle)
    assert members(hasty) == members(patient) == members(late)


@pytest.mark.parametrize("sizes", [(2, 3), (3, 2), (3, 2, 3), (3, 3, 2), (2, 3, 3), (2, 2, 3), (4, 2, 4, 4)])
def test_different_world_sizes_are_told_to_all_who_have_one(sizes: tuple[int, ...]) -> None:
    for seed in range(15):
        play = Play(seed)
        ranks = [play.enter(rank, size, timeout_s=60.0, kernel="here") for rank, size in enumerate(sizes)]
        play.go_on(lambda play=play: play.idle)
        found = [process.result for process in ranks]
        if sizes == (2, 2, 3) and not isinstance(found[0], errors.Mismatch):
            assert members(ranks[0]) == members(ranks[1])  # these two are whole, and rank 2 is one too many
            found = found[2:]
        assert all(isinstance(error, errors.Mismatch) for error in found), f"seed {seed}: {found}"
        assert all("the world size is " in str(error) for error in found)
        assert play.now - play.began < 30, seed


def test_the_last_word_names_who_never_came() -> None:
    play = Play(1)
    waiting = [play.enter(0, 4, timeout_s=7.0), play.enter(1, 4, timeout_s=7.2)]
    play.go_on(lambda: play.idle)
    for process in waiting:
        assert isinstance(process.result, errors.DeadlineExceeded)
        assert "missing ranks 2, 3;" in str(process.result)
