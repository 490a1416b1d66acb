"""Ranks and peers of different releases exchange their versions, and refuse a different protocol version.

Each machine in these jobs has its own peer. A machine's peer and ranks normally run the same release.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.peers.processes import Fleet
from support.ranks.pool import Pool
from support.running.waiting import wait_until

from frogzmq import __version__
from frogzmq.backend.rendezvous import new_group
from frogzmq.errors import VersionMismatch
from frogzmq.fabric.runtime import control
from frogzmq.fabric.wire import messages
from frogzmq.fabric.wire.messages import PROTOCOL, session

pytestmark = pytest.mark.torch
NEXT_PROTOCOL = PROTOCOL + 1
REFUSAL_LIMIT_S = 5.0
PATCH_PROTOCOL = f"import frogzmq.fabric.wire.messages as m; m.PROTOCOL = {NEXT_PROTOCOL}"


@contextmanager
def using_protocol(number: int) -> Iterator[None]:
    """Make this rank use another protocol version with its peer and with the other ranks."""
    modules: list[Any] = [messages, session, control]
    for module in modules:
        module.PROTOCOL = number
    try:
        yield
    finally:
        for module in modules:
            module.PROTOCOL = PROTOCOL


def try_init(
    rank: int, size: int, url: str, directory: str, newer_ranks: list[int]
) -> tuple[str, str, float, float]:
    """Return the class and text of the error from ``init_process_group``, and the call's start and end
    time."""
    os.environ["FROGZMQ_RUNTIME_DIR"] = directory or os.environ["FROGZMQ_RUNTIME_DIR"]
    with using_protocol(NEXT_PROTOCOL if rank in newer_ranks else PROTOCOL):
        start = time.time()
        try:
            dist.init_process_group("frogzmq", init_method=url, rank=rank, world_size=size)
        except dist.DistBackendError as error:
            return type(error).__name__, str(error), start, time.time()
        return "nothing", "", start, time.time()


def init_with_newer_rank_1(rank: int, size: int, url: str, newer: str) -> tuple[str, str, float, float]:
    return try_init(rank, size, url, newer if rank == 1 else "", [1])


@pytest.mark.integration
def test_protocol_mismatch_between_machines_is_refused_on_both_sides(pool: Pool, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        newer = fleet.start(before=PATCH_PROTOCOL)
        results = pool.run(
            init_with_newer_rank_1, [0, 1], f"file://{tmp_path}/store", str(newer.runtime_dir), init=False
        )
    last_start = max(start for _, _, start, _ in results)
    for rank, (kind, text, _, end) in enumerate(results):
        assert kind == "VersionMismatch", results
        ours, theirs = (PROTOCOL, NEXT_PROTOCOL) if rank == 0 else (NEXT_PROTOCOL, PROTOCOL)
        assert f"this side speaks {ours}, rank {1 - rank} of group" in text
        assert f"speaks {theirs}." in text
        assert text.count(f"torch {torch.__version__}, python ") == 2
        assert end - last_start < REFUSAL_LIMIT_S


@pytest.mark.integration
def test_protocol_mismatch_between_a_rank_and_its_peer_is_refused(pool: Pool, tmp_path: Path) -> None:
    with Fleet(tmp_path) as fleet:
        newer = fleet.start(before=PATCH_PROTOCOL)
        url = f"file://{tmp_path}/store"
        ((kind, text, start, end),) = pool.run(try_init, [0], url, str(newer.runtime_dir), [], init=False)
        log = newer.text()
    assert kind == "VersionMismatch"
    assert f"(protocol {NEXT_PROTOCOL}), but this process uses {__version__} (protocol {PROTOCOL})." in text
    assert "run: frogzmq peer --restart" in text
    assert f"this side speaks {NEXT_PROTOCOL}, the rank or command speaks {PROTOCOL}." in log
    assert end - start < REFUSAL_LIMIT_S


def run_with_mixed_versions(rank: int, size: int, directory: str) -> list[str]:
    """Run a job in which rank 1 reports a different torch version. Return this rank's log messages."""
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("frogzmq").addHandler(handler)
    original = new_group.software_versions
    version = torch.__version__
    if rank == 1:
        new_group.software_versions = lambda: original() | {"torch": "2.99.1"}
        torch.__version__ = "2.99.1"  # The rank reports this to its peer.
    try:
        dist.init_process_group(
            "frogzmq", init_method=f"file://{directory}/store", rank=rank, world_size=size
        )
        tensor = torch.ones(3)
        dist.all_reduce(tensor)
        assert tensor.tolist() == [size] * 3
        if rank == 0:
            (Path(directory) / "joined").touch()
            wait_until((Path(directory) / "seen").exists, "the test to see the job")
        dist.barrier()
        dist.destroy_process_group()
    finally:
        logging.getLogger("frogzmq").removeHandler(handler)
        new_group.software_versions = original
        torch.__version__ = version
    return lines


@pytest.mark.integration
def test_versions_are_shown_in_peek_and_logged_once(own_pool: Pool, tmp_path: Path) -> None:
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(1) as executor:
        job = executor.submit(
            own_pool.run, run_with_mixed_versions, [0, 1, 1], os.fspath(tmp_path), init=False
        )
        wait_until(lambda: (tmp_path / "joined").exists() or job.done(), "the ranks to join")
        assert not job.done(), job.result()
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
    warnings = [line for line in lines[0] if "different but compatible versions" in line]
    assert len(warnings) == 1
    assert f"torch {torch.__version__}, python " in warnings[0]
    assert "on ranks 0, 2; frogzmq " in warnings[0]
    assert "torch 2.99.1, python " in warnings[0]
    assert warnings[0].endswith(" on rank 1.")
    assert not [line for line in lines[1] + lines[2] if "different but compatible versions" in line]


def test_record_without_versions_counts_as_a_different_protocol() -> None:
    current = {"software": new_group.software_versions()}
    new_group.check_versions("default", 0, {0: current, 1: current})
    with pytest.raises(
        VersionMismatch, match=r"rank 1 of group 'default' on machine far .*torch \?.* speaks 0\."
    ):
        new_group.check_versions("default", 0, {0: current, 1: {"member": {"host": "far"}}})
    with pytest.raises(VersionMismatch, match="on machine far-3fa2 "):  # the name that the CLI accepts
        new_group.check_versions(
            "default", 0, {0: current, 1: {"member": {"host": "far", "who": {"name": "far-3fa2"}}}}
        )
