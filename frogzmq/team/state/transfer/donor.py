"""Offers this member's state and its recent results to members that catch up, while training continues.

A state is outdated by the time that it arrives. A donor therefore keeps the results of the steps since (the
averaged gradients, a third of the size of a state with Adam), and the joining member replays them. A member
that missed the result of a single step fetches it in the same way.

The peer transfers the chunks, and reads them from this process's memory.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from pydantic import ValidationError

from frogzmq.base.digests import Buffer
from frogzmq.base.platform import forks, processes
from frogzmq.base.types import PeerId
from frogzmq.devices.handoff import Handoff
from frogzmq.errors import GroupBroken, WireError
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.client.store import Offer
from frogzmq.fabric.store import states
from frogzmq.fabric.wire.content import ChunkRef, build_manifest
from frogzmq.fabric.wire.messages.heartbeats import TeamPhase
from frogzmq.fabric.wire.team import ManifestChunks, Position, StateOffer, StateRequest
from frogzmq.team.driver import MachineDriver
from frogzmq.team.protocol.events import MemberInfo
from frogzmq.team.session import is_recoverable
from frogzmq.team.state.content import Content, LocalResult

MIN_KEPT_STEPS = 2  # for a member that has missed more, the state is no larger than the results
LARGE_RESULT_BYTES = 16 << 20  # see ``Donor``
# If the results kept for a joining member exceed both limits, the team waits for that member.
MAX_KEPT_STEPS = 8
MAX_KEPT_BYTES = 128 << 20
MAX_FOLLOWER_STEPS = 4  # a follower that is further behind fetches the state, which is then smaller
RESULT_OVERHEAD_BYTES = 64 << 10  # the memory that a result takes besides its tensors
MAX_OFFERED_RESULTS = 64
SNAPSHOT_WAIT_S = 2.0  # how long a donor waits to reach the step whose state was requested
# After each step, a donor leaves its link to a joining member for this fraction of the exchange's duration.
YIELDED_FRACTION = 0.3
HEARTBEAT_WAIT_S = 30.0  # how long a request waits for the heartbeat that announces its transfer
_ENDED = "the state transfer has ended"


@dataclass
class _LoggedResult:
    parent_lineage: str
    result: Content

    @cached_property
    def nbytes(self) -> int:
        return _tensor_bytes(self.result.value) + RESULT_OVERHEAD_BYTES


def _tensor_bytes(value: Any) -> int:
    if isinstance(value, dict):
        return sum(map(_tensor_bytes, value.values()))
    return getattr(value, "nbytes", 0)


@dataclass
class _Transfer:
    """A transfer in which this member is a donor. ``lock`` is held while a request is being answered."""

    id: str
    receiver: MemberInfo
    lock: threading.Lock = field(default_factory=forks.lock)
    has_ended: bool = False
    offer: Offer | None = None

    def withdraw_offer(self) -> None:
        offer, self.offer = self.offer, None
        if offer is not None:
            offer.close()


@dataclass
class _AwaitedSnapshot:
    """A transfer's request for the state at ``step`` or later."""

    step: int
    content: Future[Content] = field(default_factory=Future)


class Donor:
    """Answers members that catch up. A transfer lasts while their heartbeats name this member as a donor.

    ``read_state`` returns the state dicts. It may be called through ``handoff`` while the state is *stable*,
    which is from ``publish`` until ``record``: a step changes the state only after its backward pass.

    With ``saves_memory``, a large result is kept for only one step. That is enough for every member of the
    view, because no step completes without its contribution. A member that was left out of further steps
    fetches the state.
    """

    def __init__(
        self,
        driver: MachineDriver,
        position: Position,
        read_state: Callable[[], Any],
        handoff: Handoff,
        *,
        saves_memory: bool,
    ) -> None:
        self._saves_memory = saves_memory
        self._driver = driver
        self._session = driver.session
        self._poll_interval_s = driver.timeouts.poll_interval_s
        self._position = position
        self._read_state = read_state
        self._handoff = handoff
        self._changed = threading.Condition()
        self.is_stable = False
        self._log: deque[_LoggedResult] = deque()
        self._needed_after: dict[str, int] = {}  # by transfer: the step after which it needs every result
        self._awaited: dict[str, _AwaitedSnapshot] = {}  # by transfer
        self._snapshots: weakref.WeakValueDictionary[str, Content] = weakref.WeakValueDictionary()
        self._transfers: dict[str, _Transfer] = {}  # by ID; guarded by the driver's lock
        self._of_followers: frozenset[str] = frozenset()  # the IDs of those whose receivers follow
        self._transfer_started = threading.Condition(driver.lock)
        self._cleanup_threads: list[threading.Thread] = []
        self._step_times: deque[float] = deque(maxlen=16)

    # ---------------------------------------------------------------------------- the training thread
    def publish(self, position: Position) -> None:
        """Declare the state stable at ``position``, and copy it for the transfers that wait for it."""
        with self._changed:
            self._position = position
            self.is_stable = True
        if self._awaited:
            self._handoff.submit(self._copy_awaited_snapshots)

    def record(self, result: Content | None) -> None:
        """Declare that the state is about to change by ``result``, or to be replaced if that is None."""
        with self._changed:
            self.is_stable = False
            if result is None:
                self._log.clear()
                return
            if isinstance(result, LocalResult):
                self._log.clear()
            else:
                self._log.append(_LoggedResult(self._position.lineage, result))
            self._position = result.position
            self._step_times.append(time.monotonic())
            self._trim_log()

    def yield_to_joining_members(self, exchange_s: float) -> None:
        """Pause between two steps. If steps saturated the link, a joining member would never catch up."""
        driver = self._driver
        started_at = time.monotonic()
        while self._needed_after and time.monotonic() - started_at < driver.timeout_s:
            self._handoff.serve()  # the joining member may be asking for the state again
            with driver.lock:
                joining = driver.machine.roster.teammates(TeamPhase.JOINING)
            with self._changed:
                sizes = (entry.nbytes for entry in self._log)
                is_full = len(self._log) > MAX_KEPT_STEPS and sum(sizes) > MAX_KEPT_BYTES
                pause_s = started_at + YIELDED_FRACTION * exchange_s - time.monotonic()
                is_needed = any(member.beat.download.id in self._needed_after for member in joining)
                if not is_needed or (pause_s <= 0 and not is_full):
                    return
                self._changed.wait(self._poll_interval_s if is_full else min(pause_s, self._poll_interval_s))

    def snapshot(self) -> Content:
        """Copy the stable state. All callers at the same position share one copy."""
        with self._changed:
            lineage = self._position.lineage
            content = self._snapshots.get(lineage)
            if content is None:
                content = self._snapshots[lineage] = Content.copy_of(self._position, self._read_state())
            return content

    def snapshot_if_stable(self) -> Content | None:
        with self._changed:
            return self.snapshot() if self.is_stable else None

    def _copy_awaited_snapshots(self) -> None:
        with self._changed:
            for transfer_id, awaited in self._awaited.items():
                if self.is_stable and awaited.step <= self._position.step and not awaited.content.done():
                    self._needed_after[transfer_id] = self._position.step
                    try:
                        awaited.content.set_result(self.snapshot())
                    except Exception as error:  # it ends the transfer, but not the training
                        awaited.content.set_exception(error)

    def close(self) -> None:
        """End all transfers after the driver has closed. No thread may be inside torch at exit."""
        with self._driver.lock:
            self._end_transfers(set(self._transfers))
        for thread in self._cleanup_threads:
            thread.join(2 * SNAPSHOT_WAIT_S)
        self._log.clear()

    def _trim_log(self) -> None:
        is_large = self._saves_memory and any(entry.nbytes > LARGE_RESULT_BYTES for entry in self._log)
        kept_steps = 1 if is_large else MIN_KEPT_STEPS
        follower_limit = self._position.step - MAX_FOLLOWER_STEPS
        oldest_step = self._position.step - kept_steps
        for transfer_id, step in self._needed_after.items():
            needed_after = max(step, follower_limit) if transfer_id in self._of_followers else step
            oldest_step = min(oldest_step, needed_after)
        while self._log and self._log[0].result.position.step <= oldest_step:
            self._log.popleft()

    # --------------------------------------------------------------------------- the heartbeat thread
    def update_transfers(self) -> None:
        """Start and end transfers according to the other members' heartbeats. Hold the driver's lock."""
        requests = {} if self._driver.failure else self._driver.machine.backlog.requests()
        self._end_transfers(self._transfers.keys() - requests.keys())
        self._of_followers = frozenset(
            transfer_id
            for transfer_id, member in requests.items()
            if member.status.phase == TeamPhase.FOLLOWING
        )
        for transfer_id in requests.keys() - self._transfers.keys():
            self._transfers[transfer_id] = _Transfer(transfer_id, requests[transfer_id])
            self._transfer_started.notify_all()

    def _end_transfers(self, transfer_ids: set[str]) -> None:
        for transfer_id in transfer_ids:
            transfer = self._transfers.pop(transfer_id)
            transfer.has_ended = True
            thread = threading.Thread(
                target=self._release, args=[transfer], name="frogzmq-donor", daemon=True
            )
            with suppress(RuntimeError):  # Python 3.12 starts no threads at exit
                thread.start()
            self._cleanup_threads = [other for other in (*self._cleanup_threads, thread) if other.is_alive()]

    def _release(self, transfer: _Transfer) -> None:
        """Free what a transfer has kept. This may wait for a snapshot, so it runs in a separate thread."""
        with transfer.lock:
            transfer.withdraw_offer()
            with self._changed:
                self._needed_after.pop(transfer.id, None)
                self._trim_log()
                self._changed.notify_all()
        # glibc would keep the memory that other threads have allocated: one copy of the state for every join.
        processes.trim_heap()

    # ---------------------------------------------------------------------- one thread for each request
    def answer(self, caller: PeerId, body: bytes) -> bytes:
        """Reply to a ``StateRequest`` with a ``StateOffer``. After an error, the caller uses other donors."""
        try:
            request = StateRequest.model_validate_json(body)
        except ValidationError:
            raise WireError("The request for the training state is malformed.") from None
        session = self._session
        calls = session.calls
        transfer = self._announced_transfer(request.transfer, calls)
        if transfer is None or transfer.receiver.who.peer != caller:
            raise GroupBroken(_ENDED)

        def has_ended() -> bool:
            return transfer.has_ended or calls.lost is not None

        try:
            with transfer.lock:
                if has_ended():
                    raise GroupBroken(_ENDED)
                transfer.withdraw_offer()
                if request.what == "steps":
                    contents = self._results_after(transfer.id, request.lineage)
                else:
                    contents = self._state_at(transfer.id, request.step, has_ended)
                manifests = None if contents is None else self._offer(transfer, contents)
            return StateOffer(manifests=manifests, soon=self._upcoming_step()).model_dump_json().encode()
        except Exception as error:
            if not is_recoverable(error):
                session.log(f"Cannot send the training state to {transfer.receiver}: {error!r}")
            raise GroupBroken(str(error)) from None

    def _announced_transfer(self, transfer_id: str, calls: RemoteCalls) -> _Transfer | None:
        """Wait for the heartbeat that names this member as a donor. The request may have overtaken it."""
        deadline = time.monotonic() + HEARTBEAT_WAIT_S
        with self._transfer_started:
            while transfer_id not in self._transfers and calls.lost is None and time.monotonic() < deadline:
                self._transfer_started.wait(self._poll_interval_s)
            return self._transfers.get(transfer_id)

    def _offer(self, transfer: _Transfer, contents: list[Content]) -> list[ManifestChunks]:
        """Let the peer serve ``contents`` from memory. Return the chunks of their manifests."""
        chunks: dict[str, tuple[Buffer, str]] = {}
        indexes = []
        for content in contents:
            pieces = [(ChunkRef.of(piece), piece) for piece in states.index_pieces(content.manifest)]
            indexes.append([chunk for chunk, _ in pieces])
            chunks |= {chunk.digest: (piece, "") for chunk, piece in pieces}
            chunks |= content.chunks
        if contents:
            data = [chunk for content in contents for chunk in states.data_chunks(content.manifest)]
            manifest, pages = build_manifest("state", [chunk for index in indexes for chunk in index], data)
            chunks |= {digest: (page, "") for digest, page in pages.items()}
            transfer.offer = self._session.store.offer(manifest, chunks.get)
        return [[(digest, size) for digest, size in index] for index in indexes]

    def _results_after(self, transfer_id: str, lineage: str) -> list[Content] | None:
        with self._changed:
            log = list(self._log)
            lineages = [*(entry.parent_lineage for entry in log), self._position.lineage]
            if lineage not in lineages:
                return None
            results = [entry.result for entry in log[lineages.index(lineage) :]]
            self._needed_after[transfer_id] = (results[0].position if results else self._position).step - 1
            self._trim_log()
            self._changed.notify_all()
            return results[:MAX_OFFERED_RESULTS]

    def _state_at(self, transfer_id: str, step: int, has_ended: Callable[[], bool]) -> list[Content] | None:
        with self._changed:
            awaited = self._awaited[transfer_id] = _AwaitedSnapshot(step)
        try:
            self._handoff.submit(self._copy_awaited_snapshots)
            if not wait([awaited.content], SNAPSHOT_WAIT_S).done:
                awaited.step = 0
                self._handoff.submit(self._copy_awaited_snapshots)
            while not wait([awaited.content], self._poll_interval_s).done:
                if has_ended():  # the fetching member enforces the deadline
                    return None
            return [awaited.content.result()]
        finally:
            with self._changed:
                del self._awaited[transfer_id]

    def _upcoming_step(self) -> int:
        """Estimate the step that this member will have reached when the next request arrives."""
        with self._changed:
            step = self._position.step
            times = list(self._step_times)
        if not times or self._driver.machine.roster.status.phase != TeamPhase.TRAINING:
            return step
        steps_per_s = (len(times) - 1) / max(time.monotonic() - times[0], 1e-3)
        return step + int(self._driver.timeouts.request_latency_s * steps_per_s)
