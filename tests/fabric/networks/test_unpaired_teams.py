"""Teams on machines that were never paired: under torchrun, in a Slurm job, and in imitated pods."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from support.networks.netns import Lan, netns_unavailable_reason
from support.peers.processes import ROOT
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.fabric.keys.invitations import make_invitation

pytestmark = [pytest.mark.integration, pytest.mark.netns, pytest.mark.torch, pytest.mark.timeout(400)]

# Each weight counts how often its sample's gradient was applied.
TRAIN = """
import os, sys, time
import torch, frogzmq
model = torch.nn.Embedding.from_pretrained(torch.zeros(4000, 1), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
team = frogzmq.Team(model, optimizer)
for indices in team.batches(torch.arange(4000), global_batch_size=10):
    team.backward(-model(indices).mean())
    model.weight.grad *= len(team.global_indices)
    optimizer.step()
    optimizer.zero_grad()
    if team.local_batch_sizes and not os.path.exists(sys.argv[0] + ".hurry"):
        print("step", team.step, "members", team.size, flush=True)
        time.sleep(0.5)
print("uses", model.weight.detach().round(decimals=3).unique().tolist(), "leader", team.is_leader)
"""


class Node:
    """A process on one machine, with its own temporary directory. All machines have the same machine ID."""

    def __init__(self, lan, number, directory, command, variables, home=None):
        self.log = directory / f"out{number}"
        local = directory / f"n{number}"
        local.mkdir()
        inherited = {
            key: text for key, text in os.environ.items() if not key.startswith(("FROGZMQ_", "XDG_"))
        }
        env = inherited | {"HOME": str(home or local), "TMPDIR": str(local), "OMP_NUM_THREADS": "1"}
        with open(self.log, "wb") as out:
            self.process = subprocess.Popen(
                lan.command(number, command, directory),
                env=env | {"PYTHONPATH": str(ROOT)} | variables,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=subprocess.STDOUT,
            )

    @property
    def text(self):
        return self.log.read_text()

    def wait_for(self, text, start=0):
        wait_until(lambda: text in self.text[start:], lambda: f"{text!r} in:\n{self.text}")

    def wait_for_members(self, count):
        self.wait_for(f"members {count}", len(self.text))

    def finish(self, code=0):
        assert self.process.wait(DEADLINE_S) == code, self.text


@pytest.fixture
def start(tmp_path_factory):
    """Return a function that starts a ``Node``. Its attribute ``directory`` is short enough for sockets."""
    if netns_unavailable_reason():
        pytest.skip(netns_unavailable_reason())
    nodes = []

    def start(number, command, variables, home=None):
        nodes.append(Node(start.lan, number, start.directory, command, variables, home))
        return nodes[-1]

    start.directory = tmp_path_factory.mktemp("u")
    start.script = start.directory / "train.py"
    start.script.write_text(TRAIN)
    with Lan(8) as start.lan:
        yield start
        for number in range(start.lan.count):
            listing = ["ip", "netns", "pids", start.lan.name(number)]
            for pid in subprocess.run(listing, capture_output=True, check=True).stdout.split():
                subprocess.run(["kill", "-KILL", pid], capture_output=True, check=False)
        for node in nodes:
            node.process.wait(DEADLINE_S)


def finish_as_one_team(start, nodes):
    Path(f"{start.script}.hurry").touch()
    for node in nodes:
        node.finish()
        assert "uses [1.0]" in node.text, node.text
    assert sum("leader True" in node.text for node in nodes) == 1


@pytest.mark.table("networks")
def test_torchrun_forms_one_team_although_the_nodes_have_different_arguments(start):
    def node(rank):
        options = f"--nnodes 2 --node-rank {rank} --master-addr {Lan.address(0)}".split()
        launcher = [sys.executable, "-m", "torch.distributed.run", *options]
        return start(rank, [*launcher, str(start.script), f"/data{rank}"], {})

    nodes = [node(0), node(1)]
    nodes[0].wait_for("step 0 members 2")
    finish_as_one_team(start, nodes)
    assert not list(start.directory.rglob("known.json"))


def test_the_tasks_of_srun_find_each_other_through_their_home(start):
    variables = {"SLURM_JOB_ID": "7", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "2"}
    nodes = [
        start(number, [sys.executable, str(start.script)], variables, start.directory) for number in (0, 1)
    ]
    nodes[0].wait_for("step 0 members 2")
    finish_as_one_team(start, nodes)


class Pods:
    """Each pod's script is PID 1. It has no multicast, its own disk, and the guide's variables."""

    def __init__(self, start):
        self._start = start
        self._listed = set()
        self._next_number = 0
        self._hosts = start.directory / "hosts"
        manifest = (ROOT / "docs/guides/schedulers.md").read_text()
        self._variables = dict(re.findall(r'name: (FROGZMQ_\w+), value: "?([^\s"]+)', manifest))

    def _publish(self):
        """Update the headless Service's name."""
        name = self._variables["FROGZMQ_ENROLL_HOSTS"]
        self._hosts.write_text("".join(f"{Lan.address(number)} {name}\n" for number in self._listed))

    def mount_secret(self, number, invitation):
        """Create or update a pod's Secret, which is a read-only file behind two links."""
        mount = self._start.directory / f"secret{number}"
        version = mount / f"..{time.time_ns()}"
        version.mkdir(parents=True)
        (version / "invitation").write_text(invitation.encode())
        (version / "invitation").chmod(0o444)
        (mount / "..new").symlink_to(version.name)
        (mount / "..new").replace(mount / "..data")
        if not (mount / "invitation").is_symlink():
            (mount / "invitation").symlink_to("..data/invitation")
        return mount / "invitation"

    def create(self, invitation):
        number, self._next_number = self._next_number, self._next_number + 1
        self._listed.add(number)
        self._publish()
        prepare = 'ip link set eth0 multicast off && mount --bind "$0" /etc/hosts && exec "$@"'
        container = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", prepare]
        variables = self._variables | {"FROGZMQ_INVITATION_FILE": str(self.mount_secret(number, invitation))}
        pod = self._start(
            number, [*container, str(self._hosts), sys.executable, str(self._start.script)], variables
        )
        pod.number = number
        return pod

    def delete(self, pod):
        (first_process,) = psutil.Process(pod.process.pid).children()
        first_process.terminate()
        pod.finish(128 + signal.SIGTERM)
        self._listed.remove(pod.number)
        self._publish()


@pytest.mark.table("networks")
def test_a_team_of_pods_continues_while_each_is_replaced(start):
    cluster, invitation = Pods(start), make_invitation(time.time() + 3600)
    pods = [cluster.create(invitation) for _ in range(3)]
    pods[0].wait_for("members 3")
    for _ in range(3):
        cluster.delete(pods.pop(0))
        pods[0].wait_for_members(2)
        pods.append(cluster.create(invitation))
        pods[-1].wait_for("members 3")
        assert "step 0 " not in pods[-1].text
    finish_as_one_team(start, pods)


@pytest.mark.table("networks")
def test_a_pod_with_a_wrong_expired_or_revoked_secret_is_refused(start):
    cluster, invitation = Pods(start), make_invitation(time.time() + 3600)
    pods = [cluster.create(invitation) for _ in range(3)]
    pods[0].wait_for("members 3")

    expired = cluster.create(make_invitation(time.time() - 1))
    expired.finish(1)
    assert "expired on" in expired.text

    wrong = cluster.create(make_invitation(time.time() + 3600))
    wrong.wait_for("refused this machine's invitation")
    cluster.delete(wrong)

    replacement = make_invitation(time.time() + 3600)
    for pod in pods:
        cluster.mount_secret(pod.number, replacement)
    for pod in pods:
        pod.wait_for("was replaced or removed")
    pods[0].wait_for_members(3)
    revoked = cluster.create(invitation)
    revoked.wait_for("refused this machine's invitation")
    cluster.delete(revoked)

    assert "members" not in re.sub(r"team .*", "", wrong.text + revoked.text)
    finish_as_one_team(start, pods)
