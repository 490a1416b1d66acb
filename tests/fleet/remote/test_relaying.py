"""When workers depend on the launching machine as their relay."""

import pytest

from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.wire.launch import WorkerStatus
from frogzmq.fleet.remote.launcher.machines import Machine
from frogzmq.fleet.remote.launcher.relaying import relay_warning


@pytest.mark.parametrize(
    ("from_a", "from_b", "warns"),
    [
        ({"b": False}, {"a": False}, True),
        ({"b": False, "c": True}, {"a": False, "c": False}, True),
        ({"b": False, "c": True}, {"a": False, "c": True}, False),
        ({"b": False}, {"a": True}, False),
        ({}, {}, False),
    ],
)
def test_a_warning_needs_two_workers_without_another_route(tmp_path, from_a, from_b, warns):
    machines = {name: Machine(load_or_create(tmp_path / name).public, name) for name in ("a", "b", "c", "me")}
    answers = {}
    for name, port, view in (("a", 29650, from_a), ("b", 40000, from_b)):
        links = {machines[other].peer: is_direct for other, is_direct in {"me": True, **view}.items()}
        answers[machines[name]] = WorkerStatus(name=name, jobs=[], port=port, direct_links=links)
    assert ("29650 on a, 40000 on b" in relay_warning(answers, answers, machines["me"].peer)) == warns
    assert not relay_warning(answers, [machines["a"]], machines["me"].peer)
