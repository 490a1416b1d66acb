"""A process's part in a job, and its calls to the job's key-value store."""

from __future__ import annotations

import hashlib
import ipaddress
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from frogzmq.addresses import DEFAULT_PORT, as_endpoint, is_dialable, tcp_endpoint
from frogzmq.client.connection import PeerSession, PendingReply, again
from frogzmq.errors import ConfigError, DeadlineExceeded, FrogError, GroupBroken, PeerUnreachable, from_code
from frogzmq.wire import local
from frogzmq.wire.limits import PLACES, STORE_CALLS, clip
from frogzmq.wire.messages import StoreCall, StoreOutcome

LOOK_UP_S = 8.0  # a resolver that nobody answers may take half a minute
GRACE_S = 8.0  # beyond a call's own time: for the peer's word on what is missing, or that its owner is silent
SILENCE_S = 20.0  # who waits for a free place is told so every few seconds: after this the peer is stuck
LOOK_S = 5.0


def places(text: str) -> list[str]:
    """Endpoints that ``--rdzv-endpoint``, ``host`` or ``host:port``, may mean; none for a loopback address.

    Nobody hosts anything there: it is the address of any machine that takes part. People name the port of
    another rendezvous, too (29400), so a peer's usual one is always among them. ``ConfigError`` where
    ``text`` is no address, ``PeerUnreachable`` where the name in it leads nowhere.
    """
    host, colon, port = text.strip().rpartition(":")
    any_port = colon and port == "0" and (":" not in host or host.endswith("]"))  # as in `localhost:0`
    endpoint = as_endpoint(host if any_port else text.strip(), DEFAULT_PORT)
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    ports = dict.fromkeys([int(port), DEFAULT_PORT])
    found = [address for address in look_up(host.strip("[]")) if is_dialable(address)]
    return [tcp_endpoint(address, port) for address in found for port in ports][:PLACES]


def look_up(host: str, patience_s: float = LOOK_UP_S) -> list[str]:
    """Addresses of a host; ``PeerUnreachable`` quotes the name that has none."""
    with suppress(ValueError):
        return [str(ipaddress.ip_address(host))]
    answers: queue.SimpleQueue[list[str] | str] = queue.SimpleQueue()

    def ask() -> None:
        try:
            rows = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            answers.put(list(dict.fromkeys(str(row[4][0]) for row in rows)))
        except (OSError, UnicodeError) as error:
            answers.put(str(getattr(error, "strerror", None) or error))

    threading.Thread(target=ask, name="frogzmq-name", daemon=True).start()
    try:
        answer = answers.get(timeout=patience_s)
    except queue.Empty:
        answer = f"no name server has answered in {patience_s:g} s"
    if isinstance(answer, str):
        raise PeerUnreachable(
            f"the name {host!r} leads nowhere from this machine: {answer}; give the address of any machine "
            "of the job, or none at all"
        )
    return answer


def job_name(name: str) -> str:
    if not 0 < len(name) <= 64 or not (name.isascii() and name.isprintable()):
        raise ConfigError(f"{name!r} cannot name a job: give it 1 to 64 letters, digits and signs")
    return name


def job_of(kind: str, name: str) -> str:
    """The job of a torchrun or a team; any name has one of its own."""
    try:
        return job_name(f"{kind} {name}")
    except ConfigError:  # too long, or in other letters
        plain = "".join(char for char in f"{kind} {name}" if char.isascii() and char.isprintable())
        return f"{plain[:40]} {hashlib.sha256(name.encode(errors='surrogatepass')).hexdigest()[:16]}"


class JobCalls:
    """Belongs to a ``Client``. The ``on_...`` callbacks run in whichever thread reads the socket."""

    def __init__(self, client: PeerSession) -> None:
        self._client = client
        self._formed = PendingReply()
        self._replies: dict[int, PendingReply] = {}
        self._next = 1
        self.over: dict[str, local.JobOver] = {}  # jobs that were closed while this process took part
        self._told_at = 0.0
        self.on_note: Callable[[str], None] = lambda text: None
        self.on_news: Callable[[local.JobNews], None] = lambda news: None
        self.on_heartbeat: Callable[[local.TeamHeard], None] = lambda heard: None
        self.has_team = False  # ``waiting`` has found that this launcher's workers are a team
        kinds = [kind for kind in local.KINDS if issubclass(kind, local.JobJson)]
        self.handlers: dict[type, Callable[[Any], None]] = dict.fromkeys(kinds, self._heard)

    # -------------------------------------------------------------------------- jobs
    def join(self, request: local.JobJoin) -> local.JobFormed:
        """Take part in a job; return when its round begins.

        Raises what the peer says is wrong, or ``DeadlineExceeded`` after ``request.timeout_s``, with who is
        missing; ``GroupBroken`` where somebody closes the job (``over`` has more).
        """
        self._client.check_usable()
        if request.job in self.over:
            raise GroupBroken(self.over[request.job].text)
        connection = self._client.connection
        reply = self._formed = PendingReply()
        connection.send_json(request)
        deadline = time.monotonic() + request.timeout_s + GRACE_S
        try:
            while not connection.wait_for(reply, deadline):
                deadline = self._told_at + SILENCE_S
                if connection.lost is not None or not request.stays or time.monotonic() >= deadline:
                    raise connection.lost or DeadlineExceeded(
                        f"job {request.job!r}: this machine's peer is silent"
                    )
            if reply.error is not None:
                raise again(reply.error)
        except BaseException:
            self.leave(False, "interrupted while it waited")
            raise
        assert isinstance(reply.value, local.JobFormed)
        return reply.value

    def leave(self, clean: bool, reason: str) -> None:
        self._client.say(local.JobLeave(clean=clean, reason=clip(reason)))

    def close(self, job: str, reason: str) -> None:
        """Have nobody who takes part in a job now begin another round of it."""
        self._client.connection.send_json(local.JobClose(job=job, reason=clip(reason)))

    def waiting(self) -> int:
        """How many participants wait to be let into the job of this process."""
        req, reply = self._send(local.JobLook(req=self._number()))
        try:
            self._wait(reply, LOOK_S)
        finally:
            self._replies.pop(req, None)
        assert isinstance(reply.value, local.JobSeen)
        self.has_team |= reply.value.team
        return reply.value.waiting

    # ------------------------------------------------------------------------- store
    def store(self, round_id: str, call: StoreCall) -> StoreOutcome:
        return self.store_all(round_id, [call])[0]

    def store_all(self, round_id: str, calls: Iterable[StoreCall]) -> list[StoreOutcome]:
        """Several operations at a time, in no order among each other; the first error is raised."""
        self._client.check_usable()
        todo = list(calls)
        outcomes = []
        for start in range(0, len(todo), STORE_CALLS // 2):
            batch = todo[start : start + STORE_CALLS // 2]
            sent = [self._ask(round_id, call) for call in batch]
            try:
                for call, (_, reply) in zip(batch, sent, strict=True):
                    self._wait(reply, call.wait_s)
                    assert isinstance(reply.value, local.StoreReply)
                    outcomes.append(reply.value.outcome)
                    if outcomes[-1].code:
                        raise from_code(outcomes[-1].code, outcomes[-1].text)
            finally:
                for req, _ in sent:
                    self._replies.pop(req, None)
        return outcomes

    def start(self, round_id: str, call: StoreCall) -> Callable[[], bytes | None]:
        """Begin an operation and do not wait; what is returned says its value, None while there is none."""
        _, reply = self._ask(round_id, call)
        return lambda: reply.value.outcome.value if isinstance(reply.value, local.StoreReply) else None

    def _ask(self, round_id: str, call: StoreCall) -> tuple[int, PendingReply]:
        return self._send(local.StoreRequest(req=self._number(), round=round_id, call=call))

    def _number(self) -> int:
        with self._client.lock:
            req, self._next = self._next, self._next % 0xFFFFFFFF + 1
        return req

    def _send(self, message: local.JobLook | local.StoreRequest) -> tuple[int, PendingReply]:
        reply = self._replies[message.req] = PendingReply()
        self._client.connection.send_json(message)
        return message.req, reply

    def _wait(self, reply: PendingReply, timeout_s: float) -> None:
        silent = DeadlineExceeded("timeout: no answer from this machine's peer")
        self._client.connection.answer(reply, timeout_s + GRACE_S, silent)

    # ------------------------------------------------------ messages (leader's thread)
    def _heard(self, message: local.JobJson) -> None:
        match message:
            case local.JobFormed():
                self._formed.resolve(message)
            case local.JobFailed():
                self._formed.resolve(error=from_code(message.code, message.text))
            case local.JobOver():
                self.over[message.job] = message
                self._formed.resolve(error=GroupBroken(message.text))
            case local.JobNote():
                self._told_at = time.monotonic()
                self.on_note(message.text)
            case local.JobNews():
                self.on_news(message)
            case local.TeamHeard():
                self.on_heartbeat(message)
            case local.JobSeen() | local.StoreReply():
                reply = self._replies.get(message.req)
                if reply is not None:
                    reply.resolve(message)

    def lost(self, error: FrogError) -> None:
        for reply in [self._formed, *list(self._replies.values())]:
            reply.resolve(error=error)
