"""Event publishing: subscribers get all events, slow ones can detect gaps, and it is free if unused."""

from __future__ import annotations

import json
import math
import os
import signal
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import zmq
from support.cli.peek_samples import full_snapshot
from support.peers.encrypted import Node, authorize
from support.peers.processes import Fleet
from support.ranks.numpy_ranks import NumpyJob, NumpyRank
from support.running.ports import free_port
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.base.platform import files
from frogzmq.base.platform.network import HAS_IPC
from frogzmq.fabric.config import MAX_SOCKET_PATH, SOCKET_NAME
from frogzmq.fabric.daemon.monitoring import publisher
from frogzmq.fabric.daemon.monitoring.publisher import Publisher
from frogzmq.fabric.daemon.monitoring.subscriber import PUB_SOCKET, Subscriber, read_access
from frogzmq.fabric.keys.keys import load_or_create
from frogzmq.fabric.wire.published import TOPICS

pytestmark = pytest.mark.integration

Events = list[tuple[str, dict[str, Any]]]


def collect_events(subscriber: Subscriber, events: Events, until: Callable[[], bool]) -> None:
    """Collect events until ``until()`` is true, checking their schema and that no event is missing."""

    def collect() -> None:
        for topic, message in subscriber.pending_events():
            TOPICS[topic].model_validate(message, strict=True)
            before = [other["n"] for name, other in events if name == topic]
            assert not before or message["n"] == before[-1] + 1
            events.append((topic, message))
        time.sleep(0.01)

    wait_until(until, lambda: f"more events than {events}", pause=collect)


def test_subscriber_receives_the_events_of_its_machine(fleet: Fleet, tmp_path: Path) -> None:
    def rank(me: NumpyRank) -> None:
        group = me.join(timeout_s=30)
        for size in (1000, 1_000_000):
            me.all_reduce(group, np.full(size, me.rank, np.float32)).wait()
        me.pause()
        group.close()

    peers = [fleet.start(name="alpha"), fleet.start(name="beta")]
    assert stat.S_IMODE((peers[0].runtime_dir / PUB_SOCKET).stat().st_mode) == 0o600
    events: list[Events] = [[], []]
    with (
        closing(Subscriber(peers[0].runtime_dir)) as one,
        closing(Subscriber(peers[1].runtime_dir)) as two,
        NumpyJob(tmp_path) as job,
    ):

        def events_of(machine: int, topic: str) -> list[dict[str, Any]]:
            return [message for name, message in events[machine] if name == topic]

        for machine, subscriber in enumerate((one, two)):
            collect_events(
                subscriber, events[machine], lambda machine=machine: bool(events_of(machine, "counters"))
            )
        ranks = job.start(rank, 2, peers)
        for machine, subscriber in enumerate((one, two)):
            collect_events(
                subscriber, events[machine], lambda machine=machine: len(events_of(machine, "op")) == 2
            )
        for handle in ranks:
            handle.go()
            handle.finish()
        collect_events(one, events[0], lambda: any(row["state"] == "over" for row in events_of(0, "group")))

    assert [(op["op"], op["what"], op["bytes"]) for op in events_of(0, "op")] == [
        (1, "all_reduce(SUM) of float32[1000]", 4000),
        (2, "all_reduce(SUM) of float32[1000000]", 4_000_000),
    ]
    digests = [
        {(row["op"], *row["ranks"]): row["digests"] for row in events_of(machine, "contribution")}
        for machine in (0, 1)
    ]
    assert digests[0].keys() == digests[1].keys() == {(1, 0), (1, 1), (2, 0), (2, 1)}
    assert digests[0][1, 0] == digests[1][1, 0] != digests[0][1, 1]  # Both machines report the same digests.
    assert len(digests[0][1, 0][0]) == 64
    assert events_of(0, "group")[-1]["state"] == "over"
    assert events_of(0, "group")[-1]["ops_done"] == 2
    assert "up" in [row["state"] for row in events_of(0, "peer") if row["name"] == "beta"]


def test_tcp_port_publishes_events_only_to_explicit_topic_subscriptions(fleet: Fleet) -> None:
    peer = fleet.start(config="pub_port = 0")
    assert peer.peek()["me"]["pub_port"] == 0
    with zmq.Context() as context:
        peer = fleet.start(config=f"pub_port = {free_port()}")
        keys = load_or_create(peer.runtime_dir)
        sockets = {}
        for topic in (b"", b"counters"):
            sockets[topic] = context.socket(zmq.SUB)
            sockets[topic].curve_serverkey = sockets[topic].curve_publickey = keys.public.encode()
            sockets[topic].curve_secretkey = keys.secret.encode()
            sockets[topic].setsockopt(zmq.SUBSCRIBE, topic)
            sockets[topic].connect(f"tcp://127.0.0.1:{peer.peek()['me']['pub_port']}")
        for _ in range(2):
            assert sockets[b"counters"].poll(1000 * DEADLINE_S)
            topic, body = sockets[b"counters"].recv_multipart()
            assert (topic, json.loads(body)["processes"]) == (b"counters", 0)
        assert not sockets[b""].poll(100)
        for socket in sockets.values():
            socket.close(0)


class PublisherHarness:
    """A publisher with a real transport, but without the rest of a peer."""

    def __init__(self, directory: Path) -> None:
        self.machine = Node(directory)
        transport = self.machine.transport
        driver = SimpleNamespace(core=SimpleNamespace(groups={}))
        network: Any = SimpleNamespace(driver=driver, transport=transport)
        self.polls = 0
        self.publisher = Publisher(
            network,
            directory,
            self.read_state,
            SimpleNamespace(request_reports=lambda now, curves: None, last_event_at={}),
        )
        transport.listener.on_subscribed = self.publisher.on_subscription
        self.directory = directory

    def read_state(self) -> dict[str, Any]:
        self.polls += 1
        rows = full_snapshot()
        rows["peers"][0]["reason"] = f"poll {self.polls}" + "." * 10_000
        return rows | {"arena": {}, "traffic": {}, "jobs": [], "groups": [], "past_groups": []}

    def run(self, until: Callable[[], bool]) -> None:
        def iterate() -> None:
            self.machine.poll(0)
            self.publisher.run(self.polls)  # The clock advances by one second per poll.

        wait_until(until, pause=iterate)


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[PublisherHarness]:
    harness = PublisherHarness(tmp_path)
    yield harness
    harness.publisher.close()
    harness.machine.close()


def test_state_is_not_polled_without_subscribers(harness: PublisherHarness) -> None:
    assert harness.publisher.deadline == math.inf
    with closing(Subscriber(harness.directory)):
        harness.run(lambda: harness.polls > 0)
        assert harness.publisher.deadline < math.inf
    harness.run(lambda: harness.publisher.deadline == math.inf)
    polls = harness.polls
    harness.publisher.run(1e9)
    assert harness.polls == polls


def test_tcp_subscription_that_arrives_while_publishing_is_not_missed(harness: PublisherHarness) -> None:
    with closing(Subscriber(harness.directory)), zmq.Context() as context, context.socket(zmq.SUB) as late:
        harness.run(lambda: harness.polls > 0)
        late.setsockopt(zmq.LINGER, 0)
        late.setsockopt(zmq.SUBSCRIBE, b"counters")
        late.curve_publickey, late.curve_secretkey = public, _ = zmq.curve_keypair()
        late.curve_serverkey = harness.machine.who.key.encode()
        authorize(harness.machine.transport, public.decode())
        late.connect(f"tcp://127.0.0.1:{harness.machine.who.pub_port}")
        wait_until(harness.machine.transport.allow_list._socket.poll)
        harness.machine.transport.allow_list._drain()
        time.sleep(0.3)
        # Sending consumes the socket's edge-triggered notification before the event loop has polled it.
        harness.publisher.run(harness.polls)
        harness.run(lambda: bool(late.poll(10)))


@pytest.fixture
def without_ipc(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("publisher", "subscriber"):
        monkeypatch.setattr(f"frogzmq.fabric.daemon.monitoring.{module}.HAS_IPC", False)


@pytest.mark.parametrize("credentials", ["none", "own key", "key of a known host"])
def test_loopback_stream_admits_only_the_key_in_the_private_file(
    without_ipc: None, harness: PublisherHarness, credentials: str
) -> None:
    access = read_access(harness.directory)
    assert files.access_of(harness.directory / PUB_SOCKET).is_private
    with zmq.Context() as context, context.socket(zmq.SUB) as other:
        other.linger = 0
        if credentials != "none":
            public, other.curve_secretkey = zmq.curve_keypair()
            other.curve_publickey = public
            other.curve_serverkey = access.server_key.encode()
            if credentials == "key of a known host":
                authorize(harness.machine.transport, public.decode())
        other.subscribe("")
        with other.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            other.connect(access.endpoint)
            harness.run(lambda: bool(monitor.poll(1)))
            other.disable_monitor()
        assert harness.polls == 0
        with closing(Subscriber(harness.directory)) as subscriber:
            harness.run(lambda: bool(list(subscriber.pending_events())))
        assert not other.poll(0)


def test_loopback_subscriber_follows_a_restarted_peer(without_ipc: None, tmp_path: Path) -> None:
    (tmp_path / PUB_SOCKET).write_text('{"endpoint": 1')
    with closing(Subscriber(tmp_path)) as subscriber:
        for _ in range(2):
            harness = PublisherHarness(tmp_path)
            with closing(harness.machine), closing(harness.publisher):
                harness.run(lambda harness=harness: list(subscriber.pending_events()) and harness.polls)
            assert not (tmp_path / PUB_SOCKET).exists()


def test_slow_subscriber_sees_a_gap_in_sequence_numbers(harness: PublisherHarness) -> None:
    with closing(Subscriber(harness.directory)) as slow:
        harness.run(lambda: harness.polls > 2 * publisher.SUBSCRIBER_HWM)  # The publisher must not block.
        numbers = []
        while not numbers or numbers == list(range(numbers[0], numbers[0] + len(numbers))):
            harness.run(lambda: bool(slow.socket.poll(1)))
            numbers += [message["n"] for topic, message in slow.pending_events() if topic == "peer"]


@pytest.mark.skipif(not HAS_IPC, reason="only Unix sockets limit the length of a path")
def test_longest_allowed_socket_path_works_even_after_a_peer_was_killed(fleet: Fleet, tmp_path: Path) -> None:
    name_length = MAX_SOCKET_PATH - len(os.fsencode(tmp_path / SOCKET_NAME)) - 1
    if name_length < 1:
        pytest.skip("the path of the temporary directory is too long")
    directory = tmp_path / ("r" * name_length)
    for _ in range(2):
        peer = fleet.start(runtime_dir=directory)
        with closing(Subscriber(directory)) as subscriber:
            events: Events = []
            collect_events(subscriber, events, lambda events=events: bool(events))
        peer.stop(signal.SIGKILL)
        assert (directory / PUB_SOCKET).exists()
