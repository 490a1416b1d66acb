"""Queries that commands send to this machine's peer through its local socket."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from frogzmq.base.platform import polling
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError
from frogzmq.fabric.client.lifecycle import connect
from frogzmq.fabric.client.snapshot import PeerSnapshot
from frogzmq.fabric.config import environment
from frogzmq.fabric.runtime import upgrade
from frogzmq.fabric.runtime.control import ANSWER_TIMEOUT_S, ControlConnection
from frogzmq.fabric.wire.messages import PROTOCOL
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import PathCheckReply, PathCheckRequest
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply


class PeerQuery(ControlConnection):
    """A command's connection to the peer in ``directory``; a context manager.

    A peer with another protocol can be stopped, but its state cannot be read: the queries raise
    ``VersionMismatch``, which names the command that restarts the peer.
    """

    def __init__(self, directory: Path, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        super().__init__(directory, environment(), timeout_s)

    def snapshot(self) -> dict[str, Any]:
        """Return a snapshot: the peer's full status as JSON values (see ``daemon.monitoring.status``)."""
        self._require_same_protocol()
        return self.peek()

    def receipts(self) -> dict[str, Any]:
        """Return the peer's stored receipts.

        The keys are ``me`` (the peer's identity), ``receipts`` (oldest first) and ``left_off`` (the number of
        older receipts that did not fit into the reply).
        """
        self._require_same_protocol()
        return dict(self.request(Peek(receipts=True), PeekReply).snapshot)

    def examine(self, peer: str, size: int) -> dict[str, Any]:
        """Test the link to another peer by sending ``size`` bytes in each direction.

        Returns the measurements under the keys ``there`` (to that peer) and ``back``, or an empty dict if
        there is no link.
        """
        self._require_same_protocol()
        return dict(self.request(PathCheckRequest(peer=PeerId(peer), size=size), PathCheckReply).report)

    def wait_for_exit(self, seconds: float) -> bool:
        """Sleep for ``seconds`` and return False, or return True as soon as the peer has exited.

        After True, the next query raises an error with the reason for the exit.
        """
        return polling.wait_for(self.socket.fileno(), polling.READ, seconds)

    def _require_same_protocol(self) -> None:
        if self.protocol != PROTOCOL:
            raise upgrade.mismatch(self, self._env)


def read_snapshot(directory: Path) -> PeerSnapshot:
    with PeerQuery(directory) as peer:
        return PeerSnapshot.parse(peer.snapshot())


def ensure_persistent_peer(directory: Path) -> Identity:
    """Start a peer that keeps running between jobs, unless one is running. Return its identity.

    Raises:
        ConfigError: The running peer is ephemeral: a job started it, and it exits with that job.
    """
    connect(directory, persistent=True).close()
    with PeerQuery(directory) as peer:
        if peer.welcome.ephemeral:
            raise ConfigError(
                f"The running peer (pid {peer.welcome.pid}) was started by a job and will exit with it. Wait "
                "for the job to finish, or start a persistent peer with `frogzmq peer`."
            )
        return peer.welcome.who
