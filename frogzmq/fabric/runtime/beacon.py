"""The beacon: a local socket on which a running peer reports its runtime directory.

The runtime directory holds the peer's regular socket. Its default path depends on ``XDG_RUNTIME_DIR`` and
``TMPDIR``, so a process with another environment asks the beacon where the peer is.

On Linux the beacon is an abstract socket, which has no file and cannot be deleted. The portable
implementation uses a locked file outside the runtime directory. Either is released when the process ends.
The name is derived from the peer's *identity*, a string that says where its key is stored (see
``directories``), so holding it also keeps a second peer with that identity from starting in another
directory.

Any user can take the name or connect to it, so both ends check the other's user. A name that another user
holds is ignored.
"""

from __future__ import annotations

import hashlib
import os
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from frogzmq.base.platform import files, local_socket
from frogzmq.fabric.wire.limits import PATH_CHARS

ANSWER_TIMEOUT_S = 3.0
RETRY_INTERVAL_S = 0.02


class BeaconAnswer(NamedTuple):
    """The process id and runtime directory of the peer that has bound a beacon."""

    pid: int  # 0 if unknown
    directory: Path | None  # None: it did not answer, because it is starting, stopping or suspended


def name_for(identity: str) -> str:
    """Return the beacon's name for one of this user's peer identities."""
    digest = hashlib.sha256(os.fsencode(identity)).hexdigest()[:32]
    return f"frogzmq-{files.current_user()}-{digest}"


def ask(address: Path, timeout_s: float = ANSWER_TIMEOUT_S) -> BeaconAnswer | None:
    """Ask the peer that holds a beacon for its runtime directory; None if this user has no such peer.

    The peer restores a deleted runtime directory before it answers.
    """
    try:
        sock = local_socket.connect(address, timeout_s, beacon=True)
    except TimeoutError:
        return BeaconAnswer(local_socket.listener_pid(address) or 0, None)
    except OSError:
        return None
    with closing(sock):
        pid, _, is_same_user = local_socket.credentials(sock)
        if not is_same_user:
            return None
        try:
            path = sock.recv(PATH_CHARS)
        except OSError:
            path = b""
    return BeaconAnswer(pid, Path(os.fsdecode(path)) if path else None)


def ask_until_settled(address: Path) -> BeaconAnswer | None:
    """Ask a beacon, and give a peer that is restarting or stopping ``ANSWER_TIMEOUT_S`` to finish."""
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    answer = ask(address)
    while answer is not None and answer.directory is None and time.monotonic() < deadline:
        time.sleep(RETRY_INTERVAL_S)
        answer = ask(address)
    return answer
