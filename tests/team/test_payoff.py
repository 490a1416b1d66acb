"""The choice of followers, from given measurements."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from frogzmq.fabric.wire.messages.heartbeats import Heartbeat
from frogzmq.fabric.wire.team import StepReport
from frogzmq.team.protocol.encodings import GradientSize
from frogzmq.team.protocol.events import MemberInfo, View
from frogzmq.team.protocol.payoff import MEASURED_STEPS, WARM_UP_STEPS, Payoff

PIECES = [2] * 12
SMALL = GradientSize(1000, 32)


def has_two_machines(members):
    return len({member.who.peer for member in members}) >= 2


def choose(
    uplinks, work_s, network_s, sites=(), *, late_s=(), machines=None, fixed=(), gradient=SMALL, speeds=None
):
    """Return the choice for equal members that one would need ``work_s`` for. ``network_s`` may be a list."""
    ranks = range(len(uplinks))
    members = [
        MemberInfo(SimpleNamespace(peer=machine), Heartbeat(id=f"{rank:016x}", pid=rank))
        for rank, machine in enumerate(machines or ranks)
    ]
    payoff = Payoff(View("view", members, 0), PIECES, has_two_machines, gradient)
    speeds = [factor * sum(PIECES) / work_s for factor in speeds or [1] * len(ranks)]
    busy_s = [sum(PIECES) / sum(speeds) + late for late in late_s or [0] * len(ranks)]
    steps = WARM_UP_STEPS + MEASURED_STEPS
    for waited_s in network_s if isinstance(network_s, list) else [network_s] * steps:
        step_s = max(busy_s) + waited_s
        reports = [
            StepReport(
                check=0,
                speed=speeds[rank],
                step_s=step_s,
                waited_s=step_s - busy_s[rank],
                uplink=uplinks[rank],
                may_follow=rank not in fixed,
            )
            for rank in ranks
        ]
        choice = payoff.record(reports, sites)
    return choice


def followers(*args, **options):
    choice = choose(*args, **options)
    return choice and [[member.beat.pid for member in link] for link in choice.followers]


@pytest.mark.parametrize("sites", [(0, 0, 1), ()], ids=["sites", "no sites"])
def test_the_machine_on_a_slow_link_follows(sites):
    assert followers([100, 100, 10], 4, 5.6, sites) == [[2]]


def test_a_site_is_found_without_any_measured_uplink():
    assert followers([0, 0, 0], 4, 5.6, (0, 1, 1)) == [[0]]


def test_of_two_equal_sites_the_one_without_the_leader_follows():
    assert followers([19, 0, 0, 21, 0, 0], 24, 9, (0, 0, 0, 1, 1, 1)) == [[3, 4, 5]]


def test_of_two_sites_the_slower_one_follows():
    assert followers([20] * 4, 24, 9, (0, 0, 1, 1), speeds=[1, 1, 2, 2]) == [[0, 1]]


def test_several_slow_links_are_left_out_together():
    assert followers([100, 100, 10, 11], 4, 6) == [[2], [3]]


def test_the_members_of_a_machine_follow_together():
    assert followers([100, 100, 10, 10], 4, 6, machines="abcc") == [[2, 3]]


def test_a_member_that_delays_every_step_follows():
    choice = choose([100] * 3, 3, 0.1, late_s=[0, 4, 0])
    assert choice.followers[0][0].beat.pid == 1
    assert choice.reason.startswith("Slow computing adds 4.0 s to a step")


@pytest.mark.parametrize(
    ("uplinks", "work_s", "network_s", "options"),
    [
        pytest.param([20] * 6, 24, 1.5, {"sites": (0, 0, 0, 1, 1, 1)}, id="the second site pays"),
        pytest.param([100, 100, 10], 24, 6, {}, id="less than a quarter"),
        pytest.param([100, 100, 10], 0.3, 0.9, {}, id="less than a second"),
        pytest.param([100] * 4, 8, 5, {}, id="equal links"),
        pytest.param([100, 10], 4, 6, {}, id="two machines"),
        pytest.param([100, 100, 10], 4, [6, 6, 6, 0.1, 6], {}, id="a passing disturbance"),
        pytest.param([100, 100, 10], 4, 6, {"fixed": [2]}, id="not allowed"),
    ],
)
def test_no_member_follows_without_a_clear_saving(uplinks, work_s, network_s, options):
    assert choose(uplinks, work_s, network_s, **options) is None


def test_the_reason_estimates_the_gain_from_larger_steps_and_from_quantization():
    sites = (0, 0, 0, 1, 1, 1)
    assert choose([20] * 6, 24, 8, sites).reason == (
        "The link adds 8.0 s to a step, and the work saves only 4.0 s. Working would pay with over 2 times "
        "the samples per step, and gain at most 100%. The lossy exchange=QuantizedState(bits=8) would gain "
        "about 33%."
    )
    assert "bits=4" not in choose([20] * 6, 24, 8, sites, gradient=GradientSize(1000, 8)).reason
    assert "bits=4" in choose([20] * 6, 24, 16, sites).reason
    assert "lossy" not in choose([20] * 6, 24, 8, sites, gradient=GradientSize(250_000_000, 32)).reason


@pytest.mark.parametrize(
    ("bits", "bits_per_s", "advised"),
    [
        (32, 1e9, ["bf16"]),
        (16, 1e9, []),
        (8, 1e9, ["bf16"]),
        (32, 1e8, ["bf16", "bits=8", "bits=4"]),
        (8, 1e8, ["bits=4"]),
    ],
)
def test_quantization_is_advised_only_if_it_saves_more_than_its_cpu_time(bits, bits_per_s, advised):
    gradient = GradientSize(42_000_000, bits)
    savings = gradient.savings(gradient.values * bits / bits_per_s + gradient.cpu_s)
    assert all(word in name for word, name in zip(advised, savings, strict=True))
