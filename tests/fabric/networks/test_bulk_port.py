"""On a LAN, tensors use the bulk port, encrypted or in plaintext. Results stay correct if that port fails."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from support.cli.commands import frogzmq
from support.networks.machines import check_all_reduce, start_peers
from support.networks.nets import Net, lan_of_three
from support.peers.fabrics import ZmqFabric
from support.peers.processes import SHUFFLE_WORKERS, Fleet, PeerProcess
from support.running.waiting import wait_until

from frogzmq.base.digests import digest_chunk
from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.daemon.monitoring.subscriber import Subscriber

pytestmark = [pytest.mark.integration, pytest.mark.netns]

PORT = 29649
ENCRYPT_CONTROL_ONLY = 'encryption = "control"'
encrypted_and_plaintext = pytest.mark.parametrize(
    ("config", "before"),
    [("", ""), ("", SHUFFLE_WORKERS), (ENCRYPT_CONTROL_ONLY, "")],
    ids=["encrypted", "encrypted by workers", "plaintext"],
)

FLIP_BIT = """
import zmq
original_send = zmq.Socket.send
def send(self, data, flags=0, **kwargs):
    if self.type == zmq.PUSH and len(data) > 32_768:
        data = bytearray(data)
        data[len(data) // 2] ^= 1
    return original_send(self, data, flags, **kwargs)
zmq.Socket.send = send
"""
"""Flips a bit in every large frame sent to a bulk port, to simulate tampering in transit."""
UNAUTHORIZED_SEND = f"""
import zmq
sock = zmq.Context().socket(zmq.PUSH)
sock.linger, sock.immediate, sock.sndtimeo = 0, 1, 700
sock.connect("tcp://10.8.0.1:{PORT}")
try:
    sock.send(b"x")
    print("accepted")
except zmq.Again:
    print("refused")
"""

SEND_MANY_FRAMES = f"""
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
"""Sends one message with a very large number of frames. It runs on a known host."""


@pytest.fixture
def net() -> Iterator[Net]:
    yield from lan_of_three("10.8.0")


def fallback_reasons(peer: PeerProcess) -> dict[str, str]:
    """Return, for each other machine, why its bulk port is not used. The reason is empty if it is used."""
    return {row["name"]: row["bulk"]["why"] for row in peer.peek()["peers"] if "bulk" in row}


def plaintext_targets(peer: PeerProcess) -> set[str]:
    """Return the names of the machines to which the peer sends tensors in plaintext."""
    return {row["name"] for row in peer.peek()["peers"] if "bulk" in row and row["bulk"]["clear"]}


def all_reduce_until(peers: list[PeerProcess], condition: Callable[[], bool]) -> None:
    """Repeat exact all-reduces until ``condition()``. The first may finish before the bulk port connects."""
    check_all_reduce(peers, 3_000_000)
    wait_until(
        condition,
        lambda: f"a change from {[fallback_reasons(peer) for peer in peers]}",
        pause=lambda: check_all_reduce(peers, 3_000_000),
    )


def test_tensors_are_sent_in_plaintext_only_if_both_machines_opt_in(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b, c = start_peers(fleet, net, {"a": ENCRYPT_CONTROL_ONLY, "b": ENCRYPT_CONTROL_ONLY, "c": ""})
        all_reduce_until(
            [a, b, c], lambda: not any("".join(fallback_reasons(peer).values()) for peer in (a, b, c))
        )
        assert [plaintext_targets(peer) for peer in (a, b, c)] == [{"b"}, {"a"}, set()]
        assert all(link["encrypted"] for link in a.peek()["fabric"]["links"])
        assert "tcp://10.8.0.2:29650 (tensors in plaintext)" in frogzmq(a.runtime_dir, "peek", "--once")
        output = frogzmq(a.runtime_dir, "doctor", on=partial(net.command, "a"))
        assert f"Tensors for b are sent in plaintext to tcp://10.8.0.2:{PORT}" in output
        assert f"Tensors for c are sent encrypted to tcp://10.8.0.3:{PORT}" in output
        for text in (output, a.text()):
            assert "`encryption` is 'control'" in text
        assert "`encryption`" not in c.text()


@pytest.mark.table("networks", in_ci=["encrypted by workers"])
@encrypted_and_plaintext
def test_results_are_correct_if_the_bulk_port_is_blocked_or_reset(
    net: Net, tmp_path: Path, config: str, before: str
) -> None:
    firewall = "add table inet w; add chain inet w in { type filter hook input priority 0; }; "
    net.nft("c", f"{firewall} add rule inet w in tcp dport {PORT} drop")
    with Fleet(tmp_path) as fleet:
        a, b, c = start_peers(fleet, net, {"a": config, "b": config, "c": config}, before)
        all_reduce_until([a, b, c], lambda: fallback_reasons(a)["b"] == "")
        assert fallback_reasons(a)["c"] != ""
        output = frogzmq(a.runtime_dir, "doctor", on=partial(net.command, "a"))
        assert (
            "Sending tensors to c uses more CPU than necessary: "
            f"its bulk port tcp://10.8.0.3:{PORT} is unreachable"
        ) in output
        net.nft("b", f"{firewall} add rule inet w in tcp dport {PORT} reject with tcp reset")
        all_reduce_until([a, b, c], lambda: "AES port was lost" in a.text())  # the status soon says more


@pytest.mark.table("networks", in_ci=["encrypted"])
@encrypted_and_plaintext
def test_chunks_modified_in_transit_are_rejected(net: Net, tmp_path: Path, config: str, before: str) -> None:
    with Fleet(tmp_path) as fleet:
        a = start_peers(fleet, net, {"a": config}, FLIP_BIT + before)[0]
        b = start_peers(fleet, net, {"b": config}, before)[0]
        # Wait until machine a falls back to its other connections.
        all_reduce_until([a, b], lambda: "lost or corrupted" in fallback_reasons(a)["b"])
        if config:
            assert b.peek()["counters"]["rejected_chunks"] > 0
            assert "does not match its digest" in b.text()
        else:
            assert b.peek()["fabric"]["bulk"]["garbage"] > 0
            assert b.peek()["counters"]["rejected_chunks"] == 0, "a retransmitted chunk needs its digest"
        # An unknown machine cannot send anything to the bulk port.
        assert net.run("c", [sys.executable, "-c", UNAUTHORIZED_SEND]) == "refused\n"
        assert a.peek()["fabric"]["bulk"]["garbage"] == 0


def test_message_with_too_many_frames_counts_as_one_invalid_message(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, {"a": "", "b": ""})
        all_reduce_until([a, b], lambda: fallback_reasons(a)["b"] == "")
        net.run("b", [sys.executable, "-c", SEND_MANY_FRAMES, a.peek()["me"]["peer"]])
        wait_until(
            lambda: a.peek()["fabric"]["bulk"]["garbage"], pause=lambda: check_all_reduce([a, b], 300_000)
        )
        assert a.peek()["fabric"]["bulk"]["garbage"] == 1
        assert fallback_reasons(b)["a"] == "", "the invalid message must not close the other connections"


LOG_UNHASHED = """
from frogzmq.fabric.daemon import chunk_receiver
original = chunk_receiver.ChunkReceiver.on_encoded_chunk
def on_encoded_chunk(self, peer, chunk):
    if not any(chunk.header.digest):
        chunk_receiver.log.warning("unhashed chunk")
    original(self, peer, chunk)
chunk_receiver.ChunkReceiver.on_encoded_chunk = on_encoded_chunk
"""


def next_events(subscriber: Subscriber, wanted: Callable[[str, dict], bool], count: int) -> list[dict]:
    events = []

    def has_enough() -> bool:
        events.extend(event for topic, event in subscriber.pending_events() if wanted(topic, event))
        return len(events) >= count

    wait_until(has_enough, lambda: f"more events than {events}")
    return events


def test_encrypted_chunks_are_not_hashed_but_a_subscriber_still_gets_digests(
    net: Net, tmp_path: Path
) -> None:
    descriptor = Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "uint8", (500_000,))
    data = [b"\1" * 500_000, b"\2" * 500_000]
    with Fleet(tmp_path) as fleet:
        peers = start_peers(fleet, net, {"a": "", "b": ""}, LOG_UNHASHED)
        all_reduce_until(peers, lambda: all("unhashed chunk" in peer.text() for peer in peers))
        with (
            closing(Subscriber(peers[0].runtime_dir)) as subscriber,
            closing(ZmqFabric([0, 1], Mode.AUTO, Order.MACHINE, peers)) as fabric,
        ):
            next_events(subscriber, lambda topic, _: topic == "counters", 1)
            assert fabric.run([(descriptor, each) for each in data]) == [b"\3" * 500_000] * 2
            events = next_events(subscriber, lambda topic, _: topic == "contribution", 2)
    expected = {rank: [digest_chunk(each).hex()] for rank, each in enumerate(data)}
    assert {event["ranks"][0]: event["digests"] for event in events} == expected
