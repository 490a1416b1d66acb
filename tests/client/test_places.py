"""What people write as the address of a job's machines, and what it means."""

from __future__ import annotations

import socket
import time
from typing import Any

import pytest

from frogzmq.client import jobs as module
from frogzmq.client.jobs import resolve_host, resolve_rendezvous_endpoints
from frogzmq.errors import ConfigError, PeerUnreachable


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    """One name of one host, and a resolver that is silent about another."""

    def getaddrinfo(host: str, port: Any, **_: Any) -> list[tuple[Any, ...]]:
        if host.lower() == "silent":
            time.sleep(1.0)
        if host.lower() not in ("box", "box.example.net"):
            raise socket.gaierror(-2, "Name or service not known")
        return [(2, 1, 6, "", ("192.168.1.7", 0)), (10, 1, 6, "", ("fd00::7", 0, 0, 0))]

    monkeypatch.setattr(module.socket, "getaddrinfo", getaddrinfo)


@pytest.mark.parametrize("text", ["box", "BOX", "box.example.net", " box:29650 ", "box:0"])
@pytest.mark.usefixtures("names")
def test_every_spelling_leads_to_the_same_places(text: str) -> None:
    assert resolve_rendezvous_endpoints(text) == ["tcp://192.168.1.7:29650", "tcp://[fd00::7]:29650"]


@pytest.mark.usefixtures("names")
def test_another_port_is_tried_beside_the_usual_one() -> None:
    assert resolve_rendezvous_endpoints("192.168.1.7:29400") == [
        "tcp://192.168.1.7:29400",
        "tcp://192.168.1.7:29650",
    ]
    assert resolve_rendezvous_endpoints("[fd00::7]:0") == ["tcp://[fd00::7]:29650"]


def test_this_machines_loopback_is_no_place_to_look() -> None:
    assert resolve_rendezvous_endpoints("localhost:0") == []
    assert resolve_rendezvous_endpoints("127.0.1.1") == []


@pytest.mark.usefixtures("names")
def test_a_name_that_leads_nowhere_is_quoted() -> None:
    with pytest.raises(PeerUnreachable, match="'bocks' leads nowhere .* Name or service not known"):
        resolve_rendezvous_endpoints("bocks:29650")
    with pytest.raises(PeerUnreachable, match="'silent' .* no name server has answered in 0.05 s"):
        resolve_host("silent", 0.05)
    with pytest.raises(ConfigError, match="no address of a machine"):
        resolve_rendezvous_endpoints("box:port")
