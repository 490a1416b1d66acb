"""The web page's comparison of a sweep's runs, from a stored history and from a real worker."""

import csv
import json
import math
import os
import re
from contextlib import closing
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from playwright.sync_api import expect
from support.cli.screens import Terminal, browser_page, web_dashboard
from support.peers.processes import Fleet
from support.running.waiting import wait_until
from support.workers.real_workers import Cluster

from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.runtime.control import NoPeerRunning
from frogzmq.fabric.wire.launch import JobMetrics, JobState, JobStatus, SweepLine
from frogzmq.fabric.wire.metrics import encode_value
from frogzmq.fleet.remote.launcher.history import History, RunRecord, WorkerRecord
from frogzmq.fleet.remote.launcher.machines import Machine

pytestmark = pytest.mark.integration

fetch = build_opener(ProxyHandler({})).open


def get(address, path="sweeps"):
    with fetch(address + path) as response:
        return (response.read() if path != "live" else b"".join(next(response) for _ in range(3))).decode()


def get_sweep(address):
    return json.loads(get(address), parse_constant=pytest.fail)["sweep"]


def decay(rate):
    return [0.1 + 2 * math.exp(-rate * step) for step in range(50)]


def store_sweep(runtime, name, runs, created_at=1000.0):
    """Add ``runs``, each of which is ``(line, state, losses)``, to the history."""
    history, sweep_id = History(state_dir(runtime)), name.encode().hex().ljust(32, "0")
    worker = Machine(load_or_create(runtime).public, "a")
    private = {"arguments": ["SECRET"], "detail": "SECRET", "script": "SECRET/a.py", "output": "SECRET"}
    with history.edit(sweep_id) as launch:
        launch.root = launch.sweep_file = "/SECRET"
        for number, (line, state, losses) in enumerate(runs):
            status = JobStatus(
                **private,
                id=f"{number:016x}{sweep_id[:16]}",
                name=name,
                launcher=worker.peer,
                launcher_name="laptop",
                created_at=created_at + number / 1000,
                elastic=True,
                workers=[],
                state=JobState(state),
                sweep=SweepLine(id=sweep_id, name=name, line=line),
                step=len(losses) or None,
                metrics={"loss": encode_value(losses[-1]), "eval_loss": 0.5} if losses else {},
            )
            launch.lines[line] = ["SECRET"]
            run = launch.runs[status.id] = RunRecord(info=status)
            if losses:
                run.workers[worker.key] = WorkerRecord(name="a", status=status)
                points = [(n, x, 1) if math.isfinite(x) else (n, 0.0, 0) for n, x in enumerate(losses, 1)]
                directory = history.directory_of(status, worker)
                directory.mkdir()
                (directory / "metrics.json").write_text(JobMetrics(curves={"loss": points}).model_dump_json())
    return f"{name}-{sweep_id[:6]}"


def test_the_page_compares_stored_sweeps_without_a_peer(tmp_path):
    lines = [(line, "finished", decay(line / 10_000)) for line in range(3, 1001)]
    long = store_sweep(tmp_path, "long", [(1, "running", [2.1]), (2, "failed", [math.nan]), *lines])
    runs = [
        (1, "finished", decay(0.02)),
        (2, "failed", [0.001]),  # replaced by its rerun
        (3, "finished", [2.1 * 3**step for step in range(50)]),
        (4, "failed", [2.1, 1e9, math.inf, math.nan]),
        (7, "queued", []),
        (2, "running", decay(0.2)[:40]),
    ]
    store_sweep(tmp_path, "<b>rates", runs, created_at=2000.0)
    with web_dashboard(tmp_path) as address, browser_page() as page:
        for path in ("", "live", "metrics", "sweeps", f"sweeps?name={long}", "sweeps?name=%ff&&="):
            assert "SECRET" not in get(address, path)
        assert len(get(address, f"sweeps?name={long}")) < 100_000
        errors = []
        page.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108
        page.on("console", lambda message: errors.append(message.text))
        page.goto(address)
        section, rows = page.locator("#sweeps"), page.locator(".legend tbody tr")
        expect(rows.locator("td:first-child")).to_have_text(["2", "1", "3", "4", "7"])
        expect(rows.first.locator("td")).to_have_text(["2", "running", "0.5", "0.10082", "40"])
        expect(rows.nth(3)).to_contain_text("NaN")
        expect(section).to_contain_text("frogzmq jobs <b>rates-")
        expect(section).to_contain_text("This is the last recorded state.")
        expect(section).to_contain_text("are drawn at the top edge")
        curves = section.locator("figure .curve")
        colors = "all => all.map(each => getComputedStyle(each).stroke)"
        light = curves.evaluate_all(colors)
        assert len(set(light)) == 5
        assert light[::-1] == rows.locator(".curve").evaluate_all(colors)
        assert curves.last.evaluate("best => best.getBBox().height") > 150  # line 3 does not flatten it
        rows.nth(1).hover()
        expect(section.locator("figure .chosen")).to_have_attribute("data-line", "1")
        section.screenshot(path=tmp_path / "light.png")
        rows.nth(2).focus()
        expect(section.locator("figcaption")).to_contain_text("line 3")
        page.locator("#theme").click()
        assert not set(light) & set(curves.evaluate_all(colors))

        page.locator("#sweep").select_option(long)
        expect(section).to_contain_text("is not finite: 1 of 1000. Showing 40 of 1000 lines")
        expect(curves).to_have_count(40)
        expect(rows.first).to_have_attribute("data-line", "1000")
        expect(rows.last).to_contain_text("running")
        section.screenshot(path=tmp_path / "dark.png")
        page.set_viewport_size({"width": 375, "height": 860})
        assert page.locator("html").evaluate("root => root.scrollWidth") == 375
        assert not errors
    with pytest.raises(NoPeerRunning):
        PeerQuery(tmp_path)


def test_a_temporary_peer_is_not_used(tmp_path):
    with Fleet(tmp_path) as fleet:
        runtime = fleet.start(ephemeral=True).runtime_dir
        with web_dashboard(runtime) as address:
            assert get_sweep(address) is None
            store_sweep(runtime, "rates", [(1, "queued", [])])
            wait_until(lambda: (get_sweep(address) or {}).get("is_stale"))
            with PeerQuery(runtime) as peer:
                assert not peer.usage().pids


# It reports as a Team does, without the seconds that importing torch takes.
SCRIPT = """
import os, pathlib, sys, time
from frogzmq.fabric.client.progress import progress

for step in (1, 2):
    while not pathlib.Path(os.environ["GATES"], f"step-{step}").exists():
        time.sleep(0.05)
    progress.record_step(None, "job", step)
    progress.record_metrics(step, {"loss": float(sys.argv[1]) / step})
"""


def test_an_open_page_keeps_the_history_current(tmp_path, monkeypatch):
    (tmp_path / "SECRET-project").mkdir()
    monkeypatch.chdir(tmp_path / "SECRET-project")
    monkeypatch.setenv("GATES", os.fspath(tmp_path))
    Path("train.py").write_text(SCRIPT)
    Path("rates.txt").write_text("4 --token SECRET\n2 --token SECRET\n")

    def lines():
        return [(row["line"], row["state"], row["points"]) for row in get_sweep(address)["lines"]]

    with Cluster(tmp_path, "laptop", "a") as cluster:
        laptop, a = cluster.machines
        a.start_worker("--allow", "laptop")
        laptop.frogzmq("run", "--on", "a", "--detach", "--env", "GATES", "--sweep", "rates.txt", "train.py")
        with web_dashboard(laptop.runtime_dir) as address:
            (tmp_path / "step-1").touch()
            wait_until(lambda: lines() == [(1, "running", [[1, 4.0]]), (2, "queued", [])], lines)
            for path in ("live", "metrics", "sweeps"):
                assert not re.search(f"SECRET|GATES|{re.escape(os.fspath(tmp_path))}", get(address, path))
            (tmp_path / "step-2").touch()
            finished = [(2, "finished", [[1, 2.0], [2, 1.0]]), (1, "finished", [[1, 4.0], [2, 2.0]])]
            wait_until(lambda: lines() == finished, lines)
            assert not get_sweep(address)["is_stale"]


PLAIN_SCRIPT = """
import pathlib, sys, time, frogzmq

gate, rate = pathlib.Path(sys.argv[1]), int(sys.argv[3])
for step in range(1, 11):
    frogzmq.log(loss=rate / step, val_loss=1 / rate + 1 / step, accuracy=step / (10 + rate))
while rate == 3 and not gate.exists():
    time.sleep(0.05)
"""


def test_plain_scripts_appear_in_every_view(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(PLAIN_SCRIPT)
    Path("rates.txt").write_text("--rate 1\n--rate 2\n--rate 3\n")
    with Cluster(tmp_path, "laptop", "a") as cluster:
        laptop, a = cluster.machines
        a.start_worker("--allow", "laptop")
        laptop.frogzmq(
            "run", "--on", "a", "--detach", "--sweep", "rates.txt", "train.py", str(tmp_path / "end")
        )
        running = r"job rates.txt:3-\w+: running on a · step 10 · accuracy 0.769"
        with closing(Terminal(laptop.runtime_dir)) as terminal:
            terminal.wait_for(running)
        for machine in (laptop, a):
            text = machine.frogzmq("peek", "--once")
            assert re.search(running, text)
            assert "No job" not in text
        with web_dashboard(laptop.runtime_dir) as address, browser_page() as page:
            page.goto(address)
            expect(page.locator("#jobs")).to_contain_text("is running on a · step 10")
            expect(page.locator(".legend td:first-child")).to_have_text(["3", "2", "1"])
            expect(page.locator("#sweeps figcaption")).to_contain_text(["val_loss", "loss", "accuracy"])
            expect(page.locator("#sweeps")).to_contain_text("Sorted by the last val_loss, lowest first.")
            page.screenshot(path=tmp_path / "page.png", full_page=True)
            (tmp_path / "end").touch()
            expect(page.locator("#jobs")).to_contain_text("No job is reporting")
        assert "line 3 has the lowest last eval loss" in laptop.frogzmq("jobs", "rates.txt")
        laptop.frogzmq("jobs", "rates.txt", "--sort", "accuracy", "--descending", "--csv", "table.csv")
        rows = csv.DictReader(Path("table.csv").read_text(encoding="utf-8-sig").splitlines())
        assert [row["arg:--rate"] for row in rows] == ["1", "2", "3"]
        jobs = json.loads(laptop.frogzmq("jobs", "rates.txt", "--sort", "accuracy", "--json"))["jobs"]
        assert [job["line"] for job in jobs] == [3, 2, 1]
        assert "Cannot write" in laptop.frogzmq("jobs", "rates.txt", "--csv", "missing/table.csv", code=2)
        assert "need the name of a sweep" in laptop.frogzmq("jobs", "--sort", "loss", code=2)
