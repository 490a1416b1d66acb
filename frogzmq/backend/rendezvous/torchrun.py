"""``torchrun --rdzv-backend=frogzmq``: launchers meet by their peers, with no address and no store to host.

Options by ``--rdzv-conf``: ``last_call_timeout`` (default 5: seconds to wait for more machines once the least
number is there) and ``join_timeout`` (default 600). ``--rdzv-id`` names the job. ``--rdzv-endpoint`` can be
left out: it is one more place where other machines are looked for (``client.jobs``).

It keeps what torch promises of its own (``RendezvousHandler``). A launcher that is done, has failed for
good, or has waited long enough closes the job for all who take part then; one that a signal ends does not.
Once all of them have gone the name is free, as it is with torch when the store that had it has ended. Who
comes when as many run the job as it may have waits for a free place, however long that takes. What differs:
nobody sends heartbeats, because peers notice who is gone; and the last call begins anew with each machine
that comes.

Workers that are a ``Team`` see to their membership themselves. Then a launcher that comes begins alone,
nobody is restarted for it, and one that ends neither waits for the others nor closes the job.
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
from frogzmq.client import jobs
from frogzmq.client.client import Client
from frogzmq.config import set_for_children, store_variable
from frogzmq.core.connections.contact import host_of
from frogzmq.wire.local import JobJoin

logger = logging.getLogger("frogzmq")

LAST_CALL_S = 5
JOIN_S = 600
EXIT_BARRIER = "torchelastic/agent/terminal_state"


def job_of(run_id: str) -> str:
    """The name under which the launchers of a run meet; any run id has one of its own."""
    if not run_id:
        raise ValueError("the run id (--rdzv-id) must not be empty")
    return jobs.job_of("torchrun", run_id)


class LauncherStore(FrogStore):
    """Lets a team's launcher pass the barrier at its exit: those that it began with may be long gone."""

    def add(self, key: str, amount: int) -> int:
        return 0 if self._passes(key) else super().add(key, amount)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        if not all(map(self._passes, keys)):
            super().wait(keys, timeout)

    def _passes(self, key: str) -> bool:
        return self.client.jobs.has_team and key.startswith(EXIT_BARRIER)


class FrogRendezvous(RendezvousHandler):
    """One launcher's part in a job; its workers use the round's store by ``env://``."""

    def __init__(self, parameters: RendezvousParameters) -> None:
        self._parameters = parameters
        self._job = job_of(parameters.run_id)
        self._last_call_s = self._seconds("last_call_timeout", LAST_CALL_S)
        self._join_s = self._seconds("join_timeout", JOIN_S) or JOIN_S
        self._client: Client | None = None
        self._closed = False
        self._silent = False  # it has been said that the peer does not answer
        self._at: list[str] = []
        if parameters.endpoint:  # not needed where the machines know each other
            try:
                self._at = jobs.places(parameters.endpoint)
            except errors.FrogError as error:
                raise RendezvousConnectionError(f"--rdzv-endpoint {parameters.endpoint}: {error}") from None

    def _seconds(self, name: str, default: int) -> float:
        seconds = self._parameters.get_as_int(name, default)
        if seconds is not None and seconds < 0:
            raise ValueError(f"--rdzv-conf {name}={seconds}: a number of seconds cannot be negative")
        return float(seconds or 0)

    def get_backend(self) -> str:
        return NAME

    def next_rendezvous(self) -> RendezvousInfo:
        if self._closed:
            raise RendezvousClosedError(f"job {self._job!r} was closed here")
        client = self._connected()
        request = JobJoin(
            job=self._job,
            slots=1,
            place=-1,
            low=self._parameters.min_nodes,
            high=self._parameters.max_nodes,
            last_call_s=self._last_call_s,
            timeout_s=self._join_s,
            at=self._at,
            stays=True,
            team=jobs.job_of("team", self._parameters.run_id),
        )
        try:
            formed = client.jobs.join(request)
        except errors.DeadlineExceeded as error:
            raise RendezvousTimeoutError(str(error)) from None
        except errors.PeerUnreachable as error:
            raise RendezvousConnectionError(str(error)) from None
        except errors.FrogError as error:
            over = client.jobs.over.get(self._job)
            if over is None:
                raise RendezvousError(str(error)) from None
            # torch ends a launcher that only stood by as one whose job is done.
            closed = RendezvousGracefulExitError if over.spare else RendezvousClosedError
            raise closed(over.text) from None
        store = LauncherStore.of(client, formed, timedelta(seconds=self._join_s))
        first = host_of(formed.seats[0].address)
        # Nothing listens there: for scripts that read MASTER_ADDR, or open a store of their own.
        master = RendezvousStoreInfo.build(formed.here, PrefixStore("launcher", store), first)
        address = master.master_addr
        port = master.master_port
        set_for_children("FROGZMQ_STORE", store_variable(formed.round, store.machines, address, port))
        set_for_children("FROGZMQ_NNODES", f"{request.low}:{request.high}")
        logger.warning(
            "job %r begins on %s: this is machine %d of %d",
            self._job,
            ", ".join(seat.name for seat in formed.seats),
            formed.here,
            len(formed.seats),
        )
        return RendezvousInfo(store, formed.here, len(formed.seats), master)

    def _connected(self) -> Client:
        if self._client is None or self._client.connection.lost is not None:
            try:
                self._client = Client()
            except errors.FrogError as error:
                raise RendezvousConnectionError(str(error)) from None
            self._client.jobs.on_note = lambda text: logger.warning("%s", text)
            self._silent = False
        return self._client

    def is_closed(self) -> bool:
        client = self._client
        if client is not None and client.connection.lost is None:
            client.connection.pump()
        return self._closed or (client is not None and self._job in client.jobs.over)

    def set_closed(self) -> None:
        """Have nobody who takes part now begin another round; what runs goes on."""
        if not self.is_closed():
            try:
                if self._client is not None and self._client.connection.lost is not None:
                    raise self._client.connection.lost  # a new peer would have nobody to tell
                self._connected().jobs.close(self._job, "its launcher is done")
            except errors.FrogError as error:
                raise RendezvousConnectionError(f"cannot close job {self._job!r}: {error}") from None
        self._closed = True

    def num_nodes_waiting(self) -> int:
        """How many launchers wait to be let in; where there are any, torchrun starts all workers anew."""
        try:
            return self._client.jobs.waiting() if self._client is not None else 0
        except errors.FrogError as error:
            if not self._silent:  # torchrun asks many times a second; the workers fail by themselves
                logger.warning("cannot ask this machine's peer who waits: %s", error)
            self._silent = True
            return 0

    def get_run_id(self) -> str:
        return self._parameters.run_id

    def shutdown(self) -> bool:
        """Close the job, and leave it and this machine's peer; whether the others were told."""
        told = True
        if self._client is not None:
            try:
                if not self._client.jobs.has_team:
                    self.set_closed()
            except RendezvousError as error:
                logger.warning("%s", error)
                told = False
            self._client.close(True, "the launcher is done")
        self._closed = True
        return told
