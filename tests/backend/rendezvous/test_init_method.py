"""``init_method="frogzmq://JOB?size=N"``: rendezvous through the peers, without an external store."""

from __future__ import annotations

import os
import socket
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.ranks.pool import Pool

from frogzmq.backend.rendezvous import init_method
from frogzmq.backend.rendezvous.init_method import open_store
from frogzmq.errors import DeadlineExceeded, DuplicateIdentity

pytestmark = pytest.mark.torch


def init_twice(rank: int, size: int, url: str) -> list[int]:
    """Initialize twice, as a notebook would. The second world must not see any state of the first."""
    ranks = []
    for _ in range(2):
        dist.init_process_group("frogzmq", init_method=url)
        ranks.append(dist.get_rank())
        total = torch.tensor([1.0, dist.get_rank()])
        dist.all_reduce(total)
        assert total.tolist() == [size, sum(range(size))]
        dist.new_group(list(range(size))[:2])
        dist.destroy_process_group()
    return ranks


@pytest.mark.integration
@pytest.mark.parametrize("placement", [[0, 0], [1, 0, 1]])
def test_each_process_is_assigned_a_distinct_rank(paired_pool: Pool, placement: list[int]) -> None:
    size = len(placement)
    results = paired_pool.run(init_twice, placement, f"frogzmq://meet{size}?size={size}", init=False)
    for ranks in zip(*results, strict=True):
        assert sorted(ranks) == list(range(size))
    ranks_on_machine_0 = {ranks[0] for ranks, machine in zip(results, placement, strict=True) if machine == 0}
    assert len(ranks_on_machine_0) == placement.count(0)


def claim_duplicate_rank(rank: int, size: int, url: str) -> str:
    """Claim a rank that another process also claims. If that is refused, take a free rank instead."""

    def claim(number: int) -> None:
        dist.init_process_group(
            "frogzmq", init_method=url, rank=number, world_size=size, timeout=timedelta(hours=1)
        )

    refusal = ""
    try:
        claim(rank % 2)
    except DuplicateIdentity as error:
        refusal = str(error)
        claim(rank % 2 + 2)
    dist.barrier()
    return refusal


@pytest.mark.integration
def test_duplicate_claim_is_refused(paired_pool: Pool) -> None:
    refusals = paired_pool.run(claim_duplicate_rank, [0, 1, 0, 1], "frogzmq://twice", init=False)
    assert sorted("belongs to process" in text for text in refusals) == [False, False, True, True], refusals


def wait_for_absent_ranks(rank: int, size: int, url: str) -> None:
    with pytest.raises(DeadlineExceeded, match=r"Missing ranks or node ranks: 0, 2, 3\."):
        dist.init_process_group(
            "frogzmq", init_method=url, rank=1, world_size=4, timeout=timedelta(seconds=1)
        )


@pytest.mark.integration
def test_timeout_lists_the_missing_ranks(pool: Pool) -> None:
    pool.run(wait_for_absent_ranks, [0], "frogzmq://absent", init=False)


def url_errors(rank: int, size: int) -> list[str]:
    texts = []
    for url in ("frogzmq://?size=2", "frogzmq://job", "frogzmq://job?size=x", "frogzmq://job?size=2&mode=3"):
        try:
            dist.init_process_group("frogzmq", init_method=url)
        except dist.DistBackendError as error:
            texts.append(str(error))
    return texts


@pytest.mark.integration
def test_invalid_url_error_names_the_problem(pool: Pool) -> None:
    (texts,) = pool.run(url_errors, [0], init=False)
    for text, expected in zip(
        texts,
        ["not a valid job name", "size=4", "not an integer", "The supported ones are size"],
        strict=True,
    ):
        assert expected in text


def test_rank_0_hosts_the_store_if_the_address_is_not_the_launchers(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"USE_AGENT_STORE": "True", "RESTART_COUNT": "0"}.items():
        monkeypatch.setenv(f"TORCHELASTIC_{name}", value)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", "29500")
    store = open_store("127.0.0.1", 0, 0, 1, timedelta(seconds=3))
    assert store.add("count", 1) == 1


@pytest.mark.parametrize("rank", [0, 1])
def test_out_of_range_port_is_rejected(rank: int) -> None:
    with pytest.raises(ValueError, match="but got 70000"):
        open_store("127.0.0.1", 70000, rank, 2, timedelta(seconds=3))


@pytest.mark.integration
def test_master_that_takes_seconds_to_accept_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = socket.socket()

    def slow_connect(address: tuple[str, int], timeout: float) -> socket.socket:
        time.sleep(min(timeout, 1.5))
        if timeout < 1.5:
            raise TimeoutError("timed out")
        return connection

    monkeypatch.setattr(socket, "create_connection", slow_connect)
    init_method._await_master("127.0.0.1", 29500, 20.0)
    assert connection.fileno() == -1


def test_forked_child_does_not_inherit_departed_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    for pid, gone in ((os.getppid(), {1: "gone"}), (os.getpid(), {2: "gone"})):
        monkeypatch.setitem(init_method._clients, (pid, "job"), None)
        monkeypatch.setitem(init_method._departures, (pid, "job"), gone)
    assert init_method.departed_job_ranks() == {2: "gone"}
