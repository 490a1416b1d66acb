"""The dashboard in a real browser, for teams whose members are real processes."""

import json
import re
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect
from support.cli.screens import browser_page, web_dashboard
from support.peers.processes import ROOT
from support.running.waiting import DEADLINE_S, wait_until
from support.workers.real_workers import Cluster

from frogzmq.fabric.client.job_metrics import read_metrics
from frogzmq.fabric.client.run_records import LEFT_EARLY, record_directories
from frogzmq.fabric.runtime.directories import is_listening

pytestmark = [pytest.mark.integration, pytest.mark.torch]

SCRIPT = """
import os, sys, time, torch, frogzmq

torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
team = frogzmq.Team(model, optimizer, checkpoint=frogzmq.Checkpoint(os.environ["SAVED"], steps=5))
batches = team.batches(torch.ones(8, 1), global_batch_size=8, epochs=1_000_000)
try:
    for x in batches:
        if team.step == int(os.environ.get("FAIL_AT", -1)):
            raise ValueError(sys.argv[1])
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        team.log({"weights/first": model.weight.item()})
        time.sleep(0.05)
        if os.path.exists("end"):
            team.stop()
except ValueError:
    if "CATCH" not in os.environ:
        raise
finally:
    team.leave()
"""


@pytest.fixture
def start(tmp_path):
    """Starts a member of ``SCRIPT`` on a machine."""
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / "train.py").write_text(SCRIPT)

    def start(machine, *launcher, **env):
        env = machine.env | env | {"SAVED": str(tmp_path / f"saved-{machine.name}"), "OMP_NUM_THREADS": "1"}
        command = [sys.executable, *launcher, "train.py", "SECRET"]
        process = stack.enter_context(subprocess.Popen(command, cwd=tmp_path / "project", env=env))
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start


def card_of(dashboard):
    """Return the first open run, with the steps of its loss curve as ``steps``."""
    card = next(iter(dashboard.state()["panels"]), {"charts": [], "departures": [], "job": None})
    return card | {"steps": [step for chart in card["charts"][:1] for step, _ in chart["points"]]}


def test_a_finished_team_stays_with_its_values_and_curves(tmp_path):
    [laptop] = Cluster(tmp_path, "laptop").machines  # Its only peer is the script's temporary one.
    command = [sys.executable, ROOT / "examples" / "team.py", "--epochs", "5"]
    output = subprocess.run(command, env=laptop.env, capture_output=True, text=True, check=True).stdout
    loss, accuracy = map(float, re.search(r"loss (\S+)  held-out accuracy (\S+)", output).groups())
    wait_until(lambda: not is_listening(laptop.runtime_dir), "the temporary peer to exit")
    with web_dashboard(laptop.runtime_dir) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        expect(page.locator(".card h2")).to_have_text("team.py finished")
        expect(page.locator("figcaption span")).to_have_text(["loss", "held_out_accuracy"])
        shown = [float(text) for text in page.locator("figcaption b").all_inner_texts()]
        assert shown == pytest.approx([loss, accuracy], abs=1e-4)
        assert page.locator(".curve").first.get_attribute("d").count("L") == 59
        expect(page.locator("#events")).to_contain_text("at step 60: done")
        expect(page.locator(".card .alert, #status .bad, #status .warn")).to_have_count(0)
    assert "job team.py: finished" in laptop.frogzmq("peek", "--once", code=2)


@pytest.mark.parametrize("launcher", [[], ["-m", "frogzmq", "run"]], ids=["python", "frogzmq run"])
def test_a_team_that_raises_has_failed_and_a_resume_continues_its_curve(tmp_path, start, launcher):
    with Cluster(tmp_path, "laptop") as cluster, browser_page() as page:
        [laptop] = cluster.machines
        with web_dashboard(laptop.runtime_dir) as dashboard:
            assert start(laptop, *launcher, FAIL_AT="13").wait(DEADLINE_S) == 1
            page.goto(dashboard.address)
            expect(page.locator(".card h2")).to_have_text("train.py failed")
            expect(page.locator(".card .alert")).to_have_text("ValueError: SECRET")
            expect(page.locator("#events")).to_contain_text("it crashed with ValueError")
            overview = dashboard.state()["overview"]
            assert "SECRET" not in json.dumps(overview) + (laptop.runtime_dir / "events.jsonl").read_text()

            resumed = start(laptop, *launcher)
            wait_until(lambda: max(card_of(dashboard)["steps"], default=0) > 15)
            expect(page.locator("#runs td:nth-child(2)")).to_have_text(["running"])
            (tmp_path / "project" / "end").touch()
            assert resumed.wait(DEADLINE_S) == 0
            expect(page.locator("#runs td:nth-child(2)")).to_have_text(["finished"])
            expect(page.locator(".card .alert")).to_have_count(0)
            expect(page.locator("figcaption span")).to_have_text(["loss", "weights/first"])
            card = card_of(dashboard)
            assert has_all_steps(card["steps"])
            assert card["steps"][-1] == card["step"]


@pytest.mark.parametrize("launcher", [[], ["-m", "frogzmq", "run"]], ids=["python", "frogzmq run"])
def test_a_script_that_catches_its_loops_exception_gets_a_note(tmp_path, start, launcher):
    with Cluster(tmp_path, "laptop") as cluster:
        [laptop] = cluster.machines
        assert start(laptop, *launcher, FAIL_AT="2", CATCH="1").wait(DEADLINE_S) == 0
        [run] = json.loads(laptop.frogzmq("jobs", "train.py", "--json"))["other_runs"]
        assert (run["state"], run["reason"]) == ("finished", LEFT_EARLY)


def test_a_member_that_saves_on_sigterm_was_stopped(tmp_path, start):
    with Cluster(tmp_path, "laptop") as cluster:
        [laptop] = cluster.machines
        member = start(laptop)
        wait_until(lambda: stored_steps(laptop))
        member.terminate()
        assert member.wait(DEADLINE_S) == -signal.SIGTERM
        assert [run["state"] for run in json.loads(laptop.frogzmq("jobs", "--json"))["other_runs"]] == [
            "stopped"
        ]


def test_the_curve_outlives_the_oldest_machine_and_a_restart_of_the_peer(tmp_path, start):
    with Cluster(tmp_path, "laptop", "a", "b") as cluster, ExitStack() as stack:
        laptop, a, b = cluster.machines
        without_member, with_member = (
            stack.enter_context(web_dashboard(each.runtime_dir)) for each in (laptop, b)
        )
        page = stack.enter_context(browser_page())
        oldest = start(a)
        wait_until(lambda: len(card_of(without_member)["steps"]) > 20)
        youngest = start(b)
        wait_until(lambda: (card_of(with_member)["job"] or {}).get("members") == 2)
        wait_until(lambda: "b" in card_of(with_member)["members"] and has_all_steps(stored_steps(b)))
        before = card_of(without_member)
        oldest.kill()
        a.peer.stop(signal.SIGKILL)
        for dashboard in (without_member, with_member):
            page.goto(dashboard.address)
            expect(page.locator(".card")).to_contain_text(
                re.compile(rf"a \(pid {oldest.pid}\) was lost at step")
            )
            expect(page.locator("figure").first.locator(".mark")).to_have_count(1)
            wait_until(lambda dashboard=dashboard: continues(card_of(dashboard), before))

        before = card_of(without_member)
        b.peer.stop(signal.SIGKILL)  # The member starts another one.
        before["step"] += 100  # more than its first peer can have reported
        for dashboard in (without_member, with_member):
            wait_until(lambda dashboard=dashboard: continues(card_of(dashboard), before))
        (tmp_path / "project" / "end").touch()
        assert youngest.wait(DEADLINE_S) == 0
        expect(page.locator("#runs td:nth-child(2)")).to_have_text(["finished"])
        assert continues(card_of(with_member), before)
        wait_until(lambda: not is_listening(b.runtime_dir), "the temporary peer to exit")


def stored_steps(machine):
    directories = record_directories(machine.runtime_dir)
    return [step for directory in directories for step, *_ in read_metrics(directory).curves.get("loss", [])]


def has_all_steps(steps):
    """Return whether a curve begins at the start. Its first point may average the first few steps."""
    return bool(steps) and steps[0] < 10


def continues(card, before):
    """Return whether a run has advanced, and has kept its curve, its elapsed time and its lost member."""
    if not (has_all_steps(card["steps"]) and card["steps"][-1] > before["step"]):
        return False
    return card["duration_s"] > before["duration_s"] and len(card["departures"]) == 1
