"""Runs a ``Job``, which is the argument, on two emulated machines. It needs a sandbox, which cleans up."""

import os
import sys
import time
from pathlib import Path

from gpu_plans import Job

from frogzmq.workbench.bench.lan.machines import ADDRESSES, NAMES, create_link
from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.lab import INTERFACE_NAME
from frogzmq.workbench.lab.pairing import pair_machines
from frogzmq.workbench.processes import Processes

GRACE_S = 2.0
POLL_INTERVAL_S = 0.1


def environment_of(machine: int, runtime_dir: Path) -> dict[str, str]:
    return os.environ | {
        "MACHINE": str(machine),
        "FROGZMQ_RUNTIME_DIR": str(runtime_dir),
        "GLOO_SOCKET_IFNAME": INTERFACE_NAME,
        # NCCL refuses two ranks on one GPU, unless they seem to be on different hosts.
        "NCCL_HOSTID": NAMES[machine],
        "NCCL_SOCKET_IFNAME": INTERFACE_NAME,
        "NCCL_NET": "Socket",
    }


def main(job: str) -> int:
    create_link(Job.model_validate_json(job).link.rate_bps)
    runtime_dirs = [Path("/run", name) for name in NAMES]
    pair_machines(runtime_dirs, ADDRESSES)
    program = [sys.executable, str(Path(__file__).with_name("gpu_training.py")), job]
    with Processes(GRACE_S) as processes:
        for machine, name in enumerate(NAMES):
            env = environment_of(machine, runtime_dirs[machine])
            processes.start(
                namespaces.command_in(name, program), env, lambda line: sys.stdout.write(f"{line}\n")
            )
        while True:  # The caller has the deadline.
            codes = [process.poll() for process in processes.all]
            if any(codes) or None not in codes:
                return next(filter(None, codes), 0)
            time.sleep(POLL_INTERVAL_S)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
