"""Monitors a team and a DDP job on four emulated machines from terminals, Prometheus and a browser.

With ``--rewrite``, the tests also retake the screenshots in docs/pictures/.
"""

from __future__ import annotations

import html
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
from playwright.sync_api import Page, expect
from support.cli.commands import frogzmq
from support.cli.screens import Terminal, browser_page, web_dashboard
from support.networks.labs import lab_name
from support.running.ports import free_port
from support.running.waiting import wait_until

from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.keys.known_hosts import KnownHosts
from frogzmq.fabric.memory.arena import arena_directories, remove_stale_arena
from frogzmq.workbench.lab.lab import Lab, unavailable_reason
from frogzmq.workbench.lab.layout import load_layout
from frogzmq.workbench.lab.run import common_environment

pytestmark = [pytest.mark.netns, pytest.mark.torch, pytest.mark.soak, pytest.mark.timeout(300)]
ROOT = Path(__file__).parents[2]
PICTURES = ROOT / "docs" / "pictures"
MONITORING = ROOT / "peers" / "monitoring"
FAILING_SCRIPT = """
import frogzmq

for step in range(1, 41):
    frogzmq.log(loss=2.3 / step**0.5 + 1.5 ** (step - 36), accuracy=min(step, 50 - step) / 30)
raise FloatingPointError("The loss has diverged in step 40.")
"""
fetch = build_opener(ProxyHandler({})).open


class Job(NamedTuple):
    lab: Lab
    runtime_dirs: list[Path]
    ranks: list[subprocess.Popen[bytes]]

    @contextmanager
    def stopped(self, rank: int) -> Iterator[None]:
        self.ranks[rank].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.ranks[rank].send_signal(signal.SIGCONT)


@contextmanager
def running_job(layout: str, example: str, arguments: list[list[str]]) -> Iterator[Job]:
    """Run an example on each machine, with that machine's arguments. The first and the last are paired."""
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    with ExitStack() as stack:
        base = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        job = Job(stack.enter_context(Lab(load_layout(layout), lab_name())), [], [])

        def start(host: int, *arguments: Any) -> subprocess.Popen[bytes]:
            env = common_environment(job.lab) | {"FROGZMQ_RUNTIME_DIR": str(job.runtime_dirs[host])}
            env |= {"RANK": str(host), "WORLD_SIZE": "4", "TORCHELASTIC_RUN_ID": example}
            process = stack.enter_context(
                subprocess.Popen(job.lab.command(host, [sys.executable, *arguments]), env=env, cwd=ROOT)
            )
            stack.callback(process.kill)
            return process

        for host in range(4):
            job.runtime_dirs.append(base / str(host))
            job.runtime_dirs[host].mkdir(mode=0o700)
        for one, other in permutations([job.runtime_dirs[0], job.runtime_dirs[-1]]):
            with KnownHosts(one).edit() as hosts:
                hosts.allow(load_or_create(other).public, "", [])
        for host in range(4):
            stack.callback(remove_stale_arena, arena_directories(job.runtime_dirs[host])[0], 1.0)
            start(host, "-m", "frogzmq", "peer")
            job.ranks.append(start(host, f"examples/{example}", *arguments[host]))
        wait_until((job.runtime_dirs[0] / "pub.sock").exists)
        with closing(Terminal(job.runtime_dirs[0])) as terminal:
            terminal.wait_for(r"step \d\d", 150)
        yield job


@pytest.fixture(scope="module")
def job() -> Iterator[Job]:
    with running_job("homes", "stats.py", [["--steps", "100000"]] * 4) as job:
        yield job


def screenshot_terminal(terminal: Terminal) -> None:
    rows = ([terminal.screen.buffer[y][x] for x in range(80)] for y in range(24))
    cells = "\n".join(
        "".join(f'<span style="color:#{c.fg};background:#{c.bg}">{html.escape(c.data)}</span>' for c in row)
        for row in rows
    )
    with browser_page() as page:
        page.set_content(
            f'<pre style="float:left;padding:8px;background:#121212;font-size:15px">{cells}</pre>'
        )
        page.locator("pre").screenshot(path=PICTURES / "terminal.png")


def screenshot_runs(team: Job, page: Page) -> None:
    """Let the team finish, and show it beside a run that fails."""
    for rank in team.ranks:
        assert rank.wait(200) == 0
    env = common_environment(team.lab) | {"FROGZMQ_RUNTIME_DIR": str(team.runtime_dirs[0])}
    project = team.runtime_dirs[0].parent
    (project / "train.py").write_text(FAILING_SCRIPT)
    command = [sys.executable, "-m", "frogzmq", "run", "train.py", "--lr", "0.5"]
    assert subprocess.run(team.lab.command(0, command), env=env, cwd=project, check=False).returncode == 1
    expect(page.locator(".card h2")).to_have_text(["train.py failed"])
    page.screenshot(path=PICTURES / "failed.png", clip=page.locator(".card").bounding_box())
    page.locator("#runs").get_by_role("link", name="team.py").click()
    expect(page.locator(".card h2")).to_have_text("team.py finished")
    page.screenshot(path=PICTURES / "page.png", full_page=True)
    page.set_viewport_size({"width": 375, "height": 860})
    page.emulate_media(color_scheme="dark")
    page.screenshot(path=PICTURES / "phone.png")


def max_rate_error(job: Job, terminal: Terminal) -> float:
    """Return the largest relative difference between a rate on the screen and the link emulator's count."""
    started_at = time.monotonic()
    before = job.lab.emulator.stats()
    while time.monotonic() < started_at + 5.5:
        terminal.text()
    seconds = time.monotonic() - started_at
    after = job.lab.emulator.stats()
    shown = re.findall(r"^home-\d\*? +up +\S+ +\S+ +([\d.]+) +([\d.]+)", terminal.text(), re.MULTILINE)
    assert len(shown) == 4, terminal.text()
    return max(
        abs(float(rate) * 1e6 * seconds / (8 * (new[host].bytes - old[host].bytes)) - 1)
        for host, rates in enumerate(shown)
        for rate, old, new in zip(rates, (before.up, before.down), (after.up, after.down), strict=True)
    )


def test_both_monitors_show_a_teams_progress_and_metrics(rewrite: bool) -> None:
    """This test is the first in the file, so that the other job does not compete for the cores yet."""
    arguments = [
        ["--epochs", "50", "--job", "team.py", "--slow", slowdown] for slowdown in ("20", "20", "30", "60")
    ]
    with running_job("gigabit", "team.py", arguments) as team:
        with closing(Terminal(team.runtime_dirs[0])) as terminal:
            terminal.wait_for(r"step \d+/\d+ .* 4 members.* left.*loss .*held_out_accuracy", 150)
            if rewrite:
                terminal.wait_for(r"step [3-9]\d\d/", 150)  # By then, the curves have their shape.
                screenshot_terminal(terminal)
        with web_dashboard(team.runtime_dirs[0]) as dashboard, browser_page() as page:
            page.goto(dashboard.address)
            expect(page.locator(".card")).to_contain_text("held_out_accuracy")
            expect(page.locator(".card svg")).to_have_count(2)
            expect(page.locator("#machines td:first-child")).to_have_count(4)
            if rewrite:
                screenshot_runs(team, page)


@pytest.mark.parametrize(("host", "size"), [(0, (80, 24)), (1, (160, 60)), (2, (80, 24)), (3, (110, 35))])
def test_every_machine_shows_the_whole_job_and_names_a_stopped_rank(
    job: Job, host: int, size: tuple[int, int]
) -> None:
    with closing(Terminal(job.runtime_dirs[host], *size)) as terminal:
        terminal.wait_for(rf"^job stats.py: step \d+ · [\d.]+ steps/s · 4 machines.*^home-{host + 1}\*")
        rate_errors = [max_rate_error(job, terminal)]
        # the two measure different intervals, and machine load can change the rate
        while rate_errors[-1] > 0.1:
            assert len(rate_errors) < 6, (rate_errors, terminal.text())
            rate_errors.append(max_rate_error(job, terminal))
        with job.stopped(2):
            started_at = time.monotonic()
            match = terminal.wait_for(
                r"for rank 2 on home-3: process \d+ is stopped.*? blocking op (\d+) all_reduce"
            )
            print(f"rate errors: {rate_errors}; rank named after {time.monotonic() - started_at:.1f} s")
            (row,) = json.loads(frogzmq(job.runtime_dirs[host], "peek", "--once", "--json"))["overview"][
                "waiting"
            ]
            assert (row["rank"], row["op"], row["for_s"] > 1) == (2, int(match[1]), True)


def test_plan_uses_the_measured_bandwidth(job: Job) -> None:
    output = frogzmq(job.runtime_dirs[3], "plan", "100MB")
    assert "Machines: 4. Slowest link: home-" in output
    assert "Recommended: DiLoCo(" in output


def test_prometheus_accepts_the_metrics_and_every_panel_has_data(job: Job, tmp_path: Path) -> None:
    if not shutil.which("promtool") or not shutil.which("prometheus"):
        pytest.skip("needs prometheus")
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    # This job is not a Team. test_training_metrics.py covers the panels that need one.
    team_only = re.compile(r"frogzmq_training_(loss|metric|planned_steps|remaining_seconds|members)\b")
    queries = {target["expr"] for panel in panels for target in panel["targets"]}
    job_queries = {query for query in queries if not team_only.search(query)}
    listen_address = f"127.0.0.1:{free_port()}"

    def has_data(query: str) -> bool:
        asked = urlencode({"query": query.replace("$__rate_interval", "1m")})
        with (
            suppress(OSError),
            fetch(f"http://{listen_address}/api/v1/query?{asked}", timeout=10) as response,
        ):
            return bool(json.load(response)["data"]["result"])
        return False

    with web_dashboard(job.runtime_dirs[1]) as dashboard, ExitStack() as stack:
        subprocess.run(
            ["promtool", "check", "metrics"], input=dashboard.metrics().encode(), check=True, timeout=60
        )
        (tmp_path / "prometheus.yml").write_text(dashboard.prometheus_config())
        server = subprocess.Popen(
            [
                "prometheus",
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=data",
                f"--web.listen-address={listen_address}",
            ],
            cwd=tmp_path,
        )
        stack.callback(stack.enter_context(server).kill)
        for query in job_queries:
            wait_until(partial(has_data, query), f"data for {query}", pause=lambda: time.sleep(1))


def test_dashboard_shows_a_late_contribution_and_a_machine_failure(job: Job) -> None:
    """This test must be the last in the file, because it kills the job."""
    with web_dashboard(job.runtime_dirs[0]) as dashboard, browser_page() as page:
        requested_urls = []
        page.on("request", lambda request: requested_urls.append(request.url))
        page.goto(dashboard.address)
        names = page.locator("#machines td:first-child")
        expect(names).to_have_text(["home-1", "home-2", "home-3", "home-4"])
        page.locator("summary").click()
        page.get_by_label("Arrival time of each rank's contribution at").select_option(label="home-4")
        with job.stopped(1):
            expect(page.locator(".card")).to_contain_text("for rank 1 on home-2")
            page.wait_for_timeout(2000)
            blocked_op = page.locator(".op").filter(has_text="missing rank").first.inner_text()
            assert blocked_op.count("home-") < 4
            job.ranks[0].send_signal(signal.SIGSTOP)  # keeps this operation among the latest ones
        expect(
            page.locator(".op").filter(has_text=blocked_op.split("all_reduce")[0]).locator(".bar")
        ).to_have_count(4)
        job.ranks[0].send_signal(signal.SIGCONT)

        page.get_by_role("button", name="Toggle theme").focus()
        page.keyboard.press("Enter")
        page.locator("#machines button").first.press("Enter")
        expect(page.locator("body")).to_have_css("background-color", "rgb(17, 22, 20)")
        expect(names).to_have_text(["home-4", "home-3", "home-2", "home-1"])

        for pid in job.lab.pids(2):
            os.kill(pid, signal.SIGKILL)
        expect(page.locator("#reasons")).to_contain_text(re.compile("home-3 is down: .* has stopped"))
        expect(page.locator("#events")).to_contain_text("home-4 | lost: peer home-3")
        expect(page.locator("#events")).not_to_contain_text("home-2 |")  # A partner's events are private.
        expect(page.locator("[aria-sort=descending] button")).to_be_focused()
        page.set_viewport_size({"width": 375, "height": 860})
        assert page.locator("html").evaluate("root => root.scrollWidth") == 375
        assert all(url.startswith(dashboard.root) for url in requested_urls)
