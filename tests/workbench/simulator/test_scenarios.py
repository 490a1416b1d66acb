"""Scenario files and the command that plays them; as shipped they are played with ``--exhaustive``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from support.wire_samples import CONTROLS
from typer.testing import CliRunner

from frogzmq.cli.main import app
from frogzmq.errors import ConfigError
from frogzmq.wire import frames, messages
from frogzmq.workbench.simulator.main import METRIC_LABELS
from frogzmq.workbench.simulator.runner import Simulation
from frogzmq.workbench.simulator.scenario import Scenario, builtin_directory, load_scenario
from frogzmq.workbench.simulator.swarm import MESSAGE_OVERHEAD_BYTES, size_of

NAMES = sorted(path.stem for path in builtin_directory().glob("*.toml"))


@pytest.mark.parametrize("name", NAMES)
def test_shipped_scenarios_can_be_read_and_expect_something(name: str) -> None:
    scenario = load_scenario(name)
    assert scenario.about
    assert scenario.expect
    assert set(scenario.expect) <= set(METRIC_LABELS)
    assert all(event.at + event.again * (event.times - 1) < scenario.lasts for event in scenario.events)


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ('lasts = "5"', "a time such as"),
        ('lasts = "5s"\n[links]\nlos = "1%"', "did you mean 'loss'"),
        ('lasts = "5s"\n[[events]]\nat = "1s"\ndo = "explode"', "crash"),
    ],
)
def test_what_is_wrong_in_a_file_is_named(tmp_path: Path, text: str, part: str) -> None:
    path = tmp_path / "some.toml"
    path.write_text(f'about = "x"\npeers = 5\n{text}\n')
    with pytest.raises(ConfigError, match=part):
        load_scenario(str(path))


def test_the_command_lists_plays_and_judges(tmp_path: Path) -> None:
    runner = CliRunner()
    listed = runner.invoke(app, ["sim"])
    assert [line.split()[0] for line in listed.output.splitlines()] == NAMES
    path = tmp_path / "some.toml"
    path.write_text(
        'about = "one dies"\npeers = 20\nlasts = "15s"\n[[events]]\nat = "2s"\ndo = "crash"\n'
        "[expect]\ndeath_known_s = 0.1\nfalse_deaths = 0\n"
    )
    played = runner.invoke(app, ["sim", str(path), "--peers", "12", "--json"])
    assert played.exit_code == 1
    said = json.loads(played.output)
    assert said["peers"] == 12
    assert said["measures"]["agreed"] == 1
    assert [text.split()[0] for text in said["broken"]] == ["death_known_s"]
    text = runner.invoke(app, ["sim", str(path), "--peers", "12", "--peers", "24"]).output
    assert "NOT AS EXPECTED: death_known_s" in text
    assert "times the first" in text


@pytest.mark.parametrize("peers", [2, 3, 10, 60])
def test_newcomers_strangers_and_leavers_are_known_to_all(peers: int) -> None:
    report = Simulation(load_scenario("birth").with_peers(peers)).run()
    assert not report.failed_expectations


@pytest.mark.parametrize("start", ["known", "strangers"])
def test_what_a_peer_announces_reaches_everybody(start: str) -> None:
    events = [
        {"at": "10ms", "do": "announce", "again": "3s", "times": 4},
        {"at": "5s", "do": "crash", "peers": 2},
        {"at": "8s", "do": "join"},
    ]
    scenario = Scenario.model_validate(
        {"about": "", "peers": 30, "lasts": "40s", "start": start, "events": events}
    )
    measures = Simulation(scenario).run().metrics
    assert measures["announcements"] == 4
    assert measures["announcement_known_s"] < 15
    assert measures["announcement_diameters"] > 0


def test_another_number_of_peers_keeps_what_happens_in_proportion() -> None:
    def many(name: str, peers: int) -> list[int]:
        return [event.peers for event in load_scenario(name).with_peers(peers).events]

    assert (many("birth", 200), many("birth", 20), many("birth", 2000)) == (
        [10, 10, 20, 20],
        [1, 1, 2, 2],
        [10, 10, 20, 20],
    )
    assert (many("split", 1000)[0], many("split", 100)[0], many("split", 4000)[0]) == (500, 50, 2000)


@pytest.mark.usefixtures("exhaustive")
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("name", NAMES)
def test_shipped_scenarios_end_as_expected(name: str) -> None:
    report = Simulation(load_scenario(name)).run()
    print(report.as_json())
    assert not report.failed_expectations


@pytest.mark.usefixtures("exhaustive")
@pytest.mark.timeout(7200)
def test_ten_times_the_peers_cost_each_of_them_less_than_twice_as_much() -> None:
    scenario: Scenario = load_scenario("steady")
    cost = [
        Simulation(scenario.model_copy(update={"peers": peers})).run().metrics["bytes_per_peer_s"]
        for peers in (1000, 10_000)
    ]
    assert cost[1] <= 2 * cost[0]


def test_messages_about_members_are_about_as_long_as_the_simulator_assumes() -> None:
    about_members = [message for message in CONTROLS if isinstance(message, messages.GossipControl)]
    assert len(about_members) == 12
    for message in about_members:
        real = MESSAGE_OVERHEAD_BYTES + len(frames.encode(message))
        assert 0.6 < size_of(message) / real < 1.6, type(message).__name__
