"""A team's metrics, as a machine without members shows them: in a terminal, as JSON, and in a browser."""

from __future__ import annotations

import json
import math
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest
from playwright.sync_api import expect
from prometheus_client.parser import text_string_to_metric_families
from support.cli.commands import frogzmq
from support.cli.screens import Terminal, browser_page, web_dashboard
from support.peers.processes import ROOT, Fleet
from support.running.ports import free_port
from support.running.waiting import wait_until
from support.team.fake_members import FakeMember, connected_peers

from frogzmq.cli.monitor.feed import FabricFeed
from frogzmq.fabric.client.progress import TrainingProgress
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.heartbeats import Performance, Progress, Status, TeamPhase

pytestmark = pytest.mark.integration

JOB = "team train.py"
ODD_NAME = '<b>"a"\\[red]'
fetch = build_opener(ProxyHandler({})).open


class Team(NamedTuple):
    monitor: Path  # the runtime directory of the machine without members
    members: list[FakeMember]
    progress: list[TrainingProgress]

    def job_row(self, condition: Callable[[dict[str, Any]], Any]) -> dict[str, Any]:
        """Return the job's row as soon as both machines have reported and ``condition`` holds for it."""

        def matching_rows() -> list[dict[str, Any]]:
            text = frogzmq(self.monitor, "peek", "--once", "--json")
            jobs = json.loads(text, parse_constant=pytest.fail)["overview"]["jobs"]
            return [job for job in jobs if job["members"] == 2 and condition(job)]

        (job,) = wait_until(matching_rows)
        return job


@pytest.fixture
def team(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Team]:
    """Two members at step 2,000. The second joined at step 1,500."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr("frogzmq.fabric.client.progress.time", SimpleNamespace(monotonic=lambda: clock.now))
    with Fleet(tmp_path) as fleet, ExitStack() as stack:
        monitor, *peers = connected_peers(fleet, "laptop", "alpha", "beta")
        members = [stack.enter_context(closing(FakeMember(peer, JOB))) for peer in peers]
        team = Team(monitor.runtime_dir, members, [TrainingProgress(), TrainingProgress()])
        for member, progress, first_step in zip(members, team.progress, (1, 1500), strict=True):
            progress.start_run(JOB)
            for step in range(first_step, 2001):
                progress.record_step(member.client, JOB, step, epoch=(step - 1) // 500, total_steps=5000)
                loss = math.nan if 800 < step < 1000 else 0.25 + 2 * (1 - step / 2000) ** 4
                progress.record_metrics(step, {"loss": loss, ODD_NAME: math.inf})
                if step % 500 == 0:
                    progress.record_metrics(step, {"val/acc": step / 2500})
            # Monitors hide the remaining time once three steps are overdue, so make the steps take minutes.
            clock.now += 1e6
            progress.flush()
            member.announce(Progress(step=2000), Performance(share=32, speed=410.0, speedup=1.75))
            member.client.peek()  # the peer has now handled all of the above
        yield team


def test_json_has_the_metrics_once_per_job_and_forgets_the_previous_run(team: Team) -> None:
    job = team.job_row(lambda job: job["steps"] == 2000)
    assert (job["steps"], job["total_steps"], job["epoch"], job["members"]) == (2000, 5000, 3, 2)
    assert (job["loss"], job["metrics"]) == (0.25, {"val/acc": 0.8, ODD_NAME: "Infinity"})
    assert job["left_s"] > 0
    assert team.job_row(lambda job: job["speedup"])["speedup"] == 1.75
    with closing(FabricFeed(team.monitor)) as feed:
        feed.follow_curves(True)
        wait_until(lambda: any(points[0][0] < 100 for points in feed.read().curves().get(JOB, {}).values()))
        curves = feed.state.curves()[JOB]
        assert curves["val/acc"] == [(500, 0.2, 1), (1000, 0.4, 1), (1500, 0.6, 1), (2000, 0.8, 1)]
        assert curves["loss"][-1][0] == 2000
        assert len(curves["loss"]) <= limits.CURVE_POINTS
        for progress in team.progress:
            progress.start_run(JOB)
        wait_until(lambda: not feed.read().curves())
    job = team.job_row(lambda job: job["steps"] == 0)
    assert (job["epoch"], job["loss"], job["metrics"]) == (None, None, {})


def test_terminal_shows_the_training_first_and_operations_in_the_details(team: Team) -> None:
    team.progress[1].report_checkpoint_error(team.members[1].client, JOB, "The disk is full.")
    team.members[0].announce(Status(TeamPhase.SPARE, "the team is full"))
    with closing(Terminal(team.monitor)) as terminal:
        terminal.wait_for(
            r"^job team train.py: step 2000/5000 · epoch 3 · .*2 members"
            r".*1.75× the fastest member alone"
            r".*CHECKPOINT FAILED on beta \(pid \d+\): The disk is full\."
            r'.*loss 0.25 · <b>"a"\\\[red\] Infinity · val/acc 0.8'
            r".*alpha \(pid \d+\) is on standby: the team is full"
            r".*^beta +training +\d+ +2000 +32 +410"
        )
        assert "Operations" not in terminal.text()
        terminal.press("d").wait_for("Operations.*Processes of team train.py")
    wait_until(lambda: "failed: checkpoint of process" in frogzmq(team.monitor, "events", "--all"))


def test_checkpoint_error_needs_no_step_and_can_be_cleared(team: Team) -> None:
    progress = team.progress[0]
    progress.start_run(JOB)
    progress.report_checkpoint_error(team.members[0].client, JOB, "The disk is full.")
    (error,) = team.job_row(lambda job: job["checkpoint_errors"])["checkpoint_errors"]
    assert error.endswith("The disk is full.")
    progress.report_checkpoint_error(team.members[0].client, JOB, "")
    team.job_row(lambda job: not job["checkpoint_errors"])


def test_advice_is_shown_in_every_view_until_the_waiting_stops(team: Team) -> None:
    advice = (
        "Each micro-batch waits 2.00 s for weights, which is 50% of its time in the model's blocks. "
        "Micro-batches of 8 samples instead of 4 would hide that."
    )
    progress, client = team.progress[1], team.members[1].client
    progress.record_step(client, JOB, 2001, advice=advice)
    job = team.job_row(lambda job: job["warnings"])
    assert {row["machine"]: row["advice"] for row in job["processes"]} == {"alpha": "", "beta": advice}
    (warning,) = job["warnings"]
    assert re.fullmatch(rf"beta \(pid \d+\): {advice}", warning)
    wait_until(lambda: warning in " ".join(frogzmq(team.monitor, "peek", "--once").split()))
    with closing(Terminal(team.monitor)) as terminal:
        terminal.wait_for(r"\s+".join(map(re.escape, warning.split())))
    with web_dashboard(team.monitor) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        expect(page.locator(".card")).to_contain_text(warning)
        progress.record_step(client, JOB, 2002)
        progress.flush()
        team.job_row(lambda job: not job["warnings"])
        expect(page.locator(".card")).not_to_contain_text(warning)


def test_prometheus_gets_one_series_per_job_and_metric(team: Team) -> None:
    team.progress[0].report_checkpoint_error(team.members[0].client, JOB, "The disk is full.")

    def complete_scrape(dashboard) -> str:
        """Return the metrics, or "" if a machine's report or the error has not arrived yet."""
        text = dashboard.metrics()
        expected = (f'members{{training="{JOB}"}} 2', f'checkpoint_failing{{training="{JOB}"}} 1')
        return text if all(sample in text for sample in expected) else ""

    with web_dashboard(team.monitor) as dashboard:
        families = text_string_to_metric_families(wait_until(lambda: complete_scrape(dashboard)))
    samples = [
        (sample.name.removeprefix("frogzmq_training_"), sample.labels.get("name"), sample.value)
        for family in families
        for sample in family.samples
        if sample.labels.get("training") == JOB
    ]
    assert len(samples) == len({sample[:2] for sample in samples})
    assert set(samples) >= {
        ("steps_total", None, 2000),
        ("planned_steps", None, 5000),
        ("epoch", None, 3),
        ("loss", None, 0.25),
        ("members", None, 2),
        ("checkpoint_failing", None, 1),
        ("metric", "val/acc", 0.8),
        ("metric", ODD_NAME, math.inf),
    }


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs prometheus")
def test_training_panels_of_the_grafana_dashboard_have_data(team: Team, tmp_path: Path) -> None:
    monitoring = ROOT / "peers" / "monitoring"
    panels = json.loads((monitoring / "dashboard.json").read_text())["panels"]
    queries = {panel["title"]: panel["targets"][0]["expr"] for panel in panels}
    listen_address = f"127.0.0.1:{free_port()}"

    def values(query: str) -> set[float]:
        url = f"http://{listen_address}/api/v1/query?{urlencode({'query': query})}"
        with suppress(OSError), fetch(url, timeout=30) as response:
            return {float(series["value"][1]) for series in json.load(response)["data"]["result"]}
        return set()

    with web_dashboard(team.monitor) as dashboard, ExitStack() as stack:
        (tmp_path / "prometheus.yml").write_text(dashboard.prometheus_config())
        command = ["prometheus", "--config.file=prometheus.yml", f"--web.listen-address={listen_address}"]
        server = stack.enter_context(subprocess.Popen([*command, "--storage.tsdb.path=data"], cwd=tmp_path))
        stack.callback(server.kill)
        expected = {
            "Loss": {0.25},
            "Logged metrics": {0.8, math.inf},
            "Progress": {0.4},
            "Team members": {2},
            "Checkpoints failing": {0},
        }
        wait_until(lambda: {title: values(queries[title]) for title in expected} == expected)
        wait_until(lambda: values(queries["Time remaining"]))


def test_page_opened_late_draws_the_whole_curves(team: Team) -> None:
    team.progress[1].report_checkpoint_error(team.members[1].client, JOB, "The disk is full.")
    with web_dashboard(team.monitor) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        expect(page.locator("figcaption")).to_have_text(["loss0.25", f"{ODD_NAME}Infinity", "val/acc0.8"])
        expect(page.get_by_role("img", name="val/acc over the steps").locator("circle")).to_have_count(4)
        two_segments = re.compile(r"^M[^M]*M[^M]*$")  # there is a gap where the loss was NaN
        expect(page.locator(".curve").first).to_have_attribute("d", two_segments)
        expect(page.get_by_role("alert")).to_contain_text("Checkpoint failed on beta")
        expect(page.locator(".card")).to_contain_text("2000 / 5000")
        expect(page.locator("#timeline")).to_be_hidden()
        page.locator("summary").click()
        expect(page.locator("#timeline")).to_be_visible()
        page.set_viewport_size({"width": 375, "height": 860})
        assert page.locator("html").evaluate("root => root.scrollWidth") == 375
