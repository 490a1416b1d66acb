"""A joining member fetches the state through the peers, while its donors fail in various ways."""

from __future__ import annotations

import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch
from support.peers.processes import Fleet, PeerProcess
from support.team.fake_members import connected_peers
from support.team.members import Member, Members, note
from support.team.teams import ENDLESS, stop_once_joined
from torch import nn

import frogzmq
from frogzmq.devices.digests import tensor_digest
from frogzmq.fabric.client.store import StoreClient

pytestmark = pytest.mark.integration

TABLE_ELEMENTS = 4_000_000  # 16 MB
TRANSFER_THREADS = ("frogzmq-call", "frogzmq-offer", "frogzmq-donor")
INTACT_CHUNKS = 3  # that a donor serves before its fault


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PeerProcess]]:
    with Fleet(tmp_path_factory.mktemp("transfers")) as fleet:
        yield connected_peers(fleet, "alpha", "beta", "gamma")


@pytest.fixture
def members(peers: list[PeerProcess], tmp_path: Path) -> Iterator[Members]:
    with closing(Members(peers[0].runtime_dir, tmp_path)) as started:
        yield started


def inject(fault: str) -> None:
    """Make this member fail after it has served a few large chunks."""
    offer = StoreClient.offer
    served = count()
    damaged: list[Any] = []  # the only offer and chunk that "corrupt once" affects

    def faulty_offer(self: StoreClient, manifest: Any, read_chunk: Any) -> Any:
        def read(digest: str) -> Any:
            data, dtype = read_chunk(digest)
            if len(data) < 100_000:
                return data, dtype
            if not fault:
                time.sleep(0.02)  # leaves some chunks to the other donor
            elif fault == "corrupt once":
                if next(served) == INTACT_CHUNKS:
                    damaged.extend([read, digest])
                return (data ^ 1 if damaged == [read, digest] else data), dtype
            elif next(served) >= INTACT_CHUNKS:
                note("fault")
                if fault == "corrupt":
                    return data ^ 1, dtype
                if fault == "hang":
                    time.sleep(60)
                else:
                    time.sleep(0.3)  # lets the intact chunks arrive
                    os.kill(os.getpid(), getattr(signal, fault))
            return data, dtype

        return offer(self, manifest, read)

    StoreClient.offer = faulty_offer


def train(final_size: int, fault: str = "", *, is_joining: bool = False) -> dict[str, Any]:
    """All members have the same ``common`` table. A joining member has another ``own`` table."""
    inject(fault)
    torch.manual_seed(0)
    model = nn.Linear(1, 1)
    model.common = nn.Parameter(torch.rand(TABLE_ELEMENTS), requires_grad=False)
    model.own = nn.Parameter(torch.rand(TABLE_ELEMENTS) + is_joining, requires_grad=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    team = frogzmq.Team(model, optimizer)
    shared_steps: list[int] = []
    for x in team.batches(torch.rand(60, 1), 6, steps=ENDLESS):
        team.backward(model(x).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        note(len(team.local_batch_sizes))
        if is_joining:
            stop_once_joined(team, final_size, shared_steps)
        else:
            time.sleep(0.02)
    threads = [each.name for each in threading.enumerate() if each.name.startswith(TRANSFER_THREADS)]
    return {"state": [tensor_digest(each) for each in model.parameters()], "threads": threads}


def start_donors(members: Members, *donors: tuple[PeerProcess, str]) -> list[Member]:
    started = []
    for peer, fault in donors:
        members.runtime = peer.runtime_dir
        started += members.start(partial(train, 0, fault), others=len(donors) - 1)
    members.collect_until(lambda: all(len(donors) in each.notes for each in started))
    return started


def join(members: Members, peer: PeerProcess, final_size: int) -> Member:
    members.runtime = peer.runtime_dir
    return members.start(partial(train, final_size, is_joining=True))[0]


def download_of(member: Member) -> tuple[float, float, int]:
    """Return the MB downloaded in all, the state's size in MB, and the donors of the first download.

    A member that falls behind during a download fetches the state again.
    """
    downloads = re.findall(r"downloaded (\S+) of (\S+) MB from (\d+) member", member.log)
    _, total, senders = downloads[0]
    return sum(float(downloaded) for downloaded, _, _ in downloads), float(total), int(senders)


def test_only_missing_chunks_are_downloaded_from_all_donors(members: Members, peers) -> None:
    donors = start_donors(members, (peers[0], ""), (peers[1], ""))
    joining = join(members, peers[2], 3)
    members.finish()
    assert download_of(joining) == (16, 32, 2)
    assert [each.value["state"] for each in donors] == [joining.value["state"]] * 2
    assert not any(each.value["threads"] for each in members.all)
    assert not list(peers[2].runtime_dir.parent.rglob("chunks/*"))  # the state never touches the disk


@pytest.mark.parametrize(
    ("fault", "shares_machine"),
    [
        ("SIGKILL", False),
        ("SIGKILL", True),
        ("corrupt", False),
        *(pytest.param("SIGSTOP", shares, marks=pytest.mark.soak) for shares in (False, True)),
    ],
)
def test_the_other_donor_replaces_a_failed_one(
    members: Members, peers, fault: str, shares_machine: bool
) -> None:
    intact, faulty = start_donors(members, (peers[0], ""), (peers[0 if shares_machine else 1], fault))
    joining = join(members, peers[2], 3 if fault == "corrupt" else 2)
    members.finish(intact, joining)
    assert "fault" in faulty.notes
    assert download_of(joining)[:2] == (16, 32)
    assert joining.value["state"] == intact.value["state"]


def test_a_second_attempt_reuses_the_chunks_of_the_first(members: Members, peers) -> None:
    (donor,) = start_donors(members, (peers[0], "corrupt once"))
    joining = join(members, peers[1], 2)
    members.finish()
    assert f"from alpha (pid {donor.pid}): A chunk did not match its digest." in joining.log
    assert 0.1 < download_of(joining)[0] < 1
    assert joining.value["state"] == donor.value["state"]


def test_ctrl_c_interrupts_a_download(members: Members, peers) -> None:
    (donor,) = start_donors(members, (peers[0], "hang"))
    joining = join(members, peers[1], 2)
    members.collect_until(lambda: "fault" in donor.notes)
    os.kill(joining.pid, signal.SIGINT)
    members.finish(joining)
    assert joining.error.startswith("KeyboardInterrupt")
    assert "has the state" not in joining.log
    steps = donor.notes.count(1)
    members.collect_until(lambda: donor.notes.count(1) > steps + 3)
