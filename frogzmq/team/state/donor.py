"""Sends this member's state and its recent results to members that catch up, while training continues.

A state is outdated by the time that it arrives. A donor therefore keeps the results of the steps since (the
averaged gradients, a third of the size of a state with Adam), and the joining member replays them. A member
that missed the result of a single step fetches it in the same way.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

from frogzmq.backend.state_content import Content, StateChunk
from frogzmq.client.group import GroupHandle
from frogzmq.platform import processes
from frogzmq.team.protocol.events import Member
from frogzmq.team.schedule import name_of
from frogzmq.team.session import POLL_INTERVAL_S, TeamSession, is_recoverable
from frogzmq.team.state import channel
from frogzmq.wire.messages import TeamPhase
from frogzmq.wire.team import Position, StateOffer

MIN_KEPT_STEPS = 2  # for a member that has missed more, the state is no larger than the results
LARGE_RESULT_BYTES = 16 << 20  # see ``Donor``
# If the results kept for a joining member exceed both limits, the team waits for that member.
MAX_KEPT_STEPS = 8
MAX_KEPT_BYTES = 128 << 20
RESULT_OVERHEAD_BYTES = 64 << 10  # the memory that a result takes besides its tensors
MAX_OFFERED_RESULTS = 64
# The time for a request to reach all donors, so that they copy the state of the same step.
REQUEST_LATENCY_S = 0.3
SNAPSHOT_WAIT_S = 2.0  # how long a donor waits to reach that step
# After each step, a donor leaves its link to a joining member for this fraction of the exchange's duration.
YIELDED_FRACTION = 0.3


class _LoggedResult(NamedTuple):
    parent_lineage: str
    result: Content

    @property
    def nbytes(self) -> int:
        return _tensor_bytes(self.result.value) + RESULT_OVERHEAD_BYTES


def _tensor_bytes(value: Any) -> int:
    if isinstance(value, dict):
        return sum(map(_tensor_bytes, value.values()))
    return value.nbytes if isinstance(value, torch.Tensor) else 0


class Donor:
    """Serves each transfer in a thread of its own.

    ``read_state`` returns the state dicts. Any thread may call it while the state is *stable*, which is from
    ``publish`` until ``record``: a step changes the state only after its backward pass.

    With ``saves_memory``, a large result is kept for only one step. That is enough for every member of the
    view, because no step completes without its contribution. A member that was left out of further steps
    fetches the state.
    """

    def __init__(
        self, session: TeamSession, position: Position, read_state: Callable[[], Any], *, saves_memory: bool
    ) -> None:
        self._saves_memory = saves_memory
        self._session = session
        self._position = position
        self._read_state = read_state
        self._changed = threading.Condition()
        self.is_stable = False
        self._log: deque[_LoggedResult] = deque()
        self._needed_after: dict[str, int] = {}  # by transfer: the step after which it needs every result
        self._awaited_step: dict[str, int] = {}  # by transfer: the step whose state it is waiting for
        self._snapshots: weakref.WeakValueDictionary[str, Content] = weakref.WeakValueDictionary()
        self._threads: dict[str, threading.Thread] = {}
        self._step_times: deque[float] = deque(maxlen=16)

    # ---------------------------------------------------------------------------- the training thread
    def publish(self, position: Position) -> None:
        """Declare the state stable at ``position``, and let the transfers that wait for it copy it."""
        with self._changed:
            self._position = position
            self.is_stable = True
            if self._awaited_step:
                self._changed.notify_all()
                self._changed.wait_for(
                    lambda: all(step > position.step for step in self._awaited_step.values()), SNAPSHOT_WAIT_S
                )

    def record(self, result: Content | None) -> None:
        """Declare that the state is about to change by ``result``, or to be replaced if that is None."""
        with self._changed:
            self.is_stable = False
            if result is None:
                self._log.clear()
                return
            self._log.append(_LoggedResult(self._position.lineage, result))
            self._position = result.position
            self._step_times.append(time.monotonic())
            self._trim_log()

    def yield_to_joining_members(self, exchange_s: float) -> None:
        """Pause between two steps. If steps saturated the link, a joining member would never catch up."""
        session = self._session
        started_at = time.monotonic()
        while self._needed_after and time.monotonic() - started_at < session.timeout_s:
            with session.lock:
                joining = session.machine.roster.teammates(TeamPhase.JOINING)
            with self._changed:
                sizes = (entry.nbytes for entry in self._log)
                is_full = len(self._log) > MAX_KEPT_STEPS and sum(sizes) > MAX_KEPT_BYTES
                pause_s = started_at + YIELDED_FRACTION * exchange_s - time.monotonic()
                if not (is_full or pause_s > 0) or not any(
                    m.beat.fetch in self._needed_after for m in joining
                ):
                    return
                self._changed.wait(POLL_INTERVAL_S if is_full else min(pause_s, POLL_INTERVAL_S))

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

    def close(self) -> None:
        """Call after closing the session. No thread may be inside torch when the interpreter exits."""
        for thread in list(self._threads.values()):
            thread.join(2 * SNAPSHOT_WAIT_S)
        self._log.clear()

    def _trim_log(self) -> None:
        is_large = self._saves_memory and any(entry.nbytes > LARGE_RESULT_BYTES for entry in self._log)
        kept_steps = 1 if is_large else MIN_KEPT_STEPS
        oldest_step = min([self._position.step - kept_steps, *self._needed_after.values()])
        while self._log and self._log[0].result.position.step <= oldest_step:
            self._log.popleft()

    # --------------------------------------------------------------------------- the transfer threads
    def start_requested_transfers(self) -> None:
        """Serve every member whose heartbeat names this one as a donor. Hold the session's lock."""
        machine = self._session.machine
        requests = machine.backlog.requests()
        self._threads = {
            key: each for key, each in self._threads.items() if key in requests or each.is_alive()
        }
        for transfer_id in requests.keys() - self._threads.keys():
            pair = [requests[transfer_id], machine.roster.me]
            thread = threading.Thread(
                target=self._run, args=[transfer_id, pair], name="frogzmq-donor", daemon=True
            )
            thread.start()
            self._threads[transfer_id] = thread

    def _run(self, transfer_id: str, pair: list[Member]) -> None:
        try:
            self._serve(transfer_id, pair)
        finally:
            with self._changed:
                self._needed_after.pop(transfer_id, None)
                self._trim_log()
            # glibc would keep the memory that this thread has freed: one copy of the state for every join.
            processes.trim_heap()

    def _serve(self, transfer_id: str, pair: list[Member]) -> None:
        session = self._session
        group = None
        try:
            group = session.join_group(
                session.control,
                name_of(transfer_id, session.id),
                channel.GROUP_NAME,
                pair,
                lambda: "" if transfer_id in session.machine.backlog.requests() else channel.ENDED,
            )
            offered: dict[str, StateChunk] = {}
            while True:
                request = channel.receive_request(group)
                if request.what == "chunk":
                    data, dtype = offered[request.digest]
                    group.messages.send(channel.FETCHER_RANK, channel.TAG, dtype, data).wait()
                    continue
                if request.what == "steps":
                    contents = self._results_after(transfer_id, request.lineage)
                else:
                    contents = self._state_at(transfer_id, request.step, group)
                offered = {digest: chunk for each in contents or () for digest, chunk in each.chunks.items()}
                manifests = None if contents is None else [each.manifest for each in contents]
                channel.send_offer(group, StateOffer(manifests=manifests, soon=self._upcoming_step()))
        except Exception as error:  # the fetching member turns to its other donors
            if not is_recoverable(error):
                session.log(f"Cannot send the training state to {pair[0]}: {error!r}")
            if group is not None:
                group.leave(True, str(error))

    def _results_after(self, transfer_id: str, lineage: str) -> list[Content] | None:
        with self._changed:
            log = list(self._log)
            lineages = [*(entry.parent_lineage for entry in log), self._position.lineage]
            if lineage not in lineages:
                return None
            results = [entry.result for entry in log[lineages.index(lineage) :]]
            self._needed_after[transfer_id] = (results[0].position if results else self._position).step - 1
            self._trim_log()
            return results[:MAX_OFFERED_RESULTS]

    def _state_at(self, transfer_id: str, step: int, group: GroupHandle) -> list[Content] | None:
        with self._changed:
            self._awaited_step[transfer_id] = step
            try:
                self._changed.wait_for(
                    lambda: self.is_stable and self._position.step >= step, SNAPSHOT_WAIT_S
                )
                self._awaited_step[transfer_id] = 0
                while not self._changed.wait_for(lambda: self.is_stable, POLL_INTERVAL_S):
                    if group.left or group.error():  # the fetching member enforces the deadline
                        return None
                self._needed_after[transfer_id] = self._position.step
                return [self.snapshot()]
            finally:
                del self._awaited_step[transfer_id]
                self._changed.notify_all()

    def _upcoming_step(self) -> int:
        """Estimate the step that this member will have reached when the next request arrives."""
        with self._changed:
            step = self._position.step
            times = list(self._step_times)
        if not times or self._session.machine.roster.me.beat.phase != TeamPhase.TRAINING:
            return step
        return step + int(REQUEST_LATENCY_S * (len(times) - 1) / max(time.monotonic() - times[0], 1e-3))
