"""Measures the README's table, and compares it with the published one. It needs root and an idle machine."""

import argparse
import platform
import re
import shutil
import sys
import time
from pathlib import Path

import psutil
from comparison_experiments import EXPERIMENTS
from comparison_records import Results
from comparison_report import Report, agrees, table, with_spread

from frogzmq.errors import FrogError
from frogzmq.workbench.campaign.record import versions
from frogzmq.workbench.lab.lab import unavailable_reason
from frogzmq.workbench.processes import interrupt_on_signals

ROOT = Path(__file__).resolve().parents[2]
PUBLISHED = ROOT / "tools/comparison/results"
PAGES = (ROOT / "README.md", ROOT / "docs/benchmarks.md")
CHART = ROOT / "docs/pictures/comparison.png"
IDLE_CORES = 0.2
IDLE_TIMEOUT_S = 120


def processor() -> str:
    name = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return name[1] if name else platform.machine()


def wait_until_idle(limit: float) -> float:
    """Return the number of busy cores, once it is at most ``limit``."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while (busy := sum(psutil.cpu_percent(2, percpu=True)) / 100) > limit:
        print(f"Waiting, because other programs use {busy:.1f} cores.", flush=True)
        if time.monotonic() > deadline:
            raise FrogError("This machine is not idle. Stop the other programs, or raise --busy-cores.")
    return round(busy, 2)


def measure(name: str, directory: Path, busy_limit: float) -> None:
    print(f"Starting the experiment '{name}'.", flush=True)
    busy = wait_until_idle(busy_limit)
    results = Results(
        versions=versions(), processor=processor(), busy_cores_before=busy, duration_s=0, runs=[]
    )
    started_at = time.monotonic()
    for run in EXPERIMENTS[name]():
        print(f"{run.case}, {run.system}: {run.seconds:.3g} s", flush=True)
        results.runs.append(run)
    results.duration_s = round(time.monotonic() - started_at)
    (directory / f"{name}.json").write_text(results.model_dump_json(indent=1, exclude_defaults=True) + "\n")


def report(directory: Path) -> None:
    new = Report(directory)
    published = Report(PUBLISHED)
    rows = []
    for row in new.rows:
        if row in published.rows:
            speedups = new.speedups(row), published.speedups(row)
            rows.append(
                (row.workload, row.rival, *map(with_spread, speedups), "Yes" if agrees(*speedups) else "No")
            )
    agreement = table(["Workload", "Rival", "This run", "Published", "Within the range or 15%"], rows)
    text = f"{new.origin()}\n\n{new.times()}\n\nPublished: {published.origin()}\n\n{agreement}\n"
    (directory / "table.md").write_text(text)
    if new.rows:
        new.draw(directory / CHART.name)
    print(f"\n{text}\nThe raw results, these tables and the chart are in {directory}.")


def publish(directory: Path) -> None:
    if missing := [name for name in EXPERIMENTS if not (directory / f"{name}.json").exists()]:
        raise FrogError(f"{directory} lacks results. Run: make comparison ARGS='{' '.join(missing)}'")
    new = Report(directory)
    commits = {results.versions.commit for results in new.results}
    if len(commits) > 1 or not all(commit.isalnum() for commit in commits):
        raise FrogError(
            f"Publish only the results of one commit, without uncommitted changes. {new.origin()}"
        )
    if directory.resolve() != PUBLISHED:
        PUBLISHED.mkdir(exist_ok=True)
        for name in EXPERIMENTS:
            shutil.copy(directory / f"{name}.json", PUBLISHED)
    for page in PAGES:
        page.write_text(new.fill(page.read_text()))
    new.draw(CHART)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python tools/comparison", description=__doc__)
    parser.add_argument("experiments", nargs="*", help=f"any of {', '.join(EXPERIMENTS)} (default: all)")
    parser.add_argument("--out", type=Path, default=ROOT / "build/comparison", help="the results' directory")
    parser.add_argument("--busy-cores", type=float, default=IDLE_CORES, help="the other load to tolerate")
    parser.add_argument(
        "--publish", action="store_true", help="only write --out's results into the documentation"
    )
    args = parser.parse_args()
    if unknown := set(args.experiments) - set(EXPERIMENTS):
        parser.error(f"There is no experiment '{min(unknown)}'. Choose from {', '.join(EXPERIMENTS)}.")
    if args.publish:
        publish(args.out)
        return
    if reason := unavailable_reason():
        raise FrogError(f"Cannot emulate machines: {reason}.")
    interrupt_on_signals()
    args.out.mkdir(parents=True, exist_ok=True)
    for name in args.experiments or EXPERIMENTS:
        measure(name, args.out, args.busy_cores)
    report(args.out)


if __name__ == "__main__":
    try:
        main()
    except FrogError as error:
        sys.exit(f"comparison: {error}")
    except KeyboardInterrupt:
        sys.exit("comparison: Interrupted. The finished experiments are saved. To continue, name the others.")
