"""Host name resolution: every address is tried, and an unreachable address causes only a short delay."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from support.peers.encrypted import Node, authorize, connect_nodes, poll_until
from support.running.ports import free_port
from support.running.waiting import HOUR_S
from support.wire.wire_samples import GID, IDENTITY

from frogzmq.errors import PeerUnreachable
from frogzmq.fabric.core.events import LinkDown, LinkFault, LinkUp
from frogzmq.fabric.daemon.discovery import join as joining
from frogzmq.fabric.daemon.transport import connect
from frogzmq.fabric.daemon.transport.connect import STAGGER_S, race_addresses, resolve_endpoint
from frogzmq.fabric.keys.keys import make_token
from frogzmq.fabric.wire.messages.collectives import Have
from frogzmq.fabric.wire.messages.pairing import TokenJoined

NAME = "peer.example"


def has_ipv6() -> bool:
    """Return whether IPv6 loopback is available."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


pytestmark = [pytest.mark.integration, pytest.mark.skipif(not has_ipv6(), reason="IPv6 is not available")]


class FakeResolver(dict[str, list[str]]):
    """Maps host names to addresses. Replaces the system's resolver."""

    def getaddrinfo(self, host: str, port: int, **_: object) -> list[tuple[Any, ...]]:
        if host not in self:
            raise socket.gaierror(-2, "Name or service not known")
        families = [socket.AF_INET6 if ":" in address else socket.AF_INET for address in self[host]]
        return [(f, socket.SOCK_STREAM, 6, "", (a, port)) for f, a in zip(families, self[host], strict=True)]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> FakeResolver:
    """A fake resolver that is installed for the duration of the test."""
    resolver = FakeResolver()
    monkeypatch.setattr(socket, "getaddrinfo", resolver.getaddrinfo)
    return resolver


@pytest.fixture
def hanging_port() -> Iterator[int]:
    """A port on ``::1`` where connection attempts hang, because its listen backlog is full."""
    with ExitStack() as stack:
        full = stack.enter_context(socket.create_server(("::1", 0), family=socket.AF_INET6, backlog=0))
        for _ in range(4):
            other = stack.enter_context(socket.socket(socket.AF_INET6))
            other.setblocking(False)
            other.connect_ex(full.getsockname())
        yield int(full.getsockname()[1])


def test_ipv6_and_ipv4_addresses_are_interleaved(resolver: FakeResolver) -> None:
    resolver[NAME] = ["fd00::1", "fd00::2", "10.0.0.1", "fd00::1"]
    assert resolve_endpoint(f"tcp://{NAME}:7") == [
        "tcp://[fd00::1]:7",
        "tcp://10.0.0.1:7",
        "tcp://[fd00::2]:7",
    ]
    with pytest.raises(OSError, match="cannot resolve host name 'other.example': Name or service not known"):
        resolve_endpoint("tcp://other.example:7")


def test_unresponsive_address_does_not_block_the_next_one(hanging_port: int) -> None:
    dead = f"tcp://[::1]:{hanging_port}"
    with socket.create_server(("127.0.0.1", 0)) as server:
        alive = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        refused = f"tcp://127.0.0.1:{free_port()}"
        for addresses in ([dead, alive], [refused, alive], [dead, refused, dead, "tcp://[::1]:x", alive]):
            assert race_addresses(addresses, HOUR_S) == alive
    reason, fault = race_addresses([dead, refused], 3 * STAGGER_S)
    assert fault == LinkFault.REFUSED
    assert (
        reason == f"{dead}: timed out; {refused}: cannot connect: connection refused, "
        "nothing is listening on that port"
    )
    assert race_addresses([dead, refused], HOUR_S, still_needed=lambda: False).fault == LinkFault.OTHER


def test_next_address_is_tried_after_reaching_the_wrong_peer(resolver: FakeResolver, tmp_path: Path) -> None:
    resolver[NAME] = ["::1", "127.0.0.1"]
    port = free_port()
    with closing(Node(tmp_path / "one")) as one, closing(Node(tmp_path / "two", port=port)) as two:
        endpoint = f"tcp://{NAME}:{port}"
        with closing(Node(tmp_path / "three", "::1", port)) as wrong_peer:
            authorize(two.transport, one.who.key)
            one.transport.dial(endpoint, two.who.key)
            poll_until(lambda: any(isinstance(event, LinkDown) for event in one.events), one, two, wrong_peer)
            one.transport.hangup(endpoint)
            one.transport.dial(endpoint, two.who.key)
            poll_until(one.welcomed, one, two, wrong_peer)


def test_no_link_opens_zeromq_sockets_to_a_dead_address(tmp_path: Path, hanging_port: int) -> None:
    """During an outage, an additional link to every unreachable machine is attempted once per second."""
    with closing(Node(tmp_path / "one")) as one:
        dead = f"tcp://[::1]:{hanging_port}"
        one.transport.dial(f"{dead}#1", one.who.key)
        assert f"{dead}#1" in one.transport.links
        one.transport.hangup(f"{dead}#1")
        one.transport.dial(f"{dead}#2", one.who.key)
        assert not one.transport.links


def test_concurrent_lookups_are_limited(
    resolver: FakeResolver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the DNS server is unreachable, each lookup blocks a thread for 30 seconds."""
    monkeypatch.setattr(connect, "MAX_CONCURRENT_LOOKUPS", 3)
    resolver_ready = threading.Event()
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *row, **_: resolver_ready.wait(30) and resolver.getaddrinfo(*row)
    )
    endpoints = [f"tcp://{NAME}:7#{number}" for number in range(5)]

    def refused(one: Node) -> list[str]:
        return [event.endpoint for event in one.events if isinstance(event, LinkDown)]

    with closing(Node(tmp_path / "one")) as one:
        for endpoint in endpoints:
            one.transport.dial(endpoint, one.who.key)
        assert refused(one) == endpoints[3:]
        resolver_ready.set()
        poll_until(lambda: len(refused(one)) == 5, one)  # The name does not resolve.
        one.transport.dial(endpoints[0], one.who.key)
        poll_until(lambda: len(refused(one)) == 6, one)
        assert "cannot resolve host name" in one.events[-1].reason


def test_name_is_resolved_again_after_its_address_changes(resolver: FakeResolver, tmp_path: Path) -> None:
    with closing(Node(tmp_path / "one")) as one, closing(Node(tmp_path / "two", "::1", free_port())) as two:
        endpoint = f"tcp://{NAME}:{two.transport.listener.port}"
        resolver[NAME] = ["127.0.0.1"]
        one.transport.dial(endpoint, two.who.key)
        poll_until(lambda: LinkDown in map(type, one.events), one, two)
        one.transport.hangup(endpoint)
        resolver[NAME] = ["::1"]
        connect_nodes(one, two, endpoint)
        assert LinkUp in map(type, one.events)


@pytest.mark.parametrize("by_name", [True, False])
def test_announcements_arrive_over_ipv6(resolver: FakeResolver, tmp_path: Path, by_name: bool) -> None:
    resolver[NAME] = ["::1"]
    have = Have(peer=IDENTITY.peer, gid=GID, seq=1, parts=[0])
    with closing(Node(tmp_path / "one")) as one, closing(Node(tmp_path / "two", "::1", free_port())) as two:
        if by_name:
            connect_nodes(one, two, f"tcp://{NAME}:{two.transport.listener.port}")
        else:
            connect_nodes(one, two)

        def announced() -> bool:
            two.transport.publish(have, [one.who.peer])
            return have in one.received

        poll_until(announced, one, two)


def test_invite_token_may_name_a_host_with_several_addresses(
    resolver: FakeResolver, tmp_path: Path, hanging_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolver |= {NAME: ["127.0.0.1", "::1"], "old.example": ["::1"]}
    with closing(Node(tmp_path / "two", "::1", free_port())) as two:
        endpoints = [f"tcp://gone.example:{hanging_port}", f"tcp://{NAME}:{two.transport.listener.port}"]
        token = make_token(two.who.key, endpoints)
        two.transport.allow_list.open_invite_keys = frozenset({token.key_pair().public})
        two.transport.listener.on_join = lambda key, who: TokenJoined(who=two.who)
        found = []
        joiner = threading.Thread(target=lambda: found.append(joining.join(token, IDENTITY)), daemon=True)
        joiner.start()
        poll_until(lambda: found, two)
        assert found == [two.who]
    monkeypatch.setattr(joining, "JOIN_TIMEOUT_S", 2.0)
    monkeypatch.setattr(joining, "find_on_lan", lambda *_: [])
    with pytest.raises(PeerUnreachable) as caught:
        joining.join(token, IDENTITY)
    text = str(caught.value)
    assert "tcp://gone.example" in text
    assert "cannot resolve host name 'gone.example'" in text
    assert f"{endpoints[1]} (127.0.0.1): cannot connect: connection refused" in text
    assert f"{endpoints[1]} ([::1]): cannot connect: connection refused" in text
