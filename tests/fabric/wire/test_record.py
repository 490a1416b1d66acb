"""No message between processes or machines changes while the protocol version stays the same."""

from __future__ import annotations

import importlib.util
import struct
from enum import IntEnum
from pathlib import Path
from typing import Annotated, NamedTuple, TypedDict

import pytest
from pydantic import Field, create_model

from frogzmq.fabric.wire import content, launch, limits, published, reports, team
from frogzmq.fabric.wire.messages import connections, heartbeats, jobs
from frogzmq.fabric.wire.messages.base import U32, U63, Flags, WireModel
from frogzmq.fabric.wire.messages.point_to_point import RankNumber
from frogzmq.fleet.remote import channel

ROOT = Path(__file__).resolve().parents[3]
_spec = importlib.util.spec_from_file_location("wirerecord", ROOT / "tools" / "generate" / "wirerecord.py")
wirerecord = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(wirerecord)


@pytest.fixture(scope="module")
def sources():
    return wirerecord.read_sources()


@pytest.fixture(scope="module")
def current(sources):
    return wirerecord.describe(sources)


@pytest.fixture
def record(tmp_path, current):
    """A record of the unchanged source, so that a real change fails only one test."""
    path = tmp_path / "record.txt"
    path.write_text("\n".join(current) + "\n")
    return path


def lines_of(cls):
    cls.__module__ = "frogzmq.fabric.wire.example"
    cls.__name__ = "Example"
    description = wirerecord.Description()
    description.add_class(cls)
    return description.lines


def model(**fields):
    return create_model("Example", __base__=WireModel, **fields)


def test_messages_match_the_record_of_this_protocol(current):
    if problem := wirerecord.check(current):
        pytest.fail(problem, pytrace=False)


def test_added_fields_are_reported_with_the_remedy(sources, record, monkeypatch):
    changed = {
        "wire.messages.Ping": connections,
        "wire.messages.Heartbeat": heartbeats,
        "wire.messages.JobJoin": jobs,
        "wire.published.OpFinished": published,
        "wire.reports.MachineReport": reports,
        "wire.team.StepReport": team,
        "wire.launch.JobSpec": launch,
        "remote._ReplyHeader": channel,
    }
    for path, module in changed.items():
        name = path.rpartition(".")[2]
        monkeypatch.setitem(getattr(module, name).model_fields, "added", model(x=(int, 0)).model_fields["x"])
    problem = wirerecord.check(wirerecord.describe(sources), record)
    assert [line for line in problem.splitlines() if line[:1] in ("+", "-")] == sorted(
        f"+{path}.added: int = 0" for path in changed
    )
    assert "Raise PROTOCOL" in problem


def test_constants_and_keys_of_plain_dicts_are_reported(sources, record, monkeypatch):
    monkeypatch.setattr(limits, "CALL_BYTES", 1)
    monkeypatch.setattr(content, "_REFERENCE", struct.Struct("<32sQ"))
    added = {"backend.rendezvous.added": "store.set(key, {'pid': 1, 'added': 1})"}
    problem = wirerecord.check(wirerecord.describe(sources | added), record)
    assert "+wire.limits.CALL_BYTES = 1\n" in problem
    assert "+wire.content._REFERENCE = struct <32sQ\n" in problem
    assert "+keys in rendezvous records: added, pid\n" in problem


def test_a_new_message_class_is_found_outside_the_wire_package(sources, monkeypatch):
    added = model(x=(int, 0))
    monkeypatch.setattr(channel, "Added", added, raising=False)
    assert added in wirerecord.find_messages(
        sources | {"fleet.remote.channel": "class Added(MetricsModel): ..."}
    )


def test_payloads_without_a_model_are_recorded(current):
    assert "team.StepResult.updates: bool" in current
    for payload in wirerecord.UNTYPED:
        assert any(line.startswith(f"keys in {payload}: ") for line in current), payload


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (model(x=(int, 0)), model(x=(int, 1))),
        (model(x=(int, 0)), model(x=(int, ...))),
        (model(x=(int, 0)), model(x=(int | None, 0))),
        (model(x=(int, 0)), model(x=(int, Field(0, alias="y")))),
        (model(x=(list[U32], [])), model(x=(list[U63], []))),
        (
            model(x=(Annotated[str, Field(pattern="a")], "")),
            model(x=(Annotated[str, Field(pattern="b")], "")),
        ),
        (IntEnum("Example", {"A": 0}), IntEnum("Example", {"A": 1})),
        (NamedTuple("Example", [("a", int), ("b", int)]), NamedTuple("Example", [("b", int), ("a", int)])),
        (NamedTuple("Example", [("a", Flags)]), NamedTuple("Example", [("a", RankNumber)])),
        (TypedDict("Example", {"a": int}), TypedDict("Example", {"a": int}, total=False)),
    ],
    ids=["default", "required", "type", "alias", "range", "pattern", "enum", "order", "width", "optional"],
)
def test_each_kind_of_change_alters_the_record(before, after):
    assert lines_of(before) != lines_of(after)


def test_documentation_and_the_order_of_json_fields_are_ignored():
    documented = model(__doc__="Text.", b=(int, Field(0, description="Text.")), a=(int, 0))
    assert lines_of(documented) == lines_of(model(a=(int, 0), b=(int, 0)))


def test_the_record_is_replaced_only_for_a_higher_protocol(tmp_path):
    def lines(protocol, *more):
        return [f"wire.messages.PROTOCOL = {protocol}", *more]

    path = tmp_path / "record.txt"
    path.write_text("\n".join(lines(7)))
    for protocol in (6, 7):
        with pytest.raises(SystemExit, match="Raise PROTOCOL"):
            wirerecord.write(lines(protocol, "added"), path)
        assert not wirerecord.check(lines(7), path)
    assert "Run: python tools/generate/wirerecord.py" in wirerecord.check(lines(8, "added"), path)
    wirerecord.write(lines(8, "added"), path)
    assert not wirerecord.check(lines(8, "added"), path)
