"""Layout files: the built-in layouts, validation errors, and lower bounds checked against known values."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from frogzmq.errors import ConfigError
from frogzmq.workbench.lab.layout import Layout, known_layouts, load_layout, queue_bytes
from frogzmq.workbench.lab.main import app

LOWER_BOUNDS_S = {
    "buildings": 3.2,
    "gigabit": 0.064,
    "homes": 3.2,
    "lan": 0.32,
    "lan-and-vpn": 0.064,
    "seattle-newyork": 1.6,
    "transatlantic": 0.64,
    "wifi": 64 / 15,
}
"""Seconds to transfer 8 MB (64 Mbit) over each layout's slowest uplink or downlink, excluding latency."""


def test_every_built_in_layout_has_an_expected_lower_bound() -> None:
    assert set(known_layouts()) == set(LOWER_BOUNDS_S)


@pytest.mark.parametrize("name", LOWER_BOUNDS_S)
def test_lower_bound_of_a_built_in_layout_comes_from_its_slowest_link(name: str) -> None:
    layout = load_layout(name)
    assert layout.about
    longest_delay_s = max(layout.path(i, j).delay for i, j in permutations(range(len(layout.hosts)), 2))
    assert (
        LOWER_BOUNDS_S[name] < max(layout.link_bounds_s(8_000_000)) <= LOWER_BOUNDS_S[name] + longest_delay_s
    )


def test_total_bandwidth_bound_counts_six_transfers_for_four_machines() -> None:
    # For "lan", this exceeds the slowest-link bound of 0.32 s.
    assert load_layout("lan").total_bandwidth_bound_s(8_000_000) == pytest.approx(6 * 64 / 800)
    assert load_layout("homes").total_bandwidth_bound_s(8_000_000) == pytest.approx(6 * 64 / 140)


LAYOUT_TOML = """
delay = "3ms"
[[hosts]]
name = "a"
site = "x"
up = "8Mbit"
down = "1Gbit"
queue = "64KiB"
[[hosts]]
name = "b"
site = "x"
up = "500kbit"
down = "16Mbit"
queue = "20ms"
[[hosts]]
name = "c"
up = "100Mbit"
down = "100Mbit"
[[paths]]
between = ["x", "c"]
delay = "40ms"
loss = "1%"
[[paths]]
from = "c"
to = "b"
jitter = "500us"
loss = "0%"
"""


def read(tmp_path: Path, text: str) -> Layout:
    path = tmp_path / "some.toml"
    path.write_text(text)
    return load_layout(path)


def test_layout_file_is_parsed(tmp_path: Path) -> None:
    layout = read(tmp_path, LAYOUT_TOML)
    a, b, c = layout.hosts
    assert (a.up, a.down, b.up) == (8e6, 1e9, 5e5)
    assert (queue_bytes(a, a.up), queue_bytes(a, a.down)) == (65536, 65536)
    # The downlink's queue holds 20 ms at 16 Mbit/s. The uplink's has the minimum size of two packets.
    assert (queue_bytes(b, b.down), queue_bytes(b, b.up)) == (40_000, 3000)
    assert queue_bytes(c, c.up) == 1_250_000  # The default is 100 ms.
    assert layout.path(0, 1).delay == layout.path(1, 0).delay == 0.003
    assert (layout.path(0, 2).delay, layout.path(2, 0).loss, layout.path(1, 2).loss) == (0.04, 0.01, 0.01)
    assert (layout.path(2, 1).delay, layout.path(2, 1).jitter, layout.path(2, 1).loss) == (0.04, 5e-4, 0.0)
    assert layout.link_bounds_s(1_000_000) == pytest.approx([1.003, 16.003, 0.12])
    assert [layout.host_index(name) for name in "abc"] == [0, 1, 2]
    with pytest.raises(ConfigError, match="no machine named 'd'. Its machines: a, b, c"):
        layout.host_index("d")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('up = "8Mbit"', 'up = "8MB"', r"hosts.0.up = '8MB' .*a rate such as '40Mbit'"),
        ('up = "8Mbit"', 'upp = "8Mbit"', r"Unknown key 'hosts.0.upp' \(did you mean 'up'\?\)"),
        ('delay = "3ms"', "delay = 3", r"delay = 3 .*a duration such as .*'35ms'"),
        ('delay = "3ms"', 'delay = "3h"', r"delay = '3h' .*(a duration such as|less than or equal)"),
        ('loss = "1%"', "loss = 0.01", r"paths.0.loss = 0.01 .*a percentage such as '0.5%'"),
        ('loss = "1%"', 'loss = "101%"', r"paths.0.loss = '101%' .*less than or equal to 1"),
        ('name = "b"', 'name = "a"', r"More than one machine, network or uplink is named 'a'"),
        ('name = "b"', 'name = "B b"', r"hosts.1.name"),
        (
            'to = "b"',
            'to = "z"',
            r"A path refers to the unknown machine or site 'z'\. Known names: a, b, c, x",
        ),
        ('to = "b"', "", r"'from' and 'to' must be used together"),
        ('from = "c"\nto = "b"', "", r"either 'between'.*or 'from' and 'to'"),
        ('queue = "20ms"', 'queue = "many"', r"hosts.1.queue = 'many' .*a number of bytes"),
        ("[[hosts]]", "[[host", r"not a valid TOML file"),
    ],
)
def test_invalid_layout_error_names_the_file_and_the_problem(
    tmp_path: Path, old: str, new: str, message: str
) -> None:
    assert old in LAYOUT_TOML
    with pytest.raises(ConfigError, match=message) as caught:
        read(tmp_path, LAYOUT_TOML.replace(old, new, 1))
    assert "some.toml" in str(caught.value)


@pytest.mark.parametrize("name", LOWER_BOUNDS_S)
def test_layout_round_trips_through_file_data(name: str) -> None:
    layout = load_layout(name)
    assert Layout.model_validate(layout.to_file_data()) == layout


def test_with_changes_modifies_only_the_named_link_or_path(tmp_path: Path) -> None:
    layout = read(tmp_path, LAYOUT_TOML)
    slow = layout.with_changes("a", {"up": "1Mbit", "queue": "8KiB"})
    assert (slow.hosts[0].up, slow.hosts[0].down, slow.hosts[0].queue) == (1e6, 1e9, 8192)
    assert slow.hosts[1:] == layout.hosts[1:]
    distant = slow.with_changes("x:c", {"delay": "80ms"}).with_changes("c>b", {"loss": "2%"})
    assert (distant.path(0, 2).delay, distant.path(2, 1).delay, distant.path(0, 1).delay) == (
        0.08,
        0.08,
        0.003,
    )
    assert (distant.path(2, 1).loss, distant.path(1, 2).loss) == (0.02, 0.01)
    assert distant.path(2, 1).jitter == layout.path(2, 1).jitter


@pytest.mark.parametrize(
    ("target", "key", "value", "message"),
    [
        ("d", "up", "1Mbit", "no machine named 'd'"),
        ("a", "up", "1", "a: hosts.0.up = '1' .*a rate such as"),
        ("a", "upp", "1Mbit", r"a: Unknown key 'hosts.0.upp' \(did you mean 'up'\?\)"),
        ("a:z", "loss", "1%", "a:z: .*A path refers to the unknown machine or site 'z'"),
        ("a>c", "delay", "1", "a>c: paths.2.delay = '1' .*a duration such as"),
    ],
)
def test_invalid_change_is_rejected(tmp_path: Path, target: str, key: str, value: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, LAYOUT_TOML).with_changes(target, {key: value})


SECOND_NETWORK = """
master = "vpn"
[[networks]]
name = "vpn"
hosts = ["a", "c"]
up = "20Mbit"
down = "10Mbit"
delay = "15ms"
mtu = 1280
[[hosts]]
"""


def test_second_network_has_its_own_links(tmp_path: Path) -> None:
    layout = read(tmp_path, LAYOUT_TOML.replace("[[hosts]]", SECOND_NETWORK, 1))
    assert layout.hosts_on("vpn") == [True, False, True]
    links = layout.network_layout("vpn")
    assert [(host.name, host.up, host.down) for host in links.hosts] == [(n, 2e7, 1e7) for n in "abc"]
    assert links.path(0, 2).delay == links.path(2, 0).delay == 0.015
    assert layout.path(0, 2).delay == 0.04
    assert Layout.model_validate(layout.to_file_data()) == layout
    disconnected = layout.with_changes("vpn", {"loss": "100%"})
    assert (disconnected.network_layout("vpn").path(0, 2).loss, disconnected.path(0, 1).loss) == (1.0, 0.0)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('name = "vpn"', 'name = "a"', "More than one machine, network or uplink is named 'a'"),
        (
            '["a", "c"]',
            '["a", "d"]',
            "Network 'vpn' refers to the unknown machine 'd'. Known names: a, b, c",
        ),
        ('["a", "c"]', '["a"]', "Network 'vpn' needs at least two machines"),
        ('["a", "c"]', '["b", "c"]', "a, hosts the rendezvous, so it must be on the 'master' network 'vpn'"),
        (
            'master = "vpn"',
            'master = "lan"',
            "'master' refers to the unknown network 'lan'. Known names: vpn",
        ),
        ("mtu = 1280", "mtu = 100", "networks.0.mtu = 100 .*greater than or equal to 576"),
    ],
)
def test_invalid_second_network_is_rejected(tmp_path: Path, old: str, new: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, LAYOUT_TOML.replace("[[hosts]]", SECOND_NETWORK.replace(old, new), 1))


def test_unknown_layout_error_lists_the_known_layouts() -> None:
    with pytest.raises(
        ConfigError, match="Unknown layout 'home'.* known name: buildings, gigabit, homes, lan"
    ):
        load_layout("home")


@given(st.integers(1, 10**10), st.floats(1e3, 1e11), st.floats(1e3, 1e11))
def test_slowest_link_bound_uses_the_slower_direction(nbytes: int, up: float, down: float) -> None:
    rows = [{"name": n, "up": "100Gbit", "down": "100Gbit"} for n in ("a", "b")]
    layout = Layout.model_validate({"hosts": rows, "delay": "0ms"})
    slow = layout.hosts[1].model_copy(update={"up": up, "down": down})
    layout = layout.model_copy(update={"hosts": [layout.hosts[0], slow]})
    assert max(layout.link_bounds_s(nbytes)) == pytest.approx(nbytes * 8 / min(up, down))


def test_floor_command_prints_both_lower_bounds() -> None:
    result = CliRunner().invoke(app, ["floor", "homes", "--size", "8MB"])
    assert result.exit_code == 0
    assert "Lower bound for an all_reduce of 8MB, from the slowest link: 3.215 s" in result.output
    assert "total bandwidth of all links: 2.743 s" in result.output


UPLINK = """
[[uplinks]]
name = "office"
hosts = ["a", "b"]
up = "100kbit"
down = "2Mbit"
"""


def test_site_key_shares_no_uplink(tmp_path: Path) -> None:
    layout = read(tmp_path, LAYOUT_TOML)
    assert all(layout.links_of(host) == [host] for host in layout.hosts)


def test_shared_uplink_is_changed_by_name(tmp_path: Path) -> None:
    layout = read(tmp_path, LAYOUT_TOML + UPLINK)
    changed = layout.with_changes("Office", {"up": "8Mbit", "queue": "20ms"})
    (uplink,) = changed.uplinks
    assert (uplink.up, uplink.down, queue_bytes(uplink, uplink.up)) == (8e6, 2e6, 20_000)
    assert changed.hosts == layout.hosts


def test_second_network_bypasses_shared_uplinks(tmp_path: Path) -> None:
    layout = read(tmp_path, LAYOUT_TOML.replace("[[hosts]]", SECOND_NETWORK, 1) + UPLINK)
    assert layout.network_layout("vpn").uplinks == []


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"office"', '"a"', "More than one machine, network or uplink is named 'a'"),
        ('"b"]', '"d"]', "Uplink 'office' refers to the unknown machine 'd'. Known names: a, b, c"),
        ('"b"]', '"a"]', "Machine 'a' is listed twice"),
        ('"2Mbit"', '"2Mbit"' + UPLINK.replace("office", "home"), "Machine 'a' is listed twice"),
        ('"b"]', '"b", "c"]', "All machines are behind uplink 'office'"),
        ('["a", "b"]', "[]", "uplinks.0.hosts.*at least 1"),
        ('"2Mbit"', '"0Mbit"', "uplinks.0.down"),
    ],
)
def test_invalid_shared_uplink_is_rejected(tmp_path: Path, old: str, new: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, LAYOUT_TOML + UPLINK.replace(old, new))


def test_lower_bounds_count_the_machines_behind_an_uplink_as_one() -> None:
    data = load_layout("buildings").to_file_data()
    data["hosts"].append({"name": "home", "up": "20Mbit", "down": "100Mbit"})
    assert Layout.model_validate(data).total_bandwidth_bound_s(8_000_000) == pytest.approx(4 * 64 / 60)
    output = CliRunner().invoke(app, ["floor", "buildings"]).output
    assert "west             up 20 down 100 Mbit/s: 3.215 s" in output


def test_list_shows_every_layout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("frogzmq.workbench.lab.main.list_labs", list)
    result = CliRunner().invoke(app, ["list"], catch_exceptions=False)
    assert [line.split()[0] for line in result.output.splitlines()] == sorted(known_layouts())
