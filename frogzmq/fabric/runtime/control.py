"""Blocking connections to this machine's peer, and the handshake with which every connection starts.

A ``ControlConnection`` works across protocol versions. Every release understands the same ``LocalHello``,
``Peek`` and ``Stop`` messages, provided that the ``LocalHello`` carries the peer's own protocol number. That
is enough to see whether a peer of another release is idle, and to stop it.
"""

from __future__ import annotations

import json
import os
import platform
import re
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import frogzmq
from frogzmq.base.platform import forks, local_socket, processes
from frogzmq.base.platform.shell import quote
from frogzmq.base.types import Closable
from frogzmq.errors import DeadlineExceeded, FrogError, PeerUnreachable, VersionMismatch, WireError, from_code
from frogzmq.fabric.runtime import directories, last_failure
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.frames import parse_json
from frogzmq.fabric.wire.messages import PROTOCOL, session
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply

ReplyT = TypeVar("ReplyT")

ANSWER_TIMEOUT_S = 5.0  # a peer answers within milliseconds, but an overloaded machine may need seconds
STOP_TIMEOUT_S = 10.0
RECEIVE_SLICE_S = 0.25  # the longest single wait, and so the precision of a timeout
SEND_TIMEOUT_S = 30.0  # the peer counts as lost if it does not read its socket for this long


class NoPeerRunning(PeerUnreachable):
    """No peer listens in the runtime directory."""


class PeerUsage(NamedTuple):
    """The processes and jobs that are using a peer."""

    pids: list[int]  # ranks and launchers on this machine
    has_job_state: bool  # whether it has process groups or store keys, which other machines may still need


class BlockingConnection(Closable):
    """Base class of the connections whose owner waits for messages. Any thread may send, and one may receive.

    Attributes:
        directory: The peer's runtime directory.
        protocol: The peer's protocol number.
        socket: The connected socket.
        welcome: The peer's reply to the handshake.
    """

    def __init__(self, timeout_s: float) -> None:
        self.protocol = PROTOCOL
        self._timeout_s = timeout_s  # of a request
        self._owner_pid = forks.current_pid()
        self._send_lock = forks.lock()

    def _handshake(self, directory: Path, sock: local_socket.Connection, torch_version: str = "") -> None:
        """Take over a connected socket and greet the peer. The socket is closed if that fails."""
        self.directory = directory
        self.socket = sock
        self._assembler = local.Assembler(local.FROM_PEER)
        self._has_hung_up = False
        # It is not validated, so that it may name any protocol.
        hello = session.LocalHello.model_construct(
            protocol=self.protocol,
            pid=os.getpid(),
            version=frogzmq.__version__,
            torch=torch_version,
            python=platform.python_version(),
        )
        try:
            local_socket.set_timeouts(sock, RECEIVE_SLICE_S, SEND_TIMEOUT_S)
            self.welcome = self.request(hello, session.LocalWelcome)
        except BaseException:
            sock.close()
            raise

    def send(self, message: local.Json | bytes) -> None:
        """Send a JSON message or an encoded datagram. Raises ``PeerUnreachable`` if the peer is gone."""
        datagrams = [message] if isinstance(message, bytes) else local.encode_json(message)
        try:
            with self._send_lock:
                for datagram in datagrams:
                    self.socket.send(datagram)
        except OSError as error:
            reason = stop_reason(self.socket) if isinstance(error, ConnectionError) else ""
            raise self._hang_up(reason or error.strerror or "it does not respond") from None

    def receive(self, timeout_s: float) -> local.Datagram | None:
        """Return the next message, or None after ``timeout_s``.

        Raises:
            FrogError: The peer has stopped or has rejected this connection, or ``shutdown`` was called.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                datagram = self.socket.recv(limits.DATAGRAM_BYTES + 1)
            except (BlockingIOError, ConnectionResetError):
                # The kernel reports a reset once. The peer's last datagrams can still be read.
                if time.monotonic() >= deadline:
                    return None
                continue
            except OSError as error:
                raise self._hang_up(error.strerror or repr(error)) from None
            if not datagram:
                raise self._hang_up("it closed the connection")
            message = self._decode(datagram)
            if isinstance(message, session.PeerStopping):
                raise self._hang_up(message.reason)
            if isinstance(message, session.Error) and not message.req:
                raise from_code(message.code, message.text)
            if message is not None:
                return message

    def request(self, message: local.Json, reply_type: type[ReplyT]) -> ReplyT:
        """Send a request and return the first reply of type ``reply_type``."""
        self.send(message)
        deadline = time.monotonic() + self._timeout_s
        while (reply := self.receive(deadline - time.monotonic())) is not None:
            if isinstance(reply, reply_type):
                return reply
        raise self._timeout_error()

    def shutdown(self) -> None:
        """End the connection, which wakes the receiving thread. Does nothing in a forked child."""
        if forks.current_pid() == self._owner_pid:
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Release the socket. If another thread receives, call ``shutdown`` and join that thread first."""
        self.shutdown()
        self.socket.close()

    def _decode(self, datagram: bytes) -> local.Datagram | None:
        return self._assembler.feed(datagram)

    def _timeout_error(self) -> FrogError:
        return PeerUnreachable(
            f"This machine's peer ({self.directory}) did not answer. It may be suspended or overloaded."
        )

    def _hang_up(self, reason: str) -> PeerUnreachable:
        """Note that the connection has ended, and return the error to raise."""
        self._has_hung_up = True
        return PeerUnreachable(f"Lost the connection to this machine's peer: {reason}.")


class ControlConnection(BlockingConnection):
    """A connection to the peer in ``directory``; a context manager.

    ``pid`` is the peer's process id, or 0 if it is in another pid namespace.

    Raises:
        NoPeerRunning: No peer listens there.
        DeadlineExceeded: The peer does not answer.
    """

    def __init__(self, directory: Path, env: Mapping[str, str], timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        super().__init__(timeout_s)
        self.directory = directory
        self._env = env
        self._is_ephemeral = False  # whether the peer exits when its last job ends
        try:
            self._handshake(directory, self._connect())
        except VersionMismatch as mismatch:
            # `theirs` is 0 in an error that the peer sent. Any other value means that the error was raised
            # here, because the peer's reply cannot be decoded, and a second attempt would not help.
            if mismatch.theirs:
                raise
            # Every release names both protocol numbers in the text of its refusal.
            others = {int(number) for number in re.findall(r"speaks (\d+)", str(mismatch))} - {PROTOCOL}
            if len(others) != 1:
                raise
            self.protocol = others.pop()
            self._handshake(directory, self._connect())
        self._is_ephemeral = self.welcome.ephemeral
        self.pid = local_socket.credentials(self.socket).pid

    def peek(self) -> dict[str, Any]:
        """Return the peer's status (see ``daemon.monitoring.status``). Its keys depend on the protocol."""
        return dict(self.request(Peek(), PeekReply).snapshot)

    def usage(self) -> PeerUsage:
        """Ask the peer which processes and jobs are using it."""
        snapshot = self.peek()
        pids = sorted({row["pid"] for row in snapshot["processes"] if row["rank"]})
        return PeerUsage(pids, bool(snapshot["groups"] or snapshot["stores"]))

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Ask the peer to stop, and wait until its process has exited."""
        self.send(session.Stop())
        self._await_exit(timeout_s)

    def stop_if_idle(self) -> bool:
        """Stop the peer like ``stop`` and return True, or return False if a job is using it.

        A peer with another protocol is stopped unconditionally, so the caller must check ``usage`` first. No
        rank of this release can start using that peer in between, because the peer refuses such ranks.
        """
        if self.protocol != PROTOCOL:
            self.send(session.Stop())
        elif not self.request(session.StopIfIdle(req=1), session.StopAnswer).stopping:
            return False
        self._await_exit(STOP_TIMEOUT_S)
        return True

    def _await_exit(self, timeout_s: float) -> None:
        pid = self.welcome.pid
        deadline = time.monotonic() + timeout_s
        while processes.is_alive(pid):
            if time.monotonic() > deadline:
                raise DeadlineExceeded(
                    f"Peer {self.welcome.who.name} (pid {pid}) is still running {timeout_s:.0f} s after it "
                    f"was asked to stop. To force it to exit, run: {processes.kill_command(pid)}"
                )
            time.sleep(0.02)

    def _connect(self) -> local_socket.Connection:
        path = self.directory / directories.SOCKET_NAME
        try:
            return local_socket.connect(path, self._timeout_s)
        except TimeoutError:
            raise self._timeout_error() from None
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError):
            failure = last_failure.read(directories.state_dir(self.directory, self._env))
            advice = (
                "Start one with `frogzmq peer`, or select the directory of a running peer with --runtime-dir "
                "or FROGZMQ_RUNTIME_DIR."
            )
            detail = f"The last one {failure}" if failure else advice
            if scoped := directories.running_scoped_peers():
                options = " or ".join(f"--runtime-dir {quote(directory)}" for directory in scoped)
                detail += f" To select the temporary peer of a running job, pass {options}."
            raise NoPeerRunning(f"No peer is running in {self.directory}. {detail}") from None
        except OSError as error:
            raise PeerUnreachable(f"Cannot reach the peer at {path}: {error.strerror or error}.") from None

    def _timeout_error(self) -> DeadlineExceeded:
        return DeadlineExceeded(
            f"The peer in {self.directory} has not responded for {self._timeout_s:g} s. It may be suspended "
            "(SIGSTOP), or the machine may be overloaded."
        )

    def _decode(self, datagram: bytes) -> local.Datagram | None:
        if self.protocol == PROTOCOL or datagram[0] != local.KINDS[session.LocalWelcome]:
            return self._assembler.feed(datagram)
        # This is the `LocalWelcome` of another protocol. Read only the fields that every release has.
        try:
            fields = json.loads(datagram[2:])
            identity = {
                name: fields["who"][name] for name in ("peer", "instance", "name", "endpoints", "version")
            }
            return session.LocalWelcome.model_construct(
                protocol=self.protocol,
                who=Identity(**identity),
                pid=int(fields["pid"]),
                arena=[],
                ephemeral=bool(fields["ephemeral"]),
            )
        except (ValueError, KeyError, TypeError) as error:
            raise WireError(f"The peer in {self.directory} sent an unreadable greeting: {error}") from None

    def _hang_up(self, reason: str) -> PeerUnreachable:
        if self._is_ephemeral and not last_failure.read(directories.state_dir(self.directory, self._env)):
            reason = "it was started by a job and exits when its last job ends"
        return PeerUnreachable(f"The peer in {self.directory} has exited: {reason}")


def stop_reason(sock: local_socket.Connection) -> str:
    """Return the reason that a peer gave before it closed the connection, if any. This empties the socket."""
    for _ in range(2):  # the kernel reports the reset once; the second attempt reads the datagrams
        with suppress(OSError, WireError):
            while datagram := sock.recv(limits.DATAGRAM_BYTES + 1, local_socket.DONT_WAIT):
                if datagram[0] == local.KINDS[session.PeerStopping]:
                    return parse_json(session.PeerStopping, datagram[2:]).reason
    return ""
