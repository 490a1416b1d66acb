"""Questions to this machine's peer, through its local socket."""

from __future__ import annotations

import os
import platform
import select
import socket
import time
from pathlib import Path
from typing import Any, TypeVar

import frogzmq
from frogzmq.config import SOCKET_NAME
from frogzmq.errors import DeadlineExceeded, PeerUnreachable, from_code
from frogzmq.types import PeerId
from frogzmq.wire import limits, local, messages

T = TypeVar("T", local.LocalWelcome, local.Peeked, local.Examined)

ANSWER_S = 5.0  # a peer answers within milliseconds; a machine under full load may need seconds
STOP_S = 10.0  # a peer stops within 5 s; then its process must be gone


class PeerQuery:
    """A connection to the peer that serves ``directory``; a context manager.

    ``PeerUnreachable`` where none runs there, ``VersionMismatch`` where it speaks another protocol,
    ``DeadlineExceeded`` where it does not answer.
    """

    def __init__(self, directory: Path, timeout_s: float = ANSWER_S) -> None:
        self.directory, self._timeout_s = directory, timeout_s
        self._assembler = local.Assembler(local.FROM_PEER)
        self._ends_with_its_job = False
        self._link = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self._link.settimeout(timeout_s)
            self._connect()
            hello = local.LocalHello(
                protocol=messages.PROTOCOL, pid=os.getpid(), version=frogzmq.__version__, torch="",
                python=platform.python_version(),
            )  # fmt: skip
            self.welcome = self._ask(hello, local.LocalWelcome)
            self._ends_with_its_job = self.welcome.ephemeral
        except BaseException:
            self._link.close()
            raise

    def __enter__(self) -> PeerQuery:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._link.close()

    def snapshot(self) -> dict[str, Any]:
        return dict(self._ask(local.Peek(), local.Peeked).snapshot)

    def receipts(self) -> dict[str, Any]:
        """The receipts that the peer keeps: ``me``, ``receipts`` (oldest first) and ``left_off``."""
        return dict(self._ask(local.Peek(receipts=True), local.Peeked).snapshot)

    def examine(self, peer: str, size: int) -> dict[str, Any]:
        """What came of ``size`` bytes of filler sent to another peer and back; empty: there is no link."""
        return dict(self._ask(local.Examine(peer=PeerId(peer), size=size), local.Examined).report)

    def pause(self, seconds: float) -> bool:
        """Do nothing for so long; True at once where the peer has gone, as the next question will say."""
        return bool(select.select([self._link], [], [], seconds)[0])

    def stop(self) -> None:
        self._send(local.Stop())
        pid, until = self.welcome.pid, time.monotonic() + STOP_S
        while _is_alive(pid):
            if time.monotonic() > until:
                raise DeadlineExceeded(
                    f"peer {self.welcome.who.name} (pid {pid}) was asked to stop and still runs after "
                    f"{STOP_S:.0f} s; end it with: kill -9 {pid}"
                )
            time.sleep(0.02)

    def _connect(self) -> None:
        path = self.directory / SOCKET_NAME
        try:
            self._link.connect(os.fspath(path))
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError):
            raise PeerUnreachable(
                f"no peer runs for {self.directory}; start one with `frogzmq peer`, or name the folder of a "
                "running one with --runtime-dir or FROGZMQ_RUNTIME_DIR"
            ) from None
        except OSError as error:
            raise PeerUnreachable(f"cannot reach the peer at {path}: {error.strerror or error}") from None

    def _send(self, message: local.Json) -> None:
        try:
            for datagram in local.encode_json(message):
                self._link.send(datagram)
        except OSError as error:
            raise self._gone(error.strerror) from None

    def _ask(self, message: local.Json, kind: type[T]) -> T:
        self._send(message)
        until = time.monotonic() + self._timeout_s
        while time.monotonic() < until:
            try:
                datagram = self._link.recv(limits.DATAGRAM_BYTES + 1)
            except TimeoutError:
                break
            except OSError as error:
                raise self._gone(error.strerror) from None
            if not datagram:
                raise self._gone("it stops")
            answer = self._assembler.feed(datagram)
            if isinstance(answer, kind):
                return answer
            if isinstance(answer, local.Error):
                raise from_code(answer.code, answer.text)
        raise DeadlineExceeded(
            f"the peer of {self.directory} has not answered for {self._timeout_s:g} s: "
            "it is stopped (SIGSTOP), or its machine is overloaded"
        )

    def _gone(self, why: str | None) -> PeerUnreachable:
        why = "it ends with its last job" if self._ends_with_its_job else why
        return PeerUnreachable(f"the peer of {self.directory} has gone: {why}")


def _is_alive(pid: int) -> bool:
    """Whether the process runs; one that has ended and waits for its parent does not."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False
    return stat.rpartition(")")[2].split()[0] not in ("Z", "X")
