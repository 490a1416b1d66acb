"""Jobs on a LAN of network namespaces, mostly with the default configuration."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest
from support.networks.netns import Lan, netns_unavailable_reason
from support.peers.fabrics import ZmqFabric
from support.peers.processes import ROOT, Fleet
from support.ranks.reference import reference
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.wire.messages.groups import Failed

pytestmark = [pytest.mark.integration, pytest.mark.netns]

RANK = """
import hashlib, os, socket, sys, time
import torch, torch.distributed as dist
import frogzmq
torch.set_num_threads(1)
started = time.monotonic()
dist.init_process_group("frogzmq")
rank, size = dist.get_rank(), dist.get_world_size()
tensor = torch.arange(262144, dtype=torch.float32) + rank
dist.all_reduce(tensor)
expected = size * torch.arange(262144, dtype=torch.float32) + sum(range(size))
assert torch.equal(tensor, expected), (tensor[:4], expected[:4])
digest = hashlib.sha256(tensor.numpy().tobytes()).hexdigest()
print("host name resolves to", socket.gethostbyname(socket.gethostname()), flush=True)
print("done", digest, f"{time.monotonic() - started:.2f} s", flush=True)
dist.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def _skip_if_unavailable() -> None:
    if netns_unavailable_reason():
        pytest.skip(netns_unavailable_reason())


@pytest.fixture
def lan() -> Iterator[Lan]:
    """Three machines."""
    with Lan(3) as lan:
        yield lan


class Job:
    """Starts ranks with torchrun's environment variables. ``placement`` lists the machine of each rank."""

    def __init__(
        self, lan: Lan, directory: Path, placement: Sequence[int], script: str = RANK, **env: str
    ) -> None:
        self.dirs = [directory / f"m{machine}" for machine in range(max(placement) + 1)]
        self.outputs = [directory / f"out{rank}" for rank in range(len(placement))]
        self.processes = []
        (directory / "rank.py").write_text(script)
        for runtime_dir in self.dirs:
            runtime_dir.mkdir(mode=0o700)
        for rank, machine in enumerate(placement):
            rank_env = {name: text for name, text in os.environ.items() if not name.startswith("FROGZMQ_")}
            rank_env |= {
                "RANK": str(rank),
                "WORLD_SIZE": str(len(placement)),
                "MASTER_ADDR": lan.address(placement[0]),
                "MASTER_PORT": "29511",
                "FROGZMQ_RUNTIME_DIR": os.fspath(self.dirs[machine]),
                "OMP_NUM_THREADS": "1",
                "PYTHONPATH": os.fspath(ROOT),
                **env,
            }
            with open(self.outputs[rank], "wb") as output_file:
                self.processes.append(
                    subprocess.Popen(
                        lan.command(machine, [sys.executable, os.fspath(directory / "rank.py")], directory),
                        stdin=subprocess.DEVNULL,
                        stdout=output_file,
                        stderr=subprocess.STDOUT,
                        env=rank_env,
                    )
                )

    def text(self) -> str:
        """Return the output of all ranks and the logs of all peers."""
        files = [*self.outputs, *(directory / "peer.log" for directory in self.dirs)]
        return "\n".join(f"--- {f.parent.name}/{f.name}\n{f.read_text()}" for f in files if f.exists())

    def log(self, machine: int) -> str:
        """Return the log of a machine's peer."""
        return (self.dirs[machine] / "peer.log").read_text()

    def finish(self) -> list[str]:
        """Wait until all ranks and the peers that they started have exited. Return each rank's output."""
        try:
            codes = [process.wait(DEADLINE_S) for process in self.processes]
            assert codes == [0] * len(codes), self.text()
            wait_until(
                lambda: not any((directory / "peer.sock").exists() for directory in self.dirs),
                lambda: f"the peers to exit:\n{self.text()}",
            )
        finally:
            self.kill()
        return [output.read_text() for output in self.outputs]

    def kill(self) -> None:
        """Kill the remaining ranks and peers. A peer's pid is read from its lock file."""
        for process in self.processes:
            if process.poll() is None:
                process.kill()
                process.wait()
        for directory in self.dirs:
            pid = (directory / "peer.lock").read_text().strip() if (directory / "peer.lock").exists() else ""
            if pid and (directory / "peer.sock").exists():
                try:
                    os.kill(int(pid), signal.SIGKILL)
                except ProcessLookupError:
                    pass


@pytest.mark.table("networks", in_ci=["2"])
@pytest.mark.torch
@pytest.mark.parametrize("size", [2, pytest.param(3, marks=pytest.mark.slow)])
def test_host_name_that_resolves_to_loopback_needs_no_configuration(
    lan: Lan, tmp_path: Path, size: int
) -> None:
    job = Job(lan, tmp_path, range(size))
    outputs = job.finish()
    digests = set()
    for text in outputs:
        assert "host name resolves to 127.0.1.1" in text
        digests.add(text.split("done ")[1].split()[0])
    assert len(digests) == 1
    for rank in range(size):
        log = job.log(rank)
        others = [lan.address(other) for other in range(size) if other != rank]
        assert f"is ready. Endpoints: tcp://{lan.address(rank)}:" in log
        for other in others:
            assert f"is up at tcp://{other}:" in log
        assert log.count("(encrypted)") == len(others)
        assert "127.0.1.1" not in log


EXTENTS = os.fspath(ROOT / "tests/backend/tensors/test_extents.py")
ALL_COLLECTIVES = f"""
import importlib.util, sys
import torch, torch.distributed as dist
torch.set_num_threads(1)
sys.path.insert(0, {os.fspath(ROOT / "tests")!r})
spec = importlib.util.spec_from_file_location("extents", {EXTENTS!r})
extents = importlib.util.module_from_spec(spec)
spec.loader.exec_module(extents)
dist.init_process_group("frogzmq")
extents.everything(dist.get_rank(), dist.get_world_size())
dist.destroy_process_group()
print("passed", flush=True)
"""


@pytest.mark.soak
@pytest.mark.torch
@pytest.mark.slow
@pytest.mark.parametrize("placement", [[0, 1, 1, 2, 2, 2], [2, 1, 2, 0, 1, 2]], ids=str)
def test_collectives_with_one_two_and_three_ranks_per_machine(
    lan: Lan, tmp_path: Path, placement: list[int]
) -> None:
    job = Job(lan, tmp_path, placement, ALL_COLLECTIVES)
    for text in job.finish():
        assert text.splitlines()[-1] == "passed"
    for machine in range(3):
        assert job.log(machine).count("(encrypted)") == 2


UNKNOWN_PEER = """
import sys, time, zmq
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Hello
address, port, pub, server_key = sys.argv[1:]
identity = Identity(peer="00000000000000aa", instance="1-x", name="unknown", endpoints=[])
context = zmq.Context()
def connect(kind, port, curve):
    socket = context.socket(kind)
    socket.linger = 0
    if curve:
        socket.curve_publickey, socket.curve_secretkey = zmq.curve_keypair()
        socket.curve_serverkey = curve
    if kind == zmq.SUB:
        socket.setsockopt(zmq.SUBSCRIBE, b"")
    else:
        socket.identity = b"00000000000000aa:1-x:c"
    socket.connect(f"tcp://{address}:{port}")
    if kind != zmq.SUB:
        try:
            socket.send(frames.encode(Hello(who=identity)), zmq.NOBLOCK)
        except zmq.Again:  # The handshake was already rejected, so a blocking send would never return.
            pass
    return socket
wrong_key = zmq.curve_keypair()[0]
sockets = {
    "unknown key": connect(zmq.DEALER, port, server_key.encode()),
    "another server's key": connect(zmq.DEALER, port, wrong_key),
    "no encryption": connect(zmq.DEALER, port, b""),
    "announcements": connect(zmq.SUB, pub, server_key.encode()),
    "plaintext announcements": connect(zmq.SUB, pub, b""),
}
time.sleep(2.0)
print([name for name, socket in sockets.items() if socket.poll(0)])
context.destroy(linger=0)
"""


def all_reduce(count: int) -> Descriptor:
    return Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (count,))


def check_exact_sum(fabric: ZmqFabric, count: int) -> None:
    """Run one all-reduce of ``count`` floats and check that the result is exact."""
    rng = np.random.default_rng(count)
    world = len(fabric.placement)
    data = [rng.standard_normal(count).astype(np.float32).tobytes() for _ in range(world)]
    expected = reference(all_reduce(count), data, [(rank,) for rank in range(world)], Order.MACHINE)
    assert (
        fabric.run([(all_reduce(count), contribution) for contribution in data]) == [bytes(expected)] * world
    )


@pytest.mark.table("networks")
def test_unknown_peer_gets_no_reply_and_does_not_disturb_a_shard_mode_job(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        config = "pub_port = 29651"
        peers = [
            fleet.start(before=lan.setns_code(number), config=config, ready=False) for number in range(3)
        ]
        fabric = ZmqFabric([0, 1, 2], Mode.SHARD, Order.MACHINE, [peer.wait_ready() for peer in peers])
        try:
            snapshot = peers[0].peek()
            ports = snapshot["fabric"]
            arguments = [lan.address(0), *(str(ports[n]) for n in ("port", "pub_port"))]
            command = [sys.executable, "-c", UNKNOWN_PEER, *arguments, snapshot["me"]["key"]]
            unknown_peer = subprocess.Popen(
                lan.command(2, command), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT
            )
            for count in (0, 1000, 700_001):
                check_exact_sum(fabric, count)
            assert unknown_peer.communicate(timeout=60)[0].strip() == "[]", "an unknown peer received a reply"
            check_exact_sum(fabric, 5000)
        finally:
            fabric.close()
        after = peers[0].peek()
        assert sorted(row["name"] for row in after["peers"]) == ["machine1", "machine2"]
        assert after["fabric"]["denied_keys"] >= 2
        assert after["counters"]["rejected_frames"] == 0
        assert all(link["encrypted"] for link in after["fabric"]["links"])
        peers[0].wait_for_log("is not allowed here")


@pytest.mark.table("networks")
def test_link_is_plaintext_if_both_machines_turn_encryption_off(lan: Lan, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peers = [
            fleet.start(before=lan.setns_code(number), config='encryption = "off"', ready=False)
            for number in range(2)
        ]
        fabric = ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, [peer.wait_ready() for peer in peers])
        try:
            check_exact_sum(fabric, 300_000)
            links = peers[0].peek()["fabric"]["links"]
            assert [link["encrypted"] for link in links if link["up"]] == [False]
        finally:
            fabric.close()
        assert f"is up at tcp://{lan.address(1)}:" in peers[0].text()
        assert "(plaintext)" in peers[0].text()


@pytest.mark.soak
@pytest.mark.slow
def test_error_names_the_unreachable_machine_and_its_address(lan: Lan, tmp_path: Path) -> None:
    unused_address = "10.77.3.99"
    with Fleet(tmp_path) as fleet:
        first = fleet.start(before=lan.setns_code(0), ready=False)
        second = fleet.start(
            before=lan.setns_code(1), config=f'advertise = ["{unused_address}"]', name="beta", ready=False
        )
        connections = [first.wait_ready().local(), second.wait_ready().local()]
        identities = [local.welcome.who for local in connections]
        connections[0].join(
            0, identities
        )  # The other machine never joins, so it does not connect to this one.
        failed = connections[0].expect(Failed)
        assert "beta" in failed.text
        assert f"tcp://{unused_address}:" in failed.text
        assert identities[1].endpoints[0].startswith(f"tcp://{unused_address}:")
        print(failed.text)
