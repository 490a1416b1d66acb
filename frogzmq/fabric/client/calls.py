"""Request/reply calls to processes on other machines, through the peers (see ``core.calls``)."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import TypeAlias

from frogzmq.base.platform import forks
from frogzmq.base.types import Closable, PeerId
from frogzmq.errors import FrogError, PeerUnreachable, WireError, from_code
from frogzmq.fabric.client.local_connection import LocalConnection
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages.calls import CallResult, FinishCall, IncomingCall, Serve, StartCall
from frogzmq.fabric.wire.messages.monitoring import WriteEvent

logger = logging.getLogger(__name__)

Handler: TypeAlias = Callable[[PeerId, bytes], bytes]
PEER_GRACE_S = 5.0  # The peer enforces a call's timeout. This much later, the peer itself counts as stuck.
REGISTRATION_TIMEOUT_S = 25.0
MAX_HANDLER_THREADS = 256
JOIN_TIMEOUT_S = 5.0


class RemoteCalls(Closable):
    """Calls the services of other processes, and provides services to them. Thread-safe; a context manager.

    The arguments are those of ``LocalConnection``. After the peer has stopped, ``lost`` holds the reason and
    every call fails. A long-lived process then creates a new object.

    Attributes:
        me: The identity of this machine's peer.
        directory: The peer's runtime directory.
    """

    def __init__(
        self,
        runtime_dir: Path | str | None = None,
        env: Mapping[str, str] | None = None,
        *,
        persistent: bool = False,
    ) -> None:
        self._connection = LocalConnection(runtime_dir, env, persistent=persistent)
        self.me = self._connection.welcome.who
        self.directory = self._connection.directory
        self.lost: FrogError | None = None
        self._lock = forks.lock()
        self._numbers = count(1)
        self._pending: dict[int, tuple[Future[bytes], float]] = {}  # with the deadline
        self._handlers: dict[str, Handler] = {}
        self._handler_threads: list[threading.Thread] = []
        self._reader = threading.Thread(target=self._read, name="frogzmq-calls", daemon=True)
        self._reader.start()

    def serve(self, service: str, handler: Handler) -> None:
        """Answer calls to ``service`` with ``handler(caller, body)``, which runs in a new thread each time.

        A ``FrogError`` that the handler raises is raised again in the caller. ``caller`` is authenticated
        only as far as the link is: a peer on the same machine can claim any identity.

        Raises:
            ConfigError: Another process on this machine provides the service.
        """
        self._handlers[service] = handler
        self._request(lambda req: Serve(req=req, service=service), REGISTRATION_TIMEOUT_S).result()

    def submit(self, peer: PeerId, service: str, body: bytes, timeout_s: float) -> Future[bytes]:
        """Start a call. The future always completes, and can be canceled.

        It raises ``ServiceUnavailable`` if no process on that machine provides the service,
        ``PeerUnreachable`` if the machine cannot be reached, ``VersionMismatch`` if it has another protocol
        version, and ``DeadlineExceeded`` after ``timeout_s``.
        """
        _check_size(body)
        timeout_s = min(max(timeout_s, 0.0), limits.CALL_TIMEOUT_S)
        return self._request(
            lambda req: StartCall(req=req, peer=peer, service=service, body=body, timeout_s=timeout_s),
            timeout_s,
        )

    def call(self, peer: PeerId, service: str, body: bytes, timeout_s: float) -> bytes:
        """Make a call and return the reply. See ``submit``."""
        return self.submit(peer, service, body, timeout_s).result()

    def log_event(self, kind: str, text: str) -> None:
        """Add an entry to this machine's event log."""
        self._connection.send(WriteEvent(kind=kind, text=limits.clip(text, limits.EVENT_CHARS)))

    def close(self) -> None:
        """Fail the pending calls, and wait a few seconds for running handlers."""
        self._connection.shutdown()
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        self._reader.join(JOIN_TIMEOUT_S)
        for thread in self._handler_threads:
            if thread is not threading.current_thread():
                thread.join(max(0.0, deadline - time.monotonic()))
        self._connection.close()

    def _request(self, build: Callable[[int], local.Json], timeout_s: float) -> Future[bytes]:
        future: Future[bytes] = Future()
        with self._lock:
            req = next(self._numbers)
            message = build(req)
            error = self.lost
            if error is None:
                self._pending[req] = future, time.monotonic() + timeout_s + PEER_GRACE_S
        if error is not None:
            future.set_exception(PeerUnreachable(str(error)))
            return future
        try:
            self._connection.send(message)
        except FrogError as failure:
            self._complete(req, failure)
        return future

    def _complete(self, req: int, outcome: bytes | FrogError) -> None:
        with self._lock:
            future, _ = self._pending.pop(req, (None, 0.0))
        if future is not None:
            with suppress(InvalidStateError):  # it was canceled
                if isinstance(outcome, bytes):
                    future.set_result(outcome)
                else:
                    future.set_exception(outcome)

    def _read(self) -> None:
        try:
            while True:
                message = self._connection.receive(1.0)
                if isinstance(message, CallResult):
                    outcome = from_code(message.code, message.text) if message.code else message.body
                    self._complete(message.req, outcome)
                elif isinstance(message, IncomingCall):
                    self._start_handler(message)
                self._expire(time.monotonic())
        except FrogError as error:
            with self._lock:
                self.lost = error
            for req in list(self._pending):
                self._complete(req, PeerUnreachable(str(error)))

    def _expire(self, now: float) -> None:
        with self._lock:
            overdue = [req for req, (_, deadline) in self._pending.items() if now >= deadline]
        for req in overdue:
            text = "This machine's peer did not answer. It may be suspended or overloaded."
            self._complete(req, PeerUnreachable(text))

    def _start_handler(self, call: IncomingCall) -> None:
        running = [thread for thread in self._handler_threads if thread.is_alive()]
        if len(running) >= MAX_HANDLER_THREADS:
            text = f"The process on {self.me.name} is already handling {len(running)} calls."
            self._connection.send(FinishCall(req=call.req, code="PeerUnreachable", text=text))
            return
        thread = threading.Thread(target=self._handle, args=[call], name="frogzmq-call", daemon=True)
        thread.start()
        self._handler_threads = [*running, thread]

    def _handle(self, call: IncomingCall) -> None:
        try:
            body = self._handlers[call.service](call.peer, call.body)
            _check_size(body)
            reply = FinishCall(req=call.req, body=body)
        except FrogError as error:
            reply = FinishCall(req=call.req, code=type(error).__name__, text=limits.clip(str(error)))
        except Exception as error:
            logger.exception("An internal error occurred while handling a call to %r.", call.service)
            text = limits.clip(f"Internal error on {self.me.name}: {error!r}")
            reply = FinishCall(req=call.req, code="InternalError", text=text)
        with suppress(FrogError):  # the reader reports a lost connection
            self._connection.send(reply)


def _check_size(body: bytes) -> None:
    if len(body) > limits.CALL_BYTES:
        raise WireError(f"The message has {len(body)} bytes, but the limit is {limits.CALL_BYTES}.")
