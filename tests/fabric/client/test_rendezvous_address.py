"""How the rendezvous address that a user enters is resolved to endpoints."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from frogzmq.errors import ConfigError, PeerUnreachable
from frogzmq.fabric.client import jobs
from frogzmq.fabric.client.jobs import resolve_host, resolve_rendezvous_endpoints


@pytest.fixture
def fake_dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Install a resolver that knows only the host ``box``, and hangs when asked for ``silent``."""
    test_ended = threading.Event()

    def getaddrinfo(host: str, port: Any, **_: Any) -> list[tuple[Any, ...]]:
        if host.lower() == "silent":
            test_ended.wait()
        if host.lower() not in ("box", "box.example.net"):
            raise socket.gaierror(-2, "Name or service not known")
        return [(2, 1, 6, "", ("192.168.1.7", 0)), (10, 1, 6, "", ("fd00::7", 0, 0, 0))]

    monkeypatch.setattr(jobs.socket, "getaddrinfo", getaddrinfo)
    yield
    test_ended.set()


@pytest.mark.parametrize("text", ["box", "BOX", "box.example.net", " box:29650 ", "box:0"])
@pytest.mark.usefixtures("fake_dns")
def test_equivalent_addresses_resolve_to_the_same_endpoints(text: str) -> None:
    assert resolve_rendezvous_endpoints(text) == ["tcp://192.168.1.7:29650", "tcp://[fd00::7]:29650"]


@pytest.mark.usefixtures("fake_dns")
def test_custom_port_is_tried_in_addition_to_the_default_port() -> None:
    assert resolve_rendezvous_endpoints("192.168.1.7:29400") == [
        "tcp://192.168.1.7:29400",
        "tcp://192.168.1.7:29650",
    ]
    assert resolve_rendezvous_endpoints("[fd00::7]:0") == ["tcp://[fd00::7]:29650"]


def test_loopback_addresses_give_no_endpoints() -> None:
    assert resolve_rendezvous_endpoints("localhost:0") == []
    assert resolve_rendezvous_endpoints("127.0.1.1") == []


@pytest.mark.integration
@pytest.mark.usefixtures("fake_dns")
def test_unresolvable_or_invalid_address_raises_a_descriptive_error() -> None:
    with pytest.raises(
        PeerUnreachable, match="Cannot resolve the host name 'bocks' .* Name or service not known"
    ):
        resolve_rendezvous_endpoints("bocks:29650")
    with pytest.raises(PeerUnreachable, match="'silent' .* no name server answered within 0.05 s"):
        resolve_host("silent", 0.05)
    with pytest.raises(ConfigError, match="is not a valid address"):
        resolve_rendezvous_endpoints("box:port")
