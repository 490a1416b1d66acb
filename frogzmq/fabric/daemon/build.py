"""Builds a peer from its configuration, wires its components together, and shuts it down."""

from __future__ import annotations

import logging
import os
import platform
import random
import secrets
import socket
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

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
from frogzmq.fabric.daemon.ranks.server import RankConnection, RankServer, RequestHandlers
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

log = logging.getLogger(__name__)

Handler = TypeVar("Handler")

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
        self._requests: RequestHandlers = {
            Peek: self._on_peek,
            Stop: self._on_stop,
            StopIfIdle: self._on_stop_if_idle,
            WriteEvent: lambda _, event: self._event_file.write(event.kind, event.text),
        }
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
        self.network = network = PeerNetwork(driver, transport, workers)
        network.uplink.tunes_congestion_control = config.congestion == "auto"
        # Plaintext chunks could be modified in transit, and would have to be decompressed before their digest
        # can be verified. Compression is therefore off if only control messages are encrypted.
        network.sender.compressor.enabled = config.compression and config.encryption != "control"
        self.ranks = RankServer(driver, runtime_dir / SOCKET_NAME, arena, poller, ephemeral)
        self._cleanups.append(self.ranks.close)
        configured_hosts, seeds = _configured_peers(config)
        self._build_services(configured_hosts, StoreSettings.of(state_dir, config))
        self._build_monitoring()
        self._wire()

        # The known hosts may give this machine another name, which everything below must use.
        self._hosts.run(clock())
        tasks = self._build_tasks(config, partial(_build_identity, config, keys, credentials, transport))
        # An ephemeral peer has the variables of the rank that started it, but may outlive that rank's job.
        if not ephemeral and (request := enrollment_request(environment())) is not None:
            self._guests.enroll(None, request)
        self._event_file.write("began", f"peer process {os.getpid()} (frogzmq {__version__})")
        self.loop = Loop(network, self.ranks, poller, tasks, state_dir / KEY_FILE)
        for endpoint in seeds:
            driver.execute(core.add_seed(endpoint, clock()))
        self._recovery.run(clock())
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

    def _build_services(self, configured_hosts: list[KnownHost], store_settings: StoreSettings) -> None:
        """Create the components that serve the local processes and the other machines."""
        driver, network, ranks = self.driver, self.network, self.ranks
        hosts_file = KnownHosts(self._claim.state_dir, _KNOWN_HOSTS_LOCK_TIMEOUT_S)
        self._hosts = KnownHostsSync(hosts_file, network.transport, driver, configured_hosts)
        self._names = MachineNames(self._hosts)
        self._messages = MessageServer(driver, ranks)
        self._queries = QueryServer(ranks)
        self._path_check = PathCheck(network)
        self._calls = CallServer(network)
        self._guests = Guests(network)
        self._cleanups.append(self._guests.close)
        self._disk = StoreDisk(driver, network.workers, store_settings)
        self._cleanups.append(self._disk.close)
        self._transfers = StoreTransfers(network, self._disk)
        self._recovery = DirectoryRecovery(self._claim, ranks, network.transport.sockets)
        self._cleanups.append(self._recovery.close)

    def _build_monitoring(self) -> None:
        self._traffic = UplinkTraffic()
        self._event_file = EventFile(self._claim.state_dir, self.driver.core.me.name)
        self._event_log = EventLog(self.driver.core, self._event_file)
        self._reporter = Reporter(self.network, self.ranks, self._event_log, self._snapshot)
        self._publisher = Publisher(self.network, self._claim.directory, self._snapshot, self._reporter)
        self._cleanups.append(self._publisher.close)

    def _wire(self) -> None:
        """Merge the handlers that the components list, and connect their callbacks."""
        driver, network, ranks = self.driver, self.network, self.ranks
        core, transport = driver.core, network.transport
        hosts, guests, path_check = self._hosts, self._guests, self._path_check
        messages, calls, transfers = self._messages, self._calls, self._transfers

        # From the core
        driver.network = network
        driver.ranks = ranks
        driver.effects = merge_handlers(
            driver.effects,
            network.effects,
            ranks.effects,
            messages.effects,
            hosts.effects,
            calls.effects,
            transfers.effects,
        )
        for kind, observer in self._event_log.observers.items():
            driver.effects[kind] = partial(_observe_then_handle, observer, driver.effects[kind])

        # From local processes
        ranks.requests = merge_handlers(
            ranks.requests,
            self._requests,
            self._queries.requests,
            path_check.requests,
            calls.requests,
            guests.requests,
            transfers.requests,
        )
        ranks.rank_requests = merge_handlers(ranks.rank_requests, messages.rank_requests)
        ranks.on_disconnect = [calls.on_disconnect, guests.on_disconnect, transfers.on_disconnect]
        ranks.on_job_endpoints = hosts.dial_job_endpoints
        ranks.on_lost = self._event_log.process_lost
        ranks.on_checkpoint_error = self._event_log.checkpoint_failed

        # From other machines
        driver.message_handlers = merge_handlers(
            hosts.message_handlers,
            path_check.message_handlers,
            calls.message_handlers,
            self._reporter.message_handlers,
        )
        transport.frames.sink = driver.feed if transport.acks is None else network.feed_with_acks
        transport.frames.on_chunk = network.receiver.on_chunk
        transport.frames.on_encoded_chunk = transport.aes_port.deliver = network.receiver.on_encoded_chunk
        transport.frames.on_mismatch = network.on_version_mismatch
        transport.listener.on_join = hosts.redeem
        transport.listener.on_subscribed = self._publisher.on_subscription
        transport.relay.on_use = lambda peer: core.peers.on_relay_traffic(PeerId(peer), driver.clock())
        transport.aes_sender.on_lost = network.on_aes_connection_lost
        transport.scheduler.uplink_rate = lambda: core.me.uplink or core.measured_uplink
        network.receiver.on_store_chunk = transfers.on_remote_chunk
        network.on_up = hosts.on_peer_up
        network.on_link_change = [path_check.on_link_change, calls.on_link_change, self._disk.on_link_change]
        self._reporter.on_report = self._publisher.publish_report

        # From this machine's files
        hosts.on_change = lambda: self._names.run(driver.clock())
        self._names.on_rename = self._event_file.rename
        self._recovery.on_restored = self._use_directory
        self._recovery.restart = self._restart
        self._recovery.stop = lambda reason, failed: self.loop.stop(reason, failed=failed)

    def _build_tasks(self, config: PeerConfig, identity: Callable[[], Identity]) -> list[PeriodicTask]:
        """Return the periodic tasks in the order in which they run, creating those that need no wiring."""
        transport = self.network.transport
        addresses = AddressWatcher(self.driver, transport, lambda: self._names.with_current_name(identity()))
        tunnels = Tunnels(self._claim, self._hosts)
        self._cleanups.insert(0, tunnels.close)  # last, because the transport's final messages need them
        tasks: list[PeriodicTask] = [
            self._recovery,  # runs first, so that the other tasks find their files
            self._hosts,
            tunnels,
            addresses,
            self._path_check,
            self._calls,
            BlackHoleDetector(self.network),
            transport.relay,
            self._names,
            self._guests,
            self._disk,
        ]
        if config.discover and config.encryption != "off":
            lan = LanDiscovery(self._hosts, addresses, self.network.workers)
            self._cleanups.append(lan.close)
            tasks.append(lan)
        return [*tasks, self._event_log, self._publisher]

    def _use_directory(self, runtime_dir: Path) -> None:
        self._publisher.bind(runtime_dir)
        self.network.transport.relay.directory = runtime_dir

    def _restart(self, reason: str) -> None:
        self.wants_restart = True
        self.loop.stop(f"restarting because {reason}")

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


def merge_handlers(*tables: Mapping[Any, Handler]) -> dict[type, Handler]:
    """Merge tables of handlers by type. Raise ``ValueError`` if two have a handler for the same type."""
    merged: dict[type, Handler] = {}
    for table in tables:
        for kind, handler in table.items():
            if kind in merged:
                raise ValueError(f"{kind.__name__} has two handlers: {merged[kind]!r} and {handler!r}.")
            merged[kind] = handler
    return merged


def _observe_then_handle(
    observer: Callable[[Any], None], handler: Callable[[Any], None], effect: object
) -> None:
    try:
        observer(effect)
    finally:
        handler(effect)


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
    return Identity(
        peer=PeerId(credentials.peer),
        instance=credentials.instance,
        name=config.name or socket.gethostname(),
        endpoints=endpoints,
        local_endpoint=tcp_endpoint(*transport.local_port()),
        pub_port=transport.listener.pub_port,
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
