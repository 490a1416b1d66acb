"""Ranks and peers of different releases: what each runs is exchanged, and another protocol is refused.

Each machine of these jobs has a peer of its own; where it is of another release, all of that machine is.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.fleet import Fleet
from support.pool import Pool
from torch._C._distributed_c10d import HashStore

from frogzmq import __version__
from frogzmq.backend.rendezvous import new_group
from frogzmq.client import client
from frogzmq.errors import VersionMismatch
from frogzmq.wire import local, messages
from frogzmq.wire.messages import PROTOCOL

pytestmark = pytest.mark.torch
NEXT = PROTOCOL + 1
REFUSED_S = 5.0
BEFORE = f"import frogzmq.wire.messages as m; m.PROTOCOL = {NEXT}"


@contextmanager
def speaking(number: int) -> Iterator[None]:
    """This rank speaks another protocol number, towards its peer and the other ranks."""
    rooms: list[Any] = [messages, local, client]
    for room in rooms:
        room.PROTOCOL = number
    try:
        yield
    finally:
        for room in rooms:
            room.PROTOCOL = PROTOCOL


def refused(
    rank: int, size: int, url: str, directory: str, raised: list[int]
) -> tuple[str, str, float, float]:
    """Class and text of what ``init_process_group`` raises, and when it was called and ended."""
    os.environ["FROGZMQ_RUNTIME_DIR"] = directory or os.environ["FROGZMQ_RUNTIME_DIR"]
    with speaking(NEXT if rank in raised else PROTOCOL):
        begin = time.time()
        try:
            dist.init_process_group("frogzmq", init_method=url, rank=rank, world_size=size)
        except dist.DistBackendError as error:
            return type(error).__name__, str(error), begin, time.time()
        return "nothing", "", begin, time.time()


def joins(rank: int, size: int, url: str, newer: str) -> tuple[str, str, float, float]:
    return refused(rank, size, url, newer if rank == 1 else "", [1])


def test_a_machine_of_another_protocol_is_refused_on_both_sides(pool: Pool, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        newer = fleet.start(before=BEFORE)
        said = pool.run(joins, [0, 1], f"file://{tmp_path}/store", str(newer.runtime_dir), init=False)
    both_here = max(begin for _, _, begin, _ in said)
    for rank, (kind, text, _, end) in enumerate(said):
        assert kind == "VersionMismatch", said
        ours, theirs = (PROTOCOL, NEXT) if rank == 0 else (NEXT, PROTOCOL)
        assert f"this side speaks {ours}, rank {1 - rank} of group" in text
        assert f"speaks {theirs};" in text
        assert text.count(f"torch {torch.__version__}, python ") == 2
        assert end - both_here < REFUSED_S


def test_a_rank_of_another_protocol_than_its_peer_is_refused(pool: Pool, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        newer = fleet.start(before=BEFORE)
        url = f"file://{tmp_path}/store"
        ((kind, text, begin, end),) = pool.run(refused, [0], url, str(newer.runtime_dir), [], init=False)
        log = newer.text()
    assert kind == "VersionMismatch"
    assert f"(protocol {NEXT}), but this process uses {__version__} (protocol {PROTOCOL})." in text
    assert "run: frogzmq peer --restart" in text
    assert f"this side speaks {NEXT}, the rank or command speaks {PROTOCOL};" in log
    assert end - begin < REFUSED_S


def released(rank: int, size: int, folder: str) -> list[str]:
    """A job whose rank 1 says that it has another torch; what rank 0 logs."""
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("frogzmq").addHandler(handler)
    own = new_group.software_versions
    version = torch.__version__
    if rank == 1:
        new_group.software_versions = lambda: own() | {"torch": "2.99.1"}
        torch.__version__ = "2.99.1"  # what the rank tells its peer
    try:
        dist.init_process_group("frogzmq", init_method=f"file://{folder}/store", rank=rank, world_size=size)
        tensor = torch.ones(3)
        dist.all_reduce(tensor)
        assert tensor.tolist() == [size] * 3
        if rank == 0:
            (Path(folder) / "joined").touch()
            while not (Path(folder) / "seen").exists():
                time.sleep(0.02)
        dist.barrier()
        dist.destroy_process_group()
    finally:
        logging.getLogger("frogzmq").removeHandler(handler)
        new_group.software_versions = own
        torch.__version__ = version
    return lines


def test_releases_are_exchanged_and_shown(own_pool: Pool, tmp_path: Path) -> None:
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(1) as beside:
        job = beside.submit(own_pool.run, released, [0, 1, 1], os.fspath(tmp_path), init=False)
        until = time.monotonic() + 30
        while not (tmp_path / "joined").exists():
            assert time.monotonic() < until
            assert not job.done(), job.result()
            time.sleep(0.02)
        peer = own_pool.fleet.peers[1]
        snapshot = peer.peek()
        (tmp_path / "seen").touch()
        lines = job.result()
    ranks = [row for row in snapshot["processes"] if row["rank"]]
    assert sorted(row["torch"] for row in ranks) == sorted([torch.__version__, "2.99.1"])
    assert all(row["python"] == new_group.software_versions()["python"] and row["version"] for row in ranks)
    me = snapshot["me"]
    assert me["python"] == new_group.software_versions()["python"]
    others = {row["name"]: row for row in snapshot["peers"] if row["state"] == "up"}
    assert (others["machine0"]["version"], others["machine0"]["python"]) == (me["version"], me["python"])
    told = [line for line in lines[0] if "different releases" in line]
    assert len(told) == 1
    assert f"torch {torch.__version__}, python " in told[0]
    assert "on ranks 0, 2; frogzmq " in told[0]
    assert "torch 2.99.1, python " in told[0]
    assert told[0].endswith(" on rank 1")
    assert not [line for line in lines[1] + lines[2] if "different releases" in line]


def test_ranks_of_the_first_release_that_wait_elsewhere_in_the_store_are_refused() -> None:
    # no process has such a number
    store = HashStore()
    gone = 1 << 22
    member = {"pid": os.getpid(), "host": socket.gethostname()}
    theirs = {
        "member": member,
        "software": new_group.software_versions() | {"protocol": 1, "frogzmq": "0.1.0"},
    }
    store.set("rank/1/1", json.dumps(theirs))
    store.set("rank/2/1", json.dumps(theirs | {"member": member | {"pid": gone}}))  # left by a crash
    former = new_group.LegacyProtocolCheck(
        store, "0", [], 0, {"member": member, "software": new_group.software_versions()}
    )
    former.run([2, 3])
    assert json.loads(store.get("rank/0/1"))["software"]["protocol"] > 1  # by which it refuses us
    with pytest.raises(VersionMismatch, match=r"rank 1 of group '0' on host .*frogzmq 0\.1\.0.* speaks 1;"):
        former.run([1, 3])


def test_a_release_that_says_nothing_of_itself_is_another_protocol() -> None:
    here = {"software": new_group.software_versions()}
    new_group.check_versions("default", 0, {0: here, 1: here})
    with pytest.raises(
        VersionMismatch, match=r"rank 1 of group 'default' on host far .*torch \?.* speaks 0;"
    ):
        new_group.check_versions("default", 0, {0: here, 1: {"member": {"host": "far"}}})
    with pytest.raises(VersionMismatch, match="on host far-3fa2 "):  # the name that commands accept
        new_group.check_versions(
            "default", 0, {0: here, 1: {"member": {"host": "far", "who": {"name": "far-3fa2"}}}}
        )
