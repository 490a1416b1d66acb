"""Fetches a state or the results of recent steps from several donors at once."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import numpy as np

from frogzmq.backend.state_content import Assembly, Content
from frogzmq.backend.tensors import Bytes
from frogzmq.client.group import GroupHandle
from frogzmq.client.messages import MessageHandle
from frogzmq.errors import FrogError, IntegrityError
from frogzmq.team.protocol.events import Transfer
from frogzmq.team.schedule import name_of
from frogzmq.team.session import TeamSession, is_recoverable
from frogzmq.team.state import channel
from frogzmq.wire.team import STATE_CHUNK_BYTES, Position, StateOffer, StateRequest

T = TypeVar("T")

# Limits on the requests in flight to one donor. It gets more as it delivers, so faster donors send more.
WINDOW_BYTES = 4 * STATE_CHUNK_BYTES
WINDOW_CHUNKS = 32


class Fetcher:
    """Carries out the ``FetchResults`` and ``FetchState`` tasks of a member."""

    def __init__(self, session: TeamSession) -> None:
        self._session = session
        self._transfer: Transfer | None = None
        self._groups: dict[str, GroupHandle] = {}  # by donor ID
        self._names: dict[str, str] = {}
        self._upcoming_step = 0
        # The chunks of a state whose donors were lost before it was complete.
        self._salvaged: dict[str, Bytes] = {}

    @property
    def connected_donors(self) -> frozenset[str]:
        return frozenset(self._groups)

    def connect(self, transfer: Transfer) -> None:
        if transfer is self._transfer:
            return
        self.close()
        self._transfer = transfer
        session = self._session
        donors = {member.beat.id: member for member in transfer.donors}
        self._names = {donor_id: str(member) for donor_id, member in donors.items()}

        def join(donor_id: str) -> GroupHandle:
            return session.join_group(
                session.control,
                name_of(transfer.id, donor_id),
                channel.GROUP_NAME,
                [session.machine.roster.me, donors[donor_id]],
                lambda: session.machine.backlog.donor_problem(transfer, donors[donor_id]),
            )

        self._groups = self._for_each_donor(list(donors), join)

    def close(self) -> None:
        self._transfer = None
        for donor_id in list(self._groups):
            self._groups.pop(donor_id).leave(True, channel.ENDED)

    def fetch_results(self, position: Position) -> list[Content] | None:
        """Return the results after ``position``: an empty list if the donors were lost, None if not kept."""
        offers = self._request_offers(StateRequest(what="steps", lineage=position.lineage))
        self._upcoming_step = max([position.step, *(offer.soon for offer in offers.values())])
        available = [offer.manifests for offer in offers.values() if offer.manifests is not None]
        if offers and not available:
            return None
        assembly = Assembly(max(available, key=len, default=[]))
        self._download(assembly, offers)
        return [] if assembly.missing else assembly.contents()

    def fetch_state(
        self, step: int, own: Content | None, *local_sources: Callable[[str], Bytes | None]
    ) -> Content | None:
        """Return the donors' state at ``step`` or later, or None if they were lost.

        Chunks that are in ``own`` or in one of ``local_sources`` are not downloaded.
        """
        started_at = time.monotonic()
        offers = self._request_offers(StateRequest(what="state", step=self._upcoming_step))
        manifests = [manifest for offer in offers.values() for manifest in offer.manifests or ()]
        manifests = [manifest for manifest in manifests if manifest.position.step >= step]
        if not manifests:
            return None
        holders = Counter(digest for each in manifests for entry in each.tensors for digest in entry.chunks)
        best = max(
            manifests, key=lambda each: sum(holders[d] for entry in each.tensors for d in entry.chunks)
        )
        assembly = Assembly([best])
        total_bytes = assembly.missing_bytes
        own_chunks = {digest: chunk.data for digest, chunk in own.chunks.items()} if own else {}
        assembly.fill((own_chunks | self._salvaged).get)
        for source in local_sources:
            assembly.fill(source)
        downloaded_bytes = assembly.missing_bytes
        senders = self._download(assembly, offers)
        self._salvaged = assembly.found if assembly.missing else {}
        if assembly.missing:
            return None
        unit, unit_bytes = ("MB", 1e6) if total_bytes >= 1e5 else ("kB", 1e3)
        self._session.log(
            f"This member has the state of step {best.position.step}. It downloaded "
            f"{downloaded_bytes / unit_bytes:.2f} of {total_bytes / unit_bytes:.2f} {unit} from {senders} "
            f"member{'s' * (senders != 1)} in {time.monotonic() - started_at:.1f} s."
        )
        return assembly.contents()[0]

    def _for_each_donor(self, donor_ids: list[str], action: Callable[[str], T]) -> dict[str, T]:
        """Run ``action`` for all donors concurrently, and disconnect from those for which it fails."""
        results = {}
        with ThreadPoolExecutor(max(1, len(donor_ids)), "frogzmq-fetch") as threads:
            for donor_id, future in [(each, threads.submit(action, each)) for each in donor_ids]:
                try:
                    results[donor_id] = future.result()
                except FrogError as error:
                    if not is_recoverable(error):
                        self._session.log(
                            f"Cannot fetch the training state from {self._names[donor_id]}: {error}"
                        )
                    if donor_id in self._groups:
                        self._groups.pop(donor_id).leave(True, str(error))
                except BaseException:  # after Ctrl-C, the other threads end when their groups are closed
                    self.close()
                    raise
        return results

    def _request_offers(self, request: StateRequest) -> dict[str, StateOffer]:
        def request_offer(donor_id: str) -> StateOffer:
            group = self._groups[donor_id]
            channel.send_request(group, request)
            return channel.receive_offer(group)

        return self._for_each_donor(list(self._groups), request_offer)

    def _download(self, assembly: Assembly, offers: dict[str, StateOffer]) -> int:
        """Download the missing chunks that the remaining donors have. Return how many donors sent any."""
        senders: set[str] = set()
        claimed_by: dict[str, str] = {}

        def download_from(donor_id: str) -> None:
            group = self._groups[donor_id]
            window = deque[tuple[str, Bytes, MessageHandle]]()
            entries = [entry for manifest in offers[donor_id].manifests or () for entry in manifest.tensors]

            def receive_oldest() -> None:
                digest, buffer, message = window.popleft()
                message.wait()
                if not assembly.put(digest, buffer):
                    raise IntegrityError(
                        f"Chunk {digest[:16]} does not match its digest. Check that machine's memory."
                    )
                senders.add(donor_id)

            for digest, dtype in {d: entry.dtype for entry in entries for d in entry.chunks}.items():
                if claimed_by.setdefault(digest, donor_id) == donor_id and digest in assembly.missing:
                    buffer = np.empty_like(assembly.missing[digest][0])
                    message = group.messages.receive(channel.DONOR_RANK, channel.TAG, dtype, [buffer])
                    window.append((digest, buffer, message))
                    channel.send_request(group, StateRequest(what="chunk", digest=digest))
                    while len(window) >= WINDOW_CHUNKS or sum(len(row[1]) for row in window) >= WINDOW_BYTES:
                        receive_oldest()
            while window:
                receive_oldest()

        donor_ids: list[str] = []
        while assembly.missing and donor_ids != list(self._groups):  # repeat for the chunks of a lost donor
            donor_ids = list(self._groups)
            claimed_by.clear()
            self._for_each_donor(donor_ids, download_from)
        return len(senders)
