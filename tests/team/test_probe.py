"""The startup probe raises no false alarms, and reports or skips samples that hang."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import closing, suppress
from multiprocessing.connection import wait

import numpy as np
import pytest
import torch
from support.team.members import DEADLINE_S
from torch.utils.data import get_worker_info

from frogzmq.team.data import indexed, sandbox
from frogzmq.team.data.sources import make_source

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore:This DataLoader will create")]


class Dataset:
    def __init__(self, function, length=100):
        self.function = function
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return self.function(index)


def probe(dataset, **options):
    with closing(make_source(dataset, 0, False, options)) as source:
        return source.probe().stable


@pytest.mark.integration
def test_a_sample_that_hangs_in_a_worker_does_not_block_the_start(monkeypatch):
    monkeypatch.setattr(sandbox, "CALL_TIMEOUT_S", 0.2)
    assert probe(Dataset(lambda index: threading.Event().wait()), num_workers=1) == {}


def test_a_slow_probe_is_reported(monkeypatch):
    reported = threading.Event()
    monkeypatch.setattr(indexed, "SLOW_PROBE_S", 0.01)
    monkeypatch.setattr(indexed.logger, "warning", lambda *_: reported.set())

    def load(index):
        assert reported.wait(DEADLINE_S)
        return index

    assert len(probe(Dataset(load))) == 4


@pytest.mark.integration
def test_augmentation_that_uses_the_worker_seed_is_not_compared():
    dataset = Dataset(lambda index: np.random.default_rng([get_worker_info().seed, index]).random(8))
    assert probe(dataset, num_workers=1) == {}


@pytest.mark.integration
def test_worker_init_fn_gets_the_same_seed_on_all_members():
    def init(worker_id):
        info = get_worker_info()
        offset = info.seed % 1000 + torch.initial_seed() % 1000
        info.dataset.function = lambda index: index + offset

    probes = []
    for seed in (1, 2):
        torch.manual_seed(seed)
        probes.append(probe(Dataset(None), num_workers=1, worker_init_fn=init))
    assert probes[0] == probes[1] != {}


ORPHAN = """
import os, signal, threading
from frogzmq.team.data.sources import make_source

class Dataset:
    def __len__(self):
        return 100

    def __getitem__(self, index):
        print(os.getpid(), flush=True)
        os.kill(member_pid, signal.SIGKILL)
        threading.Event().wait()

member_pid = os.getpid()
make_source(Dataset(), 0, False, {"num_workers": 1}).probe().stable
"""


@pytest.mark.cold_start
@pytest.mark.integration
def test_a_stuck_process_does_not_outlive_a_killed_member():
    with subprocess.Popen([sys.executable, "-c", ORPHAN], stdout=subprocess.PIPE) as member:
        pid = int(member.stdout.readline())
        has_exited = wait([member.stdout], DEADLINE_S / 3)  # the pipe closes when both have exited
        if not has_exited:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        assert has_exited
