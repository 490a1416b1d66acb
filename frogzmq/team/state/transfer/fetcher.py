"""Fetches a state or the results of recent steps from several donors at once.

This takes three round trips: asking the donors for their offers, fetching the offered manifests, and fetching
the missing chunks. The peer divides the chunks among the donors' machines.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import cache
from typing import Literal, TypeVar

import numpy as np
from pydantic import BaseModel, ValidationError

from frogzmq.base.text import plural
from frogzmq.base.types import PeerId
from frogzmq.devices.conversion import Bytes
from frogzmq.errors import FrogError, GroupBroken, IntegrityError, WireError
from frogzmq.fabric.store import states
from frogzmq.fabric.wire.content import ChunkRef
from frogzmq.fabric.wire.team import Position, StateManifest, StateOffer, StateRequest
from frogzmq.team.driver import MachineDriver
from frogzmq.team.protocol.events import MemberInfo, Transfer
from frogzmq.team.session import is_recoverable, service_of
from frogzmq.team.state.content import Assembly, Content, StateChunk

_CORRUPT = "A chunk did not match its digest. Check that machine's memory."

M = TypeVar("M", bound=BaseModel)
Offers = dict[str, list[StateManifest] | None]
"""What each donor offers, by its ID. None if it does not have the requested data."""


class StateFetcher:
    """Carries out the ``FetchResults`` and ``FetchState`` tasks of a member."""

    def __init__(self, driver: MachineDriver) -> None:
        self._driver = driver
        self._session = driver.session
        self._timeout_s = driver.timeout_s + driver.timeouts.withdrawal_margin_s
        # The transfer and its remaining donors by ID. They are changed with the driver's lock held.
        self._transfer: Transfer | None = None
        self._donors: dict[str, MemberInfo] = {}
        self._interrupt = threading.Event()  # set when a donor has replied or is lost
        self._upcoming_step = 0
        # The chunks of a state whose donors were lost before it was complete.
        self._salvaged: dict[str, Bytes] = {}

    @property
    def connected_donors(self) -> frozenset[str]:
        with self._driver.lock:
            return frozenset(self._donors)

    def check_donors(self) -> None:
        """Stop waiting for donors that have failed, stalled or left. Hold the driver's lock."""
        backlog = self._driver.machine.backlog
        for donor_id, donor in list(self._donors.items()):
            if self._driver.failure or not backlog.can_fetch(self._transfer, donor):
                del self._donors[donor_id]
                self._interrupt.set()

    def fetch_results(self, transfer: Transfer, position: Position) -> list[Content] | None:
        """Return the results after ``position``: an empty list if the donors were lost, None if not kept."""
        with self._driver.lock:
            if transfer is not self._transfer:
                self._transfer = transfer
                self._donors = {member.beat.id: member for member in transfer.donors}
        replies = self._request_offers("steps", lineage=position.lineage)
        self._upcoming_step = max([position.step, *(reply.soon for reply in replies.values())])
        offers = self._read_manifests(replies)
        available = [manifests for manifests in offers.values() if manifests is not None]
        if offers and not available:
            return None
        assembly = Assembly(max(available, key=len, default=[]))
        self._download_tensors(assembly, offers)
        return [] if assembly.missing else assembly.contents()

    def fetch_state(
        self, step: int, own: dict[str, StateChunk], *local_sources: Callable[[str], Bytes | None]
    ) -> Content | None:
        """Return the donors' state at ``step`` or later, or None if they were lost.

        Chunks that are in ``own`` or in one of ``local_sources`` are not downloaded.
        """
        started_at = time.monotonic()
        offers = self._read_manifests(self._request_offers("state", step=self._upcoming_step))
        manifests = [manifest for offered in offers.values() for manifest in offered or ()]
        manifests = [manifest for manifest in manifests if manifest.position.step >= step]
        if not manifests:
            return None
        holders = Counter(chunk for manifest in manifests for chunk in states.data_chunks(manifest))
        best = max(manifests, key=lambda state: sum(holders[chunk] for chunk in states.data_chunks(state)))
        assembly = Assembly([best])
        total_bytes = assembly.missing_bytes
        own_chunks = {digest: chunk.data for digest, chunk in own.items()}
        assembly.fill((own_chunks | self._salvaged).get)
        for source in local_sources:
            assembly.fill(source)
        downloaded_bytes = assembly.missing_bytes
        senders = self._download_tensors(assembly, offers)
        self._salvaged = assembly.found if assembly.missing else {}
        if assembly.missing:
            return None
        if self._driver.machine.follower.is_following:  # it may do this every few steps
            return assembly.contents()[0]
        unit, unit_bytes = ("MB", 1e6) if total_bytes >= 1e5 else ("kB", 1e3)
        self._session.log(
            f"This member has the state of step {best.position.step}. It downloaded "
            f"{downloaded_bytes / unit_bytes:.2f} of {total_bytes / unit_bytes:.2f} {unit} from "
            f"{plural(senders, 'member')} in {time.monotonic() - started_at:.1f} s.",
            routine=True,
        )
        return assembly.contents()[0]

    def _drop(self, donor_id: str, error: FrogError) -> None:
        with self._driver.lock:
            donor = self._donors.pop(donor_id, None)
        if not is_recoverable(error) and donor is not None:
            self._session.log(f"Cannot fetch the training state from {donor}: {error}")

    def _remaining_donors(self) -> dict[str, MemberInfo]:
        """Return the donors. ``_interrupt`` is set as soon as one of them is lost."""
        with self._driver.lock:
            self.check_donors()
            self._interrupt.clear()
            return dict(self._donors)

    def _request_offers(
        self, what: Literal["steps", "state"], *, lineage: str = "", step: int = 0
    ) -> dict[str, StateOffer]:
        """Ask all donors concurrently, and wait until each has replied or is lost."""
        assert self._transfer is not None
        request = StateRequest(transfer=self._transfer.id, what=what, lineage=lineage, step=step)
        body = request.model_dump_json().encode()
        calls: dict[str, Future[bytes]] = {}
        for donor_id, donor in self._remaining_donors().items():
            calls[donor_id] = self._session.calls.submit(
                donor.who.peer, service_of(donor_id), body, self._timeout_s
            )
            calls[donor_id].add_done_callback(lambda _: self._interrupt.set())
        while not all(calls[donor_id].done() for donor_id in self._remaining_donors()):
            self._interrupt.wait(self._driver.timeouts.poll_interval_s)  # every call has a deadline
        replies = {}
        for donor_id, call in calls.items():
            try:
                if not call.cancel():
                    replies[donor_id] = _parse(StateOffer, call.result())
            except FrogError as error:
                self._drop(donor_id, error)
        return replies

    def _read_manifests(self, replies: dict[str, StateOffer]) -> Offers:
        """Download the offered manifests. One that several donors offer is downloaded once."""
        held = {
            donor_id: {ChunkRef(*chunk) for chunks in reply.manifests or () for chunk in chunks}
            for donor_id, reply in replies.items()
        }
        pieces: dict[str, bytes] = {}
        self._download(set().union(*held.values()), held, pieces.__setitem__)
        parse = cache(lambda chunks: _parse(StateManifest, b"".join(pieces[digest] for digest, _ in chunks)))
        offers: Offers = {}
        for donor_id, reply in replies.items():
            try:
                if any(chunk.digest not in pieces for chunk in held[donor_id]):
                    raise GroupBroken("It was lost before it had sent its manifests.")
                if reply.manifests is None:
                    offers[donor_id] = None
                else:
                    offers[donor_id] = [parse(tuple(chunks)) for chunks in reply.manifests]
            except FrogError as error:
                self._drop(donor_id, error)
        return offers

    def _download_tensors(self, assembly: Assembly, offers: Offers) -> int:
        """Download the missing chunks that the remaining donors have. Return how many donors supplied any."""

        def put(digest: str, data: bytes) -> None:
            if digest in assembly.missing:
                assembly.put(digest, np.frombuffer(data, np.uint8))

        held = {
            donor_id: {chunk for manifest in manifests or () for chunk in states.data_chunks(manifest)}
            for donor_id, manifests in offers.items()
        }
        wanted = [ChunkRef(digest, len(targets[0])) for digest, targets in assembly.missing.items()]
        return len(self._download(wanted, held, put))

    def _download(
        self,
        chunks: Iterable[ChunkRef],
        held: dict[str, set[ChunkRef]],
        on_chunk: Callable[[str, bytes], None],
    ) -> set[str]:
        """Fetch chunks from the donors that hold them. Return the donors whose machines sent any."""
        missing = {chunk.digest: chunk for chunk in chunks}
        senders: set[str] = set()

        def receive(digest: str, data: bytes) -> None:
            on_chunk(digest, data)
            missing.pop(digest, None)

        while missing:
            donors = self._remaining_donors()
            holders: dict[PeerId, set[str]] = {}
            useful = {}
            for donor_id, donor in donors.items():
                if digests := {chunk.digest for chunk in held.get(donor_id, ())} & missing.keys():
                    holders.setdefault(donor.who.peer, set()).update(digests)
                    useful[donor_id] = donor.who.peer
            if not holders:
                break
            try:
                report = self._session.store.fetch_chunks(
                    list(missing.values()),
                    holders,
                    receive,
                    stall_timeout_s=self._timeout_s,
                    cancel=self._interrupt,
                )
            except FrogError as error:
                for donor_id in useful:
                    self._drop(donor_id, error)
                break
            senders |= {donor_id for donor_id, peer in useful.items() if report.received.get(peer)}
            for donor_id in [donor_id for donor_id, peer in useful.items() if peer in report.corrupt]:
                self._drop(donor_id, IntegrityError(_CORRUPT))
            if not self._interrupt.is_set():  # otherwise, continue without the donor that was lost
                break
        return senders


def _parse(model: type[M], data: bytes) -> M:
    try:
        return model.model_validate_json(data)
    except ValidationError as error:
        raise WireError(f"Its manifest is malformed: {error.errors()[0]['msg']}.") from None
