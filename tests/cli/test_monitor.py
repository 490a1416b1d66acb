"""Monitoring of real peers: key bindings, the event log, the dashboard's host check, and markup escaping."""

from __future__ import annotations

import json
import secrets
import signal
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pynvml
import pytest
from rich.console import Console
from support.cli.commands import frogzmq
from support.cli.screens import Terminal, web_dashboard
from support.peers.processes import Fleet, PeerProcess
from support.ranks.numpy_ranks import NumpyJob, NumpyRank
from support.ranks.pool import Pool
from support.running.waiting import wait_until

from frogzmq.cli.monitor.feed import read_state_once
from frogzmq.cli.monitor.text import ViewChoice, draw
from frogzmq.cli.monitor.web import STATIC_FILES
from frogzmq.errors import WireError
from frogzmq.fabric.daemon.monitoring import event_log
from frogzmq.fabric.daemon.monitoring.status import ComputeLoad
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.reports import LogEntry, MachineUpdate

BETA = "[red]<b>"  # a machine name that looks like Rich and HTML markup


def block_second_all_reduce(me: NumpyRank) -> None:
    group = me.join(timeout_s=100)
    me.all_reduce(group, np.zeros(10, np.float32)).wait()
    me.report("ready")
    if me.rank:
        me.pause()
    me.error_of(lambda: me.all_reduce(group, np.zeros(1000, np.float32)).wait())


@pytest.fixture
def blocked_job(tmp_path: Path) -> Iterator[tuple[list[PeerProcess], Any]]:
    """Yield two peers, and the rank on the second peer that blocks an all-reduce by not calling it."""
    with Fleet(tmp_path) as fleet, NumpyJob(tmp_path) as job:
        alpha = fleet.start(name="alpha")
        peers = [alpha, fleet.start(name=BETA, paired_with=alpha)]
        ranks = job.start(block_second_all_reduce, 2, peers, processes=[1])
        ranks[1].expect("ready")
        peers[0].wait_for(lambda snapshot: any(op["age_s"] > 1.5 for op in snapshot["groups"][0]["ops"]))
        yield peers, ranks[1]


@pytest.mark.integration
def test_terminal_responds_to_keys_and_exits_with_its_peer(blocked_job: Any) -> None:
    peers, _ = blocked_job
    with (
        closing(Terminal(peers[1].runtime_dir)) as beta_screen,
        closing(Terminal(peers[0].runtime_dir)) as alpha_screen,
    ):
        beta_screen.wait_for(
            r"for rank 1 on \[red\]<b>: operation not called yet"
            r".*blocking op 2 all_reduce\(SUM\) of float32\[1000\]"
        )
        beta_screen.press("s").wait_for(r"Machines \(sorted by CPU")
        beta_screen.press("jmm").wait_for(r"Links of alpha.*in order of arrival at alpha.*missing rank 1")
        beta_screen.press("\x1b[F").wait_for(r"alpha \| began: peer process")
        beta_screen.press("?").wait_for("Sort the machines by the next column")
        beta_screen.press("\x1b").wait_for(r"Machines \(sorted by CPU")
        beta_screen.press("d").wait_for(r"op 1 all_reduce.*: done\s+\d \S+ \+\S+s > \d \S+ \+\S+s")
        beta_screen.wait_for("publishing events on")
        assert beta_screen.press("\x03").wait_for_exit() == 0
        alpha_screen.wait_for("for rank 1")
        peers[0].stop()
        assert alpha_screen.wait_for_exit() == 2
        assert "has exited" in alpha_screen.text().replace("\n", "")


@pytest.mark.integration
def test_events_report_departures_and_are_readable_without_a_peer(blocked_job: Any) -> None:
    peers, straggler = blocked_job
    runtime_dir = peers[0].runtime_dir
    command = [sys.executable, "-m", "frogzmq", "events", "--follow", "--json", "--runtime-dir", runtime_dir]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as follower:
        try:
            entries = map(json.loads, follower.stdout or ())
            assert [next(entries)["kind"] for _ in range(3)] == ["began", "joined", "began"]
            straggler.kill()
            assert (
                "starting at operation 2: RankLost"
                in next(entry for entry in entries if entry["kind"] == "failed")["text"]
            )
        finally:
            follower.kill()
    all_events = frogzmq(runtime_dir, "events", "--all").splitlines()
    assert len(set(all_events)) == len(all_events)
    assert f"{BETA} | lost: process {straggler.pid}" in "".join(all_events)
    assert "alpha |" not in frogzmq(runtime_dir, "events", "--machine", BETA)
    unknown = frogzmq(runtime_dir, "events", "--machine", "gamma", code=2)
    assert f"Known machines: {BETA} (" in unknown
    assert ", alpha (" in unknown
    peers[1].stop()
    peers[0].wait_for(lambda snapshot: snapshot["peers"][0]["state"] == "down")
    peers[0].stop(signal.SIGKILL)
    assert f"alpha | left: peer {BETA}" in frogzmq(runtime_dir, "events")
    assert "--runtime-dir" in frogzmq(runtime_dir / "none", "events", code=2)


@pytest.mark.integration
def test_dashboard_checks_the_host_header_and_is_read_only(blocked_job: Any) -> None:
    runtime_dir = blocked_job[0][0].runtime_dir
    with web_dashboard(
        runtime_dir, "--host", "Desk.example", "--bind", "127.0.0.1", "--public-metrics"
    ) as dashboard:

        def request(path: str, host: str = "localhost", method: str = "GET") -> tuple[int, str]:
            with closing(HTTPConnection(dashboard.host, timeout=30)) as connection:
                connection.request(method, path, headers={"Host": host})
                response = connection.getresponse()
                return response.status, response.read().decode()

        assert {
            request("/", host)[0] for host in ("localhost:1", "[::1]:1", "127.0.0.1", "desk.EXAMPLE:80")
        } == {200}
        for host in ("other.example", "localhost.other.example", "x@localhost", "[", ""):
            assert {request(path, host)[0] for path in ("/", "/state", "/metrics")} == {403}
        assert (request("/../web.py")[0], request("/", method="POST")[0]) == (404, 501)
        assert f'frogzmq_machine_up{{machine="{BETA}"' in request("/metrics")[1]
        assert request("/state")[0] == 401
        assert not any("innerHTML" in request(path)[1] for path in STATIC_FILES)
        assert "--port" in frogzmq(
            runtime_dir, "peek", "--web", "--port", dashboard.host.split(":")[1], code=2
        )


@pytest.mark.integration
def test_the_widest_row_fits_80_columns(blocked_job: Any) -> None:
    overview = read_state_once(blocked_job[0][0].runtime_dir).overview()
    overview["machines"][0] |= {
        "name": "workstation-of-the-second-floor-07",
        "cpu": 1.0,
        "sent_bytes_per_s": 3e9,
        "rtt_s": 0.00123,
        "gpus": [{"busy": 1.0}],
        "counters": {"internal_errors": 2, "bytes_reused": 3 << 30},
        "state": "dialling",
    }
    console = Console(width=79, record=True)
    console.print(draw(overview, ViewChoice(), 79))
    text = console.export_text()
    assert text.count("…") == 1
    assert all(part in text for part in ("-07", "GPU", "24000", "1.23ms", "2 internal errors"))
    assert "Saved: 3.0 GiB on all machines" in text


def test_event_log_is_bounded_and_survives_a_truncated_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_log, "FILE_BYTES", 2000)
    log = event_log.EventFile(tmp_path, "alpha")
    for number in range(100):
        log.write("line", str(number))
    with (tmp_path / "events.jsonl").open("a") as file:
        file.write('{"at": 1')
    log.write("lost", "\x1b[2J\ud800\n" + "x" * 1000)
    *_, before, last = entries = event_log.read_log(tmp_path)
    assert (before.text, last.text[:7], len(last.text)) == ("99", " [2J  x", limits.EVENT_CHARS)
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 4600
    assert (log.entries_after(0), log.entries_after(before.at), log.entries_after(last.at)) == (
        entries,
        [last],
        [],
    )


def test_machine_update_fits_one_message_and_invalid_ones_are_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "MACHINE_UPDATE_BYTES", 5000)
    rates = ("sent_bytes", "received_bytes", "sent_bytes_per_s", "received_bytes_per_s", "uplink", "downlink")
    report = {
        "load": ComputeLoad().read(0) | dict.fromkeys(rates, 0),
        "counters": {},
        "links": [],
        "processes": [],
        "groups": [],
    }
    events = [LogEntry(at=n, machine="a", kind="line", text=secrets.token_hex(100)) for n in range(200)]
    encoded = MachineUpdate(report=report, events=events).to_bytes()
    assert len(encoded) <= 5000
    assert MachineUpdate.from_bytes(encoded).events[-9:] == events[-9:]
    for invalid in (
        b"",
        encoded[:99],
        zlib.compress(b" " * limits.MACHINE_UPDATE_JSON_BYTES + zlib.decompress(encoded)),
    ):
        with pytest.raises(WireError):
            MachineUpdate.from_bytes(invalid)


@pytest.mark.integration
def test_gpu_load_is_read_from_nvml(monkeypatch: pytest.MonkeyPatch) -> None:
    reading = SimpleNamespace(used=1, free=7, total=8, gpu=40)
    monkeypatch.setattr(pynvml, "nvmlInit", lambda: None)
    for name, value in {
        "Count": 1,
        "HandleByIndex": 0,
        "Name": "T4",
        "UtilizationRates": reading,
    }.items():
        monkeypatch.setattr(pynvml, f"nvmlDeviceGet{name}", lambda *_, value=value: value)
    with_reserve = SimpleNamespace(used=2, free=6, total=8)
    monkeypatch.setattr(
        pynvml, "nvmlDeviceGetMemoryInfo", lambda _, version=None: reading if version else with_reserve
    )
    load = ComputeLoad()
    gpus = wait_until(lambda: load.read(0)["gpus"])
    assert gpus == [{"name": "T4", "busy": 0.4, "memory_bytes": 1, "memory_total_bytes": 8}]


def count_steps(rank: int, size: int) -> list[dict[str, float]]:
    import torch

    from frogzmq import stats

    layers = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(4)))  # buckets of equal size
    model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=0.01)
    samples = []
    while len(samples) < 16:
        time.sleep(0.1 * rank)
        with model.no_sync():
            model(torch.ones(64)).sum().backward()
        model(torch.ones(64)).sum().backward()
        samples.append(stats())
    return samples


@pytest.mark.integration
@pytest.mark.torch
@pytest.mark.parametrize("placement", [[0, 0], [0, 1]])
def test_stats_count_steps_and_waits(pool: Pool, placement: list[int]) -> None:
    from frogzmq import stats

    fast, slow = (
        {key[8:]: rows[-1][key] - rows[0][key] for key in rows[-1]}
        for rows in pool.run(count_steps, placement)
    )
    assert fast["steps"] == slow["steps"] == 15
    assert fast["waited_s"] > slow["waited_s"] + 0.5
    assert [key for key in fast if f"`frogzmq/{key}`" not in stats.__doc__] == []


@pytest.mark.integration
def test_idle_machine_refreshes_its_rtt_when_monitored(tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        peer = fleet.start(paired_with=fleet.start())
        first = peer.wait_for(lambda snapshot: snapshot["peers"][0].get("rtt_s"))["peers"][0]["rtt_s"]
        read_state_once(peer.runtime_dir)
        peer.wait_for(lambda snapshot: snapshot["peers"][0]["rtt_s"] != first)
