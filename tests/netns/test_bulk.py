"""Tensors on a LAN take a port of their own, sealed or in the clear, and are right where that fails."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
from support.commands import frogzmq
from support.fleet import Fleet, PeerProcess
from support.machines import check_sum, start
from support.nets import Net, lan_of_three

pytestmark = pytest.mark.netns

PORT = 29649
CONTROL = 'encryption = "control"'
both = pytest.mark.parametrize("config", ["", CONTROL], ids=["sealed", "clear"])

FLIP = """
import zmq
real = zmq.Socket.send
def send(self, data, flags=0, **more):
    if self.type == zmq.PUSH and len(data) > 32_768:
        data = bytearray(data)
        data[len(data) // 2] ^= 1
    return real(self, data, flags, **more)
zmq.Socket.send = send
"""
"""Changes what leaves for the other port, as somebody on the way could."""
KNOCK = f"""
import zmq
sock = zmq.Context().socket(zmq.PUSH)
sock.linger, sock.immediate, sock.sndtimeo = 0, 1, 700
sock.connect("tcp://10.8.0.1:{PORT}")
try:
    sock.send(b"x")
    print("taken")
except zmq.Again:
    print("refused")
"""

ENDLESS = f"""
import sys, zmq
context = zmq.Context()
sock = context.socket(zmq.PUSH)
sock.plain_username, sock.plain_password = sys.argv[1].encode(), b"-"
sock.connect("tcp://10.8.0.1:{PORT}")
for _ in range(200_000):
    sock.send(b"", zmq.SNDMORE)
sock.send(b"")
sock.close(linger=30_000)
context.term()
"""
"""One message of very many frames, from the address of a known machine."""


@pytest.fixture
def net() -> Iterator[Net]:
    yield from lan_of_three("10.8.0")


def why(peer: PeerProcess) -> dict[str, str]:
    """Why tensors to each other machine do not go to that port; empty: they do."""
    return {row["name"]: row["bulk"]["why"] for row in peer.peek()["peers"] if "bulk" in row}


def clear(peer: PeerProcess) -> set[str]:
    """The machines to which they go in the clear."""
    return {row["name"] for row in peer.peek()["peers"] if "bulk" in row and row["bulk"]["clear"]}


def sums_until(peers: list[PeerProcess], what: Callable[[], bool]) -> None:
    """Exact sums, again and again until something is true: the first may be over before a way is open."""
    until = time.monotonic() + 75
    check_sum(peers, 3_000_000)
    while not what():
        assert time.monotonic() < until, [why(peer) for peer in peers]
        check_sum(peers, 3_000_000)


def test_only_machines_that_agree_send_tensors_in_the_clear(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b, c = start(fleet, net, {"a": CONTROL, "b": CONTROL, "c": ""})
        sums_until([a, b, c], lambda: not any("".join(why(peer).values()) for peer in (a, b, c)))
        assert [clear(peer) for peer in (a, b, c)] == [{"b"}, {"a"}, set()]
        assert all(link["encrypted"] for link in a.peek()["fabric"]["links"])
        assert "tcp://10.8.0.2:29650 (tensors in plaintext)" in frogzmq(a.runtime_dir, "peek", "--once")
        said = frogzmq(a.runtime_dir, "doctor", on=partial(net.command, "a"))
        assert f"Tensors for b are sent in plaintext to tcp://10.8.0.2:{PORT}" in said
        assert f"Tensors for c are sent encrypted to tcp://10.8.0.3:{PORT}" in said
        for text in (said, a.text()):
            assert "`encryption` is 'control'" in text
        assert "`encryption`" not in c.text()


@both
def test_a_closed_port_and_a_lost_connection_change_no_result(net: Net, tmp_path: Path, config: str) -> None:
    wall = "add table inet w; add chain inet w in { type filter hook input priority 0; }; "
    net.nft("c", f"{wall} add rule inet w in tcp dport {PORT} drop")
    with Fleet(tmp_path) as fleet:
        a, b, c = start(fleet, net, {"a": config, "b": config, "c": config})
        sums_until([a, b, c], lambda: why(a)["b"] == "")
        assert why(a)["c"] != ""
        said = frogzmq(a.runtime_dir, "doctor", on=partial(net.command, "a"))
        assert (
            "Sending tensors to c uses more CPU than necessary: "
            f"its bulk port tcp://10.8.0.3:{PORT} is unreachable"
        ) in said
        net.nft("b", f"{wall} add rule inet w in tcp dport {PORT} reject with tcp reset")
        sums_until([a, b, c], lambda: "AES port was lost" in why(a)["b"])


@both
def test_bytes_that_are_changed_on_the_way_are_never_used(net: Net, tmp_path: Path, config: str) -> None:
    with Fleet(tmp_path) as fleet:
        a = start(fleet, net, {"a": config}, FLIP)[0]
        b = start(fleet, net, {"b": config})[0]
        sums_until([a, b], lambda: "lost or corrupted" in why(a)["b"])  # other connections from then on
        if config:
            assert b.peek()["counters"]["rejected_chunks"] > 0
            assert "does not match its digest" in b.text()
        else:
            assert b.peek()["fabric"]["bulk"]["garbage"] > 0
        assert net.run("c", [sys.executable, "-c", KNOCK]) == "refused\n"  # a stranger's bytes do not get in
        assert a.peek()["fabric"]["bulk"]["garbage"] == 0


def test_a_message_of_very_many_frames_is_garbage_like_any_other(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, {"a": "", "b": ""})
        sums_until([a, b], lambda: why(a)["b"] == "")
        net.run("b", [sys.executable, "-c", ENDLESS, a.peek()["me"]["peer"]])
        until = time.monotonic() + 60
        while not a.peek()["fabric"]["bulk"]["garbage"]:
            assert time.monotonic() < until
            check_sum([a, b], 300_000)
        assert a.peek()["fabric"]["bulk"]["garbage"] == 1
        assert why(b)["a"] == "", "the others are not cut off for it"
