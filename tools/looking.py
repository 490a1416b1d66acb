"""What the open page of `frogzmq peek --web` costs a job. It needs chromium and the extra `dev`.

Four ranks on two peers add up 256 KiB again and again. Turns in which nobody looks alternate with turns in
which the page is live, in a browser on the same cores.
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

from frogzmq.cli.monitor.web import serve
from frogzmq.workbench.bench.launch import Ranks, free_port
from frogzmq.workbench.bench.probes import children_of, cpu_seconds
from frogzmq.workbench.bench.spec import RankLayout

TURN_S = 3.0
SETTLE_S = 0.5
START_S = 120.0
JOB = """
import sys, time, torch, torch.distributed as dist
dist.init_process_group("frogzmq")
numbers, pause = torch.randn(1 << 16), float(sys.argv[1])
while True:
    given, began = numbers.clone(), time.perf_counter()
    dist.all_reduce(given)
    if dist.get_rank() == 0:
        print(f"took {time.perf_counter() - began}")
    time.sleep(pause)
"""
Turn = dict[str, float]


def family(pid: int) -> list[int]:
    return [pid, *(each for child in children_of(pid) for each in family(child))]


def serve_quietly(directory: Path, port: int) -> None:
    with redirect_stdout(None):
        serve(directory, "", port, [])


@contextmanager
def looking(page: Page, directory: Path, port: int) -> Iterator[list[int]]:
    """The server's pid. It is ended after each turn, because it asks the peers for 30 s after a look."""
    server = multiprocessing.Process(target=serve_quietly, args=(directory, port))
    server.start()
    try:
        if page.url == "about:blank":
            time.sleep(TURN_S)
            page.goto(f"http://127.0.0.1:{port}/")
        else:
            time.sleep(SETTLE_S)
            page.dispatch_event("#pause", "click")
        page.get_by_text("live from").wait_for()
        yield [server.pid or 0]
        page.dispatch_event("#pause", "click")
    finally:
        server.kill()
        server.join()


def measure(took: list[float], pids: dict[str, list[int]]) -> Turn:
    time.sleep(SETTLE_S)
    took.clear()
    before = {pid: cpu_seconds(pid) for each in pids.values() for pid in each}
    time.sleep(TURN_S)
    used = {pid: max(cpu_seconds(pid) - then, 0.0) * 100 / TURN_S for pid, then in before.items()}
    times = {"operation, median ms": 1e3 * median(took), "operation, mean ms": 1e3 * mean(took)}
    return times | {f"{name}, % of a core": sum(used[pid] for pid in each) for name, each in pids.items()}


def take_turns(page: Page, pairs: int, pause: float) -> dict[bool, list[Turn]]:
    browser = family(os.getpid())[1:]
    port = free_port()
    took = list[float]()
    turns: dict[bool, list[Turn]] = {False: [], True: []}

    def hear(_: int, line: str) -> None:
        if line.startswith("took "):
            took.append(float(line.split()[1]))
        else:
            print(line, file=sys.stderr)

    with Ranks(RankLayout(4, 2), [sys.executable, "-c", JOB, str(pause)], on_line=hear) as ranks:
        until = time.monotonic() + START_S
        while not took:
            if time.monotonic() > until:
                sys.exit(f"looking: the job has not begun after {START_S:g} s")
            time.sleep(SETTLE_S)
        peers = [view.pid for _, view in ranks.peers()]
        for live in [True, False] * (1 + pairs):
            with looking(page, ranks.runtime_dirs[0], port) if live else nullcontext([]) as server:
                pids = {"both peers": peers, "peek --web": server, "browser": family(browser[0])}
                turns[live].append(measure(took, pids))
    return {live: each[1:] for live, each in turns.items()}  # the first pair loads the page


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--pairs", type=int, default=40, help="of turns; 8 s each")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds between operations")
    asked = parser.parse_args()
    if asked.pairs < 2 or not 0 <= asked.pause <= 1:
        parser.error("--pairs must be 2 or more, and --pause from 0 to 1")
    chromium = shutil.which("chromium") or parser.error("no chromium here; on Debian: apt install chromium")
    multiprocessing.set_start_method("forkserver")
    multiprocessing.set_forkserver_preload([serve.__module__, "playwright.sync_api"])
    with sync_playwright() as playwright:
        only_here = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu", only_here])
        turns = take_turns(browser.new_page(), asked.pairs, asked.pause)
    print(f"{'':26}{'nobody':>8}{'page':>8}  more by, with its standard error")
    for name in turns[True][0]:
        dark, live = ([turn[name] for turn in turns[each]] for each in (False, True))
        more = [b - a for a, b in zip(dark, live, strict=True)]
        error = stdev(more) / len(more) ** 0.5
        print(f"{name:26}{mean(dark):8.2f}{mean(live):8.2f}  {mean(more):.3f} +- {error:.3f}")


if __name__ == "__main__":
    main()
