"""What a campaign does in which order, and what its record keeps whatever happens."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.campaigns import record, run

from frogzmq.errors import ConfigError
from frogzmq.workbench.campaign import runner as playing
from frogzmq.workbench.campaign.record import Record, Run, read_record, resume_record, versions
from frogzmq.workbench.campaign.systems import RunSpec, Settings, parse_system, schedule


@given(
    st.lists(st.sampled_from(["gloo", "auto", "shard", "faithful"]), min_size=1, unique=True),
    st.sampled_from([[1], [1, 2]]),
    st.sampled_from([[True], [True, False]]),
    st.integers(1, 5),
)
def test_every_system_has_the_same_turns(
    names: list[str], ranks: list[int], views: list[bool], n: int
) -> None:
    settings = record(",".join(names), ranks_per_host=ranks, bucket_view=views, repeats=n).settings
    turns = schedule(settings)
    assert len(set(turns)) == len(turns) == len(names) * len(ranks) * len(views) * n
    assert set(Counter(turn.system for turn in turns).values()) == {len(ranks) * len(views) * n}


def test_systems_alternate_and_every_second_repeat_goes_backwards() -> None:
    names = [turn.system for turn in schedule(record("gloo,auto,shard", repeats=3).settings)]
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
def test_names_of_systems(name: str, backend: str, mode: str, order: str, variant: str) -> None:
    found = parse_system(name)
    assert (found.backend, found.mode, found.order, found.variant) == (backend, mode, order, variant)


@pytest.mark.parametrize("name", ["", "shrad", "gloo:gloo", "auto:", "auto:ring", "every_k:gloo"])
def test_an_unknown_system_is_an_error_that_lists_them(name: str) -> None:
    with pytest.raises(ConfigError, match="is not known.*allowed: gloo, auto, shard, faithful, fresh_only"):
        parse_system(name)


def test_a_record_is_read_as_it_was_written(tmp_path: Path) -> None:
    path = tmp_path / "record.json"
    whole = record()
    for number, turn in enumerate(schedule(whole.settings)):
        whole.write(path)
        assert read_record(path) == whole
        assert whole.pending_runs() == schedule(whole.settings)[number:]
        whole.runs.append(run(turn, 1.5, 1.25, error="it burnt" if number == 1 else ""))
    whole.write(path)
    assert read_record(path) == whole
    assert [entry.name for entry in tmp_path.iterdir()] == ["record.json"]
    # One line for each run, so that a diff shows what came in.
    assert sum("it burnt" in line for line in path.read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("text", "why"), [("", "not a record"), ("{}", "settings is missing"), ('{"format": 9}', "format")]
)
def test_another_file_is_no_record(tmp_path: Path, text: str, why: str) -> None:
    path = tmp_path / "other.json"
    path.write_text(text)
    with pytest.raises(ConfigError, match=rf"other\.json.*{why}"):
        read_record(path)
    with pytest.raises(ConfigError, match="cannot read the record"):
        read_record(tmp_path / "none.json")


def test_an_interrupted_campaign_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "record.json"
    said = list[str]()
    taken = list[RunSpec]()

    def take(turn: RunSpec, whole: Record, timeout_s: float) -> Run:
        if len(taken) == 2:
            taken.append(turn)
            raise KeyboardInterrupt
        taken.append(turn)
        return run(turn, 1.0, 1.0, error="it burnt" if len(taken) == 2 else "")

    monkeypatch.setattr(playing, "execute_run", take)
    with pytest.raises(KeyboardInterrupt):
        playing.run_campaign(record(), path, 60, said.append)
    assert len(read_record(path).runs) == 2
    assert any("FAILED after 10 s: it burnt" in line for line in said)

    again = resume_record(path, record())
    playing.run_campaign(again, path, 60, said.append)
    turns = schedule(record().settings)
    assert taken == [*turns[:3], *turns[2:]]
    assert [each.turn for each in read_record(path).runs] == turns
    assert said[-2].startswith("[4/4] gloo, 1 rank per machine, bucket view on; about 10 s left")

    playing.run_campaign(resume_record(path, record(repeats=3)), path, 60, said.append)
    assert len(read_record(path).runs) == 6
    assert resume_record(path, record()).settings.repeats == 3


def test_another_campaign_does_not_go_into_the_same_file(tmp_path: Path) -> None:
    path = tmp_path / "record.json"
    begun = record()
    begun.write(path)
    assert resume_record(path, record(steps=3)) == record(steps=3)  # nothing would be mixed
    begun.runs.append(run(begun.pending_runs()[0], 1.0))
    begun.write(path)
    with pytest.raises(ConfigError, match=r"steps was 2 and is 3; name another file with --out"):
        resume_record(path, record(steps=3))
    other = record()
    other.versions.commit = "0123456789ab"
    with pytest.raises(ConfigError, match="commit was '' and is '0123456789ab'"):
        resume_record(path, other)


def test_what_is_left_is_judged_by_the_same_system() -> None:
    whole = record("gloo,auto", repeats=2)
    assert whole.estimate_remaining_s(whole.pending_runs()) is None
    turns = schedule(whole.settings)
    whole.runs = [run(turns[0], 1.0).model_copy(update={"wall_s": 100.0})]
    assert whole.estimate_remaining_s(whole.pending_runs()) == 300
    whole.runs.append(run(turns[1], 1.0).model_copy(update={"wall_s": 20.0}))
    assert whole.estimate_remaining_s(whole.pending_runs()) == 120


def test_versions_are_those_of_this_process() -> None:
    import frogzmq

    found = versions()
    assert found.frogzmq == frogzmq.__version__
    assert found.torch
    assert len(found.commit) in (0, 12, 13)


def test_settings_are_plain_json() -> None:
    settings = record().settings
    assert Settings.model_validate(json.loads(settings.model_dump_json())) == settings
