"""The quantized all-reduce of a team sums inside each site, and sends one quantized copy between two."""

from __future__ import annotations

import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.team.memory_group import MemoryGroup, MemoryRank

from frogzmq.algorithms.all_reduce import GroupTransport, QuantizedAllReduce
from frogzmq.algorithms.quantize import BLOCK, LEVELS, decode, decode_into, row_bytes
from frogzmq.algorithms.site_all_reduce import SiteAllReduce, summing_sites
from frogzmq.errors import FrogError, RankLost

LAYOUTS = ["aaabbb", "ababab", "aaaab", "abb", "aabbcc", "abcbbc", "abc"]
COUNT = 7 * BLOCK + 5


def run_ranks(size, function):
    """Run ``function(group)`` in one thread for each rank. Return the results, or the ranks' errors."""
    shared = MemoryGroup(size)

    def run(rank):
        group = MemoryRank(shared, rank, lambda: False)
        try:
            return function(group)
        except FrogError as error:
            return error
        finally:
            group.leave(True, "done")

    with ThreadPoolExecutor(size) as threads:
        return list(threads.map(run, range(size)))


def exchange(all_reduces, sites, values):
    """Return the sum, which must have the same bytes on all ranks."""
    sums = values[: len(sites)].clone()

    def run(group):
        own = all_reduces[group.rank]
        decode_into(sums[group.rank], own.run(group, sites, values[group.rank]), own._bits)

    assert not any(run_ranks(len(sites), run))
    assert len({total.numpy().tobytes() for total in sums}) == 1
    return sums[0]


def random_values(size, count=COUNT, seed=0):
    return torch.randn(size, count, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("sites", LAYOUTS)
@pytest.mark.parametrize("count", [0, 1, 2 * BLOCK, COUNT])
def test_unquantized_sum_is_that_of_one_process(sites, count):
    values = random_values(len(sites), count).mul(100).round()
    assert torch.equal(exchange([SiteAllReduce(count, 32) for _ in sites], sites, values), values.sum(0))


@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize("size", [2, 3])
def test_separate_machines_get_the_bytes_of_the_flat_all_reduce(bits, size):
    flat = [QuantizedAllReduce(COUNT, bits) for _ in range(size)]
    by_site = [SiteAllReduce(COUNT, bits) for _ in range(size)]

    def run_flat(group):
        own = flat[group.rank]
        own.input.add_(values[group.rank])
        rows = own.run(GroupTransport(group), own.quantize(), dict.fromkeys(range(size), 1.0))
        return decode(rows, bits).flatten()[:COUNT]

    for step in range(4):
        values = random_values(size, seed=step)
        assert torch.equal(exchange(by_site, range(size), values), run_ranks(size, run_flat)[0])


@pytest.mark.integration
@pytest.mark.parametrize(("bits", "levels"), [(8, LEVELS), (4, 6)])
@pytest.mark.parametrize("layouts", [["aabb"], ["abbb"], ["abca"], ["aabb", "abcd", "abab", "aaab"]])
def test_error_feedback_loses_nothing_even_if_the_sites_change(layouts, bits, levels):
    steps = 30
    values = torch.full((4, COUNT), 0.02 / levels)  # too small for any level, even when they are summed
    values[:, ::BLOCK] = 1.0
    all_reduces = [SiteAllReduce(COUNT, bits) for _ in range(4)]
    total = torch.zeros(COUNT)
    for step in range(steps):
        total += exchange(all_reduces, layouts[step % len(layouts)], values)
    # The errors are sent with the next values, so an exchange of zeros delivers nearly all that remains.
    for _ in range(4):
        total += exchange(all_reduces, layouts[0], 0 * values)
    torch.testing.assert_close(total, steps * values.sum(0), rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    ("sites", "copies"), [("aaabbb", 1), ("ababab", 1), ("aaaab", 1), ("aabbcc", 4 / 3), ("abcbbc", 4 / 3)]
)
def test_quantized_copies_that_each_site_uploads(sites, copies, monkeypatch):
    blocks = 72
    sent = []
    send, post = MemoryRank.send, MemoryRank.post

    def record_send(group, receiver, tag, dtype, data):
        if sites[receiver] != sites[group.rank]:
            sent.append((sites[group.rank], len(data)))
        return send(group, receiver, tag, dtype, data)

    def record_all_gather(group, descriptor, data, sinks):
        sent.append((sites[group.rank], len(data) * (len(set(sites)) - 1)))  # it enters each site once
        return post(group, descriptor, data, sinks)

    monkeypatch.setattr(MemoryRank, "send", record_send)
    monkeypatch.setattr(MemoryRank, "post", record_all_gather)
    count = blocks * BLOCK
    exchange([SiteAllReduce(count, 8) for _ in sites], sites, random_values(len(sites), count))
    uploads = Counter()
    for site, nbytes in sent:
        uploads[site] += nbytes
    assert uploads == dict.fromkeys(sites, round(copies * blocks * row_bytes(8)))


@pytest.mark.parametrize("sites", ["abab", "abca"])
@pytest.mark.parametrize("operations", range(3))
def test_failed_exchange_has_no_effect_on_the_next_view(sites, operations):
    """Rank 3 fails before, during and after the sum inside its site."""
    values = random_values(4)
    disturbed, undisturbed = ([SiteAllReduce(COUNT, 4) for _ in range(4)] for _ in range(2))
    for all_reduces in (disturbed, undisturbed):
        exchange(all_reduces, "aabc", values)

    def fail(group):
        start = group._start
        remaining = iter(range(operations))

        def start_or_fail(*sinks):
            if group.rank == 3 and next(remaining, None) is None:
                raise RankLost("The connection is lost.")
            return start(*sinks)

        group._start = start_or_fail
        return disturbed[group.rank].run(group, sites, values[group.rank].clone())

    assert all(isinstance(result, RankLost) for result in run_ranks(4, fail))
    assert torch.equal(exchange(disturbed, "aab", values), exchange(undisturbed, "aab", values))


@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize("sites", ["aabb", "aabc"])
def test_infinite_value_reaches_all_ranks_and_does_not_affect_later_sums(bits, sites):
    all_reduces = [SiteAllReduce(COUNT, bits) for _ in range(4)]
    values = random_values(4)
    overflowed = values.clone()
    overflowed[1, 5] = math.inf
    assert exchange(all_reduces, sites, overflowed)[:BLOCK].isnan().all()
    assert exchange(all_reduces, sites, values).isfinite().all()


@pytest.mark.parametrize(
    ("sites", "machines", "expected"),
    [((0, 0, 0, 1), "xxyz", [0, 0, 0, 1]), ((), "xxyz", list("xxyz")), ((), "xxxx", [0, 1, 2, 3])],
)
def test_without_sites_the_ranks_of_a_machine_sum_first(sites, machines, expected):
    group = MemoryRank(MemoryGroup(4), 0, lambda: False)
    group.sites = sites
    group.machines = tuple(machines)
    assert list(summing_sites(group)) == expected
