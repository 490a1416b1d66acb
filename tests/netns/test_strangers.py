"""Who has no allowed key reaches nothing; who has a wrong one is told so, and so is the other side."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
import zmq
from support.commands import frogzmq
from support.fleet import ROOT, Fleet
from support.machines import HASTY, check_sum, refusals, start, ways
from support.nets import Net, lan_of_three

from frogzmq.keys.keys import read_token

pytestmark = pytest.mark.netns


@pytest.fixture
def net() -> Iterator[Net]:
    yield from lan_of_three("10.4.0")


def test_a_wrong_key_is_said_on_both_sides_and_the_right_one_works_meanwhile(
    net: Net, tmp_path: Path
) -> None:
    with Fleet(tmp_path) as fleet:
        a, b, c = start(fleet, net, {"a": "", "b": "", "c": ""}, HASTY)
        who = [peer.local().welcome.who for peer in (a, b)]
        who[1] = who[1].model_copy(update={"key": zmq.curve_keypair()[0].decode()})
        texts: list[str] = []
        thread = threading.Thread(target=lambda: texts.extend(refusals([a, b], who=who)))
        thread.start()
        assert ways(check_sum([a, c], 100_000)[0])["c"]
        thread.join(40)
        assert len(texts) == 2
        for text in texts:
            assert "authentication failed" in text
            assert "10.4.0." in text
        for peer in (a, b):
            assert "authentication failed" in peer.text()


ATTACK = """
import os, pickle, socket, sys, time, zmq
from frogzmq.keys.keys import read_token
from frogzmq.wire import frames
from frogzmq.wire.messages import TokenJoin
from frogzmq.wire.messages import Hello, Identity
address, token, proof = sys.argv[1], read_token(sys.argv[2]), sys.argv[3]

class Boom:
    def __reduce__(self):
        return (os.system, (f"touch {proof}",))

bomb, peer = pickle.dumps(Boom()), "00000000000000aa"
me = Identity(peer=peer, instance="1-x", name="stranger", endpoints=[], key=zmq.curve_keypair()[0].decode())
context = zmq.Context()
keys = {"none": None, "own": zmq.curve_keypair(), "old token": tuple(k.encode() for k in token.key_pair())}
answered = []

def say(sock, *parts):
    try:
        sock.send_multipart(parts, zmq.NOBLOCK)
    except zmq.Again:  # the connection is closed: nothing can be queued for it
        pass

def caller(name, pair):
    sock = context.socket(zmq.DEALER)
    sock.linger, sock.identity = 50, f"{peer}:1-x:1.c".encode()
    if pair:
        sock.curve_publickey, sock.curve_secretkey = pair
        sock.curve_serverkey = token.key.encode()
    sock.connect(f"tcp://{address}:29650")
    for message in (Hello(who=me), TokenJoin(who=me)):
        say(sock, frames.encode(message))
    return sock

for _ in range(4):
    sockets = {name: caller(name, pair) for name, pair in keys.items()}
    for number in range(2500):
        noise = os.urandom(number % 1500)
        for sock in sockets.values():
            say(sock, b"FZ\\x01" + noise[:90], bomb if number % 2 else noise)
    time.sleep(0.1)
    answered += [name for name, sock in sockets.items() if sock.poll(0)]
    for sock in sockets.values():
        sock.close()
for number in range(300):
    with socket.create_connection((address, 29650)) as raw:
        raw.sendall(bomb if number % 2 else os.urandom(2000))
print(answered, flush=True)
context.destroy(linger=0)
"""


@pytest.mark.cold_start  # it measures the peer's memory
def test_strangers_with_noise_pickles_and_old_tokens_reach_no_handler(net: Net, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, {"a": "", "b": ""})
        token = frogzmq(a.runtime_dir, "invite").strip()
        frogzmq(b.runtime_dir, "join", token, on=partial(net.command, "b"))
        check_sum([a, b], 300_000)
        before = a.peek()
        proof = tmp_path / "proof"
        arguments = [sys.executable, "-c", ATTACK, "10.4.0.1", token, str(proof)]
        attack = subprocess.Popen(
            net.command("c", arguments), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT
        )
        while attack.poll() is None:
            check_sum([a, b], 300_000)
        assert attack.communicate()[0].strip() == "[]", "a stranger was answered"
        now = a.peek()
        assert not proof.exists()
        assert [row["name"] for row in now["peers"]] == ["b"]
        assert now["counters"]["rejected_frames"] == before["counters"]["rejected_frames"]
        assert now["process"]["rss_bytes"] < before["process"]["rss_bytes"] + (32 << 20)
        assert read_token(token).key_pair().secret not in fleet.logs()


REPLAY = """
import socket, sys, threading, time
def pipe(a, b, kept):
    try:
        while data := a.recv(65536):
            kept.append(data)
            b.sendall(data)
    except OSError:
        pass
def replay(kept):
    time.sleep(1)  # by then the newcomer has joined
    with socket.create_connection((sys.argv[1], 29650)) as again:
        again.settimeout(2)
        got = 0
        try:
            for data in kept:
                again.sendall(data)
                got += len(again.recv(65536))
        except OSError:
            pass
    print("replayed", len(kept), "pieces, answered", got, flush=True)
listener = socket.create_server(("0.0.0.0", 29650))
while True:
    near, kept = listener.accept()[0], []
    far = socket.create_connection((sys.argv[1], 29650))
    for ends in ((near, far, kept), (far, near, [])):
        threading.Thread(target=pipe, args=ends, daemon=True).start()
    threading.Thread(target=replay, args=(kept,), daemon=True).start()
"""


def test_what_was_recorded_on_the_way_cannot_be_played_again(net: Net, tmp_path: Path) -> None:
    """Machine c stands between a newcomer and the machine that invited it, and repeats what it heard."""
    with Fleet(tmp_path) as fleet:
        a, b = start(fleet, net, {"a": 'advertise = ["10.4.0.3"]', "b": ""})
        token = frogzmq(a.runtime_dir, "invite").strip()
        between = subprocess.Popen(
            net.command("c", [sys.executable, "-c", REPLAY, "10.4.0.1"]), stdout=subprocess.PIPE, text=True
        )
        try:
            time.sleep(0.5)
            assert "Joined a" in frogzmq(b.runtime_dir, "join", token, on=partial(net.command, "b"))
            time.sleep(2)
        finally:
            between.kill()
            out = between.communicate()[0]
        assert "replayed" in out
        snapshot = a.peek()
        assert [row["name"] for row in snapshot["peers"]] == ["b"]
        assert snapshot["counters"]["rejected_frames"] == 0
