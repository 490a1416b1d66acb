"""Catching up: donors hand out their state and the outcomes of their last steps, beside their training.

A state is old by the time that it has arrived. So donors keep the mean gradients of the steps since, a third
of the bytes of a state with Adam, and the newcomer replays them. A member whose step was broken off while
others finished it gets that one step in the same way. Each donor has a group of two with who fetches, so a
death costs only the chunks that were under way there.
"""

from __future__ import annotations

import ctypes
import secrets
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

import numpy as np
from pydantic import ValidationError

from frogzmq.backend.tensors import Bytes
from frogzmq.client.group import GroupHandle
from frogzmq.client.messages import MessageHandle
from frogzmq.errors import FrogError, IntegrityError, WireError
from frogzmq.team.membership import ACTIVE, CatchUp, Mate
from frogzmq.team.schedule import name_of
from frogzmq.team.session import LOOK_S, TeamSession, outlive
from frogzmq.team.state.content import Assembly, Content, StateChunk
from frogzmq.wire.limits import TEAM_OFFER_BYTES
from frogzmq.wire.messages import TeamPhase
from frogzmq.wire.team import REQUEST_BYTES, STATE_CHUNK_BYTES, Position, StateOffer, StateRequest

T = TypeVar("T")

KEPT_STEPS = 2  # outcomes that are always kept: who missed more has as little to fetch with the state
# kept for who fetches; beyond both, the team waits for it
MOST_STEPS = 8
MOST_BYTES = 128 << 20
STEP_BYTES = 64 << 10  # what an outcome costs beside its tensors
OFFERED_STEPS = 64
SOON_S = 0.3  # time for a request to reach all donors, so that they copy the state of one step
PATIENCE_S = 2.0  # how long a donor waits to reach that step
YIELDED = 0.3  # part of an exchange's time for which a donor leaves its line to a newcomer after each step
# asked of one donor at a time
WINDOW_BYTES = 4 * STATE_CHUNK_BYTES
WINDOW_CHUNKS = 32


def _send(group: GroupHandle, data: bytes) -> None:
    group.messages.send(1 - group.rank, 0, "uint8", np.frombuffer(data, np.uint8)).wait()


def _receive(group: GroupHandle, size: int) -> bytes:
    room = np.empty(size, np.uint8)
    group.messages.receive(1 - group.rank, 0, "uint8", [room]).wait()
    return room.tobytes()


def _request(group: GroupHandle, request: StateRequest) -> None:
    _send(group, request.model_dump_json().encode().ljust(REQUEST_BYTES))


class LoggedStep(NamedTuple):
    parent: str  # the lineage before it
    outcome: Content
    nbytes: int


class Donor:
    """A member's side that gives. ``state`` reads the state dicts, in any thread while they stand still."""

    def __init__(self, session: TeamSession, position: Position, state: Callable[[], Any]) -> None:
        self._session = session
        self._position = position
        self._state = state
        self._turn = threading.Condition()
        self._still = False
        self._log: deque[LoggedStep] = deque()
        self._needs: dict[str, int] = {}  # by fetch: the step after which it needs every outcome
        self._awaited: dict[str, int] = {}  # by fetch: the step whose state it waits for
        self._copies: weakref.WeakValueDictionary[str, Content] = weakref.WeakValueDictionary()
        self._threads: dict[str, threading.Thread] = {}
        self._stepped_at: deque[float] = deque(maxlen=16)

    # ---------------------------------------------------------------- the training thread
    def stands(self, position: Position) -> None:
        """The state is that of ``position`` until ``changes``: a step alters it only after backward."""
        with self._turn:
            self._position = position
            self._still = True
            self._turn.notify_all()
            self._turn.wait_for(lambda: all(at > position.step for at in self._awaited.values()), PATIENCE_S)

    def changes(self, outcome: Content | None, nbytes: int = 0) -> None:
        """The state is about to change: by a step's ``outcome``, or for another altogether."""
        with self._turn:
            self._still = False
            if outcome is None:
                self._log.clear()
                return
            self._log.append(LoggedStep(self._position.lineage, outcome, nbytes + STEP_BYTES))
            self._position = outcome.position
            self._stepped_at.append(time.monotonic())
            self._trim()

    def make_room(self, exchange_s: float) -> None:
        """Between two steps: steps that fill the line would leave a newcomer behind for ever."""
        began = time.monotonic()
        while self._needs and time.monotonic() - began < self._session.timeout_s:
            with self._session.changed:
                joining = self._session.membership.mates(TeamPhase.JOINING)
            with self._turn:
                full = len(self._log) > MOST_STEPS and sum(step.nbytes for step in self._log) > MOST_BYTES
                left = LOOK_S if full else began + YIELDED * exchange_s - time.monotonic()
                if left <= 0 or not any(mate.beat.fetch in self._needs for mate in joining):
                    return
                self._turn.wait(min(left, LOOK_S))

    def copy(self) -> Content:
        """The state, while it stands still; all who want it at one step share a copy."""
        with self._turn:
            content = self._copies.get(self._position.lineage)
            if content is None:
                content = self._copies[self._position.lineage] = Content.copy_of(
                    self._position, self._state()
                )
            return content

    def close(self) -> None:
        """After the session: no thread is to be inside torch when the interpreter ends."""
        for thread in list(self._threads.values()):
            thread.join(2 * PATIENCE_S)
        self._log.clear()

    def _trim(self) -> None:
        needed = min([self._position.step - KEPT_STEPS, *self._needs.values()])
        while self._log and self._log[0].outcome.position.step <= needed:
            self._log.popleft()

    # ------------------------------------------------------------ a thread for each who fetches
    def look(self) -> None:
        """Serve whoever has named this member in its heartbeat."""
        asking = self._asking()
        self._threads = {key: each for key, each in self._threads.items() if key in asking or each.is_alive()}
        for fetch in asking.keys() - self._threads.keys():
            pair = [asking[fetch], self._session.membership.me]
            thread = threading.Thread(
                target=self._give, args=[fetch, pair], name="frogzmq-donor", daemon=True
            )
            thread.start()
            self._threads[fetch] = thread

    def _asking(self) -> dict[str, Mate]:
        mates = self._session.membership.mates(TeamPhase.JOINING, TeamPhase.READY)
        return {mate.beat.fetch: mate for mate in mates if self._session.id in mate.beat.donors}

    def _give(self, fetch: str, pair: list[Mate]) -> None:
        try:
            self._serve(fetch, pair)
        finally:
            with self._turn:
                self._needs.pop(fetch, None)
                self._trim()
            # glibc keeps what a thread has freed for that thread: a copy of the state for every newcomer.
            getattr(ctypes.CDLL(None), "malloc_trim", int)(0)

    def _serve(self, fetch: str, pair: list[Mate]) -> None:
        session = self._session
        group = None
        try:
            group = session.join(
                session.control,
                name_of(fetch, session.id),
                "state transfer",
                pair,
                lambda: "" if fetch in self._asking() else "the state transfer has ended",
            )
            offered: dict[str, StateChunk] = {}
            while True:
                request = StateRequest.model_validate_json(_receive(group, REQUEST_BYTES))
                if request.what == "chunk":
                    data, dtype = offered[request.digest]
                    group.messages.send(0, 0, dtype, data).wait()
                    continue
                steps = request.what == "steps"
                contents = (
                    self._steps(fetch, request.lineage) if steps else self._at(fetch, request.step, group)
                )
                offered = {digest: chunk for each in contents or () for digest, chunk in each.chunks.items()}
                manifests = None if contents is None else [each.manifest for each in contents]
                offer = StateOffer(manifests=manifests, soon=self._soon()).model_dump_json().encode()
                _send(group, len(offer).to_bytes(8, "little"))
                _send(group, offer)
        except Exception as error:  # who fetches turns to the others
            if not outlive(error):
                session.tell(f"Cannot send the training state to {pair[0]}: {error!r}")
            if group is not None:
                group.leave(True, str(error))

    def _steps(self, fetch: str, lineage: str) -> list[Content] | None:
        with self._turn:
            log = list(self._log)
            lineages = [*(step.parent for step in log), self._position.lineage]
            if lineage not in lineages:
                return None
            after = log[lineages.index(lineage) :]
            self._needs[fetch] = self._position.step - len(after)
            self._trim()
            return [step.outcome for step in after[:OFFERED_STEPS]]

    def _at(self, fetch: str, step: int, group: GroupHandle) -> list[Content] | None:
        with self._turn:
            self._awaited[fetch] = step
            try:
                self._turn.wait_for(lambda: self._still and self._position.step >= step, PATIENCE_S)
                self._awaited[fetch] = 0
                while not self._turn.wait_for(lambda: self._still, LOOK_S):
                    if group.left or group.error():  # who asks has the deadline
                        return None
                self._needs[fetch] = self._position.step
                return [self.copy()]
            finally:
                del self._awaited[fetch]
                self._turn.notify_all()

    def _soon(self) -> int:
        with self._turn:
            step = self._position.step
            times = list(self._stepped_at)
            now = time.monotonic()
        if not times or self._session.membership.me.beat.phase != TeamPhase.TRAINING:
            return step
        return step + int(SOON_S * (len(times) - 1) / max(now - times[0], 1e-3))


class Fetcher:
    """A member's side that takes. Each donor is asked for more as it delivers, so each gives what it can."""

    def __init__(self, session: TeamSession) -> None:
        self._session = session
        self._groups: dict[str, GroupHandle] = {}
        self._names: dict[str, str] = {}
        self._soon = 0
        self._salvaged: dict[str, Bytes] = {}  # of a state whose donors went before it was whole

    def connect(self, decision: CatchUp) -> None:
        """Meet the donors; those met before stay if they will do, as they keep the steps since."""
        if decision.ahead & self._groups.keys():
            return
        self.close()
        session = self._session
        fetch = secrets.token_hex(16)
        donors = {mate.beat.id: mate for mate in decision.donors}
        self._names = {donor: str(mate) for donor, mate in donors.items()}
        session.announce(fetch=fetch, donors=list(donors))

        def meet(donor: str) -> GroupHandle:
            def broken() -> str:
                there = {(beat.id, who.instance) for who, beat in session.membership.mates(*ACTIVE)}
                wanted = session.membership.me.beat.fetch == fetch
                return (
                    ""
                    if wanted and (donor, donors[donor].who.instance) in there
                    else "the member that was sending the state is no longer available"
                )

            pair = [session.membership.me, donors[donor]]
            return session.join(session.control, name_of(fetch, donor), "state transfer", pair, broken)

        self._groups = self._with_each(list(donors), meet)

    def close(self) -> None:
        self._session.update(fetch="", donors=[])
        for donor in list(self._groups):
            self._groups.pop(donor).leave(True, "the state transfer has ended")

    def steps(self, position: Position) -> list[Content] | None:
        """Outcomes of the steps after ``position``, none where donors were lost; None: nobody keeps them."""
        offers = self._ask(StateRequest(what="steps", lineage=position.lineage))
        self._soon = max([position.step, *(offer.soon for offer in offers.values())])
        known = [offer.manifests for offer in offers.values() if offer.manifests is not None]
        if offers and not known:
            return None
        assembly = Assembly(max(known, key=len, default=[]))
        self._gather(assembly, offers)
        return [] if assembly.missing else assembly.contents()

    def state(self, own: Content, *at_hand: Callable[[str], Bytes | None]) -> Content | None:
        """The donors' state, but for what is in ``own`` or ``at_hand``; None where they were lost."""
        began = time.monotonic()
        offers = self._ask(StateRequest(what="state", step=self._soon))
        manifests = [manifest for offer in offers.values() for manifest in offer.manifests or ()]
        manifests = [manifest for manifest in manifests if manifest.position.step >= own.position.step]
        if not manifests:
            return None
        holders = Counter(digest for each in manifests for entry in each.tensors for digest in entry.chunks)
        best = max(
            manifests, key=lambda each: sum(holders[d] for entry in each.tensors for d in entry.chunks)
        )
        assembly = Assembly([best])
        whole = assembly.missing_bytes
        mine = {digest: chunk.data for digest, chunk in own.chunks.items()} | self._salvaged
        assembly.fill(mine.get)
        for look_up in at_hand:
            assembly.fill(look_up)
        lacked = assembly.missing_bytes
        givers = self._gather(assembly, offers)
        self._salvaged = assembly.found if assembly.missing else {}
        if assembly.missing:
            return None
        self._session.tell(
            f"This member has the state of step {best.position.step}. It downloaded {lacked / 1e6:.2f} of "
            f"{whole / 1e6:.2f} MB from {givers} member{'s' * (givers != 1)} in "
            f"{time.monotonic() - began:.1f} s."
        )
        return assembly.contents()[0]

    def _with_each(self, donors: list[str], do: Callable[[str], T]) -> dict[str, T]:
        """Do something with all donors at once; those with whom it fails are dropped."""
        results = {}
        with ThreadPoolExecutor(max(1, len(donors)), "frogzmq-fetch") as threads:
            for donor, future in [(donor, threads.submit(do, donor)) for donor in donors]:
                try:
                    results[donor] = future.result()
                except FrogError as error:
                    if not outlive(error):
                        self._session.tell(
                            f"Cannot fetch the training state from {self._names[donor]}: {error}"
                        )
                    if donor in self._groups:
                        self._groups.pop(donor).leave(True, str(error))
                except BaseException:  # Ctrl-C: the other threads end with their groups
                    self.close()
                    raise
        return results

    def _ask(self, request: StateRequest) -> dict[str, StateOffer]:
        def ask(donor: str) -> StateOffer:
            group = self._groups[donor]
            _request(group, request)
            size = int.from_bytes(_receive(group, 8), "little")
            if size > TEAM_OFFER_BYTES:
                raise WireError(f"Its manifests have {size} bytes, but the limit is {TEAM_OFFER_BYTES}.")
            try:
                return StateOffer.model_validate_json(_receive(group, size))
            except ValidationError as error:
                raise WireError(f"Its manifest is malformed: {error.errors()[0]['msg']}.") from None

        return self._with_each(list(self._groups), ask)

    def _gather(self, assembly: Assembly, offers: dict[str, StateOffer]) -> int:
        """Fetch what is missing, as far as living donors have it; how many gave something."""
        givers: set[str] = set()
        claims: dict[str, str] = {}

        def draw(donor: str) -> None:
            group = self._groups[donor]
            window = deque[tuple[str, Bytes, MessageHandle]]()
            entries = [entry for manifest in offers[donor].manifests or () for entry in manifest.tensors]

            def take() -> None:
                digest, room, message = window.popleft()
                message.wait()
                if not assembly.put(digest, room):
                    raise IntegrityError(
                        f"Chunk {digest[:16]} does not match its digest. Check that machine's memory."
                    )
                givers.add(donor)

            for digest, dtype in {d: entry.dtype for entry in entries for d in entry.chunks}.items():
                if claims.setdefault(digest, donor) == donor and digest in assembly.missing:
                    room = np.empty_like(assembly.missing[digest][0])
                    window.append((digest, room, group.messages.receive(1, 0, dtype, [room])))
                    _request(group, StateRequest(what="chunk", digest=digest))
                    while len(window) >= WINDOW_CHUNKS or sum(len(row[1]) for row in window) >= WINDOW_BYTES:
                        take()
            while window:
                take()

        donors: list[str] = []
        while assembly.missing and donors != list(self._groups):  # again for what a lost donor had claimed
            donors = list(self._groups)
            claims.clear()
            self._with_each(donors, draw)
        return len(givers)
