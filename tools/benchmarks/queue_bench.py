"""Measure the job queue with a long sweep: the delay between jobs, the commands, and the cost of polling.

A laptop and two workers run on this machine's loopback interface. The script only notes when it starts and
ends. A command's time includes its startup, and CPU use is in percent of one core. Needs Linux or macOS.

    python tools/benchmarks/queue_bench.py [--lines 1000] [--window 15] [--handovers 12]
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import chain
from pathlib import Path

import psutil
from store_bench import FROGZMQ, Machine, output_of, start_worker, wait_until, wait_until_connected

from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.keys.known_hosts import KnownHosts

COMMAND_RUNS = 3
SETTLE_S = 3.0  # before CPU use is measured
# Each worker's jobs append their times to one file. They sleep while the file `hold` exists.
SCRIPT = """
import os, pathlib, sys, time

def note(event):
    with pathlib.Path(os.environ["FROGZMQ_RUNTIME_DIR"]).with_name(event).open("a") as file:
        print(time.time(), file=file)

note("starts")
while os.path.exists({hold!r}):
    time.sleep(0.1)
pathlib.Path(sys.argv[1]).mkdir(parents=True)
pathlib.Path(sys.argv[1], "model").write_text(str(sys.argv))
print(sys.argv)
note("ends")
"""


class LoopbackMachine(Machine):
    """A machine whose peer neither multicasts nor listens on a network."""

    def __init__(self, number: int, root: Path) -> None:
        super().__init__(number, root)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.state = self.directory / "run"
        self.state.mkdir(mode=0o700)
        self.key = load_or_create(self.state).public
        config = self.directory / "config.toml"
        settings = f'name = "{self.name}"\ndiscover = false\nbind = "127.0.0.1"\nport = {self.port}\n'
        config.write_text(settings, encoding="utf-8")
        self.env["FROGZMQ_CONFIG"] = os.fspath(config)
        self.env.pop("PYTHONDONTWRITEBYTECODE", None)
        self.processes: dict[str, psutil.Process] = {}

    def command_here(self, words: list[str]) -> Sequence[str]:
        return words

    def trust(self, others: Sequence[LoopbackMachine]) -> None:
        with KnownHosts(self.state).edit() as hosts:
            for other in others:
                hosts.allow(other.key, other.name, [f"tcp://127.0.0.1:{other.port}"])

    def start_peer(self, stack: ExitStack) -> None:
        self.processes["peer"] = psutil.Process(
            stack.enter_context(self.daemon("peer", *FROGZMQ, "peer")).pid
        )
        wait_until(self.is_peer_ready, f"the peer of {self.name}")

    def times(self, event: str) -> list[float]:
        """Return when this worker's scripts have noted ``starts`` or ``ends``."""
        path = self.directory / event
        return list(map(float, path.read_text("utf-8").split())) if path.exists() else []


class Site:
    """A laptop with a project, and two workers. The first of them becomes the keeper."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.machines = [LoopbackMachine(number, root) for number in range(3)]
        self.laptop, *self.workers = self.machines
        self.laptop_peer = stack.enter_context(ExitStack())
        self.hold = root / "hold"
        for machine in self.machines:
            machine.trust([other for other in self.machines if other is not machine])
            machine.start_peer(self.laptop_peer if machine is self.laptop else stack)
        wait_until_connected(self.machines)
        for worker in self.workers:
            worker.processes["worker"] = psutil.Process(start_worker(worker, self.laptop, stack).pid)
        wait_until(self._have_counted_devices, "the workers to count their devices")

    def _have_counted_devices(self) -> bool:
        rows = json.loads(self.laptop.frogzmq("jobs", "--json"))["workers"]
        return sum(row["devices"] is not None for row in rows) == len(self.workers)

    def time_command(self, title: str, *arguments: str, runs: int = 1) -> None:
        times, cpu_before = [], sum(os.times()[2:4])
        for _ in range(runs):
            started_at = time.monotonic()
            output_of(self.laptop.start(*FROGZMQ, *arguments))
            times.append(time.monotonic() - started_at)
        cpu_s = (sum(os.times()[2:4]) - cpu_before) / runs
        print(f"{title}: {_summarize(times)} (the command used {cpu_s:.2f} s of CPU)")

    def queue(self, lines: int) -> None:
        Path("train.py").write_text(SCRIPT.format(hold=os.fspath(self.hold)), encoding="utf-8")
        Path("rates.txt").write_text("".join(f"--rate {n}e-6\n" for n in range(lines)), encoding="utf-8")
        sweep = ("--sweep", "rates.txt", "--output", "runs/{n}", "train.py", "runs/{n}")
        self.time_command(f"Queue {lines:,} lines", "run", "--on", "all", "--detach", *sweep)
        if not any(self.workers[0].state.glob("worker/queue/*.json")):
            sys.exit("The first worker is not the keeper.")

    def measure_cpu(self, title: str, window_s: float) -> None:
        processes = {
            f"{role} {kind}": worker.processes[kind]
            for role, worker in zip(("keeper's", "other"), self.workers, strict=True)
            for kind in ("worker", "peer")
        }
        time.sleep(min(SETTLE_S, window_s))
        for process in processes.values():
            process.cpu_percent()
        time.sleep(window_s)
        print(
            f"CPU, {title}:",
            ", ".join(f"{name} {process.cpu_percent()}%" for name, process in processes.items()),
        )

    def measure_resume(self) -> None:
        """Time each worker's first job. The one that is not the keeper has yet to download the files."""
        delays = []
        for worker in self.workers:
            resumed_at = time.time()
            worker.frogzmq("worker", "resume")
            wait_until(lambda worker=worker: worker.times("starts"), "a job to start")
            delays.append(worker.times("starts")[0] - resumed_at)
        print(f"From `worker resume` to a start: keeper {delays[0]:.2f} s, other {delays[1]:.2f} s")

    def measure_handovers(self, title: str, count: int) -> None:
        """Let the sleeping jobs end, and at least ``count`` jobs start. Then both workers are busy again."""
        since = time.time()

        def delays() -> list[float]:
            pairs = (
                zip(worker.times("ends"), worker.times("starts")[1:], strict=False) for worker in self.workers
            )
            return [start - end for end, start in chain(*pairs) if end >= since]

        self.hold.unlink()
        wait_until(lambda: len(delays()) >= count, "the jobs to start")
        self.hold.touch()
        wait_until(self._are_busy, "both workers to be busy")
        print(f"From a script's end to the next start, {title}: {_summarize(delays())}")

    def _are_busy(self) -> bool:
        return all(len(worker.times("starts")) > len(worker.times("ends")) for worker in self.workers)


def _summarize(times: Sequence[float]) -> str:
    if len(times) == 1:
        return f"{times[0]:.2f} s"
    return f"median {statistics.median(times):.2f} s, max {max(times):.2f} s of {len(times)}"


def run(site: Site, lines: int, window_s: float, handovers: int) -> None:
    laptop = site.laptop
    site.measure_cpu("empty queue", window_s)
    for worker in site.workers:
        worker.frogzmq("worker", "pause")
    site.hold.touch()
    site.queue(lines)
    site.measure_cpu("idle because of a pause", window_s)
    site.time_command("jobs", "jobs", runs=COMMAND_RUNS)
    site.time_command("jobs --json", "jobs", "--json", runs=COMMAND_RUNS)

    site.laptop_peer.close()
    site.measure_resume()
    site.measure_handovers("laptop's peer stopped", handovers)
    laptop.start_peer(site.laptop_peer)
    wait_until_connected(site.machines)
    site.measure_handovers("laptop's peer running", handovers)
    site.measure_cpu("busy", window_s)
    with ExitStack() as stack:  # like a closed lid, this leaves the connections open
        laptop.processes["peer"].suspend()
        stack.callback(laptop.processes["peer"].resume)
        site.measure_handovers("laptop's peer suspended", handovers)
    wait_until_connected(site.machines)
    site.time_command("Stop the sweep", "stop", "rates.txt")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--lines", type=int, default=1000, help="of the sweep (default: 1000)")
    parser.add_argument("--window", type=float, default=15, help="seconds per CPU figure (default: 15)")
    parser.add_argument("--handovers", type=int, default=12, help="job starts per delay figure (default: 12)")
    args = parser.parse_args()
    if args.window <= 0 or args.handovers < 1:
        parser.error("--window and --handovers must be positive.")
    if args.lines < (needed := 3 * (args.handovers + 6)):
        parser.error(f"--lines must be at least {needed}, or the queue may run empty.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # end the peers and workers
    with tempfile.TemporaryDirectory(prefix="queue-bench-") as root, ExitStack() as stack:
        project = Path(root, "project")
        project.mkdir()
        os.chdir(project)
        run(Site(Path(root), stack), args.lines, args.window, args.handovers)


if __name__ == "__main__":
    main()
