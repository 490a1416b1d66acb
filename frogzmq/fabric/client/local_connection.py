"""A plain connection to this machine's peer, for processes and threads that are not ranks."""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from frogzmq.base.platform import forks, local_socket
from frogzmq.errors import PeerUnreachable, VersionMismatch, from_code
from frogzmq.fabric.client import lifecycle
from frogzmq.fabric.config import runtime_dir as find_runtime_dir
from frogzmq.fabric.runtime.control import hello
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.session import Error, KeepRunning, LocalWelcome, PeerStopping

HANDSHAKE_TIMEOUT_S = 30.0
RECONNECT_INTERVAL_S = 0.05
RECEIVE_SLICE_S = 0.25  # the longest single wait, and so the precision of a timeout
SEND_TIMEOUT_S = 30.0


class LocalConnection:
    """Connects to the peer, and starts one if none is running. Any thread may send, and one may receive.

    A temporary peer keeps running while the connection is open. With ``persistent``, it also keeps running
    afterward.

    Attributes:
        directory: The peer's runtime directory.
        welcome: The peer's reply to the handshake.

    Raises:
        PeerUnreachable: The peer cannot be started, or does not answer.
    """

    def __init__(
        self,
        runtime_dir: Path | str | None = None,
        env: Mapping[str, str] | None = None,
        *,
        persistent: bool = False,
    ) -> None:
        self._pid = forks.current_pid()
        self._send_lock = forks.lock()
        explicit = Path(runtime_dir) if runtime_dir is not None else None
        deadline = time.monotonic() + HANDSHAKE_TIMEOUT_S
        replaced = False
        while True:
            self.directory = find_runtime_dir(env, explicit)
            self._socket = lifecycle.connect(self.directory, env, persistent=persistent)
            try:
                self.welcome = self._handshake(persistent, deadline)
                return
            except BaseException as error:
                self._socket.close()
                if isinstance(error, VersionMismatch) and not replaced:
                    replaced = True
                    lifecycle.replace_outdated(self.directory, env)
                elif not isinstance(error, PeerUnreachable) or time.monotonic() >= deadline:
                    raise
            time.sleep(RECONNECT_INTERVAL_S)  # the peer was exiting

    def _handshake(self, persistent: bool, deadline: float) -> LocalWelcome:
        self._assembler = local.Assembler(local.FROM_PEER)
        local_socket.set_timeouts(self._socket, RECEIVE_SLICE_S, SEND_TIMEOUT_S)
        self.send(hello(PROTOCOL))
        welcome = self.receive(deadline - time.monotonic())
        if isinstance(welcome, LocalWelcome):
            if not welcome.ephemeral:
                return welcome
            self.send(KeepRunning(permanently=persistent))
            if self.receive(deadline - time.monotonic()) is not None:
                return welcome
        raise PeerUnreachable(
            f"This machine's peer ({self.directory}) did not answer. It may be suspended or overloaded."
        )

    def send(self, message: local.Json | bytes) -> None:
        """Send a JSON message or an encoded datagram. Raises ``PeerUnreachable`` if the peer is gone."""
        datagrams = [message] if isinstance(message, bytes) else local.encode_json(message)
        try:
            with self._send_lock:
                for datagram in datagrams:
                    self._socket.send(datagram)
        except OSError as error:
            raise self._lost(error.strerror or "it does not respond") from None

    def receive(self, timeout_s: float) -> local.Datagram | None:
        """Return the next message, or None after ``timeout_s``.

        Raises:
            FrogError: The peer has stopped or has rejected this connection, or ``shutdown`` was called.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                datagram = self._socket.recv(limits.DATAGRAM_BYTES + 1)
            except (BlockingIOError, TimeoutError):
                if time.monotonic() >= deadline:
                    return None
                continue
            except OSError as error:
                raise self._lost(error.strerror or repr(error)) from None
            if not datagram:
                raise self._lost("it closed the connection")
            message = self._assembler.feed(datagram)
            if isinstance(message, PeerStopping):
                raise self._lost(f"it stopped ({message.reason})")
            if isinstance(message, Error) and not message.req:
                raise from_code(message.code, message.text)
            if message is not None:
                return message

    def shutdown(self) -> None:
        """End the connection, which wakes the receiving thread. Does nothing in a forked child."""
        if forks.current_pid() == self._pid:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Release the socket. If another thread receives, call ``shutdown`` and join that thread first."""
        self.shutdown()
        self._socket.close()

    def _lost(self, reason: str) -> PeerUnreachable:
        return PeerUnreachable(f"Lost the connection to this machine's peer: {reason}.")
