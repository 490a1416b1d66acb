"""The quantized all-reduce weights each rank's values, as DiLoCo does by the number of inner steps."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.team.memory_group import MemoryGroup, MemoryRank

from frogzmq.algorithms.all_reduce import GroupTransport, QuantizedAllReduce
from frogzmq.algorithms.quantize import BLOCK, decode

RANKS = 3
COUNT = 4 * BLOCK + 5


@pytest.mark.parametrize(("bits", "tolerance"), [(32, 1e-6), (8, 0.02)])
@pytest.mark.parametrize(
    "weights", [{0: 0.125, 1: 0.25, 2: 0.625}, {2: 0.75, 0: 0.25}, {1: 1.0}], ids=["all", "two", "one"]
)
def test_every_rank_gets_the_weighted_mean_of_the_ranks_that_contribute(weights, bits, tolerance):
    values = torch.rand(RANKS, COUNT, generator=torch.Generator().manual_seed(0))
    shared = MemoryGroup(RANKS)

    def run(rank):
        group = MemoryRank(shared, rank, lambda: False)
        try:
            all_reduce = QuantizedAllReduce(COUNT, bits)
            all_reduce.input.add_(values[rank])
            rows = all_reduce.quantize() if rank in weights else None
            return decode(all_reduce.run(GroupTransport(group), rows, weights), bits).flatten()[:COUNT]
        finally:
            group.leave(True, "done")  # After an error, the other ranks must not keep waiting.

    with ThreadPoolExecutor(RANKS) as threads:
        results = list(threads.map(run, range(RANKS)))
    expected = sum(weight * values[rank] for rank, weight in weights.items())
    torch.testing.assert_close(results[0], expected, rtol=0, atol=tolerance)
    assert all(torch.equal(result, results[0]) for result in results)
