"""The dashboard in a real browser, for jobs on real workers."""

import csv
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support.cli.screens import Terminal, browser_page, web_dashboard
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster

from frogzmq.fabric.runtime.directories import is_listening

pytestmark = pytest.mark.integration

SCRIPT = """
import argparse, os, pathlib, time, frogzmq
from frogzmq.fabric.client import job_metrics

job_metrics.SAVE_INTERVAL_S = 0  # All steps take less than one interval.
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=1.0)
parser.add_argument("--wait", action="store_true")
parser.add_argument("--fail", metavar="TEXT")
args = parser.parse_args()
for step in range(1, 11):
    others = {f"other_{number}": number for number in range(4)}
    frogzmq.log(others, loss=1 / step, val_loss=args.lr + 1 / step, accuracy=step / (10 + args.lr))
while args.wait and not pathlib.Path(os.environ["GATE"]).exists():
    time.sleep(0.05)
if args.fail:
    raise ValueError(args.fail)
"""


@pytest.fixture
def machines(tmp_path, monkeypatch):
    """A laptop, and a worker that allows it."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("GATE", os.fspath(tmp_path / "gate"))
    Path("train.py").write_text(SCRIPT)
    with Cluster(tmp_path, "laptop", "a") as cluster:
        cluster.machines[1].start_worker("--allow", "laptop")
        yield cluster.machines


def launch(laptop, *arguments):
    laptop.frogzmq("run", "--on", "a", "--detach", "--env", "GATE", *arguments)


def column(page, number):
    return page.locator(f".comparison td:nth-child({number})")


def states_in_each_view(machine, dashboard):
    """Return the states by name, as ``jobs``, ``peek`` and the page have them."""
    listed = json.loads(machine.frogzmq("jobs", "--json"))
    peeked = json.loads(machine.frogzmq("peek", "--once", "--json"))["overview"]["runs"]
    launches = dashboard.state()["launches"]
    on_page = [row for row in launches if not row.get("is_sweep")]
    for sweep in (row for row in launches if row.get("is_sweep")):
        on_page += dashboard.state(f"sweep={sweep['id']}")["panels"][0]["lines"]
    views = [*listed["jobs"], *listed["other_runs"]], peeked, on_page
    return [{run["title"]: run["state"] for run in runs} for runs in views]


def test_a_sweep_shows_each_rate_beside_all_its_scores(machines):
    laptop, _ = machines
    Path("学习率.txt").write_text("--lr 0.3\n--lr 0.01 --fail SECRET\n--lr 1e-1\n")
    launch(laptop, "--sweep", "学习率.txt", "train.py")
    with web_dashboard(laptop.runtime_dir) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        expect(page.locator(".comparison h2")).to_have_text("学习率.txt 1 failed, 2 finished")
        metrics = ["val_loss", "loss", "accuracy", "other_0", "other_1", "other_2", "other_3"]
        headings = ["Line", "State", "--lr", "--fail", *metrics, "Step", "Duration"]
        expect(page.locator(".comparison th")).to_have_text(headings)
        expect(column(page, 3)).to_have_text(["1e-1", "0.3", "0.01"])  # the failed line has the lowest loss
        expect(column(page, 5)).to_have_text(["0.2", "0.4", "0.11"])
        expect(page.locator(".comparison")).to_contain_text("Line 2: ValueError: SECRET")
        expect(page.locator("figure .curve")).to_have_count(3 * len(metrics))

        page.get_by_role("link", name="--lr").click()
        expect(column(page, 3)).to_have_text(["0.01", "1e-1", "0.3"])
        page.get_by_role("link", name="--lr").click()
        expect(column(page, 3)).to_have_text(["0.3", "1e-1", "0.01"])
        page.get_by_label("Plot other_0").click()
        page.get_by_label("Compare 学习率.txt:3").click()
        page.reload()
        expect(column(page, 3)).to_have_text(["0.3", "1e-1", "0.01"])
        expect(page.locator("figure .curve")).to_have_count(len(metrics) - 1)

        page.get_by_role("link", name="2", exact=True).click()
        expect(page.locator(".card h2")).to_have_text("学习率.txt:2 failed")
        expect(page.locator(".card .alert")).to_have_text("ValueError: SECRET")
        command = page.locator(".card p", has_text="For its output").locator("code").inner_text()
        assert "ValueError: SECRET" in laptop.frogzmq(*shlex.split(command)[1:])
        assert "SECRET" not in dashboard.metrics() + laptop.frogzmq("events", "--all")
    assert "line 3 has the lowest last eval loss" in laptop.frogzmq("jobs", "学习率.txt")
    laptop.frogzmq("jobs", "学习率.txt", "--sort", "accuracy", "--descending", "--csv", "table.csv")
    rows = csv.DictReader(Path("table.csv").read_text(encoding="utf-8-sig").splitlines())
    assert [row["arg:--lr"] for row in rows] == ["1e-1", "0.3", "0.01"]
    jobs = json.loads(laptop.frogzmq("jobs", "学习率.txt", "--sort", "accuracy", "--json"))["jobs"]
    assert [job["line"] for job in jobs] == [1, 3, 2]
    assert "Cannot write" in laptop.frogzmq("jobs", "学习率.txt", "--csv", "missing/table.csv", code=2)
    assert "need the name of a sweep" in laptop.frogzmq("jobs", "--sort", "loss", code=2)


def test_queued_and_plain_jobs_get_cards_and_all_views_agree(machines):
    laptop, a = machines
    launch(laptop, "--job", "first", "train.py", "--wait")
    launch(laptop, "--job", "second", "--queue", "train.py")
    for name, arguments in {"good": [], "bad": ["--fail", "no"]}.items():
        command = [sys.executable, "-m", "frogzmq", "run", "--job", name, "train.py", *arguments]
        subprocess.run(command, env=laptop.env, check=False)
    running = r"job first-\w+: running on a · step 10 · accuracy 0.909"
    with closing(Terminal(laptop.runtime_dir)) as terminal:
        terminal.wait_for(running)
    with browser_page() as page:
        for machine in (a, laptop):  # The worker's own history lacks the jobs.
            with web_dashboard(machine.runtime_dir) as dashboard:
                page.goto(dashboard.address)
                expect(page.locator(".card h2")).to_contain_text(["first running", "second queued"])
                expect(page.get_by_role("img", name="accuracy").first.locator("circle")).to_have_count(10)
                assert re.search(running, machine.frogzmq("peek", "--once"))
    [job] = json.loads(laptop.frogzmq("peek", "--once", "--json"))["overview"]["worker_jobs"]
    assert (job["state"], job["machines"], job["step"], job["metrics"]["loss"]) == ("running", ["a"], 10, 0.1)
    expected = {"first": "running", "second": "queued", "good": "finished", "bad": "failed"}
    with web_dashboard(laptop.runtime_dir) as dashboard:
        views = partial(states_in_each_view, laptop, dashboard)
        wait_until(lambda: views() == [expected] * 3, views)
        for text in (laptop.frogzmq("jobs"), laptop.frogzmq("peek", "--once")):
            assert all(re.search(rf"{name}\S* +{state}", text) for name, state in expected.items()), text
        Path(os.environ["GATE"]).touch()
        expected |= {"first": "finished", "second": "finished"}
        wait_until(lambda: views() == [expected] * 3, views)


def test_a_lost_worker_leaves_the_last_known_state_until_it_is_back(machines):
    laptop, a = machines
    Path("rates.txt").write_text("--lr 1 --wait\n--lr 2\n--lr 3\n")
    launch(laptop, "--sweep", "rates.txt", "train.py")
    with web_dashboard(laptop.runtime_dir) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        expect(column(page, 2)).to_have_text(["running", "queued", "queued"])
        expect(page.get_by_role("img", name="accuracy").locator("circle")).to_have_count(10)
        expect(page.get_by_role("status")).to_have_text("Live from laptop")
        a.worker.send_signal(signal.SIGSTOP)  # or it would start another peer
        a.peer.stop(signal.SIGKILL)
        try:
            last_known = ["unknown (last known: running)", "queued (last known)", "queued (last known)"]
            expect(column(page, 2)).to_have_text(last_known)
            expect(page.get_by_role("status")).to_contain_text("Dimmed runs show their last known state")
            expect(page.locator(".comparison")).to_contain_text("a is offline")
            expect(page.locator(".comparison .charts")).to_have_css("opacity", "0.5")
            expect(page.get_by_role("img", name="accuracy").locator("circle")).to_have_count(10)
            expected = {"rates.txt:1": "unknown", "rates.txt:2": "queued", "rates.txt:3": "queued"}
            assert states_in_each_view(laptop, dashboard) == [expected] * 3
        finally:
            a.start_peer()
            a.peer.wait_ready()
            a.worker.send_signal(signal.SIGCONT)
        Path(os.environ["GATE"]).touch()
        expect(column(page, 2)).to_have_text(["finished"] * 3)
        expect(page.get_by_role("status")).to_have_text("Live from laptop")


def test_the_next_morning_the_page_asks_the_workers_without_a_running_peer(machines):
    laptop, a = machines
    Path("rates.txt").write_text("--lr 1\n--lr 2\n--lr 3\n")
    launch(laptop, "--sweep", "rates.txt", "train.py")
    wait_until(lambda: "3 finished" in a.frogzmq("jobs"))
    laptop.peer.stop()
    a.stop_worker()
    with web_dashboard(laptop.runtime_dir, env=laptop.env) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        expect(page.locator(".comparison")).to_contain_text("a runs no worker")
        expect(page.locator(".comparison h2")).to_have_text("rates.txt 3 queued (last known)")
        expect(page.get_by_role("status")).not_to_contain_text("Live")
        a.start_worker("--allow", "laptop")
        expect(page.locator(".comparison h2")).to_have_text("rates.txt 3 finished")
        expect(page.get_by_role("img", name="accuracy").locator(".curve")).to_have_count(3)
    wait_until(lambda: not is_listening(laptop.runtime_dir), "the temporary peer to exit")
