"""Creates the two machines and runs the benchmark's jobs on them. Runs in a sandbox, which cleans up.

The argument is the ``LanSpec`` as JSON. The output has a message for each ``SampleBlock``.
"""

from __future__ import annotations

import signal
import sys
import tempfile
from dataclasses import asdict

from frogzmq.errors import FrogError
from frogzmq.fabric.config import environment
from frogzmq.workbench.bench.lan import cpus
from frogzmq.workbench.bench.lan.spec import LanSpec
from frogzmq.workbench.bench.launch import Collector, RankFailed, Ranks
from frogzmq.workbench.bench.measure import emit, merge_ranks
from frogzmq.workbench.bench.spec import RankLayout, Spec
from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.lab import INTERFACE_NAME
from frogzmq.workbench.lab.pairing import pair_machines
from frogzmq.workbench.lab.run import MASTER_PORT

NAMES = ("one", "two")
ADDRESSES = ("10.77.0.1", "10.77.0.2")
BURST_S = 0.004  # The link may send this much at once after a pause, within the limits below.
MIN_BURST_BYTES = 16 << 10
MAX_BURST_BYTES = 512 << 10
POLL_INTERVAL_S = 0.5
STARTUP_TIMEOUT_S = 180.0
MAX_COMPUTE_S_PER_BYTE = 2e-7  # for the timeout; about twenty times the usual time


def create_link(rate_bps: float) -> None:
    burst_bytes = min(max(int(rate_bps / 8 * BURST_S), MIN_BURST_BYTES), MAX_BURST_BYTES)
    limit = f"tbf rate {rate_bps:.0f}bit burst {burst_bytes} latency 20ms"
    for name in NAMES:
        namespaces.create(name)
    namespaces.connect(NAMES[0], INTERFACE_NAME, NAMES[1], INTERFACE_NAME)
    for name, address in zip(NAMES, ADDRESSES, strict=True):
        namespaces.bring_up(name, INTERFACE_NAME, f"{address}/24")
        namespaces.run_command(*f"tc -n {name} qdisc add dev {INTERFACE_NAME} root {limit}".split())


class LanRanks(Ranks):
    """One rank on each of the two machines, which are paired and have their own cores."""

    def __init__(self, lan: LanSpec, job: Spec, collector: Collector) -> None:
        super().__init__(collector.layout, job.worker_command(), on_line=collector.on_line)
        self._is_team = "team" in job.backends
        self._cpus = cpus.divide_cpus(cpus.physical_cores(), lan.cores)
        pair_machines(self.runtime_dirs, ADDRESSES, f"workers = {lan.workers}\n")

    def command_and_environment(self, rank: int, port: str) -> tuple[list[str], dict[str, str]]:
        # The user's settings describe the real machine, and may name its identity and addresses.
        env = {name: value for name, value in environment().items() if not name.startswith("FROGZMQ_")}
        env["FROGZMQ_RUNTIME_DIR"] = str(self.runtime_dirs[rank])
        env["FROGZMQ_CONFIG"] = str(self.runtime_dirs[rank] / "peer.toml")
        if not self._is_team:
            env |= {
                "RANK": str(rank),
                "LOCAL_RANK": "0",
                "WORLD_SIZE": "2",
                "MASTER_ADDR": ADDRESSES[0],
                "MASTER_PORT": str(MASTER_PORT),
                "GLOO_SOCKET_IFNAME": INTERFACE_NAME,
            }
        pinned = ["taskset", "-c", ",".join(map(str, self._cpus[rank])), *self.command]
        return namespaces.command_in(NAMES[rank], pinned), env


def run_job(lan: LanSpec, job: Spec) -> None:
    """Measure one system with new ranks and peers. Raises ``RankFailed`` if a rank fails or times out."""
    total_bytes = sum(nbytes * (sum(job.warmup_blocks) + job.block_lengths[nbytes]) for nbytes in job.sizes)
    timeout_s = STARTUP_TIMEOUT_S + total_bytes * (3 * 8 / lan.rate_bps + MAX_COMPUTE_S_PER_BYTE)
    collector = Collector(RankLayout(2, 2))
    with LanRanks(lan, job, collector) as ranks:
        try:
            ranks.wait(timeout_s, poll_interval_s=POLL_INTERVAL_S)
        except RankFailed as error:
            message = f"In the {job.backends[0]} job: {error}"
            if any(process.returncode == -signal.SIGKILL for process in ranks.processes.all):
                message += "\nIf the machine ran out of memory, use smaller --sizes."
            raise RankFailed(message) from None
    for one, two in zip(*collector.blocks, strict=True):
        block = merge_ranks([one, two])
        block.sent = [*one.sent, *two.sent]  # Each rank has counted only its own machine.
        emit("block", **asdict(block))


def main(lan: LanSpec) -> None:
    tempfile.tempdir = "/run"  # It disappears with the sandbox.
    create_link(lan.rate_bps)
    for job in lan.jobs():
        run_job(lan, job)


if __name__ == "__main__":
    try:
        main(LanSpec.model_validate_json(sys.argv[1]))
    except FrogError as error:
        sys.exit(str(error))
