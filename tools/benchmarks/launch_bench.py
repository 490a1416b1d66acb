"""Measure a repeated `frogzmq run --on` after a one-line edit, optionally beside another checkout.

A launcher and two workers are emulated by network namespaces. The working directory has 600 source files, and
the script only prints a line. The time is that of the whole command. With --baseline, the launches of both
checkouts alternate. Needs Linux and root.

    sudo python tools/benchmarks/launch_bench.py [--files 100000] [--runs 7] [--baseline CHECKOUT]
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from store_bench import FROGZMQ, Machine, build_network, output_of, start_paired_peers, start_worker

MACHINES = 3
MBIT = 10_000
SOURCE_FILES = 600


class Site:
    """A launcher with a project, and its workers. All of them run the frogzmq of ``checkout``."""

    def __init__(self, root: Path, checkout: Path, first_number: int, stack: ExitStack) -> None:
        root.mkdir()
        machines = [Machine(first_number + number, root) for number in range(MACHINES)]
        for machine in machines:
            machine.env["PYTHONPATH"] = os.fspath(checkout)
            machine.env.pop("PYTHONDONTWRITEBYTECODE", None)  # or one checkout may be compiled each time
        self.launcher, *workers = machines
        self.project = root / "project"
        build_network(machines, MBIT, stack)
        start_paired_peers(machines, stack)
        for worker in workers:
            start_worker(worker, self.launcher, stack)

    def write_project(self, shared_files: int) -> None:
        for directory, count, size in (("pkg", SOURCE_FILES, 4000), ("data", shared_files, 500)):
            for number in range(count):
                path = self.project / directory / str(number // 100) / f"{number}.txt"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(os.urandom(size).hex(), encoding="utf-8")

    def launch(self) -> float:
        (self.project / "train.py").write_text(f"print({time.time_ns()})\n", encoding="utf-8")
        share = ["--share", "data"] if (self.project / "data").exists() else []
        arguments = ["run", "--on", "all", "--nproc-per-node", "1", *share, "train.py"]
        started_at = time.monotonic()
        output_of(self.launcher.start(*FROGZMQ, *arguments, cwd=self.project))
        return time.monotonic() - started_at


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--files", type=int, default=0, help="shared files of 1,000 bytes (default: 0)")
    parser.add_argument("--runs", type=int, default=7, help="launches after the first (default: 7)")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="another checkout to measure")
    args = parser.parse_args()
    if args.runs < 1 or (args.baseline and not (args.baseline / "frogzmq").is_dir()):
        parser.error("--runs must be positive, and --baseline must be a checkout of frogzmq.")
    if os.geteuid():
        parser.error("Creating network namespaces requires root.")
    checkouts = {"this": Path(__file__).resolve().parents[2]}
    checkouts |= {"baseline": args.baseline.resolve()} if args.baseline else {}
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # remove the namespaces
    with tempfile.TemporaryDirectory(prefix="launch-bench-") as root, ExitStack() as stack:
        os.chdir(root)  # `python -m` would import the checkout in the working directory
        sites = {
            name: Site(Path(root, name), checkout, number * MACHINES, stack)
            for number, (name, checkout) in enumerate(checkouts.items())
        }
        for site in sites.values():
            site.write_project(args.files)
        runs = [{name: site.launch() for name, site in sites.items()} for _ in range(args.runs + 1)]
    for name in sites:
        first, *times = (run[name] for run in runs)
        summary = f"median {statistics.median(times):.2f} s, {min(times):.2f} to {max(times):.2f} s"
        print(f"{name}: first launch {first:.2f} s; repeated launches: {summary}")


if __name__ == "__main__":
    main()
