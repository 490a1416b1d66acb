"""Detection of path MTU black holes, and setting the TCP maximum segment size (MSS)."""

from __future__ import annotations

import socket
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.peers.processes import Fleet
from support.running.tcp import needs_tcp_statistics
from support.running.waiting import wait_until

from frogzmq.base.platform.tcp import TcpInfo, limit_mss
from frogzmq.fabric.daemon.bandwidth.mtu import (
    MIN_LOST_PROBES,
    MIN_RETRANSMITS,
    NAT_IDLE_S,
    RTT_MARGIN_S,
    STALL_HISTORY_TTL_S,
    ConnectionKey,
    Diagnosis,
    MtuProbe,
    StallAnalyzer,
)

BOB = "10.0.0.2"
BULK = (BOB, 29650, 5001)
OTHER = ("10.0.0.3", 29650, 5002)
BACKLOG = 80_000


def make_tcp_info(acked: int, unsent: int, retransmits: int, silent_s: float, rtt_s: float) -> TcpInfo:
    silent_ms = round(silent_s * 1e3)
    min_rtt_us = round(rtt_s * 1e6)
    return TcpInfo(
        acked_bytes=acked,
        unsent_bytes=unsent,
        retransmits=retransmits,
        since_last_ack_ms=silent_ms,
        min_rtt_us=min_rtt_us,
    )


def simulate_stall(
    analyzer: StallAnalyzer, seconds: int, *, arrived: bool | None, silent_s: float = 0.0
) -> list[Diagnosis]:
    """Simulate a stalled connection and return one diagnosis per second.

    Two probes are recorded after each sample that has a suspect. ``arrived`` is their outcome, or None if
    they cannot connect.
    """
    diagnoses = []
    for now in range(seconds):
        diagnoses.append(
            analyzer.analyze(
                {BULK: make_tcp_info(619, BACKLOG, min(now, 5), silent_s + now, 0.02)}, float(now)
            )
        )
        for _ in range(2 if arrived is not None and diagnoses[-1].suspects else 0):
            analyzer.record_probe(BOB, arrived=arrived is True)
    return diagnoses


def test_path_that_drops_all_full_size_packets_is_a_black_hole() -> None:
    diagnoses = simulate_stall(StallAnalyzer(), 12, arrived=False)
    assert diagnoses[-1] == Diagnosis({BOB: RTT_MARGIN_S + 0.0225}, set(), {BOB})
    assert not any(diagnosis.black_holes for diagnosis in diagnoses[: MIN_LOST_PROBES // 2])


def simulate_reconnects(analyzer: StallAnalyzer, seconds: int, *, arrived: bool | None) -> list[Diagnosis]:
    """Simulate stalled connections that are replaced every three seconds, with three probes per second."""
    diagnoses = []
    for now in range(seconds):
        key = (BOB, 29650, 5001 + now // 3)
        age = now % 3
        samples = {key: make_tcp_info(900 + now // 3, BACKLOG if age else 0, age, 0.1 + age, 0.02)}
        diagnoses.append(analyzer.analyze(samples, float(now)))
        for _ in range(3 if arrived is not None and diagnoses[-1].suspects else 0):
            analyzer.record_probe(BOB, arrived=arrived)
    return diagnoses


def test_black_hole_is_detected_across_reconnects() -> None:
    diagnoses = simulate_reconnects(StallAnalyzer(), 12, arrived=False)
    assert diagnoses[-1].black_holes == {BOB}
    assert not any(diagnosis.black_holes for diagnosis in diagnoses[:7])


@pytest.mark.parametrize("arrived", [None, True])
def test_outage_with_reconnects_is_not_a_black_hole(arrived: bool | None) -> None:
    assert all(
        not diagnosis.black_holes and not diagnosis.stale
        for diagnosis in simulate_reconnects(StallAnalyzer(), 60, arrived=arrived)
    )


def test_stall_history_expires() -> None:
    analyzer = StallAnalyzer()
    assert simulate_reconnects(analyzer, 12, arrived=False)[-1].black_holes
    later = 12 + STALL_HISTORY_TTL_S
    assert not analyzer.analyze({}, later).black_holes
    assert not analyzer.analyze(
        {BULK: make_tcp_info(619, BACKLOG, MIN_RETRANSMITS, 0.1, 0.02)}, later + 1
    ).black_holes


def test_unreachable_machine_is_not_a_black_hole() -> None:
    assert all(
        not diagnosis.black_holes and not diagnosis.stale
        for diagnosis in simulate_stall(StallAnalyzer(), 60, arrived=None)
    )


def test_previously_idle_connection_is_stale_if_a_probe_arrives() -> None:
    assert simulate_stall(StallAnalyzer(), 12, arrived=True, silent_s=NAT_IDLE_S)[-1].stale == {BULK}
    assert simulate_stall(StallAnalyzer(), 12, arrived=True)[-1].stale == set()


@given(st.lists(st.tuples(st.integers(1, 3), st.booleans()), min_size=20, max_size=60), st.integers(1, 3))
def test_slow_link_is_not_a_black_hole(steps: list[tuple[int, bool]], gap: int) -> None:
    """Every few seconds, one of two connections delivers a packet, possibly to a different machine."""
    analyzer = StallAnalyzer()
    acked = {BULK: 619, OTHER: 619}
    for step, (retransmits, to_bob) in enumerate(steps):
        if step % gap == 0:
            acked[BULK if to_bob else OTHER] += 1448
        samples: dict[ConnectionKey, TcpInfo] = {
            key: make_tcp_info(count, BACKLOG, 3 + retransmits, 1.0, 0.02) for key, count in acked.items()
        }
        diagnosis = analyzer.analyze(samples, float(step))
        assert not diagnosis.black_holes
        assert not diagnosis.stale
        for _ in range(3):
            analyzer.record_probe(BOB, arrived=False)


@pytest.mark.integration
@pytest.mark.parametrize("encryption", ["full", "off"])
@needs_tcp_statistics
def test_peer_accepts_a_full_size_probe_and_keeps_running(fleet: Fleet, encryption: str) -> None:
    peer = fleet.start(config=f'encryption = "{encryption}"\nport = 0')
    probe = MtuProbe("127.0.0.1", peer.peek()["fabric"]["port"], 10.0, time.monotonic())
    try:
        wait_until(
            lambda: probe.poll(0.0), "the probe to succeed"
        )  # With a frozen clock, it cannot time out.
        assert peer.peek()["fabric"]["port"]
        assert "WARNING" not in peer.text() or encryption == "off"
    finally:
        probe.sock.close()


@needs_tcp_statistics
def test_mss_set_on_a_listener_applies_to_both_ends_of_its_connections() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_server(("127.0.0.1", 0)) as other:
        limit_mss(1180, {server.getsockname()[1]})
        sizes = []
        for listener in (server, other):
            with (
                socket.create_connection(listener.getsockname()) as client_end,
                listener.accept()[0] as server_end,
            ):
                client_end.sendall(b"x" * 5000)  # The segment size is final once data has been sent.
                sizes.append(
                    [
                        end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
                        for end in (client_end, server_end)
                    ]
                )
        assert max(sizes[0]) <= 1180
        assert min(sizes[1]) > 1180
