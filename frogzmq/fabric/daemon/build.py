"""Builds a peer from its configuration and shuts it down."""

from __future__ import annotations

import logging
import os
import platform
import random
import secrets
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from frogzmq import __version__
from frogzmq.base.platform import polling
from frogzmq.base.platform.files import current_user
from frogzmq.base.platform.network import has_aes_instructions, netns_id
from frogzmq.base.platform.processes import usable_cpu_count
from frogzmq.base.types import PeerId
from frogzmq.fabric.addresses import as_endpoint, candidate_addresses, is_dialable, tcp_endpoint
from frogzmq.fabric.config import SOCKET_NAME, PeerConfig, environment
from frogzmq.fabric.core.peer import PeerCore
from frogzmq.fabric.core.settings import CoreSettings, Counters
from frogzmq.fabric.daemon.bandwidth.mtu import BlackHoleDetector
from frogzmq.fabric.daemon.bandwidth.path_check import PathCheck
from frogzmq.fabric.daemon.claim import PeerClaim
from frogzmq.fabric.daemon.discovery.guests import Guests
from frogzmq.fabric.daemon.discovery.known_hosts import KnownHostsSync
from frogzmq.fabric.daemon.discovery.lan import AddressWatcher, LanDiscovery
from frogzmq.fabric.daemon.discovery.names import MachineNames
from frogzmq.fabric.daemon.discovery.tunnels import Tunnels
from frogzmq.fabric.daemon.driver import Driver
from frogzmq.fabric.daemon.loop import Loop, PeriodicTask
from frogzmq.fabric.daemon.monitoring.event_log import EventFile, EventLog
from frogzmq.fabric.daemon.monitoring.publisher import Publisher
from frogzmq.fabric.daemon.monitoring.reporter import Reporter
from frogzmq.fabric.daemon.monitoring.status import UplinkTraffic, receipts_snapshot, snapshot
from frogzmq.fabric.daemon.ranks.calls import CallServer
from frogzmq.fabric.daemon.ranks.messages import MessageServer
from frogzmq.fabric.daemon.ranks.queries import QueryServer
from frogzmq.fabric.daemon.ranks.server import RankConnection, RankServer
from frogzmq.fabric.daemon.recovery import DirectoryRecovery
from frogzmq.fabric.daemon.store.disk import StoreDisk
from frogzmq.fabric.daemon.store.transfers import StoreTransfers
from frogzmq.fabric.daemon.transport.link import Credentials
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.daemon.transport.settings import FOUR_IO_THREADS, ONE_IO_THREAD, TransportSettings
from frogzmq.fabric.daemon.transport.transport import Transport
from frogzmq.fabric.daemon.workers import WorkerThreads
from frogzmq.fabric.keys.enrollment import enrollment_request
from frogzmq.fabric.keys.keys import KEY_FILE, KeyPair, load_or_create, peer_id_of, read_key
from frogzmq.fabric.keys.known_hosts import MAX_ADDRESSES, KnownHost, KnownHosts
from frogzmq.fabric.memory.arena import Arena, arena_directories
from frogzmq.fabric.runtime import directories, last_failure
from frogzmq.fabric.store.settings import StoreSettings
from frogzmq.fabric.wire.limits import clip
from frogzmq.fabric.wire.messages.base import Identity
from frogzmq.fabric.wire.messages.connections import Bye
from frogzmq.fabric.wire.messages.monitoring import Peek, PeekReply, WriteEvent
from frogzmq.fabric.wire.messages.session import Stop, StopAnswer, StopIfIdle

log = logging.getLogger("frogzmq.peer")

_LINGER_MS = 300
# Timeout for locking the known-hosts file. The wait blocks the event loop, so it must be shorter than the
# time after which other machines consider this one slow (``CoreSettings.slow_after_s``).
_KNOWN_HOSTS_LOCK_TIMEOUT_S = 2.0


class Peer:
    """Owns all components of a running peer. If construction fails, those already built are closed.

    An ``ephemeral`` peer exits after its last rank has disconnected.
    """

    def __init__(self, config: PeerConfig, claim: PeerClaim, ephemeral: bool) -> None:
        self.wants_restart = False  # True if the peer stopped in order to be rebuilt
        self._claim = claim
        self._cleanups: list[Callable[[], object]] = []
        try:
            self._build(config, claim.directory, claim.state_dir, ephemeral)
        except BaseException:
            self.close()
            raise

    def _build(self, config: PeerConfig, runtime_dir: Path, state_dir: Path, ephemeral: bool) -> None:
        clock = time.monotonic
        self._started_at = clock()
        keys = load_or_create(state_dir)
        poller = polling.create_poller()
        self._cleanups.append(poller.close)
        credentials = _new_credentials(keys)
        workers = _build_thread_pool(config)
        self._cleanups.append(workers.close)
        stats = Counters()
        settings = _transport_settings(config, workers)
        transport = Transport(credentials, settings, stats, poller, runtime_dir, workers)
        self._cleanups += [partial(transport.close, _LINGER_MS), transport.relay.stop]
        me = _build_identity(config, keys, credentials, transport)
        authorization = transport.allow_list.authorization
        core = PeerCore(me, CoreSettings(), random.Random(me.instance), stats, authorization)
        arena = _build_arena(config, runtime_dir)
        self._cleanups.append(arena.close)

        self.driver = driver = Driver(core, workers, clock, arena)
        driver.gather_cache_bytes = config.gather_cache_bytes
        self.network = driver.network = network = PeerNetwork(driver, transport, workers)
        network.uplink.tunes_congestion_control = config.congestion == "auto"
        # Plaintext chunks could be modified in transit, and would have to be decompressed before their digest
        # can be verified. Compression is therefore off if only control messages are encrypted.
        network.sender.compressor.enabled = config.compression and config.encryption != "control"
        ranks = self._build_rank_server(runtime_dir, arena, poller, ephemeral)

        configured_hosts, seeds = _configured_peers(config)
        hosts = self._build_known_hosts(state_dir, configured_hosts)
        identity = partial(_build_identity, config, keys, credentials, transport)
        addresses = AddressWatcher(driver, transport, lambda: self._names.with_current_name(identity()))
        tasks: list[PeriodicTask] = [
            hosts,
            self._build_tunnels(hosts),
            addresses,
            PathCheck(network, ranks),
            CallServer(network, ranks),
            BlackHoleDetector(network),
            transport.relay,
            self._names,
            self._build_guests(ephemeral),
            self._build_store(StoreSettings.of(state_dir, config)),
        ]
        if config.discover and config.encryption != "off":
            lan = LanDiscovery(hosts, addresses, workers)
            self._cleanups.append(lan.close)
            tasks.append(lan)
        recovery = self._build_recovery()  # runs first, so that the other tasks find their files
        tasks = [recovery, *tasks, *self._build_monitoring(runtime_dir, state_dir)]
        self.loop = Loop(network, ranks, poller, tasks, state_dir / KEY_FILE)
        self._cleanups.append(self.loop.close)
        for endpoint in seeds:
            driver.execute(core.add_seed(endpoint, clock()))
        recovery.run(clock())
        self._log_ready(core.me)

    @staticmethod
    def _log_ready(me: Identity) -> None:
        log.info(
            "Peer %s (%s) is ready. Endpoints: %s; local endpoint: %s",
            me.name,
            me.peer,
            ", ".join(me.endpoints),
            me.local_endpoint,
        )

    def _build_rank_server(
        self, runtime_dir: Path, arena: Arena, poller: polling.Poller, ephemeral: bool
    ) -> RankServer:
        driver = self.driver
        self.ranks = driver.ranks = ranks = RankServer(
            driver, runtime_dir / SOCKET_NAME, arena, poller, ephemeral
        )
        self._cleanups.append(ranks.close)
        MessageServer(driver, ranks)
        QueryServer(ranks)
        ranks.requests |= {
            Peek: self._on_peek,
            Stop: self._on_stop,
            StopIfIdle: self._on_stop_if_idle,
        }
        return ranks

    def _build_store(self, settings: StoreSettings) -> StoreDisk:
        disk = StoreDisk(self.driver, self.network.workers, settings)
        self._cleanups.append(disk.close)
        self.network.on_link_change.append(disk.on_link_change)
        StoreTransfers(self.network, self.ranks, disk)
        return disk

    def _build_known_hosts(self, state_dir: Path, configured_hosts: list[KnownHost]) -> KnownHostsSync:
        transport = self.network.transport
        hosts = KnownHostsSync(
            KnownHosts(state_dir, _KNOWN_HOSTS_LOCK_TIMEOUT_S), transport, self.driver, configured_hosts
        )
        self.network.on_up = hosts.on_peer_up
        self.ranks.on_job_endpoints = hosts.dial_job_endpoints
        transport.listener.on_join = hosts.redeem
        self._names = MachineNames(hosts)
        hosts.run(self.driver.clock())
        return hosts

    def _build_tunnels(self, hosts: KnownHostsSync) -> Tunnels:
        tunnels = Tunnels(self._claim, hosts)
        self._cleanups.insert(0, tunnels.close)  # last, because the transport's final messages need them
        return tunnels

    def _build_guests(self, ephemeral: bool) -> Guests:
        guests = Guests(self.network, self.ranks)
        self._cleanups.append(guests.close)
        # An ephemeral peer has the variables of the rank that started it, but may outlive that rank's job.
        if not ephemeral and (request := enrollment_request(environment())) is not None:
            guests.enroll(None, request)
        return guests

    def _build_recovery(self) -> DirectoryRecovery:
        recovery = DirectoryRecovery(self._claim, self.ranks, self.network.transport.sockets)
        self._cleanups.append(recovery.close)
        recovery.on_restored = self._use_directory
        recovery.restart = self._restart
        recovery.stop = lambda reason, failed: self.loop.stop(reason, failed=failed)
        return recovery

    def _use_directory(self, runtime_dir: Path) -> None:
        self._publisher.bind(runtime_dir)
        self.network.transport.relay.directory = runtime_dir

    def _restart(self, reason: str) -> None:
        self.wants_restart = True
        self.loop.stop(f"restarting because {reason}")

    def _build_monitoring(self, runtime_dir: Path, state_dir: Path) -> list[PeriodicTask]:
        """Create the event log, reporter and publisher, and return those that are periodic tasks."""
        self._traffic = UplinkTraffic()
        self._event_file = EventFile(state_dir, self.driver.core.me.name)
        self._names.on_rename = self._event_file.rename
        self._event_file.write("began", f"peer process {os.getpid()} (frogzmq {__version__})")
        event_log = EventLog(self.driver, self._event_file)
        self.ranks.requests[WriteEvent] = lambda _, event: self._event_file.write(event.kind, event.text)
        self.ranks.on_lost = event_log.process_lost
        self.ranks.on_checkpoint_error = event_log.checkpoint_failed
        reporter = Reporter(self.network, self.ranks, event_log, self._snapshot)
        self._publisher = publisher = Publisher(self.network, runtime_dir, self._snapshot, reporter)
        self._cleanups.append(publisher.close)
        return [event_log, publisher]

    def _on_peek(self, conn: RankConnection, message: Peek) -> None:
        core = self.driver.core
        result = receipts_snapshot(core, message.gid) if message.receipts else self._snapshot()
        conn.send_json(PeekReply(snapshot=result))

    def _snapshot(self) -> dict[str, Any]:
        return self._names.annotate(snapshot(self.network, self.ranks, self._traffic, self._started_at))

    def _on_stop(self, conn: RankConnection, message: Stop) -> None:
        self.loop.stop(f"requested by process {conn.pid}")

    def _on_stop_if_idle(self, conn: RankConnection, message: StopIfIdle) -> None:
        idle = self.ranks.is_idle
        conn.send_json(StopAnswer(req=message.req, stopping=idle))
        if idle:
            self.loop.stop(f"process {conn.pid} is replacing it with a newer release")

    def run(self) -> None:
        """Serve until stopped, then notify the ranks and other peers. Internal errors are re-raised."""
        try:
            self.loop.run()
        except BaseException as error:
            self.loop.stop(f"internal error: {error!r}", failed=True)
            raise
        finally:
            # Record the failure before the socket closes, because that is when commands look for the record.
            if self.loop.failed:
                last_failure.record(self._claim.state_dir, self.loop.stop_reason)
            self._announce_shutdown(clip(self.loop.stop_reason))
            self.loop.flush()

    def _announce_shutdown(self, reason: str) -> None:
        core = self.driver.core
        transport = self.network.transport
        self._event_file.write("ended", f"peer process: {reason}")
        for recipient, size in core.flow_control.undelivered().items():
            log.warning("Stopping with %d bytes not delivered to %s.", size, self.network.name_of(recipient))
        for member in list(self.ranks.members.values()):
            text = f"The peer on machine {core.me.name} is stopping: {reason}"
            self.ranks.fail(member, 0, "PeerUnreachable", text)
        self.ranks.announce_stop(reason)
        for peer in list(transport.attached):
            transport.send(peer, Bye(reason=reason))

    def close(self) -> None:
        while self._cleanups:
            cleanup = self._cleanups.pop()
            try:
                cleanup()
            except Exception:
                log.exception("An error occurred while the peer was shutting down.")


def _new_credentials(keys: KeyPair) -> Credentials:
    # The instance id is unique to this start of the peer. It begins with the start time, so that
    # comparing two ids shows which is older.
    instance = f"{time.time_ns():020d}-{secrets.token_hex(4)}"
    return Credentials(peer_id_of(keys.public), instance, keys.public.encode(), keys.secret.encode())


def _build_thread_pool(config: PeerConfig) -> WorkerThreads:
    workers = WorkerThreads.for_machine(usable_cpu_count(), config.workers)
    if workers.processes_chunks:
        log.info("The thread pool is on, with a size of %d.", workers.size)
    else:
        log.info("The thread pool is off for most work, because this peer may use fewer than three cores.")
    return workers


def _configured_peers(config: PeerConfig) -> tuple[list[KnownHost], list[str]]:
    """Split the ``peers`` setting into known hosts (entries with a key) and plain addresses (seeds)."""
    hosts: dict[str, KnownHost] = {}
    seeds = []
    for entry in config.peers:
        endpoint, slash, key = entry.removeprefix("tcp://").partition("/")
        if slash:
            host = hosts.setdefault(key, KnownHost(key=read_key(key), how="configuration"))
            host.addresses.append(f"tcp://{endpoint}")
        else:
            seeds.append(entry)
    return list(hosts.values()), seeds


def _transport_settings(config: PeerConfig, workers: WorkerThreads) -> TransportSettings:
    return TransportSettings(
        config.bind,
        config.port,
        config.pub_port,
        config.encryption != "off",
        config.lanes,
        config.relay,
        config.encryption != "off" and has_aes_instructions(),
        config.encryption == "control",
        config.bulk_port,
        config.tcp_mss,
        FOUR_IO_THREADS if workers.processes_chunks else ONE_IO_THREAD,
    )


def _build_identity(
    config: PeerConfig, keys: KeyPair, credentials: Credentials, transport: Transport
) -> Identity:
    """Build the identity that this peer announces: its name, key, current endpoints and capabilities."""
    hosts = (config.advertise or _reachable_addresses(config.bind))[:MAX_ADDRESSES]
    endpoints = [as_endpoint(host, transport.listener.port) for host in hosts]
    pub_endpoints = []
    if transport.listener.pub_port:
        pub_endpoints = [
            f"{endpoint.rpartition(':')[0]}:{transport.listener.pub_port}" for endpoint in endpoints
        ]
        pub_endpoints.append(tcp_endpoint("127.0.0.1", transport.listener.local_pub_port))
    return Identity(
        peer=PeerId(credentials.peer),
        instance=credentials.instance,
        name=config.name or socket.gethostname(),
        endpoints=endpoints,
        local_endpoint=tcp_endpoint("127.0.0.1", transport.listener.local_port),
        pub_endpoints=pub_endpoints,
        key=keys.public if config.encryption != "off" else "",
        netns=netns_id(),
        python=platform.python_version(),
        version=__version__,
        uplink=config.uplink,
        downlink=config.downlink,
        site=config.site,
        bulk_port=transport.aes_port.port,
        sealed=transport.settings.aes_chunks,
        clear=transport.settings.plaintext_chunks,
    )


def _reachable_addresses(bind: str) -> list[str]:
    """Return the addresses at which other machines can reach a listener on ``bind``, best first.

    The list is empty for a loopback address.
    """
    if bind in ("0.0.0.0", "::", "[::]", "*"):
        return [host for host in candidate_addresses() if bind != "0.0.0.0" or ":" not in host]
    return [bind] if is_dialable(bind) else []


def _build_arena(config: PeerConfig, runtime_dir: Path) -> Arena:
    base = None
    if config.arena_dir:  # on NFS, a directory's lock does not keep other machines from deleting the arena
        machine = directories.lasting_machine_name(directories.state_dir(runtime_dir, environment()))
        base = Path(config.arena_dir) / f"frogzmq-{machine}-{current_user()}"
    directory, fallback = arena_directories(runtime_dir, base)
    return Arena(directory, max_bytes=config.arena_bytes, fallback=fallback, warn=log.warning)
