"""The metrics of a team in ``stats()``, ``frogzmq peek`` and ``/metrics``."""

from __future__ import annotations

import json
import time
from functools import partial

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.cli import commands
from support.cli.screens import web_dashboard
from support.team.loops import (
    BATCH,
    FOREVER,
    GRADIENT_EXCHANGES,
    ROWS,
    Flags,
    Trainer,
    check_finished,
)
from support.team.members import note
from torch.utils.data import default_collate

import frogzmq


def log_every_step(exchange, logs_extra):
    trainer = Trainer(exchange)
    team = trainer.team
    for batch in team.batches(ROWS, BATCH, 2):
        team.log(early=batch[2].double().mean())
        team.backward(trainer.loss(batch))
        expected_loss = trainer.loss(default_collate([ROWS[index] for index in team.global_indices])).item()
        mean_index = sum(team.global_indices) / BATCH
        stats = frogzmq.stats()
        assert team.loss == stats["frogzmq/loss"] == pytest.approx(expected_loss)
        assert stats["frogzmq/metrics/early"] == pytest.approx(mean_index)
        assert (stats["frogzmq/steps"], stats["frogzmq/total_steps"]) == (team.step + 1, 8)
        assert stats["frogzmq/epoch"] == team.epoch
        trainer.update()
        team.log(late=batch[2].double().mean(), **({"extra": team.step} if logs_extra else {}))
        note((team.loss, mean_index, stats.get("frogzmq/metrics/late")))
    note(frogzmq.stats())
    return trainer.result()


@pytest.mark.parametrize("exchange", GRADIENT_EXCHANGES)
def test_the_loss_and_logged_values_are_means_over_the_global_batch(scripted, exchange):
    first, second = scripted.run(*(partial(log_every_step, exchange, extra) for extra in (True, False)))
    check_finished(first, second)
    assert first.notes[:-1] == second.notes[:-1]
    _, mean_indices, late_values = zip(*first.notes[:-1], strict=True)
    assert late_values[1:] == pytest.approx(mean_indices[:-1])  # they travel with the next exchange
    for final in (first.notes[-1], second.notes[-1]):
        assert final["frogzmq/metrics/late"] == pytest.approx(mean_indices[-1])
        assert final["frogzmq/metrics/extra"] == 7


def log_until_the_end(exchange, flags):
    trainer = Trainer(exchange, job=exchange)
    for batch in trainer.team.batches(ROWS, BATCH, FOREVER):
        trainer.team.backward(trainer.loss(batch) * 0 + 0.5)
        trainer.update()
        trainer.team.log(accuracy=0.75)
        if flags.is_set("end"):
            trainer.team.stop()
        time.sleep(0.02)
    stats = frogzmq.stats()
    assert (stats["frogzmq/loss"], stats["frogzmq/metrics/accuracy"]) == (0.5, 0.75)
    return trainer.result()


@pytest.mark.integration
@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_peek_and_prometheus_show_the_training(members, tmp_path, exchange):
    flags = Flags(tmp_path)
    name = f"team {exchange}"  # the peer's cached report may still list the previous test's job
    team = members.start(*[partial(log_until_the_end, exchange, flags)] * 2)

    def training_jobs():
        jobs = json.loads(commands.frogzmq(members.runtime, "peek", "--once", "--json"))["overview"]["jobs"]
        jobs = [job for job in jobs if job["name"] == name]
        return [job for job in jobs if job["members"] == 2 and job["left_s"] and job["epoch"]]

    members.collect_until(training_jobs)
    text = commands.frogzmq(members.runtime, "peek", "--once")
    assert "loss 0.5 · accuracy 0.75" in text
    assert f"/{4 * FOREVER} · epoch " in text
    with web_dashboard(members.runtime) as dashboard:
        families = text_string_to_metric_families(dashboard.metrics())
    values = {
        sample.labels.get("name") or sample.name.removeprefix("frogzmq_training_"): sample.value
        for family in families
        for sample in family.samples
        if sample.labels.get("training") == name
    }
    assert values.items() >= {"loss": 0.5, "accuracy": 0.75, "planned_steps": 4 * FOREVER}.items()
    assert min(values["epoch"], values["steps_total"], values["remaining_seconds"]) > 0
    flags.set("end")
    members.finish()
    check_finished(*team)


def log_small_steps():
    trainer = Trainer()
    team = trainer.team
    for batch in team.batches(ROWS, 2, steps=6):
        team.log(index=batch[2].double().mean())
        team.backward(trainer.loss(batch))
        assert team.metrics == pytest.approx({"loss": team.loss, "index": sum(team.global_indices) / 2})
        trainer.update()
    return team.size, team.run_id


def test_a_member_without_samples_does_not_count_in_the_metrics(scripted):
    team = scripted.run(*[log_small_steps] * 3)
    assert [each.error for each in team] == [None] * 3
    ((size, run_id),) = {each.value for each in team}
    assert size == 3
    (other,) = scripted.run(log_small_steps)
    assert len(run_id) == 16
    assert other.value[1] != run_id


def log_many_names(exchange, count):
    trainer = Trainer(exchange)
    team = trainer.team
    for batch in team.batches(ROWS, BATCH, 2):
        team.log(**{"long" * 100: 2.0}, **{f"class {index}/größe": -1e-100 / 3 for index in range(count)})
        team.log(**{f"step {team.step}": 1.0})
        team.backward(trainer.loss(batch))
        trainer.update()
        note((team.metrics, frogzmq.stats()))
    return trainer.result()


def test_a_step_averages_more_names_than_the_monitors_show(scripted, caplog):
    team = scripted.run(*[partial(log_many_names, "exact", 200)] * 2)
    check_finished(*team)
    for step, (metrics, stats) in enumerate(team[0].notes):
        assert len(metrics) == 203
        assert (metrics["long" * 100], metrics[f"step {step}"]) == (2.0, 1.0)
        assert stats["frogzmq/loss"] == metrics["loss"]
    assert "does not average" not in caplog.text


@pytest.mark.parametrize("exchange", ["exact", "diloco"])
def test_too_many_names_cause_one_warning_on_each_member_and_training_continues(scripted, caplog, exchange):
    team = scripted.run(*[partial(log_many_names, exchange, 1000)] * 2)
    check_finished(*team)
    assert caplog.text.count("The team does not average the metric") == sum(
        bool(member.notes) for member in team
    )
    assert all("loss" in metrics for member in team for metrics, _ in member.notes)
