"""The dashboard in a real browser, with stored runs: its token, its selection, and outdated data."""

import math
import os
import signal
import stat
from urllib.error import HTTPError

import pytest
from playwright.sync_api import expect
from support.cli.commands import frogzmq
from support.cli.screens import browser_page, web_dashboard
from support.cli.stored_runs import decay, store_local_run, store_sweep
from support.peers.processes import Fleet

from frogzmq.fabric.client.peer_query import PeerQuery
from frogzmq.fabric.runtime.directories import is_listening
from frogzmq.fleet.remote.launcher.listing import sweep_name

pytestmark = pytest.mark.integration

MARKUP = "<img src=x onerror=alert(1)>"


def losses(values):
    return {step: {"loss": value, "accuracy": 0.5} for step, value in enumerate(values, 1)}


def test_without_runs_the_page_says_how_to_start_one(tmp_path):
    with web_dashboard(tmp_path) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        expect(page.get_by_text("To train on this machine, run frogzmq run train.py")).to_be_visible()
        expect(page.locator(".bad, .warn")).to_have_count(0)
        store_local_run(tmp_path, "train.py", losses([2.0, 1.0]))
        expect(page.locator(".card h2")).to_have_text("train.py finished")
        expect(page.locator("#welcome")).to_be_hidden()
    assert not is_listening(tmp_path)


def test_a_temporary_peer_is_not_kept_running_without_jobs_on_workers(tmp_path):
    with Fleet(tmp_path) as fleet:
        runtime = fleet.start(ephemeral=True).runtime_dir
        with web_dashboard(runtime) as dashboard:
            assert dashboard.state()["launches"] == []
            with PeerQuery(runtime) as peer:
                assert not peer.usage().pids


def test_only_the_token_opens_the_page_and_only_another_the_metrics(tmp_path):
    store_local_run(tmp_path, "train.py", losses([1.0]), "failed", ["SECRET"], error="KeyError: SECRET")
    lasting = frogzmq(tmp_path, "peek", "--metrics-token").strip()
    with web_dashboard(tmp_path) as dashboard, browser_page() as page:
        for path, token in [
            ("state", ""),
            ("state", lasting),
            ("state", "%ff"),
            ("metrics", ""),
            ("metrics", dashboard.token),
        ]:
            with pytest.raises(HTTPError, match="401") as refusal:
                dashboard.get(path, token)
            with refusal.value as response:
                assert b"frogzmq peek --" in response.read()
        assert "SECRET" not in dashboard.get("metrics", lasting)
        page.goto(dashboard.root)
        expect(page.get_by_text("frogzmq peek --web has printed it in its terminal")).to_be_visible()
        assert "SECRET" not in page.content()
        page.goto(dashboard.address)
        expect(page.locator(".card")).to_contain_text("KeyError: SECRET")
        assert page.url == dashboard.root
        page.reload()
        expect(page.locator(".card")).to_contain_text("KeyError: SECRET")
        with web_dashboard(tmp_path) as second:
            assert second.token != dashboard.token
            assert "frogzmq_" in second.get("metrics", lasting)
        with web_dashboard(tmp_path, env=os.environ | {"FROGZMQ_DASHBOARD_TOKEN": "my tökén&%41"}) as own:
            page.goto(own.address)
            expect(page.locator(".card")).to_contain_text("KeyError: SECRET")
    for path in (tmp_path / "metrics-token", tmp_path / "runs", *tmp_path.glob("runs/*/record.json")):
        assert not stat.S_IMODE(path.stat().st_mode) & 0o077


def test_a_silent_server_is_noticed_wherever_the_page_is_scrolled_to(tmp_path):
    for number in range(15):
        store_local_run(tmp_path, f"run-{number}", losses(decay(0.1)))
    with web_dashboard(tmp_path) as dashboard, browser_page() as page:
        page.set_viewport_size({"width": 375, "height": 500})
        page.goto(dashboard.address)
        status = page.get_by_role("status")
        expect(status).to_contain_text("Live")
        page.locator("#runs").scroll_into_view_if_needed()
        dashboard.process.send_signal(signal.SIGSTOP)  # As with a broken tunnel, connections stay open.
        expect(status).to_contain_text(
            "Disconnected from frogzmq peek --web. Trying again. This is the state at"
        )
        expect(status).to_be_in_viewport()
        expect(page.locator("main")).to_have_css("opacity", "0.5")
        store_local_run(tmp_path, "meanwhile", losses([1.0]))
        dashboard.process.send_signal(signal.SIGCONT)
        expect(page.locator(".card h2")).to_have_text("meanwhile finished")
        expect(page.locator("main")).to_have_css("opacity", "1")
        page.get_by_role("button", name="Pause").click()
        expect(page.locator("main")).to_have_css("opacity", "0.5")


def test_ticked_runs_are_overlaid_and_the_address_keeps_the_selection(tmp_path):
    for rate in (0.1, 0.2, 0.3):
        store_local_run(tmp_path, f"run-{rate}", losses(decay(rate)), arguments=["--lr", str(rate)])
    with web_dashboard(tmp_path) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        for rate in (0.1, 0.3):
            page.locator("#runs").get_by_label(f"Compare run-{rate}").click()
            expect(page.locator("#runs").get_by_label(f"Compare run-{rate}")).to_be_checked()
        expect(page.locator(".comparison figure")).to_have_count(2)
        page.get_by_label("Plot accuracy").click()
        expect(page.locator(".comparison figure")).to_have_count(1)
        address = page.url
        page.goto("about:blank")
        page.goto(address)
        expect(page.locator(".comparison td:nth-child(3)")).to_have_text(["0.3", "0.1"])
        expect(page.locator("figure .curve")).to_have_count(2)
        page.get_by_label("Plot loss").click()
        expect(page.locator("figure")).to_have_count(0)
        page.goto(f"{dashboard.root}#run=deleted&sort=%ff&metric")
        expect(page.locator("#open")).to_have_text("This machine no longer has that run.")


def test_a_diverging_line_does_not_flatten_the_others(tmp_path):
    runs = [
        (1, "finished", decay(0.02)),
        (2, "failed", [0.001]),  # replaced by its rerun
        (3, "finished", [2.1 * 3**step for step in range(50)]),
        (4, "failed", [2.1, 1e9, math.inf, math.nan]),
        (2, "finished", decay(0.2)[:40]),
    ]
    store_sweep(tmp_path, "rates", runs)
    with web_dashboard(tmp_path) as dashboard, browser_page() as page:
        page.goto(dashboard.address)
        rows, figure = page.locator(".comparison tbody tr"), page.locator("figure", has_text="top edge")
        expect(rows.locator("td:first-child")).to_have_text(["2", "1", "3", "4"])
        expect(rows.nth(3)).to_contain_text("NaN")
        curves = figure.locator(".curve")
        colors = "all => all.map(curve => getComputedStyle(curve).stroke)"
        light = curves.evaluate_all(colors)
        assert len(set(light)) == 4
        assert light[::-1] == rows.locator(".curve").evaluate_all(colors)
        assert curves.last.evaluate("best => best.getBBox().height") > 100
        rows.nth(1).hover()
        expect(figure.locator(".chosen")).to_have_attribute("data-run", rows.nth(1).get_attribute("data-run"))
        page.locator("#theme").click()
        assert not set(light) & set(curves.evaluate_all(colors))


def test_a_long_history_and_odd_names_fit_a_phone(tmp_path):
    odd = f"{MARKUP}实验{'x' * 200}"
    lines = [(line, "finished", decay(line / 10_000)) for line in range(1, 1001)]
    sweep = store_sweep(tmp_path, sweep_name(odd), lines, file=f"/project/{odd}")
    values = {step: {odd[:64]: 1 / step, "loss": 1 / step} for step in range(1, 1_000_001, 111)}
    store_local_run(tmp_path, odd, values, "failed", [odd], error=odd)
    with web_dashboard(tmp_path) as dashboard, browser_page() as page:
        for query in ("", f"sweep={sweep}"):
            assert len(dashboard.get(f"state?{query}", dashboard.token)) < 100_000
        page.set_viewport_size({"width": 375, "height": 860})
        page.goto(dashboard.address)
        expect(page.locator(".card h2")).to_have_text(f"{odd} failed")
        expect(page.locator("figure").first).to_contain_text("1000000")
        expect(page.locator("#runs a")).to_have_text([odd, odd])
        assert page.locator("html").evaluate("root => root.scrollWidth") == 375
        page.locator("#runs a").last.click(position={"x": 5, "y": 5})
        expect(page.locator(".comparison")).to_contain_text("Showing 50 of 1000 lines")
        expect(page.locator(".comparison")).to_contain_text("The charts show 12 of 1000 runs")
        page.get_by_role("link", name="Show all").click()
        expect(page.locator(".comparison tbody tr")).to_have_count(1000)
        assert page.locator("html").evaluate("root => root.scrollWidth") == 375
        expect(page.locator("img")).to_have_count(0)
