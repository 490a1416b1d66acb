"""Measure how long the store takes to copy a file to one machine and to three, and compare with rsync.

Four paired machines are emulated by network namespaces on one bridge. The kernel limits each machine's upload
and download rate (tc tbf). The times are those of the commands, `frogzmq store get` and `rsync`, including
their startup. Every copy is compared with the original. Needs Linux, root and rsync.

    sudo python tools/benchmarks/store_bench.py [--mb 500] [--mbit 100]
"""

from __future__ import annotations

import argparse
import filecmp
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from frogzmq.base.platform.processes import terminate
from frogzmq.workbench.lab import namespaces

MACHINES = 4
FROGZMQ = (sys.executable, "-m", "frogzmq")
STARTUP_TIMEOUT_S = 60.0


class Machine:
    def __init__(self, number: int, root: Path) -> None:
        self.name = f"m{number}"
        self.namespace = f"storebench{os.getpid()}{self.name}"
        self.address = f"10.79.0.{number + 1}"
        self.directory = root / self.name
        self.directory.mkdir(mode=0o700)
        self.env = {key: value for key, value in os.environ.items() if not key.startswith("FROGZMQ_")}
        self.env |= {"FROGZMQ_RUNTIME_DIR": str(self.directory / "run")}

    def command_here(self, words: list[str]) -> Sequence[str]:
        return namespaces.command_in(self.namespace, words)

    def start(self, *command: object, **options: Any) -> subprocess.Popen[str]:
        arguments = self.command_here([str(word) for word in command])
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(arguments, env=self.env, encoding="utf-8", **(pipes | options))

    def frogzmq(self, *arguments: object) -> str:
        return output_of(self.start(*FROGZMQ, *arguments))

    def is_peer_ready(self) -> bool:
        return "is ready" in (self.directory / "peer.log").read_text(encoding="utf-8")

    def sent_bytes(self) -> int:
        """Return the bytes that this machine's network interface has sent."""
        return int(output_of(self.start("cat", "/sys/class/net/eth0/statistics/tx_bytes")))

    @contextmanager
    def daemon(self, name: str, *command: object) -> Iterator[subprocess.Popen[str]]:
        with (self.directory / f"{name}.log").open("w", encoding="utf-8") as log:
            process = self.start(*command, stdout=log, stderr=log)
            try:
                yield process
            finally:
                terminate([process], STARTUP_TIMEOUT_S)


def output_of(process: subprocess.Popen[str]) -> str:
    output, errors = process.communicate()
    if process.returncode:
        sys.exit(f"{process.args!r} failed:\n{errors}")
    return output


def wait_until(condition: Callable[[], object], subject: str) -> None:
    deadline = time.monotonic() + STARTUP_TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"Timed out waiting for {subject}.")
        time.sleep(0.2)


def build_network(machines: Sequence[Machine], mbit: float, stack: ExitStack) -> None:
    switch = f"{machines[0].namespace}switch"
    for namespace in (switch, *(machine.namespace for machine in machines)):
        stack.callback(namespaces.delete, namespace)
        namespaces.create(namespace)
    namespaces.ip(switch, "link add br0 up type bridge")
    limit = f"tbf rate {mbit}mbit burst 128kb latency 20ms"
    for machine in machines:
        namespaces.connect(switch, machine.name, machine.namespace, "eth0")
        namespaces.ip(switch, f"link set {machine.name} master br0 up")
        namespaces.bring_up(machine.namespace, "eth0", f"{machine.address}/24")
        for owner, device in ((machine.namespace, "eth0"), (switch, machine.name)):
            namespaces.run_command(*f"tc -n {owner} qdisc add dev {device} root {limit}".split())


def start_paired_peers(machines: Sequence[Machine], stack: ExitStack) -> None:
    for machine in machines:
        stack.enter_context(machine.daemon("peer", *FROGZMQ, "peer"))
    for machine in machines:
        wait_until(machine.is_peer_ready, f"the peer of {machine.name}")
    for machine in machines[1:]:
        machine.frogzmq("join", max(machines[0].frogzmq("invite").split(), key=len))
    wait_until_connected(machines)


def wait_until_connected(machines: Sequence[Machine]) -> None:
    def is_connected(machine: Machine) -> bool:
        peers = json.loads(machine.frogzmq("peek", "--once", "--json"))["peers"]
        return sum(peer["state"] == "up" for peer in peers) == len(machines) - 1

    wait_until(lambda: all(map(is_connected, machines)), "the peers to connect")


def start_worker(machine: Machine, launcher: Machine, stack: ExitStack) -> subprocess.Popen[str]:
    machine.frogzmq("worker", "allow", json.loads(launcher.frogzmq("peek", "--once", "--json"))["me"]["peer"])
    process = stack.enter_context(machine.daemon("worker", *FROGZMQ, "worker"))
    log = machine.directory / "worker.log"
    wait_until(lambda: "runs jobs from" in log.read_text("utf-8"), f"the worker of {machine.name}")
    return process


def measure(
    source: Machine, receivers: Sequence[Machine], original: Path, command: Sequence[object]
) -> dict[str, float]:
    """Run ``command DESTINATION`` on all receivers at once, and check the copies."""
    copies = [machine.directory / "copy" for machine in receivers]
    sent_before = source.sent_bytes()
    started_at = time.monotonic()
    for process in [machine.start(*command, copy) for machine, copy in zip(receivers, copies, strict=True)]:
        output_of(process)
    seconds = time.monotonic() - started_at
    uploaded = (source.sent_bytes() - sent_before) / original.stat().st_size
    for copy in copies:
        filecmp.clear_cache()
        if not filecmp.cmp(original, copy, shallow=False):
            sys.exit(f"{copy} differs from the original.")
        copy.unlink()
    return {"seconds": round(seconds, 2), "source_uploaded_copies": round(uploaded, 2)}


def write_random(path: Path, megabytes: int) -> None:
    with path.open("wb") as file:
        for _ in range(megabytes):
            file.write(os.urandom(10**6))


def run(root: Path, megabytes: int, mbit: float, stack: ExitStack) -> dict[str, dict[str, float]]:
    machines = [Machine(number, root) for number in range(MACHINES)]
    source, *receivers = machines
    build_network(machines, mbit, stack)
    start_paired_peers(machines, stack)
    original = source.directory / "data"
    results = {}
    for name, targets in (("store_1_copy", receivers[:1]), ("store_3_copies", receivers)):
        write_random(original, megabytes)  # new content, so that no receiver has any of it
        digest = source.frogzmq("store", "add", original).strip()
        results[name] = measure(source, targets, original, (*FROGZMQ, "store", "get", digest))
    config = source.directory / "rsyncd.conf"
    config.write_text(f"[files]\npath = {source.directory}\nuid = 0\nreverse lookup = no\n", encoding="utf-8")
    with source.daemon("rsync", "rsync", "--daemon", "--no-detach", f"--config={config}"):
        url = f"rsync://{source.address}/files/data"
        wait_until(lambda: receivers[0].start("rsync", url, stdout=subprocess.DEVNULL).wait() == 0, "rsync")
        results["rsync_3_copies"] = measure(source, receivers, original, ("rsync", url))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mb", type=int, default=500, help="size of the file in MB (default: 500)")
    parser.add_argument("--mbit", type=float, default=100, help="link rate in Mbit/s (default: 100)")
    args = parser.parse_args()
    if args.mb <= 0 or args.mbit <= 0:
        parser.error("--mb and --mbit must be positive.")
    if missing := [program for program in ("ip", "tc", "rsync") if shutil.which(program) is None]:
        parser.error(f"Install {', '.join(missing)} first.")
    if os.geteuid():
        parser.error("Creating network namespaces requires root.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # remove the namespaces
    with tempfile.TemporaryDirectory(prefix="store-bench-") as root, ExitStack() as stack:
        results = run(Path(root), args.mb, args.mbit, stack)
    ratio = results["store_3_copies"]["seconds"] / results["store_1_copy"]["seconds"]
    print(json.dumps({"mb": args.mb, "mbit": args.mbit, **results, "ratio": round(ratio, 2)}, indent=2))


if __name__ == "__main__":
    main()
