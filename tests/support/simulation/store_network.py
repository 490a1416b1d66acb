"""Runs the store's protocol on several machines, in virtual time and without payloads.

A chunk queues at the sender's uplink and then at the receiver's downlink. Control messages are only delayed.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Callable
from itertools import count
from random import Random

from frogzmq.fabric.core import effects, events
from frogzmq.fabric.core.settings import Counters
from frogzmq.fabric.core.store.exchange import ChunkExchange
from frogzmq.fabric.core.store.links import TRAINING_HOLD_S
from frogzmq.fabric.wire import frames
from frogzmq.fabric.wire.content import CUT_BYTES, ChunkRef
from frogzmq.fabric.wire.messages.store import FetchDone

CONTENT = "c" * 64
DISK_S = 0.001


def chunks_of(size: float, chunk_bytes: int = CUT_BYTES) -> list[ChunkRef]:
    return [ChunkRef(f"{number:064x}", chunk_bytes) for number in range(round(size / chunk_bytes))]


class Machine:
    """A peer with its driver. It is also its own ``Links``."""

    def __init__(self, network: Network, name: str, uplink_bps: float, downlink_bps: float) -> None:
        self.network = network
        self.label = name
        self.me = name.encode().hex().ljust(16, "0")
        self.uplink_bps = uplink_bps
        self.downlink_bps = downlink_bps
        self.uplink_free_at = self.downlink_free_at = 0.0
        self.disk: set[str] = set()
        self.running = True
        self.frozen = False
        self.corrupts = 0.0  # probability that a chunk that it sends is corrupt
        self.disk_is_full = False
        self.process_reads = True
        self.trains = False
        self.sent_bytes = 0
        self.delivered: Counter[tuple[int, str]] = Counter()
        self.results: dict[int, tuple[float, FetchDone]] = {}
        self.stats = Counters()
        self._conns = count(1)
        self._boot(frozenset())

    def _boot(self, stored: frozenset[str]) -> None:
        self.last_training_at = -math.inf
        self.exchange = ChunkExchange(
            self, self.network.holders, self.stats, Random(self.network.rng.random())
        )
        self.exchange.stored = stored

    # The ``Links`` protocol.
    def is_up(self, peer):
        return self.network.machines[peer].running

    def is_connecting(self, peer):
        return False

    def neighbors(self):
        return [peer for peer in self.network.machines if peer != self.me and self.is_up(peer)]

    def name(self, peer):
        return self.network.machines[peer].label

    def may_see(self, peer, digest):
        return True

    def may_see_process(self, peer, pid):
        return True

    def connect(self, peer, now, out):
        pass

    def is_sending(self, peer, now):
        return self.trains or now < self.uplink_free_at

    def is_training(self, now):
        return self.trains or now - self.last_training_at < TRAINING_HOLD_S

    def hold(self, chunks: list[ChunkRef]) -> None:
        self.network.sizes.update(chunks)
        self.disk.update(ref.digest for ref in chunks)
        self.exchange.stored = frozenset({CONTENT})

    def fetch(self, chunks: list[ChunkRef], stall_timeout_s: float = 60.0, **options) -> int:
        """Start a fetch into the store, or into a process if ``holders`` is given. Return its connection."""
        conn = next(self._conns)
        if "holders" not in options:
            options = {"content": CONTENT, "present": set(self.disk), "to_disk": True} | options
        self.feed(events.FetchStarted(conn, chunks, stall_timeout_s, **options))
        return conn

    def set_running(self, running: bool) -> None:
        self.running = running
        self._boot(self.exchange.stored)
        for other in self.network.machines.values():
            if other is not self:
                other.run(
                    lambda now, out, other=other: other.exchange.on_link_change(self.me, now, out, up=running)
                )

    def feed(self, event) -> None:
        self.run(lambda now, out: self.exchange.events[type(event)](event, now, out))

    def run(self, action: Callable[[float, list], None]) -> None:
        if self.running and not self.frozen:
            out: list = []
            action(self.network.now, out)
            for effect in out:
                self._execute(effect)

    def _later(self, delay_s: float, event) -> None:
        exchange = self.exchange
        self.network.after(delay_s, lambda: exchange is self.exchange and self.feed(event))

    def _execute(self, effect) -> None:
        match effect:
            case effects.Send(peer, message):
                self.network.send_message(self, peer, message)
            case effects.ReadStoreChunk(conn, digest):
                self._later(DISK_S, events.StoreChunkRead(conn, digest, digest in self.disk or None))
            case effects.SendStoreChunk():
                self.network.send_chunk(self, effect)
            case effects.WriteStoreChunk(digest) if self.disk_is_full:
                self._later(DISK_S, events.StoreChunkWritten(digest, "StoreFull", "The disk is full."))
            case effects.WriteStoreChunk(digest):
                self.disk.add(digest)
                self._later(DISK_S, events.StoreChunkWritten(digest))
            case effects.DeliverStoreChunk(conn, digest):
                self.delivered[conn, digest] += 1
                if self.process_reads:
                    self._later(DISK_S, events.FetchAcknowledged(conn, self.network.sizes[digest]))
            case effects.NotifyFetch(conn, FetchDone() as done):
                assert conn not in self.results
                self.results[conn] = (self.network.now, done)


class Network:
    def __init__(self, seed: int, latency_s: float = 0.002, loss: float = 0.0) -> None:
        self.rng = Random(seed)
        self.latency_s = latency_s
        self.loss = loss
        self.lost_chunks = 0  # this many of the next chunks are lost
        self.now = 0.0
        self.machines: dict[str, Machine] = {}
        self.sizes: dict[str, int] = {}
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._serials = count()

    def add(self, name: str, uplink_bps: float = 100e6, downlink_bps: float = 100e6) -> Machine:
        machine = Machine(self, name, uplink_bps, downlink_bps)
        self.machines[machine.me] = machine
        return machine

    def holders(self, content: str) -> list[str]:
        return [
            peer
            for peer, machine in self.machines.items()
            if machine.running and content in machine.exchange.stored
        ]

    def after(self, delay_s: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (self.now + delay_s, next(self._serials), action))

    def send_message(self, sender: Machine, peer: str, message) -> None:
        receiver = self.machines[peer]
        decoded = frames.decode([frames.encode(message)])
        if self.rng.random() >= self.loss:
            self.after(
                self.latency_s,
                lambda: receiver.run(
                    lambda now, out: receiver.exchange.messages[type(decoded)](sender.me, decoded, now, out)
                ),
            )

    def send_chunk(self, sender: Machine, effect: effects.SendStoreChunk) -> None:
        receiver = self.machines[effect.peer]
        size = self.sizes[effect.digest]
        is_corrupt = self.rng.random() < sender.corrupts
        event = events.StoreChunkReceived(
            sender.me, effect.digest, size, None if is_corrupt else True, is_corrupt, effect.is_training
        )
        sender.sent_bytes += size
        sender.uplink_free_at = max(sender.uplink_free_at, self.now) + 8 * size / sender.uplink_bps
        exchange = sender.exchange

        def arrive() -> None:
            if self.lost_chunks:
                self.lost_chunks -= 1
            elif exchange is sender.exchange and not sender.frozen and self.rng.random() >= self.loss:
                transit_s = 8 * size / receiver.downlink_bps
                receiver.downlink_free_at = max(receiver.downlink_free_at + transit_s, self.now)
                self.after(receiver.downlink_free_at - self.now, lambda: receiver.feed(event))

        self.after(sender.uplink_free_at - self.now + self.latency_s, arrive)

    def run(self, until_s: float = 600.0) -> None:
        """Run until nothing is left to do, or until the time ``until_s``."""
        while True:
            awake = [machine for machine in self.machines.values() if machine.running and not machine.frozen]
            machine = min(awake, key=lambda machine: machine.exchange.deadline)
            timer_at = self._timers[0][0] if self._timers else math.inf
            due = min(timer_at, machine.exchange.deadline)
            if due > until_s:
                self.now = until_s if due < math.inf else self.now
                return
            self.now = max(self.now, due)
            if due == timer_at:
                heapq.heappop(self._timers)[2]()
            else:
                machine.run(machine.exchange.tick)
