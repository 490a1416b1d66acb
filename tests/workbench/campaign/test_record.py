"""Tests of a campaign's schedule, and of saving and resuming its record."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cli.campaigns import record, run

from frogzmq.errors import ConfigError
from frogzmq.workbench.bench.measure import MESSAGE_PREFIX
from frogzmq.workbench.campaign import runner
from frogzmq.workbench.campaign.record import Record, Run, read_record, resume_record, versions
from frogzmq.workbench.campaign.systems import RunSpec, Settings, parse_system, schedule


@given(
    st.lists(st.sampled_from(["gloo", "auto", "shard", "faithful"]), min_size=1, unique=True),
    st.sampled_from([[1], [1, 2]]),
    st.sampled_from([[True], [True, False]]),
    st.integers(1, 5),
)
def test_every_system_gets_the_same_number_of_runs(
    names: list[str], ranks: list[int], views: list[bool], n: int
) -> None:
    settings = record(",".join(names), ranks_per_host=ranks, bucket_view=views, repeats=n).settings
    specs = schedule(settings)
    assert len(set(specs)) == len(specs) == len(names) * len(ranks) * len(views) * n
    assert set(Counter(spec.system for spec in specs).values()) == {len(ranks) * len(views) * n}


def test_systems_are_interleaved_and_every_second_repeat_is_reversed() -> None:
    names = [spec.system for spec in schedule(record("gloo,auto,shard", repeats=3).settings)]
    assert names == ["gloo", "auto", "shard", "shard", "auto", "gloo", "gloo", "auto", "shard"]


@pytest.mark.parametrize(
    ("name", "backend", "mode", "order", "variant"),
    [
        ("gloo", "gloo", "", "", ""),
        ("torchft", "gloo", "", "", "torchft"),
        ("shard", "frogzmq", "shard", "machine", ""),
        ("faithful:gloo", "frogzmq", "faithful", "gloo", ""),
        ("every_k", "frogzmq", "auto", "machine", "every_k"),
    ],
)
def test_system_names_are_parsed(name: str, backend: str, mode: str, order: str, variant: str) -> None:
    found = parse_system(name)
    assert (found.backend, found.mode, found.order, found.variant) == (backend, mode, order, variant)


@pytest.mark.parametrize("name", ["", "shrad", "gloo:gloo", "auto:", "auto:ring", "every_k:gloo"])
def test_unknown_system_error_lists_the_known_systems(name: str) -> None:
    with pytest.raises(
        ConfigError, match="Unknown system.*Choose from: gloo, auto, shard, faithful, fresh_only"
    ):
        parse_system(name)


def test_record_round_trips_through_its_file(tmp_path: Path) -> None:
    path = tmp_path / "record.json"
    campaign = record()
    for number, spec in enumerate(schedule(campaign.settings)):
        campaign.write(path)
        assert read_record(path) == campaign
        assert campaign.pending_runs() == schedule(campaign.settings)[number:]
        campaign.runs.append(run(spec, 1.5, 1.25, error="injected failure" if number == 1 else ""))
    campaign.write(path)
    assert read_record(path) == campaign
    assert [entry.name for entry in tmp_path.iterdir()] == ["record.json"]
    # Each run is written on one line, so that a diff shows which runs were added.
    assert sum("injected failure" in line for line in path.read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("text", "message"),
    [("", "not a valid campaign record"), ("{}", "settings is missing"), ('{"format": 9}', "format")],
)
def test_invalid_or_missing_record_file_is_rejected(tmp_path: Path, text: str, message: str) -> None:
    path = tmp_path / "other.json"
    path.write_text(text)
    with pytest.raises(ConfigError, match=rf"other\.json.*{message}"):
        read_record(path)
    with pytest.raises(ConfigError, match="Cannot read the campaign record"):
        read_record(tmp_path / "none.json")


def test_interrupted_campaign_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "record.json"
    log = list[str]()
    executed = list[RunSpec]()

    def fake_execute_run(spec: RunSpec, campaign: Record, timeout_s: float) -> Run:
        if len(executed) == 2:
            executed.append(spec)
            raise KeyboardInterrupt
        executed.append(spec)
        return run(spec, 1.0, 1.0, error="injected failure" if len(executed) == 2 else "")

    monkeypatch.setattr(runner, "execute_run", fake_execute_run)
    with pytest.raises(KeyboardInterrupt):
        runner.run_campaign(record(), path, 60, log.append)
    assert len(read_record(path).runs) == 2
    assert any("FAILED after 10 s: injected failure" in line for line in log)

    resumed = resume_record(path, record())
    runner.run_campaign(resumed, path, 60, log.append)
    specs = schedule(record().settings)
    assert executed == [*specs[:3], *specs[2:]]
    assert [result.turn for result in read_record(path).runs] == specs
    assert log[-2].startswith("[4/4] gloo, 1 rank per machine, bucket view on (about 10.0s remaining)")

    runner.run_campaign(resume_record(path, record(repeats=3)), path, 60, log.append)
    assert len(read_record(path).runs) == 6
    assert resume_record(path, record()).settings.repeats == 3


@pytest.mark.parametrize(
    ("exit_code", "loss", "error"),
    [
        (0, 0.5, ""),
        (0, float("nan"), "A rank reported an invalid result: .*finite.*"),
        (3, 0.5, "A rank exited with code 3; rank 0: last of 0; rank 1: last of 1"),
        (124, 0.5, "Timed out after 60 s; rank 0: .*"),
    ],
)
def test_output_of_the_ranks_becomes_a_run(
    monkeypatch: pytest.MonkeyPatch, exit_code: int, loss: float, error: str
) -> None:
    campaign = record()
    spec = campaign.pending_runs()[0]
    expected = run(spec, 1.0, 2.0)

    def run_ranks(*_, on_line, **__) -> int:
        for rank in (1, 0):
            shard = expected.shards[rank].model_dump() | {"held_out_loss": loss}
            message = json.dumps(["result", {"shards": [shard], "sent": [] if rank else expected.sent}])
            for line in ("first", f"last of {rank}", "", MESSAGE_PREFIX + message):
                on_line(rank, line)
        return exit_code

    lab = MagicMock()
    lab.return_value.__enter__.return_value.emulator.stats.return_value.overflow = 0
    monkeypatch.setattr(runner, "Lab", lab)
    monkeypatch.setattr(runner, "run", run_ranks)
    result = runner.execute_run(spec, campaign, 60)
    assert re.fullmatch(error, result.error, re.DOTALL)
    assert (result.shards, result.sent) == (([], []) if error else (expected.shards, expected.sent))


def test_different_campaign_cannot_resume_an_existing_record(tmp_path: Path) -> None:
    path = tmp_path / "record.json"
    existing = record()
    existing.write(path)
    assert resume_record(path, record(steps=3)) == record(steps=3)  # Allowed, because it has no runs yet.
    existing.runs.append(run(existing.pending_runs()[0], 1.0))
    existing.write(path)
    with pytest.raises(ConfigError, match=r"steps was 2 and is now 3\. Choose another file with --out"):
        resume_record(path, record(steps=3))
    other = record()
    other.versions.commit = "0123456789ab"
    with pytest.raises(ConfigError, match="commit was '' and is now '0123456789ab'"):
        resume_record(path, other)


def test_remaining_time_is_estimated_from_the_finished_runs() -> None:
    campaign = record("gloo,auto", repeats=2)
    assert campaign.estimate_remaining_s() is None
    specs = schedule(campaign.settings)
    campaign.runs = [run(specs[0], 1.0).model_copy(update={"wall_s": 100.0})]
    assert campaign.estimate_remaining_s() == 300
    campaign.runs.append(run(specs[1], 1.0).model_copy(update={"wall_s": 20.0}))
    assert campaign.estimate_remaining_s() == 120


@pytest.mark.integration
def test_versions_describe_the_running_process() -> None:
    import frogzmq

    found = versions()
    assert found.frogzmq == frogzmq.__version__
    assert found.torch
    assert len(found.commit) in (0, 12, 13)


def test_settings_round_trip_through_json() -> None:
    settings = record().settings
    assert Settings.model_validate(json.loads(settings.model_dump_json())) == settings
