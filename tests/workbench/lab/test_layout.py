"""Layout files: every one that is shipped, what is refused, and floors worked out by hand."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner

from frogzmq.errors import ConfigError
from frogzmq.workbench.lab.layout import Layout, known_layouts, load_layout
from frogzmq.workbench.lab.main import app

FLOORS = {
    "gigabit": 0.064,
    "homes": 3.2,
    "lan": 0.32,
    "lan-and-vpn": 0.064,
    "seattle-newyork": 1.6,
    "transatlantic": 0.64,
    "wifi": 64 / 15,
}
"""Seconds for 8 MB without latency: 64 Mbit at the slowest direction of any host."""


def test_every_shipped_layout_is_known_here() -> None:
    assert set(known_layouts()) == set(FLOORS)


@pytest.mark.parametrize("name", FLOORS)
def test_shipped_layouts_have_the_floors_of_their_slowest_line(name: str) -> None:
    layout = load_layout(name)
    assert layout.about
    assert FLOORS[name] < layout.slowest_link_bound_s(8_000_000) <= FLOORS[name] + layout.rtt_s() / 2


def test_all_lines_together_move_each_byte_six_times_between_four_hosts() -> None:
    # above its floor of 0.32
    assert load_layout("lan").total_bandwidth_bound_s(8_000_000) == pytest.approx(6 * 64 / 800)
    assert load_layout("homes").total_bandwidth_bound_s(8_000_000) == pytest.approx(6 * 64 / 140)


TEXT = """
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


def test_what_a_file_says(tmp_path: Path) -> None:
    layout = read(tmp_path, TEXT)
    a, b, c = layout.hosts
    assert (a.up, a.down, b.up) == (8e6, 1e9, 5e5)
    assert (a.queue_bytes(a.up), a.queue_bytes(a.down)) == (65536, 65536)
    assert (b.queue_bytes(b.down), b.queue_bytes(b.up)) == (40_000, 3000)  # 20 ms at 16 Mbit; two packets
    assert c.queue_bytes(c.up) == 1_250_000  # 100 ms unless told
    assert layout.path(0, 1).delay == layout.path(1, 0).delay == 0.003
    assert (layout.path(0, 2).delay, layout.path(2, 0).loss, layout.path(1, 2).loss) == (0.04, 0.01, 0.01)
    assert (layout.path(2, 1).delay, layout.path(2, 1).jitter, layout.path(2, 1).loss) == (0.04, 5e-4, 0.0)
    assert layout.rtt_s() == 0.08
    assert layout.host_lower_bounds_s(1_000_000) == pytest.approx([1.003, 16.003, 0.12])
    assert [layout.host_index(name) for name in "abc"] == [0, 1, 2]
    with pytest.raises(ConfigError, match="no machine named 'd'. Its machines: a, b, c"):
        layout.host_index("d")


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ('up = "8Mbit"', 'up = "8MB"', r"hosts.0.up = '8MB' .*a rate such as '40Mbit'"),
        ('up = "8Mbit"', 'upp = "8Mbit"', r"Unknown key 'hosts.0.upp' \(did you mean 'up'\?\)"),
        ('delay = "3ms"', "delay = 3", r"delay = 3 .*a duration such as .*'35ms'"),
        ('delay = "3ms"', 'delay = "3h"', r"delay = '3h' .*(a duration such as|less than or equal)"),
        ('loss = "1%"', "loss = 0.01", r"paths.0.loss = 0.01 .*a percentage such as '0.5%'"),
        ('loss = "1%"', 'loss = "101%"', r"paths.0.loss = '101%' .*less than or equal to 1"),
        ('name = "b"', 'name = "a"', r"More than one machine is named 'a'"),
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
def test_what_is_wrong_is_said_with_its_place(tmp_path: Path, old: str, new: str, complaint: str) -> None:
    assert old in TEXT
    with pytest.raises(ConfigError, match=complaint) as caught:
        read(tmp_path, TEXT.replace(old, new, 1))
    assert "some.toml" in str(caught.value)


@pytest.mark.parametrize("name", FLOORS)
def test_a_layout_written_down_is_the_same_again(name: str) -> None:
    layout = load_layout(name)
    assert Layout.model_validate(layout.to_file_data()) == layout


def test_single_lines_and_paths_change(tmp_path: Path) -> None:
    layout = read(tmp_path, TEXT)
    thin = layout.with_changes("a", {"up": "1Mbit", "queue": "8KiB"})
    assert (thin.hosts[0].up, thin.hosts[0].down, thin.hosts[0].queue) == (1e6, 1e9, 8192)
    assert thin.hosts[1:] == layout.hosts[1:]
    far = thin.with_changes("x:c", {"delay": "80ms"}).with_changes("c>b", {"loss": "2%"})
    assert (far.path(0, 2).delay, far.path(2, 1).delay, far.path(0, 1).delay) == (0.08, 0.08, 0.003)
    assert (far.path(2, 1).loss, far.path(1, 2).loss) == (0.02, 0.01)
    assert far.path(2, 1).jitter == layout.path(2, 1).jitter


@pytest.mark.parametrize(
    ("what", "key", "value", "complaint"),
    [
        ("d", "up", "1Mbit", "no machine named 'd'"),
        ("a", "up", "1", "a: hosts.0.up = '1' .*a rate such as"),
        ("a", "upp", "1Mbit", r"a: Unknown key 'hosts.0.upp' \(did you mean 'up'\?\)"),
        ("a:z", "loss", "1%", "a:z: .*A path refers to the unknown machine or site 'z'"),
        ("a>c", "delay", "1", "a>c: paths.2.delay = '1' .*a duration such as"),
    ],
)
def test_a_wrong_change_is_refused(tmp_path: Path, what: str, key: str, value: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        read(tmp_path, TEXT).with_changes(what, {key: value})


SECOND = """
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


def test_a_second_network_has_lines_of_its_own(tmp_path: Path) -> None:
    layout = read(tmp_path, TEXT.replace("[[hosts]]", SECOND, 1))
    assert layout.hosts_on("vpn") == [True, False, True]
    links = layout.network_layout("vpn")
    assert [(host.name, host.up, host.down) for host in links.hosts] == [(n, 2e7, 1e7) for n in "abc"]
    assert links.path(0, 2).delay == links.path(2, 0).delay == 0.015
    assert layout.path(0, 2).delay == 0.04
    assert Layout.model_validate(layout.to_file_data()) == layout
    cut = layout.with_changes("vpn", {"loss": "100%"})
    assert (cut.network_layout("vpn").path(0, 2).loss, cut.path(0, 1).loss) == (1.0, 0.0)


@pytest.mark.parametrize(
    ("old", "new", "complaint"),
    [
        ('name = "vpn"', 'name = "a"', "More than one machine or network is named 'a'"),
        (
            '["a", "c"]',
            '["a", "d"]',
            "Network 'vpn' refers to the unknown machine 'd'. Known machines: a, b, c",
        ),
        ('["a", "c"]', '["a"]', "Network 'vpn' needs at least two machines"),
        ('["a", "c"]', '["b", "c"]', "a, hosts the rendezvous, so it must be on the 'master' network 'vpn'"),
        (
            'master = "vpn"',
            'master = "lan"',
            "'master' refers to the unknown network 'lan'. Known networks: vpn",
        ),
        ("mtu = 1280", "mtu = 100", "networks.0.mtu = 100 .*greater than or equal to 576"),
    ],
)
def test_a_wrong_second_network_is_refused(tmp_path: Path, old: str, new: str, complaint: str) -> None:
    with pytest.raises(ConfigError, match=complaint):
        read(tmp_path, TEXT.replace("[[hosts]]", SECOND.replace(old, new), 1))


def test_a_missing_layout_names_those_there_are() -> None:
    with pytest.raises(ConfigError, match="Unknown layout 'home'.* known name: gigabit, homes, lan"):
        load_layout("home")


@given(st.integers(1, 10**10), st.floats(1e3, 1e11), st.floats(1e3, 1e11))
def test_the_floor_is_that_of_the_slowest_direction(nbytes: int, up: float, down: float) -> None:
    rows = [{"name": n, "up": "100Gbit", "down": "100Gbit"} for n in ("a", "b")]
    layout = Layout.model_validate({"hosts": rows, "delay": "0ms"})
    thin = layout.hosts[1].model_copy(update={"up": up, "down": down})
    layout = layout.model_copy(update={"hosts": [layout.hosts[0], thin]})
    assert layout.slowest_link_bound_s(nbytes) == pytest.approx(nbytes * 8 / min(up, down))


def test_the_command_prints_floors() -> None:
    result = CliRunner().invoke(app, ["floor", "homes", "--size", "8MB"])
    assert result.exit_code == 0
    assert "Lower bound for an all_reduce of 8MB, from the slowest link: 3.215 s" in result.output
    assert "total bandwidth of all links: 2.743 s" in result.output
