"""Relayed connections while any piece may be lost: nobody goes on believing in one that is dead."""

from __future__ import annotations

import random
import select
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from frogzmq.daemon.transport.relay import MAX_MISSED_HEARTBEATS, Relay
from frogzmq.types import PeerId
from frogzmq.wire import limits
from frogzmq.wire.frames import RelayAction, decode_relay_header

A, MIDDLE, B = (f"00000000000000{name}" for name in ("aa", "cc", "bb"))
ROUNDS = MAX_MISSED_HEARTBEATS + 3
"""Pulses after which everything must be settled."""


class Machine:
    """A relay with its carrier: what it sends waits in ``out`` of the net."""

    def __init__(self, net: Net, name: str, folder: Path) -> None:
        self.net = net
        self.name = name
        self.attached: dict[str, Any] = {}
        self.ready: dict[int, Callable[[], bool]] = {}
        self.epoll = select.epoll()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setblocking(False)
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.relay = Relay(self, self, folder, forwards=True)

    def send_piece(self, peer: str, head: bytes, payload: Any) -> bool:
        if peer not in self.attached:
            return False
        self.net.sent(self.name, peer, head, bytes(payload))
        return True

    def watch_fd(self, fd: int, ready: Callable[[], bool] | None, events: int = select.EPOLLIN) -> None:
        known = self.ready.pop(fd, None) is not None
        if ready is None:
            if known:
                self.epoll.unregister(fd)
            return
        self.ready[fd] = ready
        (self.epoll.modify if known else self.epoll.register)(fd, events)

    def local_port(self) -> tuple[str, int]:
        host, port = self.listener.getsockname()
        return host, port

    def turn(self) -> bool:
        came = self.epoll.poll(0)
        for fd, _ in came:
            if fd in self.ready:
                self.ready[fd]()
        return bool(came)

    def restart(self) -> None:
        """Its process dies, and another one takes its place."""
        self.relay.stop()
        assert not self.ready, "a descriptor is watched that belongs to nobody"
        self.relay = Relay(self, self, self.folder, forwards=True)

    def close(self) -> None:
        self.relay.stop()
        self.listener.close()
        self.epoll.close()


class Net:
    """Two machines that see only the third; ``loses`` is asked about every piece that travels."""

    def __init__(self, folder: Path) -> None:
        self.way: deque[tuple[str, str, bytes, bytes]] = deque()
        self.loses: Callable[[], bool] = lambda: False
        self.said: list[RelayAction] = []
        self.asleep: set[str] = set()
        self.machines = {name: Machine(self, name, folder / name) for name in (A, MIDDLE, B)}
        self.now = 0.0
        self.link(A)
        self.link(B)

    def link(self, end: str) -> None:
        for one, two in ((end, MIDDLE), (MIDDLE, end)):
            self.machines[one].attached[two] = SimpleNamespace(endpoint="tcp://10.0.0.1:1")

    def cut(self, end: str) -> None:
        """Both notice that the link between them is lost."""
        for one, two in ((end, MIDDLE), (MIDDLE, end)):
            del self.machines[one].attached[two]
            self.machines[one].relay.on_peer_down(PeerId(two))

    def sent(self, sender: str, receiver: str, head: bytes, payload: bytes) -> None:
        self.said.append(RelayAction(decode_relay_header(head, len(payload)).action))
        if not self.loses():
            self.way.append((sender, receiver, head, payload))

    def settle(self) -> None:
        """Let everything happen that can without a pulse."""
        idle = 0
        while idle < 3:
            waiting = [piece for piece in self.way if piece[1] not in self.asleep]
            idle = idle + 1 if not waiting else 0
            time.sleep(0.0002 * idle)  # the kernel delivers a little later
            self.way = deque(piece for piece in self.way if piece[1] in self.asleep)
            for sender, receiver, head, payload in waiting:
                self.machines[receiver].relay.on_piece(sender, head, payload)
            for name, machine in self.machines.items():
                if name not in self.asleep and machine.turn():
                    idle = 0

    def pulse(self, times: int = 1) -> None:
        for _ in range(times):
            self.now += 2
            for name, machine in self.machines.items():
                if name not in self.asleep:
                    machine.relay.run(self.now)
            self.settle()

    def streams(self) -> tuple[set[int], set[int]]:
        """Connections that each end believes in."""
        one, two = ({s.number for s in self.machines[name].relay._streams.values()} for name in (A, B))
        return one, two


@pytest.fixture
def net(tmp_path: Path) -> Iterator[Net]:
    """A and B, each with a link to the middle."""
    net = Net(tmp_path)
    yield net
    for machine in net.machines.values():
        machine.close()


class Talk:
    """A dials B, and both send the same bytes."""

    def __init__(self, net: Net) -> None:
        self.net = net
        self.words = random.Random(1).randbytes(limits.RELAY_WINDOW_BYTES // 4 + 1)
        here = socket.socket(socket.AF_UNIX)
        here.connect(net.machines[A].relay.open(f"via://{MIDDLE}/{B}").removeprefix("ipc://"))
        here.setblocking(False)
        self.socks = [here]
        self.got = [bytearray(), bytearray()]
        self.left = [self.words, self.words]
        self.over = False

    @property
    def whole(self) -> bool:
        return all(got == self.words for got in self.got)

    def step(self) -> None:
        """Accept, write and read what can be."""
        self.net.settle()
        if len(self.socks) == 1:
            with suppress(BlockingIOError):
                self.socks.append(self.net.machines[B].listener.accept()[0])
                self.socks[1].setblocking(False)
        for index, sock in enumerate(self.socks):
            try:
                with suppress(BlockingIOError):
                    self.left[index] = self.left[index][sock.send(self.left[index]) :]
                self.net.settle()
                with suppress(BlockingIOError):
                    while data := sock.recv(1 << 20):
                        self.got[index] += data
                    self.over = True
            except ConnectionError:
                self.over = True
            assert self.words.startswith(self.got[index]), "bytes are missing in the middle"

    def run(self) -> None:
        """Until all has arrived or an end was told that it is over."""
        late = time.monotonic() + 20
        while not (self.whole or self.over):
            assert time.monotonic() < late, "both ends wait for ever"
            for _ in range(20):
                self.step()
            self.net.pulse()

    def close(self) -> None:
        for sock in self.socks:
            sock.close()


def agrees(net: Net) -> None:
    """Some pulses later, both ends believe in the same connections, and a new one works."""
    net.loses = lambda: False
    net.pulse(ROUNDS)
    one, two = net.streams()
    assert one == two
    talk = Talk(net)
    talk.run()
    assert talk.whole
    talk.close()
    over(net)


def over(net: Net) -> None:
    """Soon nobody believes in any connection."""
    for _ in range(ROUNDS):
        net.pulse()
        if net.streams() == (set(), set()):
            return
    raise AssertionError(net.streams())


def test_any_one_piece_may_be_lost(net: Net) -> None:
    def talk() -> int:
        begun = len(net.said)
        one = Talk(net)
        one.run()
        one.close()
        over(net)
        return len(net.said) - begun

    pieces = talk()
    assert {RelayAction.OPEN, RelayAction.DATA, RelayAction.CLOSE} == set(net.said)
    for number in range(pieces):
        lost = iter([False] * number + [True])
        net.loses = lambda lost=lost: next(lost, False)
        talk()
    agrees(net)


def test_who_slept_hears_that_its_connection_is_over(net: Net) -> None:
    """The others have given it up meanwhile, and the word for that was lost with their links."""
    talk = Talk(net)
    talk.step()
    net.asleep.add(A)
    net.machines[B].relay.on_peer_down(PeerId(MIDDLE))
    net.way.clear()
    net.pulse(3)
    net.asleep.clear()
    one, two = net.streams()
    assert (len(one), len(two)) == (1, 0)
    net.pulse()
    while net.streams() != (set(), set()):
        talk.step()  # reads what came before that
    assert talk.over
    talk.close()
    agrees(net)


def test_an_end_that_is_silent_is_given_up_and_sleep_is_no_silence(net: Net) -> None:
    talk = Talk(net)
    talk.run()
    net.pulse(2)
    net.asleep.add(B)
    net.machines[A].relay.run(1e9)  # A itself woke up late: it has not listened for long
    net.settle()
    assert len(net.streams()[0]) == 1
    net.pulse(ROUNDS)
    assert net.streams()[0] == set()
    net.asleep.clear()
    talk.close()
    agrees(net)


@pytest.mark.parametrize("seed", range(20))
def test_whatever_is_lost_cut_asleep_or_started_anew(net: Net, seed: int) -> None:
    rng = random.Random(seed)
    talks: list[Talk] = []
    for _ in range(60):
        share = rng.choice((0.0, 0.1, 0.5))
        net.loses = lambda share=share: rng.random() < share
        match rng.randrange(8):
            case 0:
                end = rng.choice((A, B))
                net.cut(end)
                net.link(end)
            case 1:
                net.machines[rng.choice((A, MIDDLE, B))].restart()
            case 2:
                net.asleep ^= {rng.choice((A, MIDDLE, B))}
            case 3 if not net.asleep:
                talks.append(Talk(net))
            case 4 if talks:
                talks.pop(rng.randrange(len(talks))).close()
            case _:
                net.pulse()
        for talk in talks:
            talk.step()
    net.asleep.clear()
    agrees(net)
    for talk in talks:
        talk.close()
