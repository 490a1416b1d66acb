"""The call router between two peers, in virtual time, on a link that loses and duplicates messages."""

import random

import pytest

from frogzmq.fabric.core import calls
from frogzmq.fabric.core.effects import Send, SendToProcess
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.calls import CallRequest, FinishCall, IncomingCall, Serve, StartCall

A, B = "a" * 16, "b" * 16
CALLER, PROVIDER = 1, 2


class Pair:
    def __init__(self, seed=0, loss=0.0):
        self.rng = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.up = True
        self.routers = {peer: calls.CallRouter(peer, "first", self) for peer in (A, B)}
        self.in_flight = []
        self.handled = []
        self.results = {}
        self.step(B, lambda router, out: router.serve(PROVIDER, Serve(req=0, service="echo"), out))
        self.results.clear()

    def is_up(self, peer):
        return self.up

    def name_of(self, peer):
        return peer[0]

    def may_call(self, peer, service):
        return True

    def other_protocol(self, peer):
        return None

    def step(self, peer, action):
        out = []
        action(self.routers[peer], out)
        for effect in out:
            if isinstance(effect, Send):
                self.in_flight += [(peer, effect) for _ in range(2) if self.rng.random() >= self.loss]
            elif isinstance(effect, SendToProcess) and isinstance(effect.message, IncomingCall):
                self.handled.append(effect.message)
            elif isinstance(effect, SendToProcess):
                assert effect.message.req not in self.results
                self.results[effect.message.req] = effect.message

    def start(self, req, timeout_s=120.0):
        call = StartCall(req=req, peer=B, service="echo", body=bytes([req]), timeout_s=timeout_s)
        self.step(A, lambda router, out: router.start(CALLER, call, self.now, out))

    def finish(self, call):
        reply = FinishCall(req=call.req, body=call.body)
        self.step(B, lambda router, out: router.finish(PROVIDER, reply, self.now, out))

    def deliver(self, sender, message):
        if isinstance(message, CallRequest):
            self.step(B, lambda router, out: router.on_request(sender, "first", message, self.now, out))
        else:
            self.step(A, lambda router, out: router.on_reply(sender, message, out))

    def advance(self, seconds):
        for _ in range(int(seconds * 2)):
            while self.in_flight:
                sender, effect = self.in_flight.pop(self.rng.randrange(len(self.in_flight)))
                self.deliver(sender, effect.message)
            self.now += 0.5
            for peer, router in self.routers.items():
                if self.now >= router.deadline:
                    self.step(peer, lambda router, out: router.tick(self.now, out))


@pytest.mark.parametrize("seed", range(10))
def test_each_call_runs_once_despite_loss(seed):
    pair = Pair(seed, loss=0.4)
    for req in range(20):
        pair.start(req)
    pair.advance(40)
    for call in pair.handled:
        pair.finish(call)
    pair.advance(200)
    assert sorted(call.body[0] for call in pair.handled) == list(range(20))
    assert {req: result.body for req, result in pair.results.items()} == {i: bytes([i]) for i in range(20)}
    assert all(router.deadline == float("inf") for router in pair.routers.values())


def test_every_failure_completes_the_call():
    pair = Pair()
    pair.start(1, timeout_s=3)
    pair.advance(4)
    pair.start(2)
    pair.step(A, lambda router, out: router.on_peer_down(B, "it stopped", out))
    pair.start(3)
    pair.advance(1)
    pair.step(B, lambda router, out: router.on_disconnected(PROVIDER, pair.now, out))
    pair.start(4)
    pair.advance(1)
    pair.up = False
    pair.start(5)
    pair.advance(calls.CONNECT_TIMEOUT_S + 1)
    assert [pair.results[req].code for req in range(1, 6)] == [
        "DeadlineExceeded",
        "PeerUnreachable",
        "ServiceUnavailable",
        "ServiceUnavailable",
        "PeerUnreachable",
    ]


def test_a_restarted_peer_ignores_replies_to_its_predecessor():
    pair = Pair()
    pair.start(1)
    pair.advance(0.5)
    pair.routers[A] = calls.CallRouter(A, "second", pair)
    pair.start(2)
    pair.in_flight.clear()
    pair.finish(pair.handled[0])
    pair.advance(0.5)
    assert pair.results == {}


def test_one_machine_cannot_queue_unlimited_calls():
    pair = Pair()
    for req in range(limits.CALLS_PER_CALLER + 3):
        pair.start(req)
    pair.advance(1)
    assert len(pair.handled) == limits.CALLS_PER_CALLER
    assert [result.code for result in pair.results.values()] == ["PeerUnreachable"] * 3
