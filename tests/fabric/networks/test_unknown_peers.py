"""Unauthorized peers reach no message handler, and a wrong key is reported on both machines."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import zmq
from support.cli.commands import frogzmq
from support.networks.machines import (
    SHORT_REACH_TIMEOUT,
    check_all_reduce,
    join_errors,
    route_types,
    start_peers,
)
from support.networks.nets import Net, lan_of_three
from support.peers.processes import ROOT, Fleet
from support.running.waiting import DEADLINE_S

from frogzmq.fabric.keys.keys import read_token

pytestmark = [pytest.mark.integration, pytest.mark.netns]


@pytest.fixture
def net() -> Iterator[Net]:
    yield from lan_of_three("10.4.0")


def test_wrong_key_is_reported_on_both_sides_and_does_not_affect_other_peers(
    net: Net, tmp_path: Path
) -> None:
    with Fleet(tmp_path) as fleet:
        a, b, c = start_peers(fleet, net, {"a": "", "b": "", "c": ""}, SHORT_REACH_TIMEOUT)
        identities = [peer.local().welcome.who for peer in (a, b)]
        identities[1] = identities[1].model_copy(update={"key": zmq.curve_keypair()[0].decode()})
        texts: list[str] = []
        thread = threading.Thread(target=lambda: texts.extend(join_errors([a, b], identities=identities)))
        thread.start()
        assert route_types(check_all_reduce([a, c], 100_000)[0])["c"]
        thread.join(DEADLINE_S)
        assert len(texts) == 2
        for text in texts:
            assert "authentication failed" in text
            assert "10.4.0." in text
        for peer in (a, b):
            assert "authentication failed" in peer.text()


ATTACK = """
import os, pickle, socket, sys, time, zmq
from frogzmq.fabric.keys.keys import read_token
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.messages.pairing import TokenJoin
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Hello
address, token, marker = sys.argv[1], read_token(sys.argv[2]), sys.argv[3]

class TouchOnUnpickle:
    def __reduce__(self):
        return (os.system, (f"touch {marker}",))

pickled, peer = pickle.dumps(TouchOnUnpickle()), "00000000000000aa"
me = Identity(peer=peer, instance="1-x", name="unknown", endpoints=[], key=zmq.curve_keypair()[0].decode())
context = zmq.Context()
keys = {"none": None, "own": zmq.curve_keypair(), "old token": tuple(k.encode() for k in token.key_pair())}
answered = []

def try_send(sock, *parts):
    try:
        sock.send_multipart(parts, zmq.NOBLOCK)
    except zmq.Again:  # The connection is closed, so no message can be queued.
        pass

def connect(name, pair):
    sock = context.socket(zmq.DEALER)
    sock.linger, sock.identity = 50, f"{peer}:1-x:1.c".encode()
    if pair:
        sock.curve_publickey, sock.curve_secretkey = pair
        sock.curve_serverkey = token.key.encode()
    sock.connect(f"tcp://{address}:29650")
    for message in (Hello(who=me), TokenJoin(who=me)):
        try_send(sock, frames.encode(message))
    return sock

for _ in range(4):
    sockets = {name: connect(name, pair) for name, pair in keys.items()}
    for number in range(2500):
        noise = os.urandom(number % 1500)
        for sock in sockets.values():
            try_send(sock, b"FZ\\x01" + noise[:90], pickled if number % 2 else noise)
    time.sleep(0.1)
    answered += [name for name, sock in sockets.items() if sock.poll(0)]
    for sock in sockets.values():
        sock.close()
for number in range(300):
    with socket.create_connection((address, 29650)) as raw:
        raw.sendall(pickled if number % 2 else os.urandom(2000))
print(answered, flush=True)
context.destroy(linger=0)
"""


@pytest.mark.cold_start  # The test measures the peer's memory.
def test_random_bytes_pickles_and_used_tokens_from_unknown_peers_reach_no_handler(
    net: Net, tmp_path: Path
) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, {"a": "", "b": ""})
        token = frogzmq(a.runtime_dir, "invite").strip()
        frogzmq(b.runtime_dir, "join", token, on=partial(net.command, "b"))
        check_all_reduce([a, b], 300_000)
        before = a.peek()
        marker = tmp_path / "proof"
        arguments = [sys.executable, "-c", ATTACK, "10.4.0.1", token, str(marker)]
        attack = subprocess.Popen(
            net.command("c", arguments), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT
        )
        while attack.poll() is None:
            check_all_reduce([a, b], 300_000)
        assert attack.communicate()[0].strip() == "[]", "an unknown peer received a reply"
        after = a.peek()
        assert not marker.exists()
        assert [row["name"] for row in after["peers"]] == ["b"]
        assert after["counters"]["rejected_frames"] == before["counters"]["rejected_frames"]
        assert after["process"]["rss_bytes"] < before["process"]["rss_bytes"] + (32 << 20)
        assert read_token(token).key_pair().secret not in fleet.logs()


REPLAY = """
import socket, sys, threading
def pipe(a, b, recorded):
    try:
        while data := a.recv(65536):
            recorded.append(data)
            b.sendall(data)
    except OSError:
        pass
def replay(recorded):
    with socket.create_connection((sys.argv[1], 29650)) as connection:
        connection.settimeout(2)
        reply_bytes = 0
        try:
            for data in recorded:
                connection.sendall(data)
                reply_bytes += len(connection.recv(65536))
        except OSError:
            pass
    print("replayed", len(recorded), "reads, reply bytes:", reply_bytes, flush=True)
def forward(listener):
    while True:
        client = listener.accept()[0]
        recordings.append([])
        server = socket.create_connection((sys.argv[1], 29650))
        for ends in ((client, server, recordings[-1]), (server, client, [])):
            threading.Thread(target=pipe, args=ends, daemon=True).start()

recordings = []
threading.Thread(target=forward, args=(socket.create_server(("0.0.0.0", 29650)),), daemon=True).start()
print("listening", flush=True)
sys.stdin.readline()  # The invited machine has joined.
replays = [threading.Thread(target=replay, args=(list(recorded),)) for recorded in list(recordings)]
for thread in replays:
    thread.start()
for thread in replays:
    thread.join()
"""


def test_replaying_a_recorded_join_has_no_effect(net: Net, tmp_path: Path) -> None:
    """Machine c proxies the connection from the joining machine to the inviting one, then replays it."""
    with Fleet(tmp_path) as fleet:
        a, b = start_peers(fleet, net, {"a": 'advertise = ["10.4.0.3"]', "b": ""})
        token = frogzmq(a.runtime_dir, "invite").strip()
        proxy = subprocess.Popen(
            net.command("c", [sys.executable, "-c", REPLAY, "10.4.0.1"]),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            assert proxy.stdout.readline() == "listening\n"
            assert "Joined a" in frogzmq(b.runtime_dir, "join", token, on=partial(net.command, "b"))
            output = proxy.communicate("\n", timeout=DEADLINE_S)[0]
        finally:
            proxy.kill()
            proxy.wait()
        assert "replayed" in output
        snapshot = a.peek()
        assert [row["name"] for row in snapshot["peers"]] == ["b"]
        assert snapshot["counters"]["rejected_frames"] == 0
