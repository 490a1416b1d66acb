"""What peers publish: subscribers hear of everything, who is slow can tell, and nobody costs nothing."""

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
from support.encrypted import End
from support.fleet import Fleet
from support.light import LightJob, LightRank
from support.peek_samples import full_snapshot
from support.torchrun import free_port

from frogzmq.config import MAX_SOCKET_PATH, SOCKET_NAME
from frogzmq.daemon.monitoring import publisher
from frogzmq.daemon.monitoring.publisher import Publisher
from frogzmq.daemon.monitoring.subscriber import PUB_SOCKET, Subscriber
from frogzmq.wire.published import TOPICS

Heard = list[tuple[str, dict[str, Any]]]


def hear(subscriber: Subscriber, heard: Heard, until: Callable[[], bool], seconds: float = 20.0) -> None:
    """Listen until something is true; whatever comes fits the schema, and nothing is lost."""
    end = time.monotonic() + seconds
    while not until():
        assert time.monotonic() < end, heard
        for topic, message in subscriber.pending_events():
            TOPICS[topic].model_validate(message, strict=True)
            before = [other["n"] for name, other in heard if name == topic]
            assert not before or message["n"] == before[-1] + 1
            heard.append((topic, message))
        time.sleep(0.01)


def test_who_subscribes_hears_what_happens_on_a_machine(fleet: Fleet, tmp_path: Path) -> None:
    def rank(me: LightRank) -> None:
        group = me.join(timeout_s=30)
        for size in (1000, 1_000_000):
            me.all_reduce(group, np.full(size, me.rank, np.float32)).wait()
        me.pause()
        group.close()

    peers = [fleet.start(name="alpha"), fleet.start(name="beta")]
    assert stat.S_IMODE((peers[0].runtime_dir / PUB_SOCKET).stat().st_mode) == 0o600
    heard: list[Heard] = [[], []]
    with (
        closing(Subscriber(peers[0].runtime_dir)) as one,
        closing(Subscriber(peers[1].runtime_dir)) as two,
        LightJob(tmp_path) as job,
    ):

        def of(machine: int, topic: str) -> list[dict[str, Any]]:
            return [message for name, message in heard[machine] if name == topic]

        for machine, subscriber in enumerate((one, two)):
            hear(subscriber, heard[machine], lambda machine=machine: bool(of(machine, "counters")))
        ranks = job.start(rank, 2, peers)
        for machine, subscriber in enumerate((one, two)):
            hear(subscriber, heard[machine], lambda machine=machine: len(of(machine, "op")) == 2)
        for each in ranks:
            each.go()
            each.finish()
        hear(one, heard[0], lambda: any(row["state"] == "over" for row in of(0, "group")))

    assert [(op["op"], op["what"], op["bytes"]) for op in of(0, "op")] == [
        (1, "all_reduce(SUM) of float32[1000]", 4000),
        (2, "all_reduce(SUM) of float32[1000000]", 4_000_000),
    ]
    given = [
        {(row["op"], *row["ranks"]): row["digests"] for row in of(machine, "contribution")}
        for machine in (0, 1)
    ]
    assert given[0].keys() == given[1].keys() == {(1, 0), (1, 1), (2, 0), (2, 1)}
    assert given[0][1, 0] == given[1][1, 0] != given[0][1, 1]  # the same bytes have the same name everywhere
    assert len(given[0][1, 0][0]) == 64
    assert of(0, "group")[-1]["state"] == "over"
    assert of(0, "group")[-1]["ops_done"] == 2
    assert "up" in [row["state"] for row in of(0, "peer") if row["name"] == "beta"]


def test_other_peers_hear_nothing_but_their_own_messages_on_the_tcp_port(fleet: Fleet) -> None:
    peer = fleet.start(config="pub_port = 0")
    assert peer.peek()["me"]["pub_endpoints"] == []
    with zmq.Context() as context:
        peer = fleet.start(config=f"pub_port = {free_port()}")
        sockets = {}
        for topic in (b"", b"counters"):
            sockets[topic] = context.socket(zmq.SUB)
            sockets[topic].setsockopt(zmq.SUBSCRIBE, topic)
            sockets[topic].connect(peer.peek()["me"]["pub_endpoints"][-1])
        for _ in range(2):
            assert sockets[b"counters"].poll(10_000)
            topic, body = sockets[b"counters"].recv_multipart()
            assert (topic, json.loads(body)["processes"]) == (b"counters", 0)
        assert not sockets[b""].poll(100)
        for socket in sockets.values():
            socket.close(0)


class Stage:
    """A publisher without a peer."""

    def __init__(self, folder: Path) -> None:
        self.machine = End(folder)
        transport = self.machine.fabric
        driver = SimpleNamespace(core=SimpleNamespace(groups={}), stirred=False)
        network: Any = SimpleNamespace(driver=driver, transport=transport)
        self.looks = 0
        self.publisher = Publisher(
            network, folder, self.look, SimpleNamespace(ask=lambda now: None, told_upto={})
        )
        self.folder = folder

    def look(self) -> dict[str, Any]:
        self.looks += 1
        rows = full_snapshot()
        rows["peers"][0]["reason"] = f"look {self.looks}" + "." * 10_000
        return rows | {"arena": {}, "traffic": {}, "jobs": [], "groups": [], "past_groups": []}

    def run(self, until: Callable[[], bool]) -> None:
        end = time.monotonic() + 30
        while not until():
            assert time.monotonic() < end
            self.machine.turn(0)
            self.publisher.run(self.looks)  # a second for each


@pytest.fixture
def stage(tmp_path: Path) -> Iterator[Stage]:
    stage = Stage(tmp_path)
    yield stage
    stage.publisher.close()
    stage.machine.close()


def test_without_subscribers_nothing_is_looked_at(stage: Stage) -> None:
    assert stage.publisher.deadline == math.inf
    with closing(Subscriber(stage.folder)):
        stage.run(lambda: stage.looks > 0)
        assert stage.publisher.deadline < math.inf
    stage.run(lambda: stage.publisher.deadline == math.inf)
    looks = stage.looks
    stage.publisher.run(1e9)
    assert stage.looks == looks


def test_who_subscribes_on_the_tcp_port_while_others_are_told_is_not_missed(stage: Stage) -> None:
    with closing(Subscriber(stage.folder)), zmq.Context() as context, context.socket(zmq.SUB) as late:
        stage.run(lambda: stage.looks > 0)
        late.setsockopt(zmq.LINGER, 0)
        late.setsockopt(zmq.SUBSCRIBE, b"counters")
        late.connect(f"tcp://127.0.0.1:{stage.machine.fabric.listener.local_pub_port}")
        time.sleep(0.3)
        stage.publisher.run(stage.looks)  # sending takes the word of it, before the loop has looked
        stage.run(lambda: bool(late.poll(10)))


def test_a_reader_that_is_too_slow_can_tell(stage: Stage) -> None:
    with closing(Subscriber(stage.folder)) as slow:
        stage.run(lambda: stage.looks > 2 * publisher.SUBSCRIBER_HWM)  # nobody has to wait for it
        numbers = []
        while not numbers or numbers == list(range(numbers[0], numbers[0] + len(numbers))):
            stage.run(lambda: bool(slow.socket.poll(1)))
            numbers += [message["n"] for topic, message in slow.pending_events() if topic == "peer"]


def test_the_longest_path_will_do_also_after_a_peer_that_was_killed(fleet: Fleet, tmp_path: Path) -> None:
    room = MAX_SOCKET_PATH - len(os.fsencode(tmp_path / SOCKET_NAME)) - 1
    if room < 1:
        pytest.skip("the test's own folder has too long a path")
    directory = tmp_path / ("r" * room)
    for _ in range(2):
        peer = fleet.start(runtime_dir=directory)
        with closing(Subscriber(directory)) as subscriber:
            heard: Heard = []
            hear(subscriber, heard, lambda heard=heard: bool(heard))
        peer.stop(signal.SIGKILL)
        assert (directory / PUB_SOCKET).exists()
