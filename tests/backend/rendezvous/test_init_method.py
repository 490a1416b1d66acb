"""``init_method="frogzmq://JOB?size=N"``: ranks that meet by their peers alone."""

from __future__ import annotations

import os
import socket
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from support.pool import Pool

from frogzmq.backend.rendezvous import init_method
from frogzmq.backend.rendezvous.init_method import open_store

pytestmark = pytest.mark.torch


def nothing(rank: int, size: int) -> None:
    """A job that only makes the machines know each other."""


def by_name(rank: int, size: int, url: str) -> list[int]:
    """Twice, as a notebook would: the second world finds nothing of the first."""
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


@pytest.mark.parametrize("placement", [[0, 0], [1, 0, 1]])
def test_ranks_agree_on_who_is_which(pool: Pool, placement: list[int]) -> None:
    pool.run(nothing, placement)
    size = len(placement)
    found = pool.run(by_name, placement, f"frogzmq://meet{size}?size={size}", init=False)
    for ranks in zip(*found, strict=True):
        assert sorted(ranks) == list(range(size))
    on_first = {ranks[0] for ranks, machine in zip(found, placement, strict=True) if machine == 0}
    assert len(on_first) == placement.count(0)


def claims(rank: int, size: int, url: str) -> tuple[str, str, float]:
    """Claim a rank that somebody else has, too."""
    began = time.monotonic()
    try:
        dist.init_process_group(
            "frogzmq", init_method=url, rank=rank % 2, world_size=size, timeout=timedelta(seconds=7)
        )
    except dist.DistBackendError as error:
        return type(error).__name__, str(error), time.monotonic() - began
    raise AssertionError("it began")


def test_the_second_claimant_of_a_rank_is_refused_and_the_others_hear_who_is_missing(
    pool: Pool,
) -> None:
    pool.run(nothing, [0, 1, 0, 1])
    found = pool.run(claims, [0, 1, 0, 1], "frogzmq://twice", init=False)
    refused = [(text, took) for kind, text, took in found if kind == "DuplicateIdentity"]
    waited = [text for kind, text, _ in found if kind == "DeadlineExceeded"]
    assert len(refused) == len(waited) == 2, found
    for text, took in refused:
        assert "belongs to process" in text
        assert took < 5
    assert all("missing 2, 3" in text for text in waited), waited


def url_errors(rank: int, size: int) -> list[str]:
    texts = []
    for url in ("frogzmq://?size=2", "frogzmq://job", "frogzmq://job?size=x", "frogzmq://job?size=2&mode=3"):
        try:
            dist.init_process_group("frogzmq", init_method=url)
        except dist.DistBackendError as error:
            texts.append(str(error))
    return texts


def test_a_wrong_url_says_what_is_wrong(pool: Pool) -> None:
    (texts,) = pool.run(url_errors, [0], init=False)
    for text, want in zip(texts, ["cannot name a job", "size=4", "not a number", "known: size"], strict=True):
        assert want in text


def test_rank_0_serves_at_an_address_that_is_not_the_launchers(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"USE_AGENT_STORE": "True", "RESTART_COUNT": "0"}.items():
        monkeypatch.setenv(f"TORCHELASTIC_{name}", value)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", "29500")
    store = open_store("127.0.0.1", 0, 0, 1, timedelta(seconds=3))
    assert store.add("count", 1) == 1


@pytest.mark.parametrize("rank", [0, 1])
def test_a_port_that_cannot_be_is_refused(rank: int) -> None:
    with pytest.raises(ValueError, match="not 70000"):
        open_store("127.0.0.1", 70000, rank, 2, timedelta(seconds=3))


def test_a_master_whose_answer_takes_seconds_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    connection = socket.socket()

    def slow(address: tuple[str, int], timeout: float) -> socket.socket:
        time.sleep(min(timeout, 1.5))
        if timeout < 1.5:
            raise TimeoutError("timed out")
        return connection

    monkeypatch.setattr(socket, "create_connection", slow)
    init_method._await_master("127.0.0.1", 29500, 20.0)
    assert connection.fileno() == -1


def test_who_left_the_job_of_a_parent_process_is_none_of_its_childs(monkeypatch: pytest.MonkeyPatch) -> None:
    for pid, gone in ((os.getppid(), {1: "gone"}), (os.getpid(), {2: "gone"})):
        monkeypatch.setitem(init_method._clients, (pid, "job"), None)
        monkeypatch.setitem(init_method._departures, (pid, "job"), gone)
    assert init_method.departed_job_ranks() == {2: "gone"}
