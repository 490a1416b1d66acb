"""With a thread pool, the event loop leaves large chunks to it, and results are bitwise the same."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from support.cli.commands import frogzmq
from support.networks.machines import start_peers
from support.networks.nets import Net, lan_of_three
from support.peers.fabrics import WAIT_S, ZmqFabric
from support.peers.processes import SHUFFLE_WORKERS, Fleet
from support.ranks.reference import reference
from support.running.waiting import wait_until

from frogzmq.base.types import Descriptor, Mode, OpKind, Order, ReduceOp
from frogzmq.fabric.keys.keys import format_key

pytestmark = [pytest.mark.integration, pytest.mark.netns]

COUNT = 1_500_000
LOG_WORK = """
import logging, sys, threading
import frogzmq.fabric.daemon.build, frogzmq.fabric.memory.message_buffers
from frogzmq.fabric.daemon.transport.aes_chunks import TAG_BYTES
from frogzmq.fabric.daemon.workers import OFFLOAD_THRESHOLD_BYTES

def log_large_calls(name):
    for module in [module for key, module in sys.modules.items() if key.startswith("frogzmq")]:
        if callable(original := vars(module).get(name)):
            def wrapper(data, *rest, original=original):
                if len(data) > OFFLOAD_THRESHOLD_BYTES + TAG_BYTES:
                    is_loop = threading.current_thread() is threading.main_thread()
                    logging.warning("%s in %s", name, "the event loop" if is_loop else "a worker")
                return original(data, *rest)
            setattr(module, name, wrapper)

for name in WORK:
    log_large_calls(name)
"""
WORK = (
    "encrypt_chunk",
    "decrypt_chunk",
    "compress_floats",
    "decompress_floats",
    "digest_chunk",
    "reduce_into",
)


@pytest.fixture
def net() -> Iterator[Net]:
    yield from lan_of_three("10.8.1")


def check_collectives(peers, placement, mode):
    hosts = [[rank for rank, host in enumerate(placement) if host == index] for index in range(len(peers))]
    rng = np.random.default_rng(1)
    data = [rng.standard_normal(COUNT).astype(np.float32).tobytes() for _ in placement]
    with closing(ZmqFabric(placement, mode, Order.MACHINE, peers)) as fabric:
        for descriptor in (
            Descriptor(OpKind.ALL_REDUCE, ReduceOp.SUM, "float32", (COUNT,)),
            Descriptor(OpKind.ALL_GATHER, ReduceOp.NONE, "float32", (COUNT,)),
        ):
            expected = bytes(reference(descriptor, data, hosts))
            assert fabric.run([(descriptor, each) for each in data]) == [expected] * len(placement)
        received = np.zeros(4 * COUNT, np.uint8)
        receive = fabric.groups[-1].messages.receive(0, 7, "float32", [received])
        fabric.groups[0].messages.send(
            len(placement) - 1, 7, "float32", np.frombuffer(data[0], np.uint8)
        ).wait(WAIT_S)
        receive.wait(WAIT_S)
        assert received.tobytes() == data[0]


def test_workers_process_collectives_messages_and_store_transfers_in_any_order(net, tmp_path: Path):
    config = 'workers = 4\nuplink = "300Mbit"'  # slow enough for compression
    before = f"\nWORK = {WORK}{LOG_WORK}{SHUFFLE_WORKERS}"
    with Fleet(tmp_path) as fleet:
        a, b, c = peers = start_peers(fleet, net, dict.fromkeys("abc", config), before)
        check_collectives(peers, [0, 0, 1, 2], Mode.SHARD)
        check_collectives(peers, [0, 1, 2], Mode.FAITHFUL)
        wait_until(
            lambda: all(f"{name} in a worker" in peer.text() for name in WORK for peer in (a, b)),
            fleet.logs,
            pause=lambda: check_collectives([a, b], [0, 1], Mode.AUTO),
        )
        check_collectives([a, b], [0, 1], Mode.AUTO)
        content = np.random.default_rng(2).bytes(6 << 20)
        (tmp_path / "source").write_bytes(content)
        for one, other in ((a, c), (c, a)):  # a process group gives no access to the store
            me = other.peek()["me"]
            frogzmq(
                one.runtime_dir, "allow", format_key(me["key"]), me["endpoints"][0].removeprefix("tcp://")
            )
        wait_until(lambda: all(peer.peek()["swarm"]["living"] == 2 for peer in (a, c)))
        digest = frogzmq(a.runtime_dir, "store", "add", str(tmp_path / "source")).strip()
        frogzmq(c.runtime_dir, "store", "get", digest, str(tmp_path / "copy"))
        assert (tmp_path / "copy").read_bytes() == content
        assert "The thread pool is on, with a size of 4." in a.text()
        assert "in the event loop" not in fleet.logs()
        assert not any(peer.peek()["counters"]["rejected_chunks"] for peer in peers)
