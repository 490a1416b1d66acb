"""Both sides of each threshold in the daemon that depends on the number of machines or ranks.

All sockets are mocks.
"""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
import zmq
from support.simulation.peernet import identity
from zmq.utils import z85

from frogzmq.base.platform.tcp import TcpInfo
from frogzmq.fabric.daemon.bandwidth import meter, mtu, path_check
from frogzmq.fabric.daemon.discovery.enrollment import Enrollment
from frogzmq.fabric.daemon.monitoring import reporter
from frogzmq.fabric.daemon.ranks.intranode import SharedBuffers
from frogzmq.fabric.daemon.transport import aes_port, connect, enrollment_port, listener, relay
from frogzmq.fabric.daemon.transport.network import PeerNetwork
from frogzmq.fabric.keys.keys import derive_key_pair
from frogzmq.fabric.memory import shared_buffer
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import RelayAction, RelayHeader, decode_relay_header, encode_relay_header
from frogzmq.fabric.wire.messages.connections import Filler, PathCheckRequest
from frogzmq.fabric.wire.messages.pairing import Introduction

ME = "ab" * 8


def around(limit):
    """Run a test with ``count`` at a limit, and just above it."""
    return pytest.mark.parametrize("count", [limit, limit + 1])


def peers(count):
    return [f"{number:016x}" for number in range(count)]


def addresses(count):
    return [f"192.0.2.{number}" for number in range(count)]


def recipients(send):
    return [call.args[0] for call in send.call_args_list]


@pytest.fixture
def network():
    network = MagicMock()
    network.driver.clock = lambda: 0.0
    return network


@pytest.mark.parametrize(
    ("size", "has_buffer"),
    [(1, False), (2, True), (shared_buffer.MAX_RANKS, True), (shared_buffer.MAX_RANKS + 1, False)],
)
def test_small_group_on_one_machine_gets_a_shared_buffer(size, has_buffer, tmp_path, monkeypatch):
    monkeypatch.setattr(shared_buffer, "supported", lambda: True)
    monkeypatch.setattr(shared_buffer, "SharedBuffer", Mock())
    groups = {
        b"local": Mock(size=size, hosts=peers(1), receipts=None, gid_hex="ab" * 16),
        b"spread": Mock(size=size, hosts=peers(2), receipts=None, gid_hex="cd" * 16),
    }
    buffers = SharedBuffers(Mock(core=Mock(groups=groups)), Mock(directory=tmp_path))
    assert (buffers.open(b"local") is not None) == has_buffer
    assert buffers.open(b"spread") is None


@pytest.mark.parametrize(
    ("count", "gone", "kept"), [(3, [1], [0, 1, 2]), (4, [1], [0, 2, 3]), (4, [], [0, 1, 2])]
)
def test_enrollment_beyond_the_limit_replaces_only_a_machine_that_is_gone(
    count, gone, kept, network, monkeypatch
):
    monkeypatch.setattr(limits, "HOSTS", 3)
    network.core.peers.is_up_or_connecting = lambda peer: int(peer, 16) not in gone
    network.core.membership.members.is_live = lambda peer: False
    enrollment = Enrollment(network, Mock(directory="", hosts=[]), Mock(), print)
    for number in range(count):
        enrollment._admit(Introduction(who=identity(number, f"m{number}"), port=0, others=[]))
    _, authorized, _ = network.core.authorize.call_args.args
    assert [int(peer, 16) for peer in authorized] == kept


# ----------------------------------------------------------------------------------------- monitoring
@around(limits.MONITORED_MACHINES)
def test_idle_machine_is_the_first_that_is_not_asked_for_a_report(count, network):
    idle, *busy = peers(count)
    network.core.peers.reachable = lambda: [idle, *busy]
    network.core.peers.contacts = {peer: SimpleNamespace(idle=peer == idle) for peer in peers(count)}
    reporter.Reporter.request_reports(
        Mock(_core=network.core, _network=network, last_event_at={}), 0.0, curves=False
    )
    assert recipients(network.transport.send) == [*busy, idle][: limits.MONITORED_MACHINES]


@around(limits.MONITORED_MACHINES)
def test_machine_without_a_link_is_the_first_that_a_report_omits(count):
    unlinked, *linked = ({"peer": peer, "state": "alive"} for peer in peers(count))
    rows = reporter._links({"peers": linked, "swarm": {"members": [unlinked, *linked]}})
    assert rows == [*linked, unlinked][: limits.MONITORED_MACHINES]


# ------------------------------------------------------------------------------------------ bandwidth
@pytest.mark.parametrize(("count", "interval_s"), [(24, 0.1), (26, 0.104), (74, 0.296), (76, 0.3)])
def test_many_connections_on_a_lan_are_sampled_less_often(count, interval_s):
    uplink = meter.UplinkMeter()
    uplink.set_site_hosts(frozenset(addresses(count)))
    uplink.acked_bytes = dict.fromkeys(addresses(count), 1 << 20)
    uplink._connections = dict.fromkeys(range(count))
    assert uplink._interval_s() == pytest.approx(interval_s)


@around(mtu.MAX_PROBED_MACHINES)
def test_bounded_number_of_stalled_machines_is_probed_at_once(count, network, monkeypatch):
    connections = {(address, 7000, 50000): TcpInfo() for address in addresses(count)}
    suspects = dict.fromkeys(addresses(count), 0.1)
    monkeypatch.setattr(mtu, "_read_all", lambda excluded: connections)
    monkeypatch.setattr(mtu.StallAnalyzer, "analyze", lambda *_: (suspects, set(), set()))
    monkeypatch.setattr(mtu, "MtuProbe", Mock())
    network.uplink.deadline = 0.0
    mtu.BlackHoleDetector(network).run(mtu.CHECK_INTERVAL_S)
    assert len(set(recipients(mtu.MtuProbe))) == mtu.MAX_PROBED_MACHINES


@around(path_check.MAX_CONCURRENT_CHECKS)
def test_path_check_beyond_the_limit_is_answered_without_a_measurement(count, network):
    check, command = path_check.PathCheck(network), Mock()
    for peer in peers(count):
        check.requests[PathCheckRequest](command, PathCheckRequest(peer=peer, size=1))
    assert recipients(network.transport.send) == peers(path_check.MAX_CONCURRENT_CHECKS)
    assert command.send_json.call_count == count - path_check.MAX_CONCURRENT_CHECKS


@around(3)
def test_probes_from_a_bounded_number_of_machines_are_answered(count, network, monkeypatch):
    monkeypatch.setattr(path_check, "MAX_INBOUND_STREAMS", 3)
    network.driver.core.peers.snapshot.return_value = []
    check = path_check.PathCheck(network)
    half = Filler(nonce=1, total=8, back=False, echo=False, filler="frog")
    for peer in peers(count):
        check.message_handlers[Filler](Mock(peer=peer, message=half))
    for peer in reversed(peers(count)):
        check.message_handlers[Filler](Mock(peer=peer, message=half))
    assert recipients(network.transport.send) == peers(count)[::-1][:3]


# ------------------------------------------------------------------------------------------ transport
@around(1)
def test_only_a_group_of_several_machines_changes_the_site_of_the_meter(count, network):
    network.core.groups = {b"group": Mock(hosts=peers(count))}
    network.core.site_peers = lambda: []
    network.uplink = meter.UplinkMeter()
    network.uplink.set_site_hosts(frozenset({"neighbor"}))
    PeerNetwork._update_site_hosts(network)
    assert ("neighbor" in network.uplink.site_hosts) == (count == 1)


@around(3)
def test_dead_addresses_are_forgotten_when_there_are_too_many(count, monkeypatch):
    monkeypatch.setattr(connect, "MAX_DEAD_ADDRESSES", 3)
    probe = connect.ConnectProbe(Mock())
    endpoints = [f"tcp://{address}:7000" for address in addresses(count)]
    for endpoint in endpoints:
        probe.record_result(endpoint, dead=True)
    assert list(filter(probe.is_dead, endpoints)) == (endpoints if count <= 3 else endpoints[-1:])


@around(enrollment_port.MAX_REQUESTS)
def test_bounded_number_of_machines_is_asked_for_enrollment_at_once(count, monkeypatch):
    monkeypatch.setattr(enrollment_port, "Link", Mock())
    port = enrollment_port.EnrollmentPort(Mock(), derive_key_pair(b"seed", "test"), Mock(), Mock(), Mock())
    for address in addresses(count):
        port.ask(f"tcp://{address}:7000", 0.0)
    assert enrollment_port.Link.call_count == enrollment_port.MAX_REQUESTS


@around(3)
def test_relayed_connection_beyond_the_limit_is_closed(count, tmp_path, monkeypatch):
    monkeypatch.setattr(relay, "MAX_CONNECTIONS", 3)
    monkeypatch.setattr(relay, "socket", Mock())
    replies = []
    transport = Mock(
        send_relay_message=lambda peer, head, payload: replies.append(decode_relay_header(head, 0))
    )
    receiver = relay.Relay(transport, Mock(), tmp_path, forwards=False)
    for peer in peers(count):
        header = RelayHeader(
            forwarded=True, action=RelayAction.OPEN, from_opener=True, peer=peer, stream=1, offset=0, acked=0
        )
        receiver.on_relay_message("cd" * 8, encode_relay_header(header), b"")
    assert [reply.peer for reply in replies if reply.action == RelayAction.CLOSE] == peers(count)[3:]


def handshake(allow_list, domain, address, *credentials):
    """Return whether a client is accepted."""
    status, _, _ = allow_list._authenticate([b"1.0", b"1", domain, address.encode(), b"", *credentials])
    return status == b"200"


@around(3)
def test_aes_port_accepts_the_addresses_that_authenticated_most_recently(count, monkeypatch):
    monkeypatch.setattr(listener, "_MAX_CLIENT_ADDRESSES", 3)
    key = bytes(32)
    allow_list = listener.AllowList(Mock(), Mock(peer=ME, public=z85.encode(key)))
    for address in addresses(count):
        assert handshake(allow_list, listener.ZAP_DOMAIN, address, b"CURVE", key)
    accepted = [
        address
        for address in addresses(count)
        if handshake(allow_list, aes_port.AES_DOMAIN, address, b"PLAIN", ME.encode(), b"")
    ]
    assert accepted == addresses(count)[-3:]


@around(3)
def test_bounded_number_of_rejected_machines_is_remembered_and_logged(count, monkeypatch):
    monkeypatch.setattr(listener, "_MAX_REJECTED_KEYS", 3)
    monkeypatch.setattr(listener, "AUTH_GRACE_S", 0.0)
    monkeypatch.setattr(listener, "log", Mock())
    allow_list = listener.AllowList(Mock(), Mock())
    clients = [(address, bytes([number] * 32)) for number, address in enumerate(addresses(count))]
    for order in (clients, reversed(clients)):
        for address, key in order:
            assert not handshake(allow_list, listener.ZAP_DOMAIN, address, b"CURVE", key)
        assert len(allow_list._rejected) == 3
        allow_list.log_rejections()
    assert listener.log.warning.call_count == 3


@around(3)
def test_bounded_number_of_machines_with_an_outdated_key_is_logged(count, monkeypatch):
    monkeypatch.setattr(listener, "MAX_WRONG_KEY_CLIENTS", 3)
    monkeypatch.setattr(listener, "log", Mock())
    failure = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL, zmq.PROTOCOL_ERROR_ZMTP_CRYPTOGRAPHIC
    monkeypatch.setattr(listener, "monitor_events", lambda monitor: [failure])
    server = Mock(_wrong_key_clients=set())
    for address in addresses(count):
        server._last_accepted_address = address
        listener.Listener._drain_monitor(server, Mock())
    assert listener.log.warning.call_count == 3
