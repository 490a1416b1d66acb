"""Estimating uplink bandwidth from the kernel's TCP statistics, and ignoring misleading samples."""

from __future__ import annotations

import math
import socket

import pytest

from frogzmq.daemon.bandwidth.meter import UplinkMeter
from frogzmq.platform.tcp import TcpInfo


@pytest.mark.parametrize(("acked_per_s", "rates"), [(0, set()), (1_000_000, {8})])
def test_control_traffic_during_a_stall_is_not_measured_as_bandwidth(
    acked_per_s: int, rates: set[int]
) -> None:
    meter = UplinkMeter()
    meter.rtt_s = {"backlogged": 0.01, "control": 0.01}
    meter._read_all = lambda now: {
        (1, ("backlogged",)): TcpInfo(
            acked_bytes=int(now * acked_per_s), unsent_bytes=1 << 20, busy_us=int(now * 1e6)
        ),
        (2, ("control",)): TcpInfo(acked_bytes=int(now * 6000)),
    }
    meter.start_sampling(0.0)
    samples = [meter.sample(tenth / 10) for tenth in range(1, 100)]
    assert {round(rate / 1e6) for rate in samples if rate is not None} == rates


def test_uplink_saturated_for_less_than_a_second_is_measured() -> None:
    """With equal shards, a group's fastest uplink is busy only briefly, but a better plan needs its rate."""
    meter = UplinkMeter()
    meter.rtt_s = {"home": 0.01}
    meter._read_all = lambda now: {
        (1, ("home",)): TcpInfo(acked_bytes=int(now * 5e6), unsent_bytes=1 << 20, busy_us=int(now * 1e6))
    }
    meter.start_sampling(0.0)
    samples = [meter.sample(tenth / 10) for tenth in range(1, 9)]
    assert [round(rate / 1e6) for rate in samples if rate is not None] == [40]


@pytest.mark.parametrize(("site_hosts", "rates"), [({"neighbor"}, {20e6}), (set(), {math.inf})])
def test_traffic_within_the_site_does_not_hide_the_shared_uplink(site_hosts, rates):
    meter = UplinkMeter()
    meter.set_site_hosts(frozenset(site_hosts))
    meter.rtt_s = {"remote": 0.03, "neighbor": 0.003}
    meter._read_all = lambda now: {
        (1, ("remote",)): TcpInfo(acked_bytes=int(now * 2.5e6), unsent_bytes=1 << 20, busy_us=int(now * 1e6)),
        (2, ("neighbor",)): TcpInfo(acked_bytes=int(now * 9e6)),
    }
    meter.start_sampling(0.0)
    samples = [meter.sample(tenth / 10) for tenth in range(1, 50)]
    assert {round(rate, -6) for rate in samples if rate is not None} == rates
    assert meter.bypasses_uplink("neighbor") == bool(site_hosts)


def rates_with_a_second_destination(rtt_s: float, queue_s: float, interval_s: float = 0.3) -> list[float]:
    """Return the finite rates measured in ten seconds with two destinations.

    One is backlogged at 3.6 Mbit/s behind a queue of 90 ms. The other has no backlog and receives one small
    chunk every ``interval_s``, over a path with a minimum RTT of ``rtt_s`` and a queue of ``queue_s``.
    """
    meter = UplinkMeter()
    meter.rtt_s = {"backlogged": 0.01, "other": rtt_s}
    meter._read_all = lambda now: {
        (1, ("backlogged",)): TcpInfo(
            acked_bytes=int(now * 450_000), unsent_bytes=1 << 16, busy_us=int(now * 1e6), rtt_us=100_000
        ),
        (2, ("other",)): TcpInfo(
            acked_bytes=(int(now / interval_s) + bool(now)) * 32_768, rtt_us=int((rtt_s + queue_s) * 1e6)
        ),
    }
    meter.start_sampling(0.0)
    samples = [meter.sample(tenth / 10) for tenth in range(1, 101)]
    return [rate for rate in samples if rate is not None and rate < math.inf]


@pytest.mark.parametrize("interval_s", [0.1, 0.3, 2.0])
def test_a_queue_on_one_path_is_not_the_limit_of_the_uplink(interval_s: float) -> None:
    """A slow machine's saturated uplink delays its ACKs. That rate used to be attributed to the sender."""
    assert rates_with_a_second_destination(rtt_s=0.01, queue_s=0.002, interval_s=interval_s) == []


@pytest.mark.parametrize(
    ("rtt_s", "queue_s"),
    [
        pytest.param(0.01, 0.09, id="both-paths-share-the-queue"),
        pytest.param(0.0003, 0.0, id="the-other-machine-is-on-the-same-lan"),
    ],
)
def test_saturated_uplink_is_measured_while_another_machine_gets_small_chunks(
    rtt_s: float, queue_s: float
) -> None:
    rates = rates_with_a_second_destination(rtt_s, queue_s)
    assert len(rates) >= 8
    assert all(3.6e6 <= rate <= 5.0e6 for rate in rates), rates


def test_connection_may_close_while_it_is_sampled(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        pass
    monkeypatch.setattr("frogzmq.daemon.bandwidth.meter.connections", lambda: [(closed, ("gone", 1), True)])
    monkeypatch.setattr("frogzmq.daemon.bandwidth.meter.tcp_info", lambda fd: None)
    meter = UplinkMeter()
    meter.start_sampling(0.0)
    assert (meter.sample(0.1), meter.fd_by_tag) == (None, {})


def test_busy_time_counts_only_connections_with_a_backlog() -> None:
    """A delayed acknowledgment keeps a connection busy too, and so does a receiver that is not reading."""
    meter = UplinkMeter()
    meter.rtt_s = {"lan": 0.0001}
    meter._read_all = lambda now: {
        (1, ("lan",)): TcpInfo(unsent_bytes=1 << 20, busy_us=int(now * 7e5), rwnd_limited_us=int(now * 2e5)),
        (2, ("lan",)): TcpInfo(unacked_packets=1, mss=1448, busy_us=int(now * 1e6)),
    }
    meter.start_sampling(0.0)
    meter.sample(0.1)
    assert meter.busy_s == {"lan": pytest.approx(0.05)}
