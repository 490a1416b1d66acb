"""Training metrics between the training loop and the peer: throttling, history, and restarts."""

from __future__ import annotations

import math
import sys
from types import SimpleNamespace

import pytest

from frogzmq.fabric.client import progress as module
from frogzmq.fabric.client.progress import TrainingProgress
from frogzmq.fabric.daemon.ranks.progress import RunProgress
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages.monitoring import ProgressReport
from frogzmq.fabric.wire.metrics import Curve


class RecordingClient:
    """Keeps the reports as the peer would decode them."""

    departed = forked = False

    def __init__(self) -> None:
        self.connection = SimpleNamespace(lost=None)
        self.reports: list[ProgressReport] = []

    def say(self, report: ProgressReport) -> None:
        assembler = local.Assembler(local.FROM_RANK)
        self.reports.append([assembler.feed(datagram) for datagram in local.encode_json(report)][-1])

    def latest(self) -> dict[str, object]:
        return {metric.name: metric.value for metric in self.reports[-1].metrics}

    def run(self) -> RunProgress:
        run = RunProgress(self.reports[0], 0.0)
        for report in self.reports:
            run.update(report, 0.0)
        return run


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now=100.0)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


def test_fast_steps_are_throttled_and_no_value_is_lost(clock: SimpleNamespace) -> None:
    progress, client = TrainingProgress(), RecordingClient()
    for step in range(1, 10_001):
        clock.now += 0.001
        progress.record_step(client, "job", step, epoch=step // 100, total_steps=20_000)
        progress.record_metrics(step, {"loss": float(step)})
        if step % 100 == 0:
            progress.record_metrics(step, {"val/acc": step / 100})
    assert len(client.reports) <= 32
    progress.flush()
    assert client.latest() == {"loss": 10_000, "val/acc": 100}
    assert (client.reports[-1].epoch, client.reports[-1].left_s) == (100, pytest.approx(10))
    curves = client.run().curves
    assert curves["val/acc"].points == [(100 * epoch, epoch, 1) for epoch in range(1, 101)]
    loss = curves["loss"].points
    assert limits.CURVE_POINTS // 2 <= len(loss) <= limits.CURVE_POINTS
    assert sum(mean * count for _, mean, count in loss) == pytest.approx(sum(range(10_001)))


def test_rare_metric_is_sent_even_if_no_step_follows(clock: SimpleNamespace) -> None:
    progress, client = TrainingProgress(), RecordingClient()
    for step in (1, 2):
        clock.now += 5
        progress.record_step(client, "job", step)
        progress.record_metrics(step, {"val/acc": step})
        assert client.latest() == {"val/acc": step}


def test_any_names_and_values_can_be_sent() -> None:
    progress, client = TrainingProgress(), RecordingClient()
    progress.record_metrics(0, {"loss": math.nan, "a\n\ud800é": -math.inf, "big": sys.float_info.max})
    progress.record_metrics(0, {f"{number:064}": 1 for number in range(100)})
    progress.record_step(client, "job")
    assert len(client.latest()) == limits.TEAM_METRICS + 1
    assert list(client.latest().items())[:2] == [("loss", "NaN"), ("a  é", "-Infinity")]
    assert math.isnan(progress.collect_stats()["loss"])


def test_endless_run_has_an_unknown_length() -> None:
    """A script may pass ``epochs=sys.maxsize`` and end the run with ``team.stop()``."""
    progress, client = TrainingProgress(), RecordingClient()
    progress.record_step(client, "job", 1, total_steps=10 * sys.maxsize)
    assert (client.reports[-1].steps, client.reports[-1].total_steps) == (1, 0)


def test_stats_show_only_the_current_run() -> None:
    progress, client = TrainingProgress(), RecordingClient()
    progress.start_run("job")
    progress.record_step(client, "job", 7, epoch=2, total_steps=9)
    progress.record_metrics(7, {"loss": 0.5, "val/acc": 0.75})
    progress.report_checkpoint_error(client, "job", "The disk is full.")
    expected = {"steps": 7, "epoch": 2, "total_steps": 9, "loss": 0.5, "metrics/val/acc": 0.75}
    assert expected.items() <= progress.collect_stats().items()
    progress.start_run("job")
    assert not any(progress.collect_stats().values())
    assert "metrics/val/acc" not in progress.collect_stats()
    assert (client.latest(), client.reports[-1].checkpoint_error) == ({}, "")
    assert client.reports[-1].run != client.reports[0].run


def test_new_connection_keeps_the_metrics_and_the_checkpoint_error() -> None:
    progress, old, new = TrainingProgress(), RecordingClient(), RecordingClient()
    progress.start_run("job")
    progress.report_checkpoint_error(old, "job", "x" * 10_000)
    progress.record_metrics(1, {"val/acc": 0.5})
    progress.record_join(new)
    progress.record_step(new, "job", 2)
    assert (new.latest(), new.reports[-1].checkpoint_error[:3]) == ({"val/acc": 0.5}, "xxx")


def test_advice_is_reported_until_a_step_has_none(clock: SimpleNamespace) -> None:
    progress, client = TrainingProgress(), RecordingClient()
    for advice in ("Use larger\nmicro-batches.", ""):
        clock.now += 5
        progress.record_step(client, "job", advice=advice)
        progress.flush()
    assert [report.advice for report in client.reports] == ["Use larger micro-batches."] * 2 + [""] * 2


def test_overtaken_report_is_ignored() -> None:
    progress, client = TrainingProgress(), RecordingClient()
    progress.record_step(client, "job")
    progress.report_checkpoint_error(client, "job", "The disk is full.")
    client.reports.reverse()
    assert client.run().report.checkpoint_error == "The disk is full."


def test_curve_follows_a_rollback_and_averages_only_finite_values() -> None:
    curve = Curve(2)
    for step, value in enumerate([1.0, math.nan, math.inf, math.nan]):
        curve.add_value(step, value)
    assert curve.points == [(1, 1.0, 1), (3, 0.0, 0)]
    curve.add_value(2, 5.0)
    assert curve.points == [(1, 1.0, 1), (2, 5.0, 1)]
