"""Requests to a worker, authenticated and encrypted from process to process.

Neither the peers nor the connections between them are trusted. A request is the sender's public key followed
by a sealed message, and the reply is sealed with the request's salt as its context. To prevent replay, a
request contains a *ticket*: a random value that the worker replaces regularly and sends with every reply. The
worker remembers the requests that it has accepted with the current and the previous ticket.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable
from typing import Annotated, TypeAlias, TypeVar

from pydantic import Field

from frogzmq.base.types import PeerId
from frogzmq.errors import FrogError, IntegrityError, from_code
from frogzmq.fabric.client.calls import RemoteCalls
from frogzmq.fabric.keys.keys import KeyPair, peer_id_of
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import parse_json
from frogzmq.fabric.wire.launch import StatusRequest, WorkerRequest, WorkerStatus
from frogzmq.fabric.wire.messages.base import Name, Text, WireModel
from frogzmq.fleet.remote.sealing import SALT_BYTES, seal, unseal

ReplyT = TypeVar("ReplyT", bound=WireModel)
RequestHandler: TypeAlias = Callable[[str, WorkerRequest], WireModel]

SERVICE = "worker"
TICKET_INTERVAL_S = 60.0
MAX_REQUESTS_PER_TICKET = 1 << 14
TICKET_ATTEMPTS = 3
BODY_BYTES = limits.CALL_BYTES - 4096  # of a request or a reply, without the header and the encryption
_KEY_CHARS = 40


class _Request(WireModel):
    ticket: Name
    request: Annotated[WorkerRequest, Field(discriminator="type")]


class _ReplyHeader(WireModel):
    """The first line of a reply. The second is the result."""

    ticket: Name
    stale: bool = False  # the request was not executed, and must be repeated with the new ticket
    code: Name = ""
    text: Text = ""


class WorkerChannel:
    """Sends requests to workers in the name of ``keys``. Thread-safe."""

    def __init__(self, calls: RemoteCalls, keys: KeyPair) -> None:
        self._calls = calls
        self._keys = keys
        self._tickets: dict[str, str] = {}

    def request(self, key: str, request: WorkerRequest, reply_type: type[ReplyT], timeout_s: float) -> ReplyT:
        """Send a request to the worker that has the public ``key``, and return its reply.

        Raises:
            ServiceUnavailable: That machine runs no worker.
            FrogError: The machine cannot be reached, or the worker has refused the request.
        """
        deadline = time.monotonic() + timeout_s
        for _ in range(TICKET_ATTEMPTS):
            plaintext = _Request(ticket=self._tickets.get(key, ""), request=request).model_dump_json()
            sealed = seal(self._keys, key, b"request", plaintext.encode())
            body = self._keys.public.encode() + sealed
            remaining_s = round(max(deadline - time.monotonic(), 0.1), 1)
            reply = self._calls.call(peer_id_of(key), SERVICE, body, remaining_s)
            line, _, result = unseal(self._keys, key, b"reply" + sealed[:SALT_BYTES], reply).partition(b"\n")
            header = parse_json(_ReplyHeader, line)
            self._tickets[key] = header.ticket
            if header.code:
                raise from_code(header.code, header.text)
            if not header.stale:
                return parse_json(reply_type, result)
        raise IntegrityError(
            f"The worker on {peer_id_of(key)} rejected {TICKET_ATTEMPTS} requests as outdated."
        )


def read_status(channel: WorkerChannel, key: str, timeout_s: float, only: str | None = None) -> WorkerStatus:
    """Return a worker's status with all its jobs, or ``only`` one job or sweep."""
    page = status = channel.request(key, StatusRequest(only=only), WorkerStatus, timeout_s)
    jobs, queue = list(page.jobs), list(page.queue)
    limit = 2 * (limits.UNFETCHED_JOBS + limits.QUEUED_JOBS)
    while page.has_more and (page.jobs or page.queue) and len(jobs) + len(queue) <= limit:
        oldest = min((job.created_at, job.id) for job in (*page.jobs, *page.queue))
        page = channel.request(key, StatusRequest(before=oldest, only=only), WorkerStatus, timeout_s)
        jobs += page.jobs
        queue += page.queue
    return status.model_copy(update={"jobs": jobs, "queue": queue, "has_more": False})


class WorkerEndpoint:
    """Authenticates requests and passes them to ``handler(sender's public key, request)``.

    Register it with ``calls.serve(SERVICE, endpoint)``. The handler decides whether the sender is allowed,
    and refuses by raising a ``FrogError``.
    """

    def __init__(
        self, keys: KeyPair, handler: RequestHandler, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._keys = keys
        self._handler = handler
        self._clock = clock
        self._lock = threading.Lock()
        self._ticket = ""
        self._issued_at = 0.0
        self._accepted: dict[str, set[bytes]] = {}  # for each valid ticket, the salts of its requests

    def __call__(self, caller: PeerId, body: bytes) -> bytes:
        sender = body[:_KEY_CHARS].decode("ascii", "replace")
        if peer_id_of(sender) != caller:
            raise IntegrityError("The request was not sealed with the key of the machine that sent it.")
        sealed = body[_KEY_CHARS:]
        salt = sealed[:SALT_BYTES]
        message = parse_json(_Request, unseal(self._keys, sender, b"request", sealed))
        is_fresh = self._accept(message.ticket, salt)
        result = code = text = ""
        if is_fresh:
            try:
                result = self._handler(sender, message.request).model_dump_json()
            except FrogError as error:
                code, text = type(error).__name__, limits.clip(str(error))
        header = _ReplyHeader(ticket=self._ticket, stale=not is_fresh, code=code, text=text)
        return seal(self._keys, sender, b"reply" + salt, f"{header.model_dump_json()}\n{result}".encode())

    def _accept(self, ticket: str, salt: bytes) -> bool:
        """Return whether a request is recent and is not a replay."""
        with self._lock:
            now = self._clock()
            age_s = now - self._issued_at
            current = self._accepted.get(self._ticket)
            if current is None or age_s >= TICKET_INTERVAL_S or len(current) >= MAX_REQUESTS_PER_TICKET:
                self._accepted = {}
                if current is not None and age_s < 2 * TICKET_INTERVAL_S:
                    self._accepted[self._ticket] = current
                self._ticket = secrets.token_hex(16)
                self._issued_at = now
                self._accepted[self._ticket] = set()
            salts = self._accepted.get(ticket)
            if salts is None or salt in salts or len(salts) >= 2 * MAX_REQUESTS_PER_TICKET:
                return False
            salts.add(salt)
            return True
