"""The beacon: an abstract Unix socket on which a running peer reports its runtime directory.

The runtime directory holds the peer's regular socket. Its default path depends on ``XDG_RUNTIME_DIR`` and
``TMPDIR``, so a process with another environment asks the beacon where the peer is.

An abstract socket has no file. It cannot be deleted, it does not depend on environment variables, and the
kernel releases its name when the process ends. The name is derived from the peer's *identity*, a
string that says where its key is stored (see ``directories``), so binding it also keeps a
second peer with that identity from starting in another directory.

Any user can bind or connect to an abstract socket, so both ends check the other's user id. A name that
another user has bound is ignored.
"""

from __future__ import annotations

import hashlib
import os
import socket
import struct
import time
from pathlib import Path
from typing import NamedTuple

from frogzmq.wire.limits import PATH_CHARS

ANSWER_TIMEOUT_S = 3.0
RETRY_INTERVAL_S = 0.02
_CREDENTIALS = struct.Struct("iII")  # struct ucred: pid, uid, gid


class BeaconAnswer(NamedTuple):
    """The process id and runtime directory of the peer that has bound a beacon."""

    pid: int
    directory: Path | None  # None: it did not answer, because it is starting, stopping or suspended


def name_for(identity: str) -> bytes:
    """Return the beacon's socket name for one of this user's peer identities."""
    digest = hashlib.sha256(os.fsencode(identity)).hexdigest()[:32]
    return f"\0frogzmq-{os.getuid()}-{digest}".encode()


def credentials(sock: socket.socket) -> tuple[int, int]:
    """Process id and user id of the other end. The process id is 0 if it is in another pid namespace."""
    pid, uid, _ = _CREDENTIALS.unpack(
        sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    )
    return pid, uid


def bind(name: bytes) -> socket.socket | None:
    """A non-blocking listener on ``name``, or None if the name is taken."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    try:
        listener.bind(name)
        listener.listen(128)
    except OSError:
        listener.close()
        return None
    return listener


def ask(name: bytes, timeout_s: float = ANSWER_TIMEOUT_S) -> BeaconAnswer | None:
    """Ask the peer that holds ``name`` for its runtime directory; None if this user has no such peer.

    The peer restores a deleted runtime directory before it answers.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
        sock.settimeout(timeout_s)
        try:
            sock.connect(name)
            pid, uid = credentials(sock)
        except OSError:
            return None
        if uid != os.getuid():
            return None
        try:
            path = sock.recv(PATH_CHARS)
        except OSError:
            path = b""
    return BeaconAnswer(pid, Path(os.fsdecode(path)) if path else None)


def ask_until_settled(name: bytes) -> BeaconAnswer | None:
    """Like ``ask``, but give a peer that is restarting or stopping ``ANSWER_TIMEOUT_S`` to finish."""
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    answer = ask(name)
    while answer is not None and answer.directory is None and time.monotonic() < deadline:
        time.sleep(RETRY_INTERVAL_S)
        answer = ask(name)
    return answer
