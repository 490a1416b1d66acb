"""Relayed connections under message loss: both ends always detect that a connection is dead."""

from __future__ import annotations

import random
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.running.waiting import wait_until

from frogzmq.base.platform import polling
from frogzmq.base.types import PeerId
from frogzmq.fabric.daemon.transport.relay import MAX_MISSED_HEARTBEATS, Relay
from frogzmq.fabric.daemon.transport.relay_listener import SOCKS_REPLIES, socks_requests
from frogzmq.fabric.wire import limits
from frogzmq.fabric.wire.frames import RelayAction, decode_relay_header

pytestmark = pytest.mark.integration

A, MIDDLE, B = (f"00000000000000{name}" for name in ("aa", "cc", "bb"))
ROUNDS = MAX_MISSED_HEARTBEATS + 3
"""Number of heartbeats after which both ends must agree."""


class Machine:
    """A ``Relay`` with a fake transport, which queues outgoing messages in the ``Network``."""

    def __init__(self, net: Network, name: str, directory: Path) -> None:
        self.net = net
        self.name = name
        self.attached: dict[str, Any] = {}
        self.ready: dict[int, Callable[[], bool]] = {}
        self.poller = polling.create_poller()
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setblocking(False)
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.relay = Relay(self, self, directory, forwards=True)

    def send_relay_message(self, peer: str, head: bytes, payload: Any) -> bool:
        if peer not in self.attached:
            return False
        self.net.send_message(self.name, peer, head, bytes(payload))
        return True

    def watch_fd(self, fd: int, ready: Callable[[], bool] | None, events: int = polling.READ) -> None:
        known = self.ready.pop(fd, None) is not None
        if ready is None:
            if known:
                self.poller.unregister(fd)
            return
        self.ready[fd] = ready
        (self.poller.modify if known else self.poller.register)(fd, events)

    def local_port(self) -> tuple[str, int]:
        host, port = self.listener.getsockname()
        return host, port

    def poll(self) -> bool:
        ready_fds = self.poller.poll(0)
        for fd, _ in ready_fds:
            if fd in self.ready:
                self.ready[fd]()
        return bool(ready_fds)

    def restart(self) -> None:
        """Simulate a crash and restart of the peer process."""
        self.relay.stop()
        assert not self.ready, "a file descriptor is still watched after the relay stopped"
        self.relay = Relay(self, self, self.directory, forwards=True)

    def close(self) -> None:
        self.relay.stop()
        self.listener.close()
        self.poller.close()


class Network:
    """Two machines that can reach each other only through a third.

    ``should_drop`` is called for every relay message and decides whether it is lost.
    """

    def __init__(self, directory: Path) -> None:
        self.in_flight: deque[tuple[str, str, bytes, bytes]] = deque()
        self.should_drop: Callable[[], bool] = lambda: False
        self.sent_actions: list[RelayAction] = []
        self.suspended: set[str] = set()
        self.machines = {name: Machine(self, name, directory / name) for name in (A, MIDDLE, B)}
        self.now = 0.0
        self.link(A)
        self.link(B)

    def link(self, end: str) -> None:
        for one, two in ((end, MIDDLE), (MIDDLE, end)):
            self.machines[one].attached[two] = SimpleNamespace(endpoint="tcp://10.0.0.1:1")

    def cut(self, end: str) -> None:
        """Break the link between ``end`` and the middle machine, and notify both."""
        for one, two in ((end, MIDDLE), (MIDDLE, end)):
            del self.machines[one].attached[two]
            self.machines[one].relay.on_peer_down(PeerId(two))

    def send_message(self, sender: str, receiver: str, head: bytes, payload: bytes) -> None:
        self.sent_actions.append(RelayAction(decode_relay_header(head, len(payload)).action))
        if not self.should_drop():
            self.in_flight.append((sender, receiver, head, payload))

    def settle(self) -> None:
        """Deliver messages and socket events until the network is idle, without advancing the clock."""
        idle = 0
        while idle < 3:
            waiting = [piece for piece in self.in_flight if piece[1] not in self.suspended]
            idle = idle + 1 if not waiting else 0
            time.sleep(0.0002 * idle)  # The kernel delivers with a short delay.
            self.in_flight = deque(piece for piece in self.in_flight if piece[1] in self.suspended)
            for sender, receiver, head, payload in waiting:
                self.machines[receiver].relay.on_relay_message(sender, head, payload)
            for name, machine in self.machines.items():
                if name not in self.suspended and machine.poll():
                    idle = 0

    def heartbeat(self, times: int = 1) -> None:
        for _ in range(times):
            self.now += 2
            for name, machine in self.machines.items():
                if name not in self.suspended:
                    machine.relay.run(self.now)
            self.settle()

    def streams(self) -> tuple[set[int], set[int]]:
        """Return the connections that A and B each consider open."""
        one, two = ({s.number for s in self.machines[name].relay._connections.values()} for name in (A, B))
        return one, two


@pytest.fixture
def net(tmp_path: Path) -> Iterator[Network]:
    """A network in which A and B each have a link to the middle machine."""
    net = Network(tmp_path)
    yield net
    for machine in net.machines.values():
        machine.close()


class Transfer:
    """A relayed connection from A to B, over which both ends send the same bytes."""

    def __init__(self, net: Network) -> None:
        self.net = net
        self.data = random.Random(1).randbytes(limits.RELAY_WINDOW_BYTES // 4 + 1)
        scheme, _, address = net.machines[A].relay.open(f"via://{MIDDLE}/{B}").partition("://")
        if scheme == "ipc":
            client = socket.socket(socket.AF_UNIX)
            client.connect(address)
        else:
            port, _, secret = address.removeprefix("127.0.0.1:").partition("/")
            client = socket.create_connection(("127.0.0.1", int(port)), 30)
            client.sendall(socks_requests(secret))
            net.settle()
            assert client.recv(len(SOCKS_REPLIES)) == SOCKS_REPLIES
        client.setblocking(False)
        self.socks = [client]
        self.received = [bytearray(), bytearray()]
        self.unsent = [self.data, self.data]
        self.closed = False

    @property
    def complete(self) -> bool:
        return all(data_received == self.data for data_received in self.received)

    def step(self) -> None:
        """Accept, write and read as much as possible without blocking."""
        self.net.settle()
        if len(self.socks) == 1:
            with suppress(BlockingIOError):
                self.socks.append(self.net.machines[B].listener.accept()[0])
                self.socks[1].setblocking(False)
        for index, sock in enumerate(self.socks):
            try:
                with suppress(BlockingIOError):
                    self.unsent[index] = self.unsent[index][sock.send(self.unsent[index]) :]
                self.net.settle()
                with suppress(BlockingIOError):
                    while data := sock.recv(1 << 20):
                        self.received[index] += data
                    self.closed = True
            except ConnectionError:
                self.closed = True
            assert self.data.startswith(self.received[index]), "bytes are missing in the middle"

    def run(self) -> None:
        """Run until all data has arrived or one end sees the connection close."""

        def advance() -> None:
            for _ in range(20):
                self.step()
            self.net.heartbeat()

        wait_until(lambda: self.complete or self.closed, "the transfer to end", pause=advance)

    def close(self) -> None:
        for sock in self.socks:
            sock.close()


def check_recovery(net: Network, *earlier: Transfer) -> None:
    """Check that both ends agree on the open connections after a few heartbeats, and that a new one works.

    The ``earlier`` transfers are closed only after that, because some of them may have survived.
    """
    net.should_drop = lambda: False
    net.heartbeat(ROUNDS)
    one, two = net.streams()
    assert one == two
    transfer = Transfer(net)
    transfer.run()
    assert transfer.complete
    for each in (transfer, *earlier):
        each.close()
    check_all_closed(net)


def check_all_closed(net: Network) -> None:
    """Check that both ends drop all connections within a few heartbeats."""
    for _ in range(ROUNDS):
        net.heartbeat()
        if net.streams() == (set(), set()):
            return
    raise AssertionError(net.streams())


def test_any_single_message_may_be_lost(net: Network) -> None:
    def run_transfer() -> int:
        sent_before = len(net.sent_actions)
        transfer = Transfer(net)
        transfer.run()
        transfer.close()
        check_all_closed(net)
        return len(net.sent_actions) - sent_before

    num_messages = run_transfer()
    assert {RelayAction.OPEN, RelayAction.DATA, RelayAction.CLOSE} == set(net.sent_actions)
    for number in range(num_messages):
        lost = iter([False] * number + [True])
        net.should_drop = lambda lost=lost: next(lost, False)
        run_transfer()
    check_recovery(net)


def test_resumed_machine_learns_that_its_connection_was_closed(net: Network) -> None:
    """The other end closed the connection during the suspension, and the notification was lost."""
    transfer = Transfer(net)
    transfer.step()
    net.suspended.add(A)
    net.machines[B].relay.on_peer_down(PeerId(MIDDLE))
    net.in_flight.clear()
    net.heartbeat(3)
    net.suspended.clear()
    one, two = net.streams()
    assert (len(one), len(two)) == (1, 0)
    net.heartbeat()
    wait_until(
        lambda: net.streams() == (set(), set()) and transfer.closed,
        lambda: f"the streams to close: {net.streams()}",
        pause=transfer.step,  # Read the data that arrived before the close.
    )
    transfer.close()
    check_recovery(net)


def test_silent_end_times_out_but_own_suspension_does_not_count_as_silence(net: Network) -> None:
    transfer = Transfer(net)
    transfer.run()
    net.heartbeat(2)
    net.suspended.add(B)
    net.machines[A].relay.run(1e9)  # A resumes from a long suspension, during which it could not receive.
    net.settle()
    assert len(net.streams()[0]) == 1
    net.heartbeat(ROUNDS)
    assert net.streams()[0] == set()
    net.suspended.clear()
    transfer.close()
    check_recovery(net)


@pytest.mark.parametrize("seed", range(20))
def test_ends_agree_after_random_loss_link_failures_suspensions_and_restarts(net: Network, seed: int) -> None:
    rng = random.Random(seed)
    transfers: list[Transfer] = []
    for _ in range(60):
        loss_rate = rng.choice((0.0, 0.1, 0.5))
        net.should_drop = lambda loss_rate=loss_rate: rng.random() < loss_rate
        match rng.randrange(8):
            case 0:
                end = rng.choice((A, B))
                net.cut(end)
                net.link(end)
            case 1:
                net.machines[rng.choice((A, MIDDLE, B))].restart()
            case 2:
                net.suspended ^= {rng.choice((A, MIDDLE, B))}
            case 3 if not net.suspended:
                transfers.append(Transfer(net))
            case 4 if transfers:
                transfers.pop(rng.randrange(len(transfers))).close()
            case _:
                net.heartbeat()
        for transfer in transfers:
            transfer.step()
    net.suspended.clear()
    check_recovery(net, *transfers)
