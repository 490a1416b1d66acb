"""When a path is said to swallow large packets, and when not; and segments of a chosen size."""

from __future__ import annotations

import socket
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.fleet import Fleet

from frogzmq.daemon.bandwidth.mtu import (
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
from frogzmq.daemon.transport.sockets import TcpInfo, set_tcp_mss

BOB = "10.0.0.2"
BULK = (BOB, 29650, 5001)
OTHER = ("10.0.0.3", 29650, 5002)
BACKLOG = 80_000


def reading(acked: int, waiting: int, repeats: int, silent_s: float, rtt_s: float) -> TcpInfo:
    silent_ms = round(silent_s * 1e3)
    least_rtt_us = round(rtt_s * 1e6)
    return TcpInfo(
        acked_bytes=acked,
        unsent_bytes=waiting,
        retransmits=repeats,
        since_last_ack_ms=silent_ms,
        min_rtt_us=least_rtt_us,
    )


def stands_still(
    judge: StallAnalyzer, seconds: int, *, arrived: bool | None, silent_s: float = 0.0
) -> list[Diagnosis]:
    """Readings of a connection that stands still, with two probes after each; None: they do not open."""
    said = []
    for now in range(seconds):
        said.append(
            judge.analyze({BULK: reading(619, BACKLOG, min(now, 5), silent_s + now, 0.02)}, float(now))
        )
        for _ in range(2 if arrived is not None and said[-1].suspects else 0):
            judge.record_probe(BOB, arrived=arrived is True)
    return said


def test_where_no_full_packet_arrives_it_is_the_path() -> None:
    said = stands_still(StallAnalyzer(), 12, arrived=False)
    assert said[-1] == Diagnosis({BOB: RTT_MARGIN_S + 0.0225}, set(), {BOB})
    assert not any(verdict.black_holes for verdict in said[: MIN_LOST_PROBES // 2])


def replaced(judge: StallAnalyzer, seconds: int, *, arrived: bool | None) -> list[Diagnosis]:
    """Connections that stand still and are replaced every three seconds, with three probes a second."""
    said = []
    for now in range(seconds):
        key = (BOB, 29650, 5001 + now // 3)
        age = now % 3
        readings = {key: reading(900 + now // 3, BACKLOG if age else 0, age, 0.1 + age, 0.02)}
        said.append(judge.analyze(readings, float(now)))
        for _ in range(3 if arrived is not None and said[-1].suspects else 0):
            judge.record_probe(BOB, arrived=arrived)
    return said


def test_a_path_is_judged_though_its_connections_are_replaced_meanwhile() -> None:
    said = replaced(StallAnalyzer(), 12, arrived=False)
    assert said[-1].black_holes == {BOB}
    assert not any(verdict.black_holes for verdict in said[:7])


@pytest.mark.parametrize("arrived", [None, True])
def test_an_outage_in_which_connections_are_replaced_is_no_black_hole(arrived: bool | None) -> None:
    assert all(
        not said.black_holes and not said.stale for said in replaced(StallAnalyzer(), 60, arrived=arrived)
    )


def test_what_is_known_of_a_path_ends_with_time() -> None:
    judge = StallAnalyzer()
    assert replaced(judge, 12, arrived=False)[-1].black_holes
    later = 12 + STALL_HISTORY_TTL_S
    assert not judge.analyze({}, later).black_holes
    assert not judge.analyze({BULK: reading(619, BACKLOG, MIN_RETRANSMITS, 0.1, 0.02)}, later + 1).black_holes


def test_a_machine_that_is_gone_is_no_black_hole() -> None:
    assert all(
        not said.black_holes and not said.stale for said in stands_still(StallAnalyzer(), 60, arrived=None)
    )


def test_where_one_arrives_a_connection_that_was_idle_is_opened_anew() -> None:
    assert stands_still(StallAnalyzer(), 12, arrived=True, silent_s=NAT_IDLE_S)[-1].stale == {BULK}
    assert stands_still(StallAnalyzer(), 12, arrived=True)[-1].stale == set()


@given(st.lists(st.tuples(st.integers(1, 3), st.booleans()), min_size=20, max_size=60), st.integers(1, 3))
def test_a_thin_line_is_no_black_hole(steps: list[tuple[int, bool]], gap: int) -> None:
    """One of two connections gets a packet through every few seconds, perhaps to another machine."""
    judge = StallAnalyzer()
    acked = {BULK: 619, OTHER: 619}
    for step, (repeats, which) in enumerate(steps):
        if step % gap == 0:
            acked[BULK if which else OTHER] += 1448
        readings: dict[ConnectionKey, TcpInfo] = {
            key: reading(count, BACKLOG, 3 + repeats, 1.0, 0.02) for key, count in acked.items()
        }
        said = judge.analyze(readings, float(step))
        assert not said.black_holes
        assert not said.stale
        for _ in range(3):
            judge.record_probe(BOB, arrived=False)


@pytest.mark.parametrize("secrecy", ["full", "off"])
def test_a_peer_takes_a_full_packet_of_a_probe_and_stays_well(fleet: Fleet, secrecy: str) -> None:
    peer = fleet.start(config=f'secrecy = "{secrecy}"\nport = 0')
    probe = MtuProbe("127.0.0.1", peer.peek()["fabric"]["port"], 10.0, time.monotonic())
    try:
        outcome = None
        until = time.monotonic() + 20
        while outcome is None and time.monotonic() < until:
            time.sleep(0.1)
            outcome = probe.poll(0.0)  # time does not pass: only an answer counts
        assert outcome is True
        assert peer.peek()["fabric"]["port"]
        assert "WARNING" not in peer.text() or secrecy == "off"
    finally:
        probe.sock.close()


def test_both_ends_of_a_connection_keep_to_the_size_that_one_has_set() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_server(("127.0.0.1", 0)) as other:
        set_tcp_mss(1180, {server.getsockname()[1]})
        sizes = []
        for listener in (server, other):
            with socket.create_connection(listener.getsockname()) as near, listener.accept()[0] as far:
                near.sendall(b"x" * 5000)  # sizes are settled with the first bytes
                sizes.append([end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) for end in (near, far)])
        assert max(sizes[0]) <= 1180
        assert min(sizes[1]) > 1180
