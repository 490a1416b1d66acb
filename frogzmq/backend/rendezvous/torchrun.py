"""The rendezvous backend for ``torchrun --rdzv-backend=frogzmq``.

Launchers find each other through their peers, so they need neither an address nor a store server.
``--rdzv-id`` names the job. ``--rdzv-endpoint`` is optional and adds an address at which to look for other
machines (see ``client.jobs``). ``--rdzv-conf`` accepts two options, both in seconds:

* ``last_call_timeout`` (default 5): how long to wait for more machines once the minimum has arrived.
* ``join_timeout`` (default 600): how long to wait for the rendezvous to complete.

The handler follows the contract of torch's ``RendezvousHandler``. A launcher that finishes, fails permanently
or times out closes the job for all current participants. A launcher that is stopped by a signal does not. The
job's name becomes free once all participants have exited, as it does in torch when the store has shut down. A
launcher that arrives when the job is full waits indefinitely for a free slot.

There are two differences from torch. Launchers send no heartbeats, because the peers detect failures. Also,
``last_call_timeout`` starts again whenever another machine arrives.

Workers that use a ``Team`` manage their own membership. A launcher that arrives while the team is running
starts its workers in a round of its own, and the other launchers do not restart theirs. A team's launcher
exits without waiting for the others and without closing the job.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from datetime import timedelta

from torch._C._distributed_c10d import PrefixStore
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousGracefulExitError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

from frogzmq import errors
from frogzmq.backend import NAME
from frogzmq.backend.rendezvous.store import FrogStore
from frogzmq.base.logs import log_routine
from frogzmq.fabric.client import jobs
from frogzmq.fabric.client.client import Client
from frogzmq.fabric.config import set_for_children, store_variable
from frogzmq.fabric.core.connections.contact import host_of
from frogzmq.fabric.wire.messages.jobs import JobJoin

logger = logging.getLogger(__name__)

LAST_CALL_S = 5
JOIN_TIMEOUT_S = 600
EXIT_BARRIER = "torchelastic/agent/terminal_state"


def job_of(run_id: str) -> str:
    """Return the job name for a torchrun run ID. Different run IDs get different names."""
    if not run_id:
        raise ValueError("The run ID (--rdzv-id) must not be empty.")
    return jobs.derive_job_name("torchrun", jobs.qualify_job_name(run_id))


class LauncherStore(FrogStore):
    """A store that lets a team's launcher skip torchrun's exit barrier.

    The barrier waits for all launchers of the round, but a team is elastic, so some may have exited long ago.
    """

    def add(self, key: str, amount: int) -> int:
        return 0 if self._skips_key(key) else super().add(key, amount)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        if not all(map(self._skips_key, keys)):
            super().wait(keys, timeout)

    def _skips_key(self, key: str) -> bool:
        return self.client.jobs.has_team and key.startswith(EXIT_BARRIER)


class FrogRendezvous(RendezvousHandler):
    """The rendezvous handler of one launcher. Its workers reach the round's store through ``env://``."""

    def __init__(self, parameters: RendezvousParameters) -> None:
        self._parameters = parameters
        self._job = job_of(parameters.run_id)
        self._last_call_s = self._timeout_option("last_call_timeout", LAST_CALL_S)
        self._join_timeout_s = self._timeout_option("join_timeout", JOIN_TIMEOUT_S) or JOIN_TIMEOUT_S
        self._client: Client | None = None
        self._closed = False
        self._warned_unresponsive = False  # Whether the warning about an unresponsive peer has been logged.
        self._endpoints: list[str] = []
        if parameters.endpoint:  # Paired machines do not need an endpoint.
            try:
                self._endpoints = jobs.resolve_rendezvous_endpoints(parameters.endpoint)
            except errors.FrogError as error:
                raise RendezvousConnectionError(
                    f"Cannot use --rdzv-endpoint {parameters.endpoint}: {error}"
                ) from None

    def _timeout_option(self, name: str, default: int) -> float:
        seconds = self._parameters.get_as_int(name, default)
        if seconds is not None and seconds < 0:
            raise ValueError(f"--rdzv-conf {name}={seconds} is invalid. A timeout must not be negative.")
        return float(seconds or 0)

    def get_backend(self) -> str:
        return NAME

    def next_rendezvous(self) -> RendezvousInfo:
        if self._closed:
            raise RendezvousClosedError(f"Job {self._job!r} was closed by this launcher.")
        client = self._ensure_connected()
        request = JobJoin(
            job=self._job,
            num_ranks=1,
            node_rank=-1,
            min_size=self._parameters.min_nodes,
            max_size=self._parameters.max_nodes,
            last_call_s=self._last_call_s,
            timeout_s=self._join_timeout_s,
            endpoints=self._endpoints,
            standby=True,
            team=jobs.derive_job_name("team", jobs.qualify_job_name(self._parameters.run_id)),
        )
        try:
            formed = client.jobs.join(request)
        except errors.DeadlineExceeded as error:
            raise RendezvousTimeoutError(str(error)) from None
        except errors.PeerUnreachable as error:
            raise RendezvousConnectionError(str(error)) from None
        except errors.FrogError as error:
            closure = client.jobs.closed_jobs.get(self._job)
            if closure is None:
                raise RendezvousError(str(error)) from None
            # `spare` means that the launcher was still waiting for a free slot when the job was closed. torch
            # treats a graceful exit as success.
            error_class = RendezvousGracefulExitError if closure.spare else RendezvousClosedError
            raise error_class(closure.text) from None
        store = LauncherStore.from_round(client, formed, timedelta(seconds=self._join_timeout_s))
        master_host = host_of(formed.participants[0].address)
        # No server listens at this address. It is for scripts that read MASTER_ADDR or open their own store.
        master = RendezvousStoreInfo.build(formed.node_rank, PrefixStore("launcher", store), master_host)
        address = master.master_addr
        port = master.master_port
        set_for_children("FROGZMQ_STORE", store_variable(formed.round, store.machines, address, port))
        set_for_children("FROGZMQ_NNODES", f"{request.min_size}:{request.max_size}")
        log_routine(
            logger,
            "Job %r is starting on %s. This is machine %d of %d.",
            self._job,
            ", ".join(participant.name for participant in formed.participants),
            formed.node_rank,
            len(formed.participants),
        )
        return RendezvousInfo(store, formed.node_rank, len(formed.participants), master)

    def _ensure_connected(self) -> Client:
        if self._client is None or self._client.connection.lost is not None:
            try:
                self._client = Client()
            except errors.FrogError as error:
                raise RendezvousConnectionError(str(error)) from None
            self._client.jobs.on_note = lambda text: logger.warning("%s", text)
            self._warned_unresponsive = False
        return self._client

    def is_closed(self) -> bool:
        client = self._client
        if client is not None and client.connection.lost is None:
            client.connection.pump()
        return self._closed or (client is not None and self._job in client.jobs.closed_jobs)

    def set_closed(self) -> None:
        """Close the job, so that no current participant starts another round. Running workers continue."""
        if not self.is_closed():
            try:
                if self._client is not None and self._client.connection.lost is not None:
                    raise self._client.connection.lost  # A new peer would not know the other launchers.
                self._ensure_connected().jobs.close(self._job, "its launcher has finished")
            except errors.FrogError as error:
                raise RendezvousConnectionError(f"Cannot close job {self._job!r}: {error}") from None
        self._closed = True

    def num_nodes_waiting(self) -> int:
        """Return how many launchers are waiting to join. If any are, torchrun restarts all workers."""
        try:
            return self._client.jobs.num_waiting() if self._client is not None else 0
        except errors.FrogError as error:
            # Warn only once, because torchrun polls many times per second. There is no need to raise,
            # because the workers use the same peer and will report the failure.
            if not self._warned_unresponsive:
                logger.warning("Cannot query the local peer for waiting launchers: %s", error)
            self._warned_unresponsive = True
            return 0

    def get_run_id(self) -> str:
        return self._parameters.run_id

    def shutdown(self) -> bool:
        """Close the job and disconnect from the peer. Return False if notifying the others failed."""
        notified = True
        if self._client is not None:
            try:
                if not self._client.jobs.has_team:
                    self.set_closed()
            except RendezvousError as error:
                logger.warning("%s", error)
                notified = False
            self._client.close(True, "the launcher has finished")
        self._closed = True
        return notified
