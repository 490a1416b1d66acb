"""Creates the two machines and runs the benchmark's jobs on them. Runs in a sandbox, which cleans up.

The argument is the ``LanSpec`` as JSON. Each line of the output is a ``RoundResult``.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
import time
from itertools import product
from pathlib import Path

from frogzmq.config import environment
from frogzmq.workbench.bench.lan import cpus
from frogzmq.workbench.bench.lan.spec import LanSpec, Measurement, RoundResult
from frogzmq.workbench.bench.spec import RESULT_PREFIX
from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.emulator import LabError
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
SHOWN_LOG_LINES = 15


def create_link(rate_bps: float) -> None:
    burst_bytes = min(max(int(rate_bps / 8 * BURST_S), MIN_BURST_BYTES), MAX_BURST_BYTES)
    limit = f"tbf rate {rate_bps:.0f}bit burst {burst_bytes} latency 20ms"
    for name in NAMES:
        namespaces.create(name)
    namespaces.connect(NAMES[0], INTERFACE_NAME, NAMES[1], INTERFACE_NAME)
    for name, address in zip(NAMES, ADDRESSES, strict=True):
        namespaces.bring_up(name, INTERFACE_NAME, f"{address}/24")
        namespaces.run_command(*f"tc -n {name} qdisc add dev {INTERFACE_NAME} root {limit}".split())


def _start_rank(spec: LanSpec, system: str, rank: int, runtime_dir: Path) -> subprocess.Popen[bytes]:
    # The user's settings describe the real machine, and may name its identity and addresses.
    env = {name: value for name, value in environment().items() if not name.startswith("FROGZMQ_")}
    env |= {"FROGZMQ_RUNTIME_DIR": str(runtime_dir), "FROGZMQ_CONFIG": str(runtime_dir / "peer.toml")}
    if system != "team":
        env |= {
            "RANK": str(rank),
            "LOCAL_RANK": "0",
            "WORLD_SIZE": "2",
            "MASTER_ADDR": ADDRESSES[0],
            "MASTER_PORT": str(MASTER_PORT),
            "GLOO_SOCKET_IFNAME": INTERFACE_NAME,
        }
    own_cpus = cpus.divide_cpus(cpus.physical_cores(), spec.cores)[rank]
    machine = namespaces.command_in(NAMES[rank], ["taskset", "-c", ",".join(map(str, own_cpus))])
    worker = [sys.executable, "-m", "frogzmq.workbench.bench.lan.worker", spec.model_dump_json(), system]
    with (runtime_dir / "rank.log").open("wb") as log:
        return subprocess.Popen([*machine, *worker], env=env, stdout=log, stderr=log)


def _read_log(runtime_dir: Path) -> list[str]:
    return (runtime_dir / "rank.log").read_text(errors="replace").splitlines()


def _describe_failure(code: int | None, timeout_s: float, log: list[str]) -> str:
    if code == -signal.SIGKILL:
        return "was killed by SIGKILL. If the machine ran out of memory, use smaller --sizes."
    problem = f"did not finish within {timeout_s:.0f} s" if code is None else f"exited with code {code}"
    lines = [line for line in log if not line.startswith(RESULT_PREFIX)]
    return "\n".join([f"{problem}. Its last output was:", *lines[-SHOWN_LOG_LINES:]])


def run_job(spec: LanSpec, system: str, directory: Path) -> list[RoundResult]:
    """Measure one system with new ranks and peers. Raises ``LabError`` if a rank fails or times out."""
    total_bytes = sum(nbytes * sum(spec.iterations(nbytes)) for nbytes in spec.sizes)
    timeout_s = STARTUP_TIMEOUT_S + total_bytes * (3 * 8 / spec.rate_bps + MAX_COMPUTE_S_PER_BYTE)
    deadline = time.monotonic() + timeout_s
    runtime_dirs = [directory / name for name in NAMES]
    pair_machines(runtime_dirs, ADDRESSES, f"workers = {spec.workers}\n")
    ranks = [_start_rank(spec, system, rank, runtime_dir) for rank, runtime_dir in enumerate(runtime_dirs)]
    while (codes := [process.poll() for process in ranks]) != [0, 0]:
        for rank, code in enumerate(codes):
            if code or (code is None and time.monotonic() > deadline):
                problem = _describe_failure(code, timeout_s, _read_log(runtime_dirs[rank]))
                raise LabError(f"Rank {rank} of the {system} job {problem}")
        time.sleep(POLL_INTERVAL_S)
    for name in NAMES:
        namespaces.terminate_processes(name)
    one, two = (
        [Measurement.model_validate_json(line[1:]) for line in log if line.startswith(RESULT_PREFIX)]
        for log in map(_read_log, runtime_dirs)
    )
    return [RoundResult(machines=pair) for pair in zip(one, two, strict=True)]


def main(spec: LanSpec) -> None:
    create_link(spec.rate_bps)
    # Each model needs its own processes, because peak memory covers a process's whole life.
    size_groups = [(nbytes,) for nbytes in spec.sizes] if spec.training else [spec.sizes]
    for sizes, _, system in product(size_groups, range(spec.rounds), spec.systems):
        directory = Path(tempfile.mkdtemp(dir="/run"))
        for result in run_job(spec.model_copy(update={"sizes": sizes}), system, directory):
            print(RESULT_PREFIX + result.model_dump_json(), flush=True)


if __name__ == "__main__":
    try:
        main(LanSpec.model_validate_json(sys.argv[1]))
    except LabError as error:
        sys.exit(str(error))
