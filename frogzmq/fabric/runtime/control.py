"""A blocking connection to this machine's peer that works across protocol versions.

Every release understands the same ``LocalHello``, ``Peek`` and ``Stop`` messages, provided that the
``LocalHello`` carries the peer's own protocol number. That is enough to see whether a peer of another release
is idle, and to stop it.
"""

from __future__ import annotations

import json
import os
import platform
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import frogzmq
from frogzmq.base.platform import local_socket, processes
from frogzmq.base.platform.shell import quote
from frogzmq.base.types import Closable
from frogzmq.errors import DeadlineExceeded, PeerUnreachable, VersionMismatch, WireError, from_code
from frogzmq.fabric.runtime import directories, last_failure
from frogzmq.fabric.wire import limits, local
from frogzmq.fabric.wire.messages import PROTOCOL, session
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import PathCheckReply
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply

ReplyT = TypeVar("ReplyT", session.LocalWelcome, PeekReply, PathCheckReply, session.StopAnswer)

ANSWER_TIMEOUT_S = 5.0  # a peer answers within milliseconds, but an overloaded machine may need seconds
STOP_TIMEOUT_S = 10.0


class NoPeerRunning(PeerUnreachable):
    """No peer listens in the runtime directory."""


class PeerUsage(NamedTuple):
    """The processes and jobs that are using a peer."""

    pids: list[int]  # ranks and launchers on this machine
    has_job_state: bool  # whether it has process groups or store keys, which other machines may still need


def hello(protocol: int, torch_version: str = "") -> session.LocalHello:
    """Return this process's first message to a peer. It is not validated, so it may name any protocol."""
    versions: dict[str, Any] = {"version": frogzmq.__version__, "python": platform.python_version()}
    return session.LocalHello.model_construct(
        protocol=protocol, pid=os.getpid(), torch=torch_version, **versions
    )


class ControlConnection(Closable):
    """A connection to the peer in ``directory``; a context manager.

    ``protocol`` is the peer's protocol number. ``pid`` is its process id, or 0 if it is in another pid
    namespace. ``welcome`` is its reply to the handshake.

    Raises:
        NoPeerRunning: No peer listens there.
        DeadlineExceeded: The peer does not answer.
    """

    def __init__(self, directory: Path, env: Mapping[str, str], timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        self.directory = directory
        self._env = env
        self._timeout_s = timeout_s
        self.protocol = PROTOCOL
        self._is_ephemeral = False  # whether the peer exits when its last job ends
        try:
            self.welcome = self._open()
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
            self.welcome = self._open()
        self._is_ephemeral = self.welcome.ephemeral

    def close(self) -> None:
        self._socket.close()

    def peek(self) -> dict[str, Any]:
        """Return the peer's status (see ``daemon.monitoring.status``). Its keys depend on the protocol."""
        return dict(self._request(Peek(), PeekReply).snapshot)

    def usage(self) -> PeerUsage:
        """Ask the peer which processes and jobs are using it."""
        snapshot = self.peek()
        pids = sorted({row["pid"] for row in snapshot["processes"] if row["rank"]})
        return PeerUsage(pids, bool(snapshot["groups"] or snapshot.get("stores")))

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Ask the peer to stop, and wait until its process has exited."""
        self._send(session.Stop())
        self._await_exit(timeout_s)

    def stop_if_idle(self) -> bool:
        """Stop the peer like ``stop`` and return True, or return False if a job is using it.

        A peer with another protocol is stopped unconditionally, so the caller must check ``usage`` first. No
        rank of this release can start using that peer in between, because the peer refuses such ranks.
        """
        if self.protocol != PROTOCOL:
            self._send(session.Stop())
        elif not self._request(session.StopIfIdle(req=1), session.StopAnswer).stopping:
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

    def _open(self) -> session.LocalWelcome:
        self._assembler = local.Assembler(local.FROM_PEER)
        self._socket = self._connect()
        try:
            self.pid = local_socket.credentials(self._socket).pid
            return self._request(hello(self.protocol), session.LocalWelcome)
        except BaseException:
            self._socket.close()
            raise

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

    def _send(self, message: local.Json) -> None:
        try:
            for datagram in local.encode_json(message):
                self._socket.send(datagram)
        except OSError as error:
            reason = local.stop_reason(unread_datagrams(self._socket)) or error.strerror
            raise self._exit_error(reason) from None

    def _request(self, message: local.Json, reply_type: type[ReplyT]) -> ReplyT:
        """Send a request and return the first reply of type ``reply_type``."""
        self._send(message)
        deadline = time.monotonic() + self._timeout_s
        while time.monotonic() < deadline:
            try:
                datagram = self._socket.recv(limits.DATAGRAM_BYTES + 1)
            except TimeoutError:
                break
            except ConnectionResetError:
                continue  # the kernel reports the reset once; the peer's last datagrams can still be read
            except OSError as error:
                raise self._exit_error(error.strerror) from None
            if not datagram:
                raise self._exit_error("it closed the connection")
            answer = self._decode(datagram)
            if isinstance(answer, reply_type):
                return answer
            if isinstance(answer, session.Error):
                raise from_code(answer.code, answer.text)
            if isinstance(answer, session.PeerStopping):
                raise self._exit_error(answer.reason)
        raise self._timeout_error()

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

    def _exit_error(self, reason: str | None) -> PeerUnreachable:
        """Return the error to raise after the peer has closed the connection."""
        if self._is_ephemeral and not last_failure.read(directories.state_dir(self.directory, self._env)):
            reason = "it was started by a job and exits when its last job ends"
        return PeerUnreachable(f"The peer in {self.directory} has exited: {reason}")


def unread_datagrams(sock: local_socket.Connection) -> list[bytes]:
    """Return what a peer sent before it closed the connection. Call it only after sending failed."""
    datagrams: list[bytes] = []
    for _ in range(2):
        try:
            while datagram := sock.recv(limits.DATAGRAM_BYTES + 1, local_socket.DONT_WAIT):
                datagrams.append(datagram)
        except ConnectionResetError:
            continue  # the kernel reports the reset once; the second attempt reads the datagrams
        except OSError:
            pass
        break
    return datagrams
