"""Connects a process to this machine's peer, which is started or replaced first if necessary."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path

from frogzmq.errors import PeerUnreachable, VersionMismatch
from frogzmq.fabric.client import lifecycle
from frogzmq.fabric.config import runtime_dir as find_runtime_dir
from frogzmq.fabric.runtime.control import BlockingConnection
from frogzmq.fabric.runtime.upgrade import is_older_release
from frogzmq.fabric.wire.messages.calls import CallResult
from frogzmq.fabric.wire.messages.session import KeepRunning, LocalBye

# A peer that closes the connection during the handshake is about to exit, which can take seconds on a busy
# machine. Reconnecting continues for this long, and so does the wait for an answer.
HANDSHAKE_TIMEOUT_S = 30.0
RECONNECT_INTERVAL_S = 0.05


class LocalConnection(BlockingConnection):
    """Connects to the peer, and starts one if none is running.

    A temporary peer keeps running while the connection is open. With ``persistent``, it also keeps running
    afterward. A ``torch_version`` identifies a rank, whose ``Client`` then takes over the ``socket``.

    Raises:
        PeerUnreachable: The peer cannot be started, or does not answer.
        VersionMismatch: The peer uses a different protocol version and cannot be replaced.
    """

    def __init__(
        self,
        runtime_dir: Path | str | None = None,
        env: Mapping[str, str] | None = None,
        *,
        persistent: bool = False,
        torch_version: str = "",
    ) -> None:
        super().__init__(HANDSHAKE_TIMEOUT_S)
        explicit = Path(runtime_dir) if runtime_dir is not None else None
        find_directory = lifecycle.directory_for_rank if torch_version else find_runtime_dir
        deadline = time.monotonic() + HANDSHAKE_TIMEOUT_S
        may_replace = True
        while True:
            directory = find_directory(env, explicit)
            sock = lifecycle.connect(directory, env, persistent=persistent)
            try:
                self._handshake(directory, sock, torch_version=torch_version)
                if not torch_version:
                    if self.welcome.ephemeral:
                        self.request(KeepRunning(permanently=persistent), CallResult)
                    return
                # A rank also replaces an older release that has the same protocol.
                if not may_replace or not is_older_release(self.welcome.who.version):
                    return
                self.send(LocalBye(clean=True, reason="its peer is outdated"))
                self.close()
            except VersionMismatch:
                if not may_replace:
                    raise
            except BaseException as error:
                sock.close()
                was_exiting = isinstance(error, PeerUnreachable) and self._has_hung_up
                if not was_exiting or time.monotonic() >= deadline:
                    raise
                time.sleep(RECONNECT_INTERVAL_S)
                continue
            may_replace = False
            lifecycle.replace_outdated(directory, env)
