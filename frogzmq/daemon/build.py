"""Puts a peer together from its configuration, and takes it apart again."""

from __future__ import annotations

import logging
import os
import platform
import random
import secrets
import select
import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from frogzmq import __version__
from frogzmq.addresses import as_endpoint, candidate_addresses, is_dialable, netns_id, tcp_endpoint
from frogzmq.config import SOCKET_NAME, PeerConfig
from frogzmq.core.peer import PeerCore
from frogzmq.core.settings import CoreSettings, Counters
from frogzmq.daemon.bandwidth.mtu import BlackHoles
from frogzmq.daemon.bandwidth.path_check import PathCheck
from frogzmq.daemon.claim import PeerClaim
from frogzmq.daemon.discovery.known_hosts import KnownHostsSync
from frogzmq.daemon.discovery.lan import AddressWatcher, LanDiscovery
from frogzmq.daemon.discovery.names import MachineNames
from frogzmq.daemon.driver import Driver, WorkerThreads
from frogzmq.daemon.loop import Loop, PeriodicTask
from frogzmq.daemon.ranks.messages import MessageServer
from frogzmq.daemon.ranks.queries import QueryServer
from frogzmq.daemon.ranks.server import RankConnection, RankServer
from frogzmq.daemon.recovery import DirectoryRecovery
from frogzmq.daemon.transport import aes_port
from frogzmq.daemon.transport.link import Caller
from frogzmq.daemon.transport.sockets import TransportSettings
from frogzmq.daemon.transport.transport import PeerNetwork, Transport
from frogzmq.daemon.watch.event_log import EventFile, EventLog
from frogzmq.daemon.watch.publisher import Publisher
from frogzmq.daemon.watch.reporter import Reporter
from frogzmq.daemon.watch.status import UplinkTraffic, receipts_snapshot, snapshot
from frogzmq.keys.keys import KEY_FILE, KeyPair, load_or_create, peer_id_of, read_key
from frogzmq.keys.known_hosts import MAX_ADDRESSES, KnownHost, KnownHosts
from frogzmq.memory.arena import SHARED_MEMORY, Arena, arena_directory
from frogzmq.runtime import last_failure
from frogzmq.types import PeerId
from frogzmq.wire import local
from frogzmq.wire.limits import clip
from frogzmq.wire.messages import Bye, Identity

log = logging.getLogger("frogzmq.peer")

_LINGER_MS = 300
_HOSTS_S = 2.0  # the loop stands still while it waits to change the known hosts: less than `slow_after_s`


class Peer:
    """All parts of a running peer. The constructor undoes what it did where it fails."""

    def __init__(self, config: PeerConfig, claim: PeerClaim, ephemeral: bool) -> None:
        self.wants_restart = False  # it has stopped in order to be built again
        self._claim = claim
        self._undo: list[Callable[[], object]] = []
        try:
            self._build(config, claim.directory, claim.state, ephemeral)
        except BaseException:
            self.close()
            raise

    def _build(self, config: PeerConfig, runtime: Path, home: Path, ephemeral: bool) -> None:
        clock = time.monotonic
        self._started_at = clock()
        keys = load_or_create(home)
        epoll = select.epoll()
        self._undo.append(epoll.close)
        # Begins with the time of the start, so that of two instances the older one can be told.
        instance = f"{time.time_ns():020d}-{secrets.token_hex(4)}"
        caller = Caller(peer_id_of(keys.public), instance, keys.public.encode(), keys.secret.encode())
        workers = WorkerThreads.on(os.cpu_count() or 1, config.workers)
        self._undo.append(workers.close)
        stats = Counters()
        transport = Transport(caller, _transport_settings(config), stats, epoll, runtime, workers)
        self._undo += [partial(transport.close, _LINGER_MS), transport.relay.stop]
        me = _identity(config, keys, caller, transport)
        core = PeerCore(me, CoreSettings(), random.Random(instance), stats)
        arena = _arena(config, runtime)
        self._undo.append(arena.close)

        self.driver = driver = Driver(core, workers, clock, arena)
        self.network = driver.network = network = PeerNetwork(driver, transport, workers)
        network.uplink.steers = config.congestion == "auto"
        # Others could change what travels in the clear: not to be opened before it has been checked.
        network.compressor.allowed = config.packing and config.secrecy != "control"
        ranks = self._rank_server(runtime, arena, epoll, ephemeral)

        listed, seeds = _listed(config)
        hosts = self._known_hosts(home, listed)
        identity = partial(_identity, config, keys, caller, transport)
        addresses = AddressWatcher(driver, transport, lambda: self._names.with_current_name(identity()))
        tasks: list[PeriodicTask] = [
            hosts,
            addresses,
            PathCheck(driver, transport, ranks),
            BlackHoles(network),
            transport.relay,
            self._names,
        ]
        if transport.aes_port.port:
            tasks.append(transport.aes_port)
        if config.discover and config.secrecy != "off":
            lan = LanDiscovery(hosts, workers)
            self._undo.append(lan.close)
            tasks.append(lan)
        recovery = self._recovery()  # runs first, so that the other tasks find their files
        tasks = [recovery, *tasks, *self._watchers(runtime, home)]
        self.loop = Loop(network, ranks, epoll, tasks, home / KEY_FILE)
        self._undo.append(self.loop.close)
        for endpoint in seeds:
            driver.carry_out(core.seed(endpoint, clock()))
        recovery.run(clock())
        me = core.me
        log.info(
            "peer %s (%s) ready: %s, local %s", me.name, me.peer, ", ".join(me.endpoints), me.local_endpoint
        )

    def _rank_server(self, runtime: Path, arena: Arena, epoll: select.epoll, ephemeral: bool) -> RankServer:
        driver = self.driver
        self.ranks = driver.ranks = ranks = RankServer(driver, runtime / SOCKET_NAME, arena, epoll, ephemeral)
        self._undo.append(ranks.close)
        MessageServer(driver, ranks)
        QueryServer(ranks)
        ranks.requests |= {
            local.Peek: self._peek,
            local.Stop: self._stop,
            local.StopIfIdle: self._stop_if_idle,
        }
        return ranks

    def _known_hosts(self, home: Path, listed: list[KnownHost]) -> KnownHostsSync:
        transport = self.network.transport
        hosts = KnownHostsSync(KnownHosts(home, _HOSTS_S), transport, self.driver, listed)
        self.network.on_up = hosts.met
        self.ranks.on_places = hosts.seek
        transport.listener.on_join = hosts.redeem
        self._names = MachineNames(hosts)
        hosts.run(self.driver.clock())
        return hosts

    def _recovery(self) -> DirectoryRecovery:
        recovery = DirectoryRecovery(self._claim, self.ranks, self.network.transport.sockets)
        self._undo.append(recovery.close)
        recovery.on_restored = self._use_directory
        recovery.restart = self._restart
        recovery.stop = lambda reason, failed: self.loop.stop(reason, failed=failed)
        return recovery

    def _use_directory(self, runtime: Path) -> None:
        self._publisher.bind(runtime)
        self.network.transport.relay.directory = runtime

    def _restart(self, reason: str) -> None:
        self.wants_restart = True
        self.loop.stop(f"restarting because {reason}")

    def _watchers(self, runtime: Path, home: Path) -> list[PeriodicTask]:
        self._traffic, self._events = UplinkTraffic(), EventFile(home, self.driver.core.me.name)
        self._names.on_rename = self._events.rename
        self._events.write("began", f"its peer, process {os.getpid()} of release {__version__}")
        event_log = EventLog(self.driver, self._events)
        self.ranks.on_lost = event_log.process_lost
        reporter = Reporter(self.network, self.ranks, event_log, self._snapshot)
        self._publisher = publisher = Publisher(self.network, runtime, self._snapshot, reporter)
        self._undo.append(publisher.close)
        return [event_log, publisher]

    def _peek(self, conn: RankConnection, message: local.Peek) -> None:
        core = self.driver.core
        shown = receipts_snapshot(core, message.gid) if message.receipts else self._snapshot()
        conn.send_json(local.Peeked(snapshot=shown))

    def _snapshot(self) -> dict[str, Any]:
        return self._names.annotate(snapshot(self.network, self.ranks, self._traffic, self._started_at))

    def _stop(self, conn: RankConnection, message: local.Stop) -> None:
        self.loop.stop(f"process {conn.pid} asked for it")

    def _stop_if_idle(self, conn: RankConnection, message: local.StopIfIdle) -> None:
        idle = self.ranks.is_idle
        conn.send_json(local.StopAnswer(req=message.req, stopping=idle))
        if idle:
            self.loop.stop(f"process {conn.pid} is replacing it with a newer release")

    def run(self) -> None:
        """Serve until stopped, then say goodbye. Raises what was our own bug."""
        try:
            self.loop.run()
        except BaseException as error:
            self.loop.stop(f"internal error: {error!r}", failed=True)
            raise
        finally:
            if self.loop.failed:  # before the socket closes: commands then look for the record
                last_failure.record(self._claim.state, self.loop.why)
            self._say_goodbye(clip(self.loop.why))
            self.loop.flush()

    def _say_goodbye(self, reason: str) -> None:
        core = self.driver.core
        transport = self.network.transport
        self._events.write("ended", f"its peer: {reason}")
        for whom, size in core.transfer.owed().items():
            log.warning("%d bytes were not delivered to %s", size, self.network.name_of(whom))
        for member in list(self.ranks.members.values()):
            text = f"the peer of machine {core.me.name} stops: {reason}"
            self.ranks.fail(member, 0, "PeerUnreachable", text)
        self.ranks.announce_stop(reason)
        for peer in list(transport.attached):
            transport.send(peer, Bye(reason=reason))

    def close(self) -> None:
        while self._undo:
            undo = self._undo.pop()
            try:
                undo()
            except Exception:
                log.exception("while stopping")


def _listed(config: PeerConfig) -> tuple[list[KnownHost], list[str]]:
    """Machines that the configuration names with their keys, and addresses that it names without."""
    rows: dict[str, KnownHost] = {}
    seeds = []
    for entry in config.peers:
        endpoint, slash, key = entry.removeprefix("tcp://").partition("/")
        if slash:
            row = rows.setdefault(key, KnownHost(key=read_key(key), how="configuration"))
            row.addresses.append(f"tcp://{endpoint}")
        else:
            seeds.append(entry)
    return list(rows.values()), seeds


def _transport_settings(config: PeerConfig) -> TransportSettings:
    return TransportSettings(
        config.bind,
        config.port,
        config.pub_port,
        config.secrecy != "off",
        config.lanes,
        config.relay,
        config.secrecy != "off" and aes_port.is_fast(),
        config.secrecy == "control",
        config.bulk_port,
        config.segment,
    )


def _identity(config: PeerConfig, keys: KeyPair, caller: Caller, transport: Transport) -> Identity:
    hosts = (config.advertise or _reachable(config.bind))[:MAX_ADDRESSES]
    endpoints = [as_endpoint(host, transport.listener.port) for host in hosts]
    pubs = []
    if transport.listener.pub_port:
        pubs = [f"{endpoint.rpartition(':')[0]}:{transport.listener.pub_port}" for endpoint in endpoints]
        pubs.append(tcp_endpoint("127.0.0.1", transport.listener.local_pub_port))
    return Identity(
        peer=PeerId(caller.peer),
        instance=caller.instance,
        name=config.name or socket.gethostname(),
        endpoints=endpoints,
        local_endpoint=tcp_endpoint("127.0.0.1", transport.listener.local_port),
        pub_endpoints=pubs,
        key=keys.public if config.secrecy != "off" else "",
        netns=netns_id(),
        python=platform.python_version(),
        version=__version__,
        uplink=config.uplink,
        downlink=config.downlink,
        bulk_port=transport.aes_port.port,
        sealed=transport.settings.sealed,
        clear=transport.settings.clear,
    )


def _reachable(bind: str) -> list[str]:
    """Where others can dial a listener on ``bind``, best first; nowhere for loopback."""
    if bind in ("0.0.0.0", "::", "[::]", "*"):
        return [host for host in candidate_addresses() if bind != "0.0.0.0" or ":" not in host]
    return [bind] if is_dialable(bind) else []


def _arena(config: PeerConfig, runtime: Path) -> Arena:
    """On /dev/shm under a name that belongs to the runtime directory; disk is the fallback."""
    base = Path(config.arena_dir or SHARED_MEMORY)
    fallback = runtime / "arena"
    chosen = config.arena_dir or base.is_dir()  # a folder of choice is made
    directory = arena_directory(runtime, base) if chosen else fallback
    return Arena(directory, max_bytes=config.arena_bytes, fallback=fallback, warn=log.warning)
