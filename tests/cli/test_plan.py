"""The estimates, recommendations and argument errors of ``frogzmq plan``."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.cli.commands import frogzmq

from frogzmq.cli.plan import HEADER_OVERHEAD, QUANTIZATION_RATIO, Link, estimate_costs, reported_links


def test_estimates_match_measurements_on_the_homes_layout() -> None:
    gloo, ddp, *_ = estimate_costs(64_000_000, [Link("", up * 1e6, up * 5e6) for up in (20, 30, 40, 50)], 1.0)
    assert (gloo.line_s, ddp.line_s) == pytest.approx((41.5, 22.7), rel=0.05)


@pytest.mark.parametrize(
    ("machines", "rate", "ratio"), [(2, 1e8, 0.35), (2, 1e9, 0.35), (4, 3e8, 0.5), (2, 1e10, 1)]
)
def test_autocast_shrinks_only_the_exact_gradients(machines: int, rate: float, ratio: float) -> None:
    links = [Link("", rate, rate)] * machines
    gloo, ddp, bf16, quantized, *_ = estimate_costs(10**8, links, 1.0, autocast=True)
    assert ddp.line_s == pytest.approx(ratio * gloo.line_s)
    assert bf16.line_s >= 0.35 * gloo.line_s - 1e-9
    assert quantized == estimate_costs(10**8, links, 1.0)[3]


@pytest.mark.parametrize(
    ("arguments", "recommended"),
    [
        ("100MB --machines 10Gbit,10Gbit", "DDP,"),
        ("25M --machines 1Gbit,1Gbit --step 2", 'Team with exchange="bf16"'),
        ("25M --machines 1Gbit,1Gbit --step 2 --autocast", "DDP,"),
        ("25M --machines 1Gbit,1Gbit", "DiLoCo(every=30)"),  # quantizing would take half a second
        ("25M --machines 100Mbit,100Mbit --step 11", "QuantizedState(bits=8)"),
        ("25m --machines 100Mbit:50Mbit,100Mbit --step 12", "QuantizedState(bits=4)"),
        ("100MB --machines homes", "DiLoCo(every=30, fragments=4, bits=4)"),
        ("1.3B --machines homes --step 2", "DiLoCo(every=320, fragments=4, bits=4)"),
    ],
)
def test_recommends_the_viable_method_closest_to_ddp(
    tmp_path: Path, arguments: str, recommended: str
) -> None:
    assert f"Recommended: {recommended}" in frogzmq(tmp_path, "plan", *arguments.split())


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("100", "MODEL-SIZE"),
        ("0MB", "MODEL-SIZE"),
        ("1GB", "--machines"),
        ("1GB --step 0", "--step"),
        ("1GB --machines 20,30", "UP:DOWN"),
        ("1GB --machines 20Mbit", "At least two machines"),
        ("1GB --machines 1@20Mbit", "At least two machines"),
        ("1GB --machines 4@20Mbit", "single site"),
        ("1GB --machines 0@20Mbit,50Mbit", "COUNT@UP"),
        ("1GB --machines 20Mbit@2,50Mbit", "COUNT@UP"),
        ("1GB --machines 2@20,50Mbit", "with a unit"),
    ],
)
def test_error_names_the_invalid_argument(tmp_path: Path, arguments: str, expected: str) -> None:
    assert expected in frogzmq(tmp_path, "plan", *arguments.split(), code=2)


@pytest.mark.parametrize(("rate", "has_hint"), [("1Gbit", True), ("10Gbit", False)])
def test_autocast_is_suggested_only_for_a_link_that_is_compressed(tmp_path: Path, rate, has_hint) -> None:
    assert ("--autocast" in frogzmq(tmp_path, "plan", "25M", "--machines", f"{rate},{rate}")) == has_hint


def test_exact_all_reduce_treats_a_site_as_one_machine_but_the_quantized_hook_does_not() -> None:
    sites = [Link("a", 8e6, 8e7, machines=3), Link("b", 8e7, 4e6, machines=2)]
    gloo, ddp, _, quantized, *_ = estimate_costs(1_000_000, sites, 1.0)
    assert ddp == estimate_costs(1_000_000, [site._replace(machines=1) for site in sites], 1.0)[1]
    copy_bytes = 1_000_000 * HEADER_OVERHEAD
    assert gloo.sent == pytest.approx(8 / 5 * copy_bytes)
    # Six shards cross in each direction, followed by three sums from a and two from b.
    shard_bytes = copy_bytes * QUANTIZATION_RATIO[8] / 5
    assert quantized.sent == pytest.approx((9 + 8) / 2 * shard_bytes)
    assert quantized.line_s == pytest.approx(9 * shard_bytes * 8 / sites[1].down)


@pytest.mark.parametrize("bits", [8, 4])
def test_quantized_team_treats_a_site_as_one_machine(bits: int) -> None:
    sites = [Link("a", 8e6, 8e7, machines=3), Link("b", 8e7, 4e6, machines=2), Link("c", 2e7, 2e7)]
    machines = [site._replace(machines=1) for site in sites]
    with_sites, without_sites = (
        {cost.name: cost[1:] for cost in estimate_costs(1_000_000, links, 1.0)} for links in (sites, machines)
    )
    name = f"QuantizedState(bits={bits})"
    assert with_sites[f"Team with {name}"] == pytest.approx(without_sites[name])
    assert f"Team with {name}" not in without_sites


def test_layout_with_shared_uplinks_equals_its_list_of_sites(tmp_path: Path) -> None:
    listed = frogzmq(tmp_path, "plan", "25M", "--machines", "2@20Mbit:100Mbit,2@20Mbit:100Mbit")
    assert "Machines: 4 in 2 sites. Slowest link: site 1, 20 Mbit/s." in listed
    assert frogzmq(tmp_path, "plan", "25M", "--machines", "buildings") == listed.replace("site 1", "east")
    assert "site" not in frogzmq(tmp_path, "plan", "25M", "--machines", "seattle-newyork")


def test_running_machines_are_grouped_unless_they_form_a_single_site() -> None:
    rows = [("a", "east", 1e7), ("b", "east", 2e7), ("c", "east", 0), ("d", "", 5e7), ("e", "", 0)]
    machines = [{"name": name, "site": site, "uplink": up, "downlink": 0} for name, site, up in rows]
    assert reported_links(machines) == [Link("d", 5e7, 0), Link("e", 0, 0), Link("site east", 2e7, 0, 3)]
    assert reported_links(machines[:2]) == [Link("a", 1e7, 0), Link("b", 2e7, 0)]
