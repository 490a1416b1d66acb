"""Runs many jobs on four paired machines. Three peers run throughout, and the fourth is killed once."""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import psutil
import pytest
from support.installation.accounts import Account, account
from support.networks.netns import Lan, netns_unavailable_reason
from support.running.waiting import wait_until

from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.workbench.lab import namespaces

pytestmark = [pytest.mark.netns, pytest.mark.cold_start]

# Joins one job per line of input. This avoids starting a launcher for most jobs.
PARTICIPANT = """
import sys
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages.jobs import JobJoin

for line in sys.stdin:
    job, size = line.split()
    client = Client()
    sizes = {"min_size": int(size), "max_size": int(size)}
    join = JobJoin(job=job, num_ranks=1, node_rank=-1, last_call_s=0.0, timeout_s=60.0, **sizes)
    formed = client.jobs.join(join)
    client.jobs.leave(True, "done")
    client.close(True, "done")
    print(formed.round, len(formed.participants), flush=True)
"""
MEMORY_GROWTH_BYTES = 4 << 20


class PairedMachine:
    def __init__(self, user: Account, lan: Lan, number: int) -> None:
        self.user = user
        self._enter = partial(namespaces.enter, lan.name(number))
        user.config.write_text(f'name = "machine{number}"\ndiscover = false\n')
        (user.root / "script.py").write_text("")
        self.participant = self.python("-c", PARTICIPANT)

    def python(self, *arguments: str) -> subprocess.Popen[str]:
        return self.user.python(self.user.login, *arguments, preexec_fn=self._enter)

    def frogzmq(self, *arguments: str) -> str:
        return self.user.finish(self.python("-m", "frogzmq", *arguments))

    def snapshot(self) -> dict:
        with PeerQuery(self.user.login_runtime) as peer:
            return peer.snapshot() | {"pid": peer.welcome.pid}


@pytest.fixture
def machines() -> Iterator[list[PairedMachine]]:
    if netns_unavailable_reason():
        pytest.skip(netns_unavailable_reason())
    with Lan(4) as lan, ExitStack() as stack:
        machines = [PairedMachine(stack.enter_context(account()), lan, number) for number in range(4)]
        for machine in machines[1:]:
            machine.frogzmq("join", machines[0].frogzmq("invite").splitlines()[-1])
        yield machines


def run_job(job: str, machines: list[PairedMachine], rng: random.Random, *, launcher: bool) -> None:
    size = str(len(machines))
    if launcher:
        command = ["-m", "frogzmq", "run", "--job", job, "--nnodes", size, "--timeout", "60", "script.py"]
        for process in [machine.python(*command) for machine in machines]:
            Account.finish(process)
        return
    for machine in machines:
        time.sleep(rng.uniform(0, 0.05))
        print(job, size, file=machine.participant.stdin, flush=True)
    replies = {machine.participant.stdout.readline() for machine in machines}
    assert [reply.split()[1:] for reply in replies] == [[size]], (job, replies)


def run_jobs(machines: list[PairedMachine], count: int, gaps: int, gap_s: float) -> None:
    """Run ``count`` jobs in ``gaps + 1`` batches, and kill the last machine's peer halfway through."""
    rng = random.Random(1)
    survivors = machines[:3]
    pids = [machine.snapshot()["pid"] for machine in survivors]
    batch = count // (gaps + 1)
    memory = []
    for number in range(count):
        if number == count // 2:
            os.kill(machines[3].snapshot()["pid"], signal.SIGKILL)
            shutil.rmtree(machines[3].user.login_runtime)
        starts_batch = number % batch == 0
        job = f"lr-{number}" if rng.random() < 0.5 and not starts_batch else f"train-{number % 3}"
        all_machines = starts_batch or number == count // 2
        chosen = rng.sample(machines, 4 if all_machines else rng.randint(2, 4))
        run_job("train" if starts_batch else job, chosen, rng, launcher=all_machines or number % 20 == 0)
        if (number + 1) % batch == 0:
            memory.append([psutil.Process(pid).memory_info().rss for pid in pids])
            print(f"after {number + 1} jobs, resident memory in KiB:", [rss >> 10 for rss in memory[-1]])
            if number + 1 < count:
                time.sleep(gap_s)
                wait_until(
                    lambda: not any(machine.snapshot()["jobs"] for machine in survivors),
                    "all job records to expire",
                )
    assert [machine.snapshot()["pid"] for machine in survivors] == pids
    assert not any(machine.snapshot()["counters"]["internal_errors"] for machine in survivors)
    assert all(last - first < MEMORY_GROWTH_BYTES for first, last in zip(memory[0], memory[-1], strict=True))


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_jobs_start_again_after_all_records_have_expired(machines: list[PairedMachine]) -> None:
    run_jobs(machines, count=40, gaps=1, gap_s=65.0)


@pytest.mark.soak
@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
def test_five_hundred_jobs_cause_no_restart_error_or_memory_growth(machines: list[PairedMachine]) -> None:
    run_jobs(machines, count=500, gaps=3, gap_s=130.0)
