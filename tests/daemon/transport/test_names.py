"""Names of other machines: every address is tried, and one that leads nowhere costs a moment."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from support.encrypted import End, free_port, join, until
from support.wire_samples import GID, WHO

from frogzmq.core.events import LinkDown, LinkUp
from frogzmq.daemon.discovery import join as joining
from frogzmq.daemon.transport import connect
from frogzmq.daemon.transport.connect import STAGGER_S, race_addresses, resolve_endpoint
from frogzmq.errors import PeerUnreachable
from frogzmq.keys.keys import make_token
from frogzmq.wire.messages import Have, TokenJoined

NAME = "peer.example"


def has_ipv6() -> bool:
    """Whether this machine can talk to itself by IPv6."""
    try:
        free_port("::1")
    except OSError:
        return False
    return True


pytestmark = pytest.mark.skipif(not has_ipv6(), reason="no IPv6 here")


class Directory(dict[str, list[str]]):
    """What names lead to, instead of the system's resolver."""

    def getaddrinfo(self, host: str, port: int, **_: object) -> list[tuple[Any, ...]]:
        if host not in self:
            raise socket.gaierror(-2, "Name or service not known")
        families = [socket.AF_INET6 if ":" in address else socket.AF_INET for address in self[host]]
        return [(f, socket.SOCK_STREAM, 6, "", (a, port)) for f, a in zip(families, self[host], strict=True)]


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch) -> Directory:
    """Names of this test."""
    directory = Directory()
    monkeypatch.setattr(socket, "getaddrinfo", directory.getaddrinfo)
    return directory


@pytest.fixture
def nowhere() -> Iterator[int]:
    """A port of ``::1`` at which connection attempts are never answered: its queue is full."""
    with ExitStack() as stack:
        full = stack.enter_context(socket.create_server(("::1", 0), family=socket.AF_INET6, backlog=0))
        for _ in range(4):
            other = stack.enter_context(socket.socket(socket.AF_INET6))
            other.setblocking(False)
            other.connect_ex(full.getsockname())
        yield int(full.getsockname()[1])


def test_both_ip_versions_take_turns(directory: Directory) -> None:
    directory[NAME] = ["fd00::1", "fd00::2", "10.0.0.1", "fd00::1"]
    assert resolve_endpoint(f"tcp://{NAME}:7") == [
        "tcp://[fd00::1]:7",
        "tcp://10.0.0.1:7",
        "tcp://[fd00::2]:7",
    ]
    with pytest.raises(OSError, match="the name 'other.example' leads nowhere: Name or service not known"):
        resolve_endpoint("tcp://other.example:7")


def test_an_address_that_never_answers_costs_a_moment(nowhere: int) -> None:
    dead = f"tcp://[::1]:{nowhere}"
    with socket.create_server(("127.0.0.1", 0)) as server:
        alive = f"tcp://127.0.0.1:{server.getsockname()[1]}"
        refused = f"tcp://127.0.0.1:{free_port('127.0.0.1')}"
        for places in ([dead, alive], [refused, alive], [dead, refused, dead, "tcp://[::1]:x", alive]):
            assert race_addresses(places) == (alive, "")
    at, why = race_addresses([dead, refused], 3 * STAGGER_S)
    assert at == ""
    assert (
        why
        == f"{dead}: no answer in time; {refused}: cannot connect: connection refused, nobody listens there"
    )
    assert race_addresses([dead, refused], still_needed=lambda: False)[0] == ""


def test_a_stranger_at_one_address_costs_an_attempt(directory: Directory, tmp_path: Path) -> None:
    directory[NAME] = ["::1", "127.0.0.1"]
    with closing(End(tmp_path / "one")) as one, closing(End(tmp_path / "two")) as two:
        endpoint = f"tcp://{NAME}:{two.fabric.listener.port}"
        with closing(End(tmp_path / "three", "::1", two.fabric.listener.port)) as stranger:
            two.fabric.allow_list.allow(one.who.key)
            one.fabric.dial(endpoint, two.who.key)
            until(lambda: any(isinstance(event, LinkDown) for event in one.events), one, two, stranger)
            one.fabric.hangup(endpoint)
            one.fabric.dial(endpoint, two.who.key)
            until(one.welcomed, one, two, stranger)


def test_a_dead_address_gets_no_sockets_of_zeromq_whichever_link_leads_there(
    tmp_path: Path, nowhere: int
) -> None:
    """Links beside a silent one are begun every second, to every machine that an outage has cut off."""
    with closing(End(tmp_path / "one")) as one:
        dead = f"tcp://[::1]:{nowhere}"
        one.fabric.dial(f"{dead}#1", "")
        assert f"{dead}#1" in one.fabric.links
        one.fabric.hangup(f"{dead}#1")
        one.fabric.dial(f"{dead}#2", "")
        assert not one.fabric.links


def test_only_so_many_names_are_looked_up_at_a_time(
    directory: Directory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A resolver that is cut off keeps a thread waiting for half a minute."""
    monkeypatch.setattr(connect, "MAX_CONCURRENT_LOOKUPS", 3)
    answers = threading.Event()
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda *row, **_: answers.wait(30) and directory.getaddrinfo(*row)
    )
    endpoints = [f"tcp://{NAME}:7#{number}" for number in range(5)]

    def refused(one: End) -> list[str]:
        return [event.endpoint for event in one.events if isinstance(event, LinkDown)]

    with closing(End(tmp_path / "one")) as one:
        for endpoint in endpoints:
            one.fabric.dial(endpoint, "")
        assert refused(one) == endpoints[3:]
        answers.set()
        until(lambda: len(refused(one)) == 5, one)  # that name leads nowhere
        one.fabric.dial(endpoints[0], "")
        until(lambda: len(refused(one)) == 6, one)
        assert "leads nowhere" in one.events[-1].reason


def test_a_name_that_moves_is_looked_up_anew(directory: Directory, tmp_path: Path) -> None:
    with closing(End(tmp_path / "one")) as one, closing(End(tmp_path / "two", "::1")) as two:
        endpoint = f"tcp://{NAME}:{two.fabric.listener.port}"
        directory[NAME] = ["127.0.0.1"]
        one.fabric.dial(endpoint, two.who.key)
        until(lambda: LinkDown in map(type, one.events), one, two)
        one.fabric.hangup(endpoint)
        directory[NAME] = ["::1"]
        join(one, two, endpoint)
        assert LinkUp in map(type, one.events)


@pytest.mark.parametrize("by_name", [True, False])
def test_announcements_come_over_ipv6(directory: Directory, tmp_path: Path, by_name: bool) -> None:
    directory[NAME] = ["::1"]
    have = Have(peer=WHO.peer, gid=GID, seq=1, parts=[0])
    with closing(End(tmp_path / "one")) as one, closing(End(tmp_path / "two", "::1")) as two:
        if by_name:
            join(
                one,
                two,
                f"tcp://{NAME}:{two.fabric.listener.port}",
                f"tcp://{NAME}:{two.fabric.listener.pub_port}",
            )
        else:
            join(one, two)

        def announced() -> bool:
            two.fabric.publish(have)
            return have in one.heard

        until(announced, one, two)


def test_a_token_may_name_a_host_with_several_addresses(
    directory: Directory, tmp_path: Path, nowhere: int
) -> None:
    directory |= {NAME: ["127.0.0.1", "::1"], "old.example": ["::1"]}
    with closing(End(tmp_path / "two", "::1")) as two:
        endpoints = [f"tcp://gone.example:{nowhere}", f"tcp://{NAME}:{two.fabric.listener.port}"]
        token = make_token(two.who.key, endpoints)
        two.fabric.allow_list.open_invite_keys = frozenset({token.key_pair().public})
        two.fabric.listener.on_join = lambda key, who: TokenJoined(who=two.who)
        found = []
        asks = threading.Thread(target=lambda: found.append(joining.join(token, WHO)), daemon=True)
        asks.start()
        until(lambda: found, two)
        assert found == [two.who]
    with pytest.raises(PeerUnreachable) as caught:
        joining._join(token, endpoints, WHO, 2.0)
    text = str(caught.value)
    assert "tcp://gone.example" in text
    assert "the name 'gone.example' leads nowhere" in text
    assert f"{endpoints[1]} (127.0.0.1): cannot connect: connection refused" in text
    assert f"{endpoints[1]} ([::1]): cannot connect: connection refused" in text
