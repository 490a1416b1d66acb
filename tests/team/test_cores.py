"""Members that compute on the same cores divide them, unless the user has chosen the threads."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from support.team.loops import BATCH, FOREVER, ROWS, Trainer
from support.team.members import note
from support.team.scripted import current_member

from frogzmq.backend import thread_setting
from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.fabric.wire.messages.heartbeats import Envelope, Heartbeat, Startup
from frogzmq.team import cores
from frogzmq.team.protocol.events import MemberInfo
from frogzmq.team.protocol.stalls import UNCOMPARED_OVERDUE_S, StallDetector

pytestmark = pytest.mark.torch


@pytest.fixture
def threads(monkeypatch):
    """Let the machine have eight cores, and return the threads of each member."""
    by_member = {}
    monkeypatch.setattr(cores, "_threads_to_divide", lambda: 8)
    monkeypatch.setattr(thread_setting, "set_default", lambda n: by_member.update({current_member(): n}))
    return by_member


def train(threads_of, **division):
    trainer = Trainer()
    for step in trainer.team.batches(ROWS, BATCH, epochs=FOREVER, micro_batch_size=BATCH, **division):
        for batch in step:
            note(threads_of(current_member()))
            trainer.team.backward(trainer.loss(batch))
        trainer.update()


def test_the_cores_are_divided_as_members_come_and_go(scripted, threads):
    script = partial(train, lambda member: threads[member])
    (a,) = scripted.start(script)
    scripted.run_to(2)
    assert a.notes[-1] == 8
    b = scripted.join(script)
    scripted.run_to(6)
    assert a.notes[-1] == b.notes[-1] == 4
    a.kill()
    scripted.run_to(10)
    assert b.notes[-1] == 8


def test_an_idle_member_leaves_its_cores_to_the_one_that_computes(scripted, threads):
    script = partial(train, lambda member: threads[member], whole_batches=True)
    a, b = scripted.start(script, script)
    scripted.run_to(8)
    assert set(a.notes + b.notes) == {8}


def member_with(peer, digest):
    beat = Heartbeat(id="0" * 16, pid=1, startup=Startup(cores=digest), envelope=Envelope(waiting=True))
    return MemberInfo(SimpleNamespace(peer=peer), beat)


def test_members_on_other_cores_or_on_an_accelerator_do_not_count(threads):
    share = cores.CoreShare(is_on_cpu=True)
    share.divide([member_with("a", digest) for digest in (share.cores, share.cores, "other", "")])
    assert threads == {None: 2}
    threads.clear()
    cores.CoreShare(is_on_cpu=False).divide([member_with("a", "")])
    assert not threads


@pytest.mark.parametrize(
    ("own", "waiting", "is_overdue"),
    [("x", ("a", "x"), False), ("x", ("a", ""), True), ("x", ("b", "y"), True), ("", ("a", ""), True)],
)
def test_a_slow_first_batch_is_not_handed_to_a_member_on_the_same_cores(own, waiting, is_overdue):
    detector = StallDetector(60)
    detector.set_busy(True, 0)
    me = member_with("a", own)
    me = me._replace(beat=me.beat.with_parts(replace(me.beat.envelope, waiting=False)))
    reason = detector.check_overdue([member_with(*waiting)], me, UNCOMPARED_OVERDUE_S + 1)
    assert bool(reason) == is_overdue


SCRIPT = """
import sys, types, torch
if sys.argv[1:]:
    torch.set_num_threads(torch.get_num_threads())
from frogzmq.team.cores import CoreShare
share, counts = CoreShare(is_on_cpu=True), [torch.get_num_threads()]
other = types.SimpleNamespace(beat=types.SimpleNamespace(startup=share))
for others in ([], [other] * 1000):
    share.divide(others)
    counts.append(torch.get_num_threads())
share.close()
print("threads", "divided" if counts[1] > counts[2] == 1 else "kept", torch.get_num_threads() == counts[0])
"""
FROGZMQ_RUN = ["-m", "frogzmq", "run"]
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]


@pytest.mark.integration
@pytest.mark.skipif(usable_cpu_count() < 2, reason="needs two cores")
@pytest.mark.parametrize(
    ("launcher", "variables", "arguments", "expected"),
    [
        ([], {}, [], "divided"),
        ([], {}, ["set the threads"], "kept"),
        ([], {"OMP_NUM_THREADS": "2"}, [], "kept"),
        ([], {"MKL_NUM_THREADS": "2"}, [], "kept"),
        (FROGZMQ_RUN, {}, [], "divided"),
        (FROGZMQ_RUN, {"OMP_NUM_THREADS": str(usable_cpu_count())}, [], "kept"),
        (TORCHRUN, {}, [], "divided"),
        (TORCHRUN, {"OMP_NUM_THREADS": "1"}, [], "kept"),
    ],
)
def test_only_the_users_choice_is_kept(peer, tmp_path, launcher, variables, arguments, expected):
    (tmp_path / "train.py").write_text(SCRIPT)
    env = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    env |= variables | {"FROGZMQ_RUNTIME_DIR": str(peer.runtime_dir)}
    command = [sys.executable, *launcher, "train.py", *arguments]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    assert f"threads {expected} True" in done.stdout
