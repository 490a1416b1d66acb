"""Sends requests to the workers of the known machines, concurrently."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeAlias

from frogzmq.errors import ConfigError, FrogError, PeerUnreachable
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.config import state_dir
from frogzmq.fabric.keys.keys import KeyPair
from frogzmq.fabric.wire.launch import Done, ReserveRequest, WorkerRequest, WorkerStatus
from frogzmq.fleet.remote.channel import ReplyT, WorkerChannel, read_status
from frogzmq.fleet.remote.concurrency import in_background
from frogzmq.fleet.remote.launcher.history import History
from frogzmq.fleet.remote.launcher.machines import Absence, Cause, Machine
from frogzmq.fleet.remote.launcher.records import Records

REQUEST_TIMEOUT_S = 15.0
CONNECT_GRACE_S = 0.3  # how long a survey waits for a machine that is not connected
HISTORY_WAIT_S = 2.0  # for the first worker, if the history can answer without one
PEER_STARTUP_S = 3.0  # A younger peer may still be connecting to machines that are online.
OFFLINE_CHECK_INTERVAL_S = 5.0  # while a command waits for something other than a reply

Answers: TypeAlias = dict[Machine, WorkerStatus | Absence]
MachineLister: TypeAlias = Callable[[], tuple[list[Machine], float]]
"""Returns the known machines, including this one, and the seconds since the peer was started."""


class Cluster:
    """The workers as this machine sees them. Thread-safe.

    A command waits for an offline machine only once. After that, ``request`` fails immediately until the
    machine is back. ``ask`` and ``attempt`` always try to reach it, for callers that await its return.

    Attributes:
        machines: The known machines at the time of construction, or of the latest poll of a ``Watch``.
        connected_by: The time by which the peer should have connected to all machines that are online.
    """

    def __init__(self, calls: RemoteCalls, keys: KeyPair, list_machines: MachineLister) -> None:
        self.calls = calls
        self.keys = keys
        self.records = Records(state_dir(calls.directory))
        self.history = History(state_dir(calls.directory))
        self._allowing = state_dir(calls.directory) / "allowed-by"  # an empty file for each such machine
        self._channel = WorkerChannel(calls, keys)
        self._unanswered: set[Machine] = set()  # the machines that did not answer their latest request
        self.list_machines = list_machines
        self.machines, uptime_s = list_machines()
        self.connected_by = time.monotonic() + max(PEER_STARTUP_S - uptime_s, CONNECT_GRACE_S)

    def request(self, machine: Machine, request: WorkerRequest, reply_type: type[ReplyT]) -> ReplyT:
        """Send a request to a machine's worker, and return its reply.

        Raises:
            FrogError: The machine is offline, or its worker has refused the request.
        """
        if self._is_offline(machine):
            raise PeerUnreachable(f"{machine.name} is offline. Check `frogzmq peers`.")
        return self.attempt(machine, request, reply_type)

    def attempt(
        self, machine: Machine, request: WorkerRequest, reply_type: type[ReplyT], wait_s: float = 0.0
    ) -> ReplyT:
        """Send a request even if the machine is offline. The worker may delay its reply by ``wait_s``."""
        with self._noting_answer(machine):
            return self._channel.request(machine.key, request, reply_type, wait_s + REQUEST_TIMEOUT_S)

    def ask(self, machine: Machine, only: str | None = None) -> WorkerStatus | Absence:
        """Return a worker's status, or why there is none."""
        try:
            with self._noting_answer(machine):
                status = read_status(self._channel, machine.key, REQUEST_TIMEOUT_S, only)
        except FrogError as error:
            if not Absence.of(error).is_unreachable:
                with suppress(OSError):
                    (self._allowing / machine.peer).unlink()
            return Absence.of(error)
        with suppress(OSError):
            self._allowing.mkdir(exist_ok=True)
            (self._allowing / machine.peer).touch()
        return status

    def is_allowed_by(self, machine: Machine) -> bool:
        """Return whether a machine ran a worker that allows this one, when it last answered any command."""
        return (self._allowing / machine.peer).exists()

    @contextmanager
    def watch_offline(self, machines: Collection[Machine]) -> Iterator[threading.Event]:
        """Yield an event that is set once all the ``machines`` are offline, to cancel a wait for them."""
        all_offline, closed = threading.Event(), threading.Event()

        def watch() -> None:
            while not closed.wait(OFFLINE_CHECK_INTERVAL_S):
                for machine in machines:
                    if machine not in self._unanswered and not self._is_connected(machine):
                        self.ask(machine)
                if all(map(self._is_offline, machines)):
                    all_offline.set()
                    return

        threading.Thread(target=watch, name="frogzmq-offline", daemon=True).start()
        try:
            yield all_offline
        finally:
            closed.set()

    def _is_offline(self, machine: Machine) -> bool:
        """Return whether a machine did not answer its latest request, and is not connected now.

        Neither is enough alone: a busy worker can miss a request, and the peer may not have connected yet.
        """
        return machine in self._unanswered and not self._is_connected(machine)

    def _is_connected(self, machine: Machine) -> bool:
        try:
            return any(known == machine and known.is_connected for known in self.list_machines()[0])
        except FrogError:
            return False

    @contextmanager
    def _noting_answer(self, machine: Machine) -> Iterator[None]:
        try:
            yield
        except FrogError as error:
            if Absence.of(error).cause is Cause.OFFLINE:
                self._unanswered.add(machine)
            else:
                self._unanswered.discard(machine)
            raise
        self._unanswered.discard(machine)

    def reserve(
        self, machines: Iterable[Machine], job_id: str, gpus: int = 0, gpu_memory_bytes: int | None = None
    ) -> Answers:
        """Reserve the workers that can be reached for a job, or return the refusal of one and reserve none.

        All launchers proceed in the same order and wait for each other, so one of them gets all its workers.
        """
        reserved: list[Machine] = []
        request = ReserveRequest(id=job_id, gpus=gpus, gpu_memory_bytes=gpu_memory_bytes)
        for machine in sorted(machines, key=lambda machine: machine.peer):
            try:
                self.request(machine, request, Done)
                reserved.append(machine)
            except ConfigError as error:
                for other in reserved:
                    with suppress(FrogError):  # a reservation expires by itself
                        self.request(other, ReserveRequest(id=job_id, cancel=True), Done)
                return {machine: Absence.of(error)}
            except FrogError:  # it is reported when it does not accept the instruction
                continue
        return {}

    def require_peer(self, advice: str = "Run the command again.") -> None:
        """Raise ``PeerUnreachable`` if this machine's peer has stopped."""
        if self.calls.lost is not None:
            raise PeerUnreachable(f"{self.calls.lost} {advice}")


class Survey:
    """Asks machines for their status in the background. A machine without an answer counts as offline."""

    def __init__(self, cluster: Cluster, machines: Iterable[Machine]) -> None:
        self._cluster = cluster
        self._futures = {machine: in_background(partial(cluster.ask, machine)) for machine in machines}

    def of_connected(self, timeout_s: float = REQUEST_TIMEOUT_S, *, wait_for_links: bool = True) -> Answers:
        """Wait for the connected machines, and with ``wait_for_links`` briefly for the others to connect."""
        wait([future for machine, future in self._futures.items() if machine.is_online], timeout_s)
        if wait_for_links:
            wait(self._futures.values(), max(0.0, self._cluster.connected_by - time.monotonic()))
        return self.answers()

    def until(
        self, is_enough: Callable[[Answers], object], timeout_s: float = 2 * REQUEST_TIMEOUT_S
    ) -> Answers:
        """Wait until the answers satisfy ``is_enough``, or no more arrive within ``timeout_s``."""
        while True:
            pending = [future for future in self._futures.values() if not future.done()]
            answers = self.answers()
            if not pending or is_enough(answers):
                return answers
            if not wait(pending, timeout_s, FIRST_COMPLETED).done:
                return answers

    def answers(self) -> Answers:
        """Return the answers so far."""
        self._cluster.require_peer()
        return {
            machine: future.result() if future.done() else Absence(Cause.OFFLINE)
            for machine, future in self._futures.items()
        }
