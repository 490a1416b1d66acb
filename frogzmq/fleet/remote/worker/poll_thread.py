"""The thread that polls the other workers for jobs, so that jobs need no central machine."""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from frogzmq.base.types import PeerId
from frogzmq.errors import FrogError, ServiceUnavailable
from frogzmq.fabric.client.machines import list_machines
from frogzmq.fabric.client.peer_query import read_snapshot
from frogzmq.fabric.client.snapshot import PeerSnapshot
from frogzmq.fabric.core.connections.authorization import JOB_SOURCES
from frogzmq.fabric.core.connections.contact import State
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.launch import PollReply
from frogzmq.fleet.remote.channel import WorkerChannel
from frogzmq.fleet.remote.worker.discovery import MAX_POLLED, POLL_INTERVAL_S, PollSchedule
from frogzmq.fleet.remote.worker.polling import Poller
from frogzmq.fleet.remote.worker.service import Worker

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 4.0


class PollThread:
    """Polls regularly until ``close`` is called, and at once when ``wakeup`` is set.

    Attributes:
        channel: None while the worker is not connected to its peer.
    """

    def __init__(self, worker: Worker, wakeup: threading.Event) -> None:
        self.channel: WorkerChannel | None = None
        self._worker = worker
        self._poller = Poller(worker)
        self._wakeup = wakeup
        self._schedule = PollSchedule()
        self._closed = False
        self._pool = ThreadPoolExecutor(MAX_POLLED, "frogzmq-poll")
        threading.Thread(target=self._run, name="frogzmq-poll", daemon=True).start()

    def close(self) -> None:
        self._closed = True
        self._wakeup.set()

    def _run(self) -> None:
        while not self._closed:
            self._wakeup.clear()
            try:
                if (channel := self.channel) is not None:
                    self._poll(channel)
            except FrogError as error:
                logger.debug("Cannot poll the other workers: %s", error)
            except Exception:
                if not self._closed:
                    logger.exception("An internal error occurred while polling the other workers.")
            self._wakeup.wait(POLL_INTERVAL_S)

    def _poll(self, channel: WorkerChannel) -> None:
        asked_at = time.monotonic()
        directory, snapshot = self._worker.context.resources.runtime_dir, None
        with suppress(FrogError):
            snapshot = read_snapshot(directory)
            self._note_links(snapshot)
        known = list_machines(directory, snapshot)
        known = [machine for machine in known if machine.status.authorized_by not in JOB_SOURCES]
        machines = {machine.peer: machine for machine in known if not machine.is_local}
        connected = [peer for peer, machine in machines.items() if machine.connected and machine.key]
        needed = self._poller.begin({peer: machine.name for peer, machine in machines.items()})
        with self._worker.context.changed:
            while self._worker.new_pollers:
                self._schedule.on_request(self._worker.new_pollers.pop())
        peers = list(needed.intersection(connected).union(self._schedule.due(connected, asked_at)))
        results = self._pool.map(lambda peer: self._ask(channel, peer, machines[peer].key), peers)
        replies: dict[PeerId, PollReply] = {}
        for peer, result in zip(peers, results, strict=True):
            has_worker = isinstance(result, PollReply)
            # After a timeout, the machine must not be due at once, or it would delay the next poll too.
            self._schedule.record(peer, asked_at if has_worker else time.monotonic(), has_worker=has_worker)
            if isinstance(result, PollReply):
                replies[peer] = result
            elif isinstance(result, ServiceUnavailable):
                replies[peer] = PollReply(jobs=[])
        self._poller.end(replies, asked_at, slow=set(peers) - replies.keys())

    def _note_links(self, snapshot: PeerSnapshot) -> None:
        tried = [link for link in snapshot.links if link.peer and (link.tried or link.state != State.DIALING)]
        self._worker.port = snapshot.listener.port
        self._worker.direct_links = {
            link.peer: link.way in ("direct", "called") for link in tried[: limits.JOB_WORKERS]
        }

    def _ask(self, channel: WorkerChannel, peer: PeerId, key: str) -> PollReply | FrogError:
        try:
            return channel.request(key, self._poller.request(peer), PollReply, REQUEST_TIMEOUT_S)
        except FrogError as error:
            return error
