"""Keeps the SSH tunnels that ``frogzmq add`` has recorded open, and has the peer dial them."""

from __future__ import annotations

import logging
import threading
import time

from frogzmq.base.files import file_version
from frogzmq.base.platform import processes
from frogzmq.base.types import PeerId
from frogzmq.errors import ConfigError, FrogError
from frogzmq.fabric.daemon.claim import PeerClaim
from frogzmq.fabric.daemon.discovery.known_hosts import KnownHostsSync
from frogzmq.fabric.keys.keys import peer_id_of
from frogzmq.fabric.ssh.logins import Login, read_logins
from frogzmq.fabric.ssh.tunnel import Tunnel

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.25
IDLE_POLL_INTERVAL_S = 1.0  # while there is no tunnel
MIN_BACKOFF_S = 2.0
MAX_BACKOFF_S = 60.0  # the longest time between two attempts to open a tunnel
CLOSE_TIMEOUT_S = 3.0


class TunnelThread(threading.Thread):
    """Keeps one tunnel open until it is canceled. ``endpoint`` is empty while it is closed."""

    def __init__(self, tunnel: Tunnel) -> None:
        super().__init__(name="frogzmq-tunnel", daemon=True)
        self.tunnel = tunnel
        self.endpoint = ""
        self._retry_at = 0.0
        self._backoff_s = MIN_BACKOFF_S

    def run(self) -> None:
        tunnel = self.tunnel
        while not tunnel.canceled.wait(POLL_INTERVAL_S):
            try:
                if pid := tunnel.pid():
                    self._use(pid)
                elif time.monotonic() >= self._retry_at and not tunnel.is_refused:
                    self._retry_at = time.monotonic() + self._backoff_s
                    self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)
                    tunnel.open(may_prompt=False)
            except (FrogError, OSError) as error:
                sequel = " The next command that needs the machine logs in." if tunnel.is_refused else ""
                log.warning("Cannot open the SSH tunnel to %s: %s%s", tunnel.login.target, error, sequel)
        tunnel.close()

    def _use(self, pid: int) -> None:
        self.endpoint = self.tunnel.forward()
        stable_at = time.monotonic() + self._backoff_s
        while processes.is_alive(pid) and not self.tunnel.canceled.wait(POLL_INTERVAL_S):
            if time.monotonic() >= stable_at:
                self._backoff_s = MIN_BACKOFF_S
        self.endpoint = ""
        processes.terminate([pid], CLOSE_TIMEOUT_S)  # a logout may have deleted its socket
        log.info("The SSH tunnel to %s has closed.", self.tunnel.login.target)


class Tunnels:
    """A ``PeriodicTask`` that runs a ``TunnelThread`` for each trusted machine whose login has a tunnel."""

    def __init__(self, claim: PeerClaim, known_hosts: KnownHostsSync) -> None:
        self.deadline = 0.0
        self._claim = claim
        self._known_hosts = known_hosts
        self._version: object = None
        self._logins: dict[PeerId, Login] = {}
        self._threads: dict[PeerId, TunnelThread] = {}

    def run(self, now: float) -> None:
        self._read_logins()
        self.deadline = now + (POLL_INTERVAL_S if self._logins else IDLE_POLL_INTERVAL_S)
        hosts, directory = self._known_hosts.hosts, self._claim.directory
        wanted = {peer for peer in self._logins if peer in hosts and hosts[peer].trusted}
        for peer, thread in list(self._threads.items()):
            if peer not in wanted or thread.tunnel.directory != directory:
                thread.tunnel.canceled.set()
            else:
                thread.tunnel.login = self._logins[peer]
            if not thread.is_alive():
                del self._threads[peer]
            self._known_hosts.set_tunnel(peer, thread.endpoint)
        for peer in wanted - self._threads.keys():
            self._threads[peer] = TunnelThread(Tunnel(directory, self._logins[peer]))
            self._threads[peer].start()

    def close(self) -> None:
        for thread in self._threads.values():
            thread.tunnel.canceled.set()
        for thread in self._threads.values():
            thread.join(CLOSE_TIMEOUT_S)

    def _read_logins(self) -> None:
        state = self._claim.state_dir
        previous, self._version = self._version, file_version(state / "logins")
        if self._version == previous:
            return
        try:
            logins = read_logins(state)
        except ConfigError as error:
            log.error("The SSH tunnels could not be reloaded: %s", error)
            return
        self._logins = {peer_id_of(key): login for key, login in logins.items() if login.tunnel}
