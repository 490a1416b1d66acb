"""What the kernel's counts say of an uplink, and what they do not."""

from __future__ import annotations

import socket

import pytest

from frogzmq.daemon.bandwidth.meter import UplinkMeter
from frogzmq.daemon.transport.sockets import TcpInfo


@pytest.mark.parametrize(("taken", "rates"), [(0, set()), (1_000_000, {8})])
def test_talk_beside_a_silent_machine_is_not_what_the_uplink_takes(taken: int, rates: set[int]) -> None:
    meter = UplinkMeter()
    meter.rtt_s = {"full": 0.01, "talks": 0.01}
    meter._read_all = lambda now: {
        (1, ("full",)): TcpInfo(acked=int(now * taken), waiting=1 << 20, busy_us=int(now * 1e6)),
        (2, ("talks",)): TcpInfo(acked=int(now * 6000)),
    }
    meter.sending(0.0)
    readings = [meter.read(tenth / 10) for tenth in range(1, 100)]
    assert {round(rate / 1e6) for rate in readings if rate is not None} == rates


def test_an_uplink_that_is_full_for_less_than_a_second_is_measured() -> None:
    """With equal shares the fastest line of a group is no longer busy, and a new plan waits for its rate."""
    meter = UplinkMeter()
    meter.rtt_s = {"home": 0.01}
    meter._read_all = lambda now: {
        (1, ("home",)): TcpInfo(acked=int(now * 5e6), waiting=1 << 20, busy_us=int(now * 1e6))
    }
    meter.sending(0.0)
    readings = [meter.read(tenth / 10) for tenth in range(1, 9)]
    assert [round(rate / 1e6) for rate in readings if rate is not None] == [40]


def test_a_connection_may_close_while_it_is_looked_at(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        pass
    monkeypatch.setattr("frogzmq.daemon.bandwidth.meter.connections", lambda: [(closed, ("gone", 1), True)])
    monkeypatch.setattr("frogzmq.daemon.bandwidth.meter.tcp_info", lambda fd: None)
    meter = UplinkMeter()
    meter.sending(0.0)
    assert (meter.read(0.1), meter.marks) == (None, {})
