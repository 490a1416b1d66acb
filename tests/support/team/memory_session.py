"""Sessions that connect the members of a team in memory, in place of the peers.

The clock of the members' protocol runs 10,000 times slower than real time. Heartbeats still flow, because
their interval is scaled too, but no timeout expires until the test advances the clock.
"""

from __future__ import annotations

import itertools
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from support.team.memory_group import MemoryGroup, MemoryRank

from frogzmq.base.types import Descriptor, OpKind, ReduceOp
from frogzmq.errors import FrogError, PeerUnreachable, ServiceUnavailable
from frogzmq.fabric.client.progress import progress
from frogzmq.fabric.client.store import FetchReport
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.groups import JoinGroup
from frogzmq.fabric.wire.messages.heartbeats import (
    Heartbeat,
    HeartbeatReceived,
    LoadingSamples,
    SendHeartbeat,
    TeamPhase,
)
from frogzmq.team.protocol.timeouts import Timeouts
from frogzmq.team.session import TeamSession

CLOCK_RATE = 1e-4
TIMEOUTS = Timeouts(
    discovery_s=0.5,
    heartbeat_interval_s=0.02 * CLOCK_RATE,
    request_latency_s=0.0,  # a donor that the test holds reaches no later step
    poll_interval_s=0.01,
)


class Killed(Exception):
    """Unwinds the threads of a member that the test has killed."""


class MemoryNetwork:
    """The sessions, groups and clock of one test.

    Attributes:
        advanced_s: How far the test has advanced the clock.
        isolated: The machines whose heartbeats reach no other machine, and which receive none.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.sessions: list[MemorySession] = []  # those that are open
        self.groups: dict[str, MemoryGroup] = {}
        self.advanced_s = 0.0
        self.isolated: set[str] = set()
        self._started_at = time.monotonic()
        self._machines: dict[str, Identity] = {}
        self.pids = itertools.count(1001)

    def now(self) -> float:
        return (time.monotonic() - self._started_at) * CLOCK_RATE + self.advanced_s

    def identity_of(self, machine: str) -> Identity:
        peer = f"{len(self._machines) + 1:016x}"
        identity = Identity(peer=peer, instance=machine, name=machine, endpoints=[])
        return self._machines.setdefault(machine, identity)

    def reached_by(self, session: MemorySession) -> list[MemorySession]:
        """Return the sessions that get the heartbeats of ``session``, except itself."""
        with self.lock:
            others = [each for each in self.sessions if each.job == session.job and each is not session]
        return [each for each in others if not {each.who.name, session.who.name} & self.isolated]


class MemorySession(TeamSession):
    """One member's session.

    Args:
        expects_more: Whether members that were started with this one have yet to open their sessions. The
            member's discovery ends once that is false and it has a heartbeat from all others.

    Attributes:
        heartbeats: The latest heartbeat that the member has handled, by process ID.
        is_open: Whether ``open`` has been called.
        running: Cleared while the member is suspended.
        loses_result: Makes the next all-reduce fail on this member, after it has completed on all others.
        departure: Whether the member left cleanly, and the reason, once it has left.
    """

    def __init__(
        self, network: MemoryNetwork, machine: str, pid: int, expects_more: Callable[[], bool], job: str
    ) -> None:
        super().__init__(job)
        self.pid = pid
        self._network = network
        self._who = network.identity_of(machine)
        self._expects_more = expects_more
        self._inbox = queue.SimpleQueue[Callable[[], None]]()
        self._calls_pending: list[threading.Event] = []
        self._ranks: list[MemoryRank] = []
        self._sent: Heartbeat | None = None
        self._loading = LoadingSamples()
        self._discovery_s = 0.0
        self._is_killed = False
        self.calls = MemoryCalls(network)
        self.store = MemoryStore(network)
        self.heartbeats: dict[int, Heartbeat] = {}
        self.is_open = False
        self.running = threading.Event()
        self.running.set()
        self.loses_result = False
        self.departure: tuple[bool, str] | None = None

    def meeting(self, launch: Any) -> Any:
        return super().meeting(None)

    def open(self, on_heartbeat: Any, on_stop: Any) -> None:
        self._on_heartbeat = on_heartbeat
        self.on_stop = on_stop
        with self._network.lock:
            self._network.sessions.append(self)
            self.is_open = True

    @property
    def who(self) -> Identity:
        return self._who

    def now(self) -> float:
        return self._network.now() + self._discovery_s

    def similar_teams(self) -> list[str]:
        return []

    def serve(self, service: str, handler: Any) -> None:
        self.calls.services[service] = partial(self._answer, handler)

    def _answer(self, handler: Any, caller: str, body: bytes) -> bytes:
        self.running.wait()
        return handler(caller, body)

    # ------------------------------------------------------------------------------------- heartbeats
    def send(self, message: SendHeartbeat | LoadingSamples) -> None:
        with self._network.lock:
            if self.departure:
                return
            if isinstance(message, LoadingSamples):
                self._loading = message
            else:
                self._broadcast(message.beat)

    def _broadcast(self, beat: Heartbeat) -> None:
        self._sent = Heartbeat.model_validate_json(beat.model_dump_json())  # checks the limits, as peers do
        for other in self._network.reached_by(self):
            message = HeartbeatReceived(who=self.who, beat=self._sent)
            other._inbox.put(partial(other._deliver, message))

    def _deliver(self, message: HeartbeatReceived) -> None:
        self._on_heartbeat(message)
        self.heartbeats[message.beat.pid] = message.beat

    @property
    def has_seen_the_others(self) -> bool:
        """Whether it has a heartbeat from every member that it reaches and that is not suspended."""
        others = self._network.reached_by(self)
        return all(each.pid in self.heartbeats or not each.running.is_set() for each in others)

    def receive(self, timeout_s: float) -> None:
        if not (self._discovery_s or self._expects_more()) and self.has_seen_the_others:
            self._discovery_s = TIMEOUTS.discovery_s
        messages = []
        with suppress(queue.Empty):
            messages.append(self._inbox.get(timeout=timeout_s))
            messages += [self._inbox.get_nowait() for _ in range(self._inbox.qsize())]
        self.running.wait()
        if self._is_killed:
            raise Killed
        for handle in messages:
            handle()

    def call_soon(self, function: Callable[[], None]) -> threading.Event:
        """Call ``function`` after the pending messages. The event is set then, or if the member leaves."""
        handled = threading.Event()
        with self._network.lock:
            self._calls_pending = [*(each for each in self._calls_pending if not each.is_set()), handled]
            if self.departure:
                handled.set()
        self._inbox.put(lambda: (function(), handled.set()))
        return handled

    # ----------------------------------------------------------------------------------------- groups
    def join_group(self, request: JoinGroup, on_offered: Any) -> MemoryRank:
        with self._network.lock:
            if self.departure:
                raise Killed if self._is_killed else PeerUnreachable("The session is closed.")
            group = self._network.groups.setdefault(request.gid, MemoryGroup(request.size))
            rank = MemoryRank(group, request.rank, self._lose_result)
            self._ranks = [*(each for each in self._ranks if not each.left), rank]
        on_offered(rank)
        try:
            rank.post(Descriptor(OpKind.BARRIER, ReduceOp.NONE, "uint8", (0,)), None, []).wait()
        except FrogError as error:
            rank.leave(False, str(error))
            raise
        return rank

    def _lose_result(self) -> bool:
        loses, self.loses_result = self.loses_result, False
        return loses

    def abort_groups(self, reason: str) -> None:
        for rank in self._ranks:
            rank.leave(False, reason, Killed() if self._is_killed else PeerUnreachable(reason))

    # ---------------------------------------------------------------------------------------- reports
    def open_record(self, launch: Any, name: Any) -> None:
        return None

    def record_step(self, step: int, fraction_done: float = 0.0, **details: object) -> None:
        progress.record_step(None, self.job, step, fraction_done, **details)

    def report_checkpoint_error(self, text: str) -> None:
        progress.report_checkpoint_error(None, self.job, text)

    # ---------------------------------------------------------------------------------------- leaving
    @property
    def has_left(self) -> bool:
        """The heartbeat thread of a killed member keeps running until ``receive`` makes it fail."""
        return self.departure is not None and not self._is_killed

    def leave(self, clean: bool, reason: str) -> None:
        """Send the final heartbeat, as the member's peer would."""
        with self._network.lock:
            if self.departure:
                return
            self.departure = clean, reason
            if self._sent is not None:
                phase = TeamPhase.LEFT if clean else TeamPhase.LOST
                status = replace(self._sent.status, phase=phase, text=limits.clip(reason, limits.NAME_CHARS))
                crashes = replace(
                    self._sent.crashes, loading=self._loading.ranges, testing=self._loading.testing
                )
                self._broadcast(self._sent.with_parts(status, crashes))
            if self in self._network.sessions:
                self._network.sessions.remove(self)
            for handled in self._calls_pending:
                handled.set()
        self.abort_groups(reason)
        self.calls.close()
        self._inbox.put(lambda: None)

    def kill(self) -> None:
        self._is_killed = True
        self.leave(False, "it was killed")
        self.running.set()

    def close(self) -> None:
        """There is no peer to release."""


class MemoryCalls:
    """Replaces ``RemoteCalls``. Each call is answered in a separate thread."""

    def __init__(self, network: MemoryNetwork) -> None:
        self._network = network
        self.services: dict[str, Callable[[str, bytes], bytes]] = {}
        self.lost: FrogError | None = None

    def submit(self, peer: str, service: str, body: bytes, timeout_s: float) -> Future[bytes]:
        with self._network.lock:
            caller = next((each.who.peer for each in self._network.sessions if each.calls is self), "")
            provider = next(
                (each.calls for each in self._network.sessions if service in each.calls.services), None
            )
        future = Future[bytes]()

        def answer() -> None:
            with suppress(InvalidStateError):  # the caller has canceled it
                try:
                    reply = provider.services[service](caller, body) if provider else b""
                    if provider is None or provider.lost:
                        raise ServiceUnavailable(f"No process provides {service}.")
                    future.set_result(reply)
                except FrogError as error:
                    future.set_exception(error)

        threading.Thread(target=answer, name="frogzmq-call", daemon=True).start()
        return future

    def close(self) -> None:
        self.lost = PeerUnreachable("The session is closed.")


class MemoryOffer:
    def __init__(self, store: MemoryStore, read_chunk: Callable[[str], Any]) -> None:
        self._store = store
        self.read_chunk = read_chunk

    def close(self) -> None:
        self._store.offers.remove(self)


class MemoryStore:
    """Replaces ``StoreClient``, for chunks that are served from a process's memory."""

    def __init__(self, network: MemoryNetwork) -> None:
        self._network = network
        self.offers: list[MemoryOffer] = []

    def offer(self, manifest: Any, read_chunk: Callable[[str], Any]) -> MemoryOffer:
        offer = MemoryOffer(self, read_chunk)
        self.offers.append(offer)
        return offer

    def fetch_chunks(self, chunks: Any, holders: Any, on_chunk: Any, **_: Any) -> FetchReport:
        with self._network.lock:
            offers = [
                (each.who.peer, offer) for each in self._network.sessions for offer in each.store.offers[:]
            ]
        missing = {chunk.digest: chunk for chunk in chunks}
        received: dict[str, int] = {}
        for peer, offer in offers:
            for digest in missing.keys() & holders.get(peer, ()):
                if found := offer.read_chunk(digest):
                    on_chunk(digest, bytes(found[0]))
                    received[peer] = received.get(peer, 0) + missing.pop(digest).size
        return FetchReport(received, list(missing.values()), set())
