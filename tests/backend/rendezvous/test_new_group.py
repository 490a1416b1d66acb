"""A deterministic simulation of ranks that rendezvous through a store and may be killed at any point.

Each rank is a thread, and each store call is one step. A seeded generator chooses the rank that takes the
next step, so failures are reproducible. The clock advances only when all ranks are sleeping.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from torch._C._distributed_c10d import HashStore

from frogzmq import errors
from frogzmq.backend.create import PeerLiveness
from frogzmq.backend.rendezvous import new_group
from frogzmq.backend.rendezvous.new_group import Liveness, RankRendezvous, ThisProcess
from frogzmq.fabric.wire.messages.groups import GroupAnswer

KERNELS = ["here", "there"]


class Killed(BaseException):
    """Ends a simulated process between two steps, without any cleanup in the store."""


class Process(ThisProcess):
    """A simulated process: a thread that runs only when the simulation schedules it."""

    def __init__(self, sim: Simulation, number: int, kernel: str) -> None:
        self._sim = sim
        self.pid = number
        self.token = f"token {number}"
        self.host = f"host-{kernel}"
        self.kernel = kernel
        self.start_ticks = number
        self.created_at = sim.now
        self.resume = threading.Semaphore(0)
        self.paused = threading.Semaphore(0)
        self.wake_at = 0.0
        self.killed = False
        self.exited = False
        self.result: Any = None

    @property
    def started_at(self) -> float:
        return self.created_at

    def is_alive(self, process_info: Any) -> bool | None:
        if process_info["kernel"] != self.kernel:
            return None
        return not self._sim.processes[process_info["pid"]].exited

    def uptime(self) -> float:
        return self._sim.now

    clock = uptime

    def sleep(self, has_elapsed: float) -> None:
        self.wake_at = self._sim.now + has_elapsed
        self.step()

    def step(self) -> None:
        """Yield to the scheduler, and return when this process is scheduled again."""
        if self.killed:
            raise Killed
        self.paused.release()
        self.resume.acquire()
        if self.killed:
            raise Killed

    def start(self, work: Callable[[], Any]) -> None:
        def run() -> None:
            self.resume.acquire()
            try:
                self.result = work() if not self.killed else None
            except Killed:
                pass
            except errors.FrogError as error:
                self.result = error
            self.exited = True
            self.paused.release()

        threading.Thread(target=run, daemon=True).start()


class SteppedStore:
    """One process's view of the store. Each call is a scheduling point."""

    def __init__(self, store: HashStore, process: Process) -> None:
        self._store = store
        self._process = process

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any) -> Any:
            self._process.step()
            return getattr(self._store, name)(*args)

        return call


class PendingJoin:
    """Stands in for a pending join: a group that a process has told its peer to expect."""

    def __init__(self, joins: list[PendingJoin], session: str, records: dict[int, Any]) -> None:
        self.session = session
        self.pids = [records[rank]["member"]["pid"] for rank in sorted(records)]
        self.valid = True
        joins.append(self)

    def leave(self, clean: bool, reason: str) -> None:
        assert self.valid
        self.valid = False


class Simulation:
    """Processes that share a store, and the scheduler that interleaves their steps."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.store = HashStore()
        self.started_at = self.now = 100.0
        self.processes: list[Process] = []
        self.liveness = Liveness()

    def spawn(
        self, rank: int, size: int, timeout_s: float = 300.0, attempts: int = 1, kernel: str = ""
    ) -> Process:
        """Start a process that claims ``rank``."""
        process = Process(self, len(self.processes), kernel or self.random.choice(KERNELS))
        self.processes.append(process)

        def work() -> Any:
            for retries_left in reversed(range(attempts)):
                # All simulated processes share this module global, so set it for the current one.
                new_group._last_rendezvous_at = (
                    process.created_at if retries_left == attempts - 1 else self.now
                )
                record = {"member": {"pid": process.pid, "host": process.host}}
                store: Any = SteppedStore(self.store, process)
                joins: list[PendingJoin] = []
                on_all_present = partial(PendingJoin, joins)
                try:
                    RankRendezvous(
                        store, "g", rank, size, record, process, on_all_present, liveness=self.liveness
                    ).run(timeout_s)
                    assert [join.valid for join in joins] == [False] * (len(joins) - 1) + [True]
                    return joins[-1]
                except errors.FrogError:
                    if not retries_left:
                        raise
            return None

        process.start(work)
        return process

    @property
    def idle(self) -> bool:
        """Whether all processes have exited."""
        return all(process.exited for process in self.processes)

    def run_until(self, until: Callable[[], bool], steps: int = 100_000) -> None:
        """Schedule processes in random order until ``until()`` is true."""
        for _ in range(steps):
            if until():
                return
            alive = [p for p in self.processes if not p.exited]
            ready = [p for p in alive if p.wake_at <= self.now]
            if not ready:
                self.now = min(p.wake_at for p in alive)
                continue
            process = self.random.choice(ready)
            process.resume.release()
            process.paused.acquire()
        raise AssertionError([(p.pid, p.exited, p.result) for p in self.processes])

    def kill(self, process: Process) -> None:
        process.killed = True
        if not process.exited:
            process.resume.release()
            while not process.exited:
                process.paused.acquire()


def members(process: Process) -> tuple[str, list[int]]:
    assert isinstance(process.result, PendingJoin), process.result
    return process.result.session, process.result.pids


def has_elapsed(sim: Simulation, elapsed_s: float) -> Callable[[], bool]:
    return lambda: sim.now >= sim.started_at + elapsed_s


@pytest.mark.integration
@pytest.mark.parametrize("start", range(0, 80, 20))
def test_restarted_job_forms_one_group_despite_stale_state_in_any_order(start: int) -> None:
    for seed in range(start, start + 20):
        sim = Simulation(seed)
        size = sim.random.choice([1, 2, 3, 4])
        for _ in range(sim.random.randrange(1, 4)):  # earlier runs, each killed at a random point
            # An earlier run may have had another size.
            old_size = sim.random.choice([size, size, 1, 2, 3, 4])
            old = [sim.spawn(rank, old_size) for rank in range(old_size) if sim.random.random() < 0.8]
            steps = iter(range(sim.random.randrange(40 * size)))
            sim.run_until(
                lambda steps=steps, old=old: next(steps, None) is None or all(p.exited for p in old)
            )
            sim.random.shuffle(old)
            for process in old:
                sim.kill(process)
            sim.now += sim.random.choice([0.01, 1.0, 30.0])
        new: dict[int, Process] = {}
        for rank in sim.random.sample(range(size), size):
            new[rank] = sim.spawn(rank, size)
            late = sim.now + sim.random.choice([0.0, 0.0, 0.3, 2.0, 40.0])
            sim.run_until(lambda late=late, sim=sim: sim.now >= late or sim.idle)
        sim.run_until(lambda sim=sim: sim.idle)
        results = [members(new[rank]) for rank in range(size)]
        assert results == [(results[0][0], [new[rank].pid for rank in range(size)])] * size, f"seed {seed}"


def test_overlapping_runs_never_form_inconsistent_groups() -> None:
    """Ranks may be refused or see a failure, but all members of a group agree on it and are in no other."""
    formed = 0
    for seed in range(40):
        sim = Simulation(seed)
        size = sim.random.choice([2, 3])
        for _ in range(3):
            for rank in sim.random.sample(range(size), size):
                sim.spawn(rank, size, timeout_s=15.0, attempts=2)
                steps = iter(range(sim.random.randrange(60)))
                sim.run_until(lambda steps=steps, sim=sim: next(steps, None) is None or sim.idle)
            if sim.random.random() < 0.7:
                sim.kill(sim.random.choice(sim.processes))
        sim.run_until(lambda sim=sim: sim.idle)
        groups: dict[str, set[tuple[int, ...]]] = {}
        for process in sim.processes:
            if isinstance(process.result, PendingJoin):
                session, pids = members(process)
                assert process.pid in pids
                groups.setdefault(session, set()).add(tuple(pids))
        assert all(len(tables) == 1 for tables in groups.values()), f"seed {seed}: {groups}"
        all_pids = [pid for tables in groups.values() for pids in tables for pid in pids]
        assert len(all_pids) == len(set(all_pids)), f"seed {seed}: {groups}"
        formed += len(groups)
    assert formed > 10


@pytest.mark.parametrize("seed", range(12))
def test_crash_during_formation_is_reported_to_all_waiting_ranks(seed: int) -> None:
    sim = Simulation(seed)
    first, second, victim = (sim.spawn(rank, 4) for rank in range(3))  # rank 3 is late
    sim.run_until(has_elapsed(sim, sim.random.uniform(1.5, 9)))
    sim.kill(victim)
    killed = sim.now
    sim.run_until(lambda: first.exited and second.exited)
    assert sim.now - killed < (2.5 if victim.kernel in (first.kernel, second.kernel) else 17)
    for process in (first, second):
        assert isinstance(process.result, errors.RankLost), process.result
        assert (
            f"Rank 2 (process {victim.pid} on machine {victim.host}) died while group 'g' was forming."
            in str(process.result)
        )


@pytest.mark.parametrize("seed", range(12))
def test_second_live_process_that_claims_a_rank_is_refused(seed: int) -> None:
    sim = Simulation(seed)
    first = sim.spawn(1, 3)
    sim.run_until(has_elapsed(sim, sim.random.uniform(0.1, 9)))
    second = sim.spawn(1, 3)
    spawned_at = sim.now
    sim.run_until(lambda: second.exited)
    assert sim.now - spawned_at < 5
    assert isinstance(second.result, errors.DuplicateIdentity)
    assert f"belongs to process {first.pid} on machine {first.host}, but process {second.pid}" in str(
        second.result
    )
    others = [sim.spawn(0, 3), sim.spawn(2, 3)]
    sim.run_until(lambda: sim.idle)
    assert [members(process)[1][1] for process in (first, *others)] == [first.pid] * 3


@pytest.mark.parametrize("seed", range(12))
def test_rank_that_timed_out_joins_the_group_on_retry(seed: int) -> None:
    sim = Simulation(seed)
    retrying = sim.spawn(0, 3, timeout_s=7.0, attempts=4)
    early = sim.spawn(1, 3)
    sim.run_until(has_elapsed(sim, 17.0))
    late = sim.spawn(2, 3)
    sim.run_until(lambda: sim.idle)
    assert members(retrying) == members(early) == members(late)


@pytest.mark.parametrize("sizes", [(2, 3), (3, 2), (3, 2, 3), (3, 3, 2), (2, 3, 3), (2, 2, 3), (4, 2, 4, 4)])
def test_world_size_mismatch_is_reported_to_all_ranks(sizes: tuple[int, ...]) -> None:
    for seed in range(15):
        sim = Simulation(seed)
        ranks = [sim.spawn(rank, size, timeout_s=60.0, kernel="here") for rank, size in enumerate(sizes)]
        sim.run_until(lambda sim=sim: sim.idle)
        results = [process.result for process in ranks]
        if sizes == (2, 2, 3) and not isinstance(results[0], errors.Mismatch):
            assert members(ranks[0]) == members(ranks[1])  # These two form a full group; rank 2 is surplus.
            results = results[2:]
        assert all(isinstance(error, errors.Mismatch) for error in results), f"seed {seed}: {results}"
        assert all("disagree about the world size: it is " in str(error) for error in results)
        assert sim.now - sim.started_at < 30, seed


def test_timeout_error_lists_the_missing_ranks() -> None:
    sim = Simulation(1)
    waiting = [sim.spawn(0, 4, timeout_s=7.0), sim.spawn(1, 4, timeout_s=7.2)]
    sim.run_until(lambda: sim.idle)
    for process in waiting:
        assert isinstance(process.result, errors.DeadlineExceeded)
        assert "missing ranks 2, 3." in str(process.result)


@pytest.mark.parametrize("seed", range(5))
def test_error_names_the_departed_rank_even_if_another_rank_left_because_of_it(seed: int) -> None:
    """Rank 2 has left. Rank 1 fails because of that and exits before rank 0 arrives on another machine."""
    sim = Simulation(seed)
    departed = {2: "rank 2 exited unexpectedly."}
    sim.liveness.departed_ranks = lambda: dict(sorted(departed.items()))
    first = sim.spawn(1, 3, kernel="here")
    sim.run_until(lambda: sim.idle)
    departed[1] = "rank 1 has left the default group."
    late = sim.spawn(0, 3, kernel="there")
    sim.run_until(lambda: sim.idle)
    for process in (first, late):
        assert isinstance(process.result, errors.RankLost)
        assert "Rank 2 can no longer join group 'g': rank 2 exited unexpectedly." in str(process.result)


def test_only_the_rank_that_broke_the_default_group_is_reported_with_its_error() -> None:
    answer = GroupAnswer(req=1, gone=[1, 2], error="It ran out of memory.", lost_rank=2)
    client = SimpleNamespace(queries=SimpleNamespace(group=lambda gid: answer))
    error = errors.RankLost(answer.error)
    world = SimpleNamespace(gid="", pump=lambda: None, error=lambda: error, rank_text="rank {}".format)
    assert PeerLiveness(client, [0, 1, 2])._departed_from_world(world) == {
        1: "rank 1 has left the default group.",
        2: "It ran out of memory.",
    }
