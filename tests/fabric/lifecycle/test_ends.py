"""A rank exits on an error, an interrupt or a killed launcher. The others learn why, and nothing leaks."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.peers.local import Local
from support.peers.processes import PeerProcess
from support.ranks.numpy_ranks import ROOT, NumpyJob, NumpyRank, repeated
from support.running.leftovers import running_pids, wait_until_exited
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages.groups import GroupOptions, JoinGroup, Member

pytestmark = [pytest.mark.integration, pytest.mark.linux]

Machines = Callable[[int], list[Path]]


def wait_for_last_rank(me: NumpyRank, scenario: str) -> tuple[str, str]:
    """All ranks but the last block in an all-reduce that the last rank never calls."""
    import atexit

    group = me.join()
    me.all_reduce(group, np.ones(10, np.float32)).wait()
    if me.rank == me.size - 1:
        me.report("ready")
        if scenario == "exit handler":
            atexit.register(group.close)
        elif scenario == "interrupt":
            me.pause()
        elif scenario == "in the op":
            data = np.ones(10, np.float32)
            me.all_reduce(group, data).wait()
            op = me.all_reduce(group, data)
            me.client.peek()  # The peer has now received the contribution.
            me.report("waiting")
            op.wait()
        raise ValueError("label 7 of batch 5 is out of range")
    if scenario == "in the op":
        me.all_reduce(group, np.ones(10, np.float32)).wait()
        me.report("waiting")
        me.pause()
        me.all_reduce(group, np.ones(10, np.float32)).wait()  # The last rank already contributed to this one.
    return me.error_of(lambda: me.all_reduce(group, np.ones(10, np.float32)).wait())


def rank_lost_errors(ranks: list[Any]) -> list[str]:
    """Check that all ranks raised ``RankLost`` instead of waiting for their timeout, and return the texts."""
    errors = [rank.finish() for rank in ranks]
    assert [kind for kind, _ in errors] == ["RankLost"] * len(ranks)
    return [text for _, text in errors]


@repeated(20)
@pytest.mark.parametrize("scenario", ["plain", "exit handler"])
def test_an_uncaught_error_reaches_all_ranks(
    job: NumpyJob, peers: list[PeerProcess], scenario: str, run: int
) -> None:
    ranks = job.start(wait_for_last_rank, 4, peers, scenario, processes={3})
    ranks[3].expect("ready")
    for text in rank_lost_errors(ranks[:3]):
        assert "rank 3" in text
        assert "ValueError: “label 7 of batch 5 is out of range”" in text
    assert ranks[3].code() == 1
    assert "ValueError: label 7" in ranks[3].stderr


@repeated(20)
@pytest.mark.parametrize("scenario", ["interrupt", "in the op"])
def test_an_interrupt_reaches_remote_ranks(
    job: NumpyJob, peers: list[PeerProcess], scenario: str, run: int
) -> None:
    ranks = job.start(wait_for_last_rank, 2, peers, scenario, processes={1})
    ranks[1].expect("ready" if scenario == "interrupt" else "waiting")
    ranks[1].kill(signal.SIGINT)
    assert ranks[1].code() != 0
    ranks[0].go()
    (text,) = rank_lost_errors(ranks[:1])
    assert "rank 1" in text
    assert "interrupted" in text


def forms_a_group(me: NumpyRank) -> tuple[str, str]:
    if me.rank == 1:
        me.report("late")
        me.pause()
    me.report("joining")
    return me.error_of(me.join)


@repeated(20)
def test_interrupted_while_a_group_forms(job: NumpyJob, peers: list[PeerProcess], run: int) -> None:
    ranks = job.start(forms_a_group, 3, peers, processes={0})
    ranks[0].expect("joining")
    ranks[1].expect("late")
    for peer in peers:
        peer.wait_for(lambda snapshot: snapshot["groups"])
    ranks[0].kill(signal.SIGINT)
    assert ranks[0].code() != 0
    ranks[1].go()  # This rank arrives after the group has already failed.
    for text in rank_lost_errors(ranks[1:]):
        assert "rank 0" in text
        assert "interrupted" in text


LAUNCHER = """
import os, subprocess, sys
children = [subprocess.Popen([sys.executable, "-c", sys.argv[1], str(i), "2", sys.argv[2]]) for i in range(2)]
for child in children:
    child.wait()
"""

WORKER = """
import os, sys, time
import numpy as np
from support.ranks.numpy_ranks import BARRIER
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.wire.messages.groups import JoinGroup, GroupOptions, Member
rank, size, out = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
client = Client()
members = []
open(f"{out}/pid{rank}.tmp", "w").write(str(os.getpid()))
os.rename(f"{out}/pid{rank}.tmp", f"{out}/pid{rank}")
for other in range(size):
    while not os.path.exists(f"{out}/pid{other}"):
        time.sleep(0.01)
    pid = int(open(f"{out}/pid{other}").read())
    members.append(Member(rank=other, pid=pid, host="h", who=client.welcome.who))
gid = f"{int(members[0].pid):032x}"
group = client.join(JoinGroup(gid=gid, job="j", name="g", rank=rank, size=size, timeout_s=3600,
                              options=GroupOptions(), members=members))
for step in range(int(os.environ["STEPS"])):
    group.post(BARRIER).wait()
    if step == 20:
        open(f"{out}/running{rank}", "w").close()
group.close()
"""


def launch(tmp: Path, runtime_dir: Path, steps: int) -> tuple[subprocess.Popen[bytes], Path]:
    """Start a launcher with two ranks. They create marker files in the returned directory once they run."""
    out = tmp / f"launch{time.monotonic_ns()}"
    out.mkdir()
    env = {k: v for k, v in os.environ.items() if not k.startswith("FROGZMQ_")}
    env |= {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}", "FROGZMQ_RUNTIME_DIR": str(runtime_dir)}
    env |= {"TORCHELASTIC_RUN_ID": "none", "STEPS": str(steps)}
    with open(out / "log", "wb") as log:
        command = [sys.executable, "-c", LAUNCHER, WORKER, str(out)]
        return subprocess.Popen(command, env=env, stdout=log, stderr=log), out


@repeated(20)
def test_ranks_exit_with_their_launcher_and_the_next_launch_works(
    tmp_path: Path, machines: Machines, run: int
) -> None:
    (runtime_dir,) = machines(1)
    launcher, out = launch(tmp_path, runtime_dir, 1 << 30)
    wait_until(lambda: all((out / f"running{rank}").exists() for rank in range(2)), (out / "log").read_text)
    ranks = [int((out / f"pid{rank}").read_text()) for rank in range(2)]
    launcher.kill()
    launcher.wait()
    wait_until(lambda: not set(ranks) & set(running_pids([runtime_dir])), (out / "log").read_text)
    # Each rank either notices that the launcher was killed or fails because the other rank exited.
    assert f"The launcher (process {launcher.pid}) has died" in (out / "log").read_text()
    time.sleep([0.0, 0.9, 1.0, 1.1, 1.2][run % 5])  # Race with the idle shutdown of the first job's peer.
    launcher, out = launch(tmp_path, runtime_dir, 25)
    assert launcher.wait(DEADLINE_S) == 0, (out / "log").read_text()
    wait_until_exited([runtime_dir])


def test_client_that_reaches_an_exiting_peer_gets_a_new_peer(machines: Machines) -> None:
    (runtime_dir,) = machines(1)
    client = Client(runtime_dir)
    old_pid = client.welcome.pid
    member = Member(rank=0, pid=os.getpid(), host="h", who=client.welcome.who)
    client.join(
        JoinGroup(
            gid="ab" * 16,
            job="j",
            name="g",
            rank=0,
            size=1,
            timeout_s=20.0,
            options=GroupOptions(),
            members=[member],
        )
    ).close()
    with Local(runtime_dir / "peer.sock") as observer:
        client.close()
        wait_until(lambda: not any(row["rank"] for row in observer.peek()["processes"]), "the rank to leave")
        observer.peek()  # The peer has started its idle timeout before it answers again.
    os.kill(old_pid, signal.SIGSTOP)
    time.sleep(1.2)  # The peer's idle timeout expires while it is suspended and cannot exit.
    clients: list[Client] = []
    thread = threading.Thread(target=lambda: clients.append(Client(runtime_dir)))
    thread.start()
    time.sleep(0.3)
    os.kill(old_pid, signal.SIGCONT)
    thread.join(DEADLINE_S)
    assert not thread.is_alive()
    new_pid = clients[0].welcome.pid
    assert clients[0].peek()["process"]["pid"] == new_pid != old_pid
    clients[0].close()
    os.kill(new_pid, signal.SIGTERM)  # No rank has used this peer, so it would keep waiting for one.


@pytest.mark.cold_start  # the peer must still be starting
def test_rank_interrupted_while_starting_its_peer_leaves_no_process(
    tmp_path: Path, machines: Machines
) -> None:
    (runtime_dir,) = machines(1)
    env = {k: v for k, v in os.environ.items() if not k.startswith("FROGZMQ_")}
    env |= {"PYTHONPATH": str(ROOT), "FROGZMQ_RUNTIME_DIR": str(runtime_dir)}
    code = "import time; from frogzmq import Client; print('started', flush=True); Client(); time.sleep(60)"
    with subprocess.Popen(
        [sys.executable, "-c", code], env=env, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as rank:
        assert rank.stdout is not None
        assert rank.stdout.readline() == b"started\n"
        wait_until(lambda: set(running_pids([runtime_dir])) - {rank.pid}, "the peer's process")
        rank.send_signal(signal.SIGINT)
        wait_until_exited([runtime_dir])
    assert rank.returncode == -signal.SIGINT
    assert "no rank connected" not in (runtime_dir / "peer.log").read_text(), "the peer was left to time out"
