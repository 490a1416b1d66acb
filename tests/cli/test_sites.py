"""How ``frogzmq doctor`` presents the sites that the machines report."""

from __future__ import annotations

from support.cli.peek_samples import complete_snapshot, parsed_snapshot

from frogzmq.cli.doctor import checks
from frogzmq.cli.monitor.fabric import FabricState
from frogzmq.fabric.wire.reports import MachineLoad


def findings(monkeypatch, neighbors, settings):
    """Return what the doctor says on machine "a", given each machine's neighbors and ``site`` setting."""
    state = FabricState()
    for name, found in neighbors.items():
        report = {
            "load": dict.fromkeys(MachineLoad.model_fields, 0) | {"gpus": []},
            "counters": {},
            "links": [],
            "processes": [],
            "groups": [],
            "neighbors": found,
            "site": settings.get(name, ""),
        }
        state.apply("machine", {"peer": name, "name": name, "local": name == "a", "report": report})
    monkeypatch.setattr(checks, "read_state_once", lambda directory: state)
    me = complete_snapshot()["me"] | {"site": settings.get("a", "")}
    snapshot = parsed_snapshot(me=me, peers=[{"state": "up"}] * (len(neighbors) - 1))
    return [finding.message for finding in checks._check_sites(snapshot, None)]


def test_measured_named_and_unknown_sites(monkeypatch):
    neighbors = {"a": ["c"], "b": ["d"], "c": ["a"], "d": ["b"], "e": None}
    sites, unknown = findings(monkeypatch, neighbors, {"a": "lab", "c": "lab"})
    assert ": lab (a, c), (b, d)." in sites
    assert unknown == "The site of e has not been measured yet."


def test_setting_on_only_one_machine_is_pointed_out(monkeypatch):
    _, note = findings(monkeypatch, {"a": [], "b": ["c"], "c": ["b"]}, {"a": "lab"})
    assert note == 'No other connected machine has `site = "lab"`.'
