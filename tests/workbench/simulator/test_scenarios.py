"""Tests of scenario files and ``frogzmq sim``. The built-in scenarios run in full with ``--exhaustive``."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest
from support.wire.wire_samples import CONTROLS
from typer.testing import CliRunner

from frogzmq.cli.main import app
from frogzmq.errors import ConfigError
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.messages.membership import GossipControl
from frogzmq.workbench.simulator.main import METRIC_LABELS
from frogzmq.workbench.simulator.runner import Simulation
from frogzmq.workbench.simulator.scenario import Scenario, builtin_directory, load_scenario
from frogzmq.workbench.simulator.swarm import MESSAGE_OVERHEAD_BYTES, size_of

NAMES = sorted(path.stem for path in builtin_directory().glob("*.toml"))


@pytest.mark.parametrize("name", NAMES)
def test_builtin_scenarios_load_and_have_valid_expectations(name: str) -> None:
    scenario = load_scenario(name)
    assert scenario.about
    assert scenario.expect
    assert set(scenario.expect) <= set(METRIC_LABELS)
    assert all(event.at + event.again * (event.times - 1) < scenario.lasts for event in scenario.events)


@pytest.mark.parametrize(
    ("text", "pattern"),
    [
        ('lasts = "5"', "a duration such as"),
        ('lasts = "5s"\n[links]\nlos = "1%"', "did you mean 'loss'"),
        ('lasts = "5s"\n[[events]]\nat = "1s"\ndo = "explode"', "crash"),
    ],
)
def test_invalid_scenario_file_is_rejected_with_the_reason(tmp_path: Path, text: str, pattern: str) -> None:
    path = tmp_path / "some.toml"
    path.write_text(f'about = "x"\npeers = 5\n{text}\n')
    with pytest.raises(ConfigError, match=pattern):
        load_scenario(str(path))


def test_command_lists_and_runs_scenarios_and_checks_expectations(tmp_path: Path) -> None:
    runner = CliRunner()
    listed = runner.invoke(app, ["sim"])
    assert [line.split()[0] for line in listed.output.splitlines()] == NAMES
    path = tmp_path / "some.toml"
    path.write_text(
        'about = "one crash"\npeers = 20\nlasts = "15s"\n[[events]]\nat = "2s"\ndo = "crash"\n'
        "[expect]\ndeath_known_s = 0.1\nfalse_deaths = 0\n"
    )
    result = runner.invoke(app, ["sim", str(path), "--peers", "12", "--json"])
    assert result.exit_code == 1
    report = json.loads(result.output)
    assert report["peers"] == 12
    assert report["measures"]["agreed"] == 1
    assert [text.split()[0] for text in report["broken"]] == ["death_known_s"]
    text = runner.invoke(app, ["sim", str(path), "--peers", "12", "--peers", "24"]).output
    assert "EXPECTATION FAILED: death_known_s" in text
    assert "vs. first" in text


@pytest.mark.integration
@pytest.mark.parametrize("peers", [2, 3, 10, 60])
def test_all_peers_learn_of_joins_and_departures(peers: int) -> None:
    report = Simulation(load_scenario("birth").with_peers(peers)).run()
    assert not report.failed_expectations


@pytest.mark.parametrize("start", ["known", "strangers"])
def test_announcements_reach_all_peers(start: str) -> None:
    events = [
        {"at": "10ms", "do": "announce", "again": "3s", "times": 4},
        {"at": "5s", "do": "crash", "peers": 2},
        {"at": "8s", "do": "join"},
    ]
    scenario = Scenario.model_validate(
        {"about": "", "peers": 30, "lasts": "40s", "start": start, "events": events}
    )
    metrics = Simulation(scenario).run().metrics
    assert metrics["announcements"] == 4
    assert metrics["announcement_known_s"] < 15
    assert metrics["announcement_diameters"] > 0


def test_with_peers_scales_the_events() -> None:
    def affected_peers(name: str, peers: int) -> list[int]:
        return [event.peers for event in load_scenario(name).with_peers(peers).events]

    assert (affected_peers("birth", 200), affected_peers("birth", 20), affected_peers("birth", 2000)) == (
        [10, 10, 20, 20],
        [1, 1, 2, 2],
        [10, 10, 20, 20],
    )
    assert (
        affected_peers("split", 1000)[0],
        affected_peers("split", 100)[0],
        affected_peers("split", 4000)[0],
    ) == (500, 50, 2000)


@pytest.mark.exhaustive
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", NAMES)
def test_builtin_scenarios_meet_their_expectations(name: str) -> None:
    report = Simulation(load_scenario(name)).run()
    print(report.as_json())
    assert not report.failed_expectations


@pytest.mark.exhaustive
@pytest.mark.timeout(7200)
def test_traffic_per_peer_at_most_doubles_with_ten_times_the_peers() -> None:
    scenario: Scenario = load_scenario("steady")
    cost = [
        Simulation(scenario.model_copy(update={"peers": peers})).run().metrics["bytes_per_peer_s"]
        for peers in (1000, 10_000)
    ]
    assert cost[1] <= 2 * cost[0]


def test_simulated_gossip_message_sizes_are_close_to_the_real_sizes() -> None:
    gossip_messages = [message for message in CONTROLS if isinstance(message, GossipControl)]
    assert len(gossip_messages) == 12
    for message in gossip_messages:
        real_bytes = MESSAGE_OVERHEAD_BYTES + len(frames.encode(message))
        assert 0.6 < size_of(message) / real_bytes < 1.6, type(message).__name__


@pytest.mark.parametrize(("cut", "sizes"), [({"peers": 1}, [1, 5]), ({"parts": 3}, [2, 2, 2])])
def test_cut_divides_the_peers_as_requested(cut: dict[str, int], sizes: list[int]) -> None:
    events = [{"at": "1s", "do": "cut", **cut}]
    simulation = Simulation(
        Scenario.model_validate({"about": "", "peers": 6, "lasts": "2s", "events": events})
    )
    simulation.run()
    assert sorted(Counter(node.partition for node in simulation.swarm.live_nodes()).values()) == sizes
