"""Estimating uplink bandwidth from the kernel's TCP statistics, and ignoring misleading samples."""

from __future__ import annotations

import math
import socket

import pytest

from frogzmq.base.platform.tcp import TcpInfo
from frogzmq.fabric.core.connections.contact import AMPLE_BPS, BandwidthEstimate
from frogzmq.fabric.daemon.bandwidth.meter import UplinkMeter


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
    monkeypatch.setattr(
        "frogzmq.fabric.daemon.bandwidth.meter.connections", lambda: [(closed, ("gone", 1), True)]
    )
    monkeypatch.setattr("frogzmq.fabric.daemon.bandwidth.meter.tcp_info", lambda fd: None)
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


class Lan:
    """A meter of ``machines`` nearby machines in virtual time, and the estimate that its results yield."""

    def __init__(self, machines=1, rtt_s=0.0003):
        self.meter = UplinkMeter()
        self.estimate = BandwidthEstimate()
        self.now = 0.0
        self._info = TcpInfo()
        self.meter.rtt_s = {f"near{index}": rtt_s for index in range(machines)}
        self.meter._connections = [(fd, (host,)) for fd, host in enumerate(self.meter.rtt_s)]
        self.meter._read_all = lambda now: dict.fromkeys(self.meter._connections, self._info)
        self.meter.start_sampling(0.0)

    @property
    def is_paced(self):
        return not self.meter.bypasses_uplink("near0")

    def send(self, seconds, rate_bps, *, queue_s=None):
        """Send at this rate. The link is full if it has a queue, and otherwise idle for half of the time."""
        end = self.now + seconds
        while self.now < end - 1e-6:
            elapsed_s = self.meter.deadline - self.now
            self.now += elapsed_s
            self._info = TcpInfo(
                acked_bytes=self._info.acked_bytes + int(rate_bps / 8 * elapsed_s),
                busy_us=self._info.busy_us + int(elapsed_s * (1e6 if queue_s else 5e5)),
                unsent_bytes=1 << 20 if queue_s else 0,
                rtt_us=int((self.meter.rtt_s["near0"] + (queue_s or 0)) * 1e6),
            )
            if (rate := self.meter.sample(self.now)) is not None:
                self.estimate.sample(rate, self.now, saturated=self.meter.saturated)


def test_brief_congestion_does_not_move_chunks_off_the_aes_port():
    lan = Lan()
    for _ in range(5):
        lan.send(2, 500e6)
        lan.send(0.5, 50e6, queue_s=0.1)
        assert not lan.is_paced


@pytest.mark.parametrize("congested_s", [0.8, 30])
def test_lan_recovers_from_congestion_although_it_is_never_full_again(congested_s):
    lan = Lan()
    lan.send(5, 500e6)
    lan.send(congested_s, 50e6, queue_s=0.1)
    lan.send(0.5, 50e6)
    lan.send(congested_s, 50e6, queue_s=0.1)
    assert lan.estimate.rate == pytest.approx(50e6, rel=0.01)
    assert lan.is_paced == (congested_s > 1)
    lan.send(5, 500e6)
    assert not lan.is_paced
    assert lan.estimate.rate == AMPLE_BPS


@pytest.mark.parametrize(("burst_bps", "estimate_bps"), [(100e6, 100e6), (940e6, AMPLE_BPS)])
def test_bursts_that_are_too_short_to_measure_confirm_or_expire_the_rate(burst_bps, estimate_bps):
    lan = Lan()
    lan.send(5, 100e6, queue_s=0.01)
    for _ in range(30):
        lan.send(0.1, burst_bps / 2)
        lan.send(0.3, burst_bps, queue_s=0.01)
    assert lan.estimate.rate == pytest.approx(estimate_bps, rel=0.01)


def test_fast_lan_with_deep_buffers_is_measured_but_not_paced():
    lan = Lan()
    lan.send(30, 940e6, queue_s=0.1)
    assert not lan.is_paced
    assert lan.estimate.rate == pytest.approx(940e6, rel=0.01)


def test_uplink_to_a_distant_machine_keeps_its_rate_while_it_is_not_full():
    lan = Lan(rtt_s=0.03)
    lan.send(5, 50e6, queue_s=0.1)
    lan.send(30, 20e6)
    assert lan.estimate.rate == pytest.approx(50e6, rel=0.01)


@pytest.mark.parametrize(
    ("connections", "rtt_s", "interval_s"),
    [(25, 0.0003, 0.1), (50, 0.0003, 0.2), (500, 0.0003, 0.3), (500, 0.03, 0.1)],
)
def test_many_connections_are_sampled_less_often_unless_they_need_pacing(connections, rtt_s, interval_s):
    lan = Lan(connections, rtt_s)
    lan.send(1, 20e6)
    assert lan.meter.deadline - lan.now == pytest.approx(interval_s)
