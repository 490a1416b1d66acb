"""Measure how much an open `frogzmq peek --web` dashboard slows down a job.

Four ranks on two peers repeatedly all-reduce 256 KiB. Intervals without monitoring alternate with intervals
in which the dashboard is live in a browser on the same cores. Requires chromium and the `dev` extra.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from pathlib import Path
from statistics import mean, median, stdev

from playwright.sync_api import Page, sync_playwright

from frogzmq.base.platform.network import free_port
from frogzmq.base.platform.probes import cpu_seconds
from frogzmq.base.platform.processes import descendants_of
from frogzmq.cli.monitor.tokens import Tokens
from frogzmq.cli.monitor.web import serve
from frogzmq.workbench.bench.launch import Ranks
from frogzmq.workbench.bench.probes import query_peer
from frogzmq.workbench.bench.spec import RankLayout

TOKEN = "benchmark"
INTERVAL_S = 3.0
SETTLE_S = 0.5
START_TIMEOUT_S = 120.0
JOB = """
import sys, time, torch, torch.distributed as dist
dist.init_process_group("frogzmq")
numbers, pause = torch.randn(1 << 16), float(sys.argv[1])
while True:
    tensor, started_at = numbers.clone(), time.perf_counter()
    dist.all_reduce(tensor)
    if dist.get_rank() == 0:
        print(f"took {time.perf_counter() - started_at}")
    time.sleep(pause)
"""
Measurement = dict[str, float]  # the measurements of one interval, by label


def process_tree(pid: int) -> list[int]:
    """Return ``pid`` and all its descendants."""
    return [pid, *descendants_of(pid)]


def serve_quietly(directory: Path, port: int) -> None:
    with redirect_stdout(None):
        serve(directory, "", port, [], Tokens(TOKEN, None))


@contextmanager
def live_dashboard(page: Page, directory: Path, port: int) -> Iterator[list[int]]:
    """Run the server with the dashboard live, and yield a list with the server's pid.

    The server is killed after each interval, because it would keep polling the peers for 30 s.
    """
    server = multiprocessing.Process(target=serve_quietly, args=(directory, port))
    server.start()
    try:
        if page.url == "about:blank":
            time.sleep(INTERVAL_S)
            page.goto(f"http://127.0.0.1:{port}/?token={TOKEN}")
        else:
            time.sleep(SETTLE_S)
            page.dispatch_event("#pause", "click")
        page.get_by_text("Live from").wait_for()
        yield [server.pid or 0]
        page.dispatch_event("#pause", "click")
    finally:
        server.kill()
        server.join()


def measure(latencies: list[float], pids: dict[str, list[int]]) -> Measurement:
    """Measure one interval: the latency of the operations, and the CPU usage of each named set of pids."""
    time.sleep(SETTLE_S)
    latencies.clear()
    before = {pid: cpu_seconds(pid) for group in pids.values() for pid in group}
    time.sleep(INTERVAL_S)
    cpu_percent = {
        pid: max(cpu_seconds(pid) - start_cpu_s, 0.0) * 100 / INTERVAL_S
        for pid, start_cpu_s in before.items()
    }
    times = {"operation, median ms": 1e3 * median(latencies), "operation, mean ms": 1e3 * mean(latencies)}
    return times | {
        f"{name}, % of a core": sum(cpu_percent[pid] for pid in group) for name, group in pids.items()
    }


def run_intervals(page: Page, pairs: int, pause: float) -> dict[bool, list[Measurement]]:
    """Run the job and return the measured intervals, keyed by whether the dashboard was live."""
    browser = process_tree(os.getpid())[1:]
    port = free_port()
    latencies = list[float]()
    intervals: dict[bool, list[Measurement]] = {False: [], True: []}

    def on_line(_: int, line: str) -> None:
        if line.startswith("took "):
            latencies.append(float(line.split()[1]))
        else:
            print(line, file=sys.stderr)

    with Ranks(RankLayout(4, 2), [sys.executable, "-c", JOB, str(pause)], on_line=on_line) as ranks:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not latencies:
            if time.monotonic() > deadline:
                sys.exit(f"looking: The job did not start within {START_TIMEOUT_S:g} s.")
            time.sleep(SETTLE_S)
        peers = [status.pid for status in map(query_peer, ranks.runtime_dirs) if status]
        for live in [True, False] * (1 + pairs):
            with live_dashboard(page, ranks.runtime_dirs[0], port) if live else nullcontext([]) as server:
                pids = {"both peers": peers, "peek --web": server, "browser": process_tree(browser[0])}
                intervals[live].append(measure(latencies, pids))
    # discard the first pair, which loads the page
    return {live: measured[1:] for live, measured in intervals.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--pairs", type=int, default=40, help="Number of interval pairs, about 8 s each (default: 40)."
    )
    parser.add_argument("--pause", type=float, default=0.0, help="Seconds between operations (default: 0).")
    args = parser.parse_args()
    if args.pairs < 2 or not 0 <= args.pause <= 1:
        parser.error("--pairs must be at least 2, and --pause must be between 0 and 1.")
    chromium = shutil.which("chromium") or parser.error(
        "chromium was not found. On Debian, install it with: apt install chromium"
    )
    multiprocessing.set_start_method("forkserver")
    multiprocessing.set_forkserver_preload([serve.__module__, "playwright.sync_api"])
    with sync_playwright() as playwright:
        loopback_only = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu", loopback_only])
        intervals = run_intervals(browser.new_page(), args.pairs, args.pause)
    print(f"{'dashboard':26}{'closed':>8}{'open':>8}  difference +- standard error")
    for name in intervals[True][0]:
        baseline, live = ([interval[name] for interval in intervals[is_live]] for is_live in (False, True))
        differences = [b - a for a, b in zip(baseline, live, strict=True)]
        error = stdev(differences) / len(differences) ** 0.5
        print(f"{name:26}{mean(baseline):8.2f}{mean(live):8.2f}  {mean(differences):.3f} +- {error:.3f}")


if __name__ == "__main__":
    main()
